//! The socket on which users publish, and the file in which that outlives a restart.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Context, ensure};
use gpun_proto::pb::{Publish, Published};
use gpun_proto::step::{Frames, GATE_SOCKET, by_folder, frame};
use nix::unistd::{Uid, User};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{UnixListener, UnixStream};

use crate::apps::{self, Apps, Place};
use crate::proxy::{ENTER, Gate};

/// How long a request may take to arrive, and its most bytes.
const REQUEST_MAX: (Duration, usize) = (Duration::from_secs(5), 4096);

pub fn now_s() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs()
}

/// For a link or a cookie.
pub fn secret() -> String {
    format!("{:032x}", rand::random::<u128>())
}

/// The apps, and their file.
pub struct Kept {
    apps: Mutex<Apps>,
    file: Option<PathBuf>,
}

impl Kept {
    pub fn look(&self) -> MutexGuard<'_, Apps> {
        self.apps.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Writes them if `how` says that it has changed them, and passes that on.
    pub fn change(&self, how: impl FnOnce(&mut Apps) -> bool) -> bool {
        let mut apps = self.look();
        let is_changed = how(&mut apps);
        let write = |file: &PathBuf| gpun_proto::file::replace(file, &serde_json::to_vec(&*apps)?, 0o600);
        if let Some(Err(error)) = self.file.as_ref().filter(|_| is_changed).map(write) {
            tracing::error!(%error, "gate.json cannot be written: this change is lost at a restart");
        }
        is_changed
    }
}

pub struct Desk {
    listener: UnixListener,
    file: Option<PathBuf>,
}

impl Desk {
    /// Listens in that folder; for all users, and with a file there, if `is_shared`.
    pub fn open(folder: &Path, is_shared: bool) -> anyhow::Result<Self> {
        let path = folder.join(GATE_SOCKET);
        ensure!(
            by_folder(&path, std::os::unix::net::UnixStream::connect).is_err(),
            "another one listens on {}",
            path.display()
        );
        let _ = fs::remove_file(&path);
        let listener =
            by_folder(&path, UnixListener::bind).with_context(|| format!("cannot make {}", path.display()))?;
        fs::set_permissions(&path, Permissions::from_mode(if is_shared { 0o666 } else { 0o600 }))?;
        Ok(Self { listener, file: is_shared.then(|| folder.join("gate.json")) })
    }

    pub fn load(&self) -> anyhow::Result<Kept> {
        let apps = match self.file.as_ref().filter(|file| file.exists()) {
            Some(file) => serde_json::from_slice(&fs::read(file)?)
                .with_context(|| format!("{} is damaged; remove it, and users publish again", file.display()))?,
            None => Apps::default(),
        };
        Ok(Kept { apps: Mutex::new(apps), file: self.file.clone() })
    }

    pub async fn serve(self, gate: Arc<Gate>) {
        loop {
            match self.listener.accept().await {
                Ok((user, _)) => drop(tokio::spawn(tokio::time::timeout(REQUEST_MAX.0, attend(user, gate.clone())))),
                Err(_) => tokio::time::sleep(Duration::from_millis(100)).await,
            }
        }
    }
}

async fn attend(mut user: UnixStream, gate: Arc<Gate>) -> io::Result<()> {
    let (who, mut frames, mut buffer) = (user.peer_cred()?, Frames::default(), [0; 512]);
    let request = loop {
        if let Some(request) = frames.next_message::<Publish>().map_err(io::Error::other)? {
            break request;
        }
        match user.read(&mut buffer).await? {
            count @ 1.. if frames.waiting() < REQUEST_MAX.1 => frames.push(&buffer[..count]),
            _ => return Ok(()),
        }
    };
    let answer = tokio::task::spawn_blocking(move || publish(&gate, (who.uid(), who.gid()), request)).await?;
    user.write_all(&frame(&answer.unwrap_or_else(|refusal| Published { refusal, ..Published::default() }))).await
}

/// Whose job it is, the controller decides when a tunnel is made as this user.
fn publish(gate: &Gate, (uid, gid): (u32, u32), request: Publish) -> Result<Published, String> {
    let uid = match request.again {
        Some(again) if uid == 0 => again.uid,
        Some(_) => return Err("only root may ask for the app of another user".to_owned()),
        None => uid,
    };
    let user = User::from_uid(Uid::from_raw(uid)).ok().flatten();
    let label = apps::label(&request.name, uid, user.as_ref().map(|user| user.name.as_str()))?;
    let address = gate.site.origin(&label);
    let place = match request.again {
        None => Place { uid, gid, job: request.job_id, target: request.target },
        Some(again) => {
            let place = gate.apps.look().place(&label).filter(|place| (place.uid, place.job) == (uid, request.job_id));
            let place = place.ok_or_else(|| format!("{address} is not published"))?;
            if !again.wants_link {
                return Ok(Published { address, ..Published::default() });
            }
            place
        }
    };
    if place.target.is_empty() {
        let is_withdrawn = gate.apps.change(|apps| apps.withdraw(&label));
        return if is_withdrawn {
            Ok(Published { address, ..Published::default() })
        } else {
            Err(format!("{address} is not published"))
        };
    }
    let (link, mut done) = (secret(), Ok(()));
    gate.apps.change(|apps| {
        done = apps.publish(&label, place, &link, now_s());
        done.is_ok()
    });
    done.map(|()| Published { link: format!("{address}{ENTER}{link}"), address, refusal: String::new() })
}
