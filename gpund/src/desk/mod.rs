//! Records what the accounts of a desk have asked for, so that its controller can make it do nothing else (ADR 0079).
//!
//! `sbatch` and `srun` describe a job on a socket before they submit it. [`permits`] keeps the descriptions of plain
//! jobs, and [`launch`] starts those from them. The paths of sealed jobs go into a file that the sync agent reads.

mod launch;
mod permits;

use std::ffi::{CString, OsStr};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use gpun_core::job::Owner;
use gpun_host::file;
use gpun_host::log::Discard as _;
use gpun_proto::admission::ConnectionLimiter;
use gpun_proto::desk::DeskFolder;
use gpun_proto::pb::{self, DeskAnswer, DeskAsk, NamedPath, NamedPaths, desk_ask::Ask, named_path::Kind};
use gpun_proto::step::{first_frame, frame, with_short_path};
use nix::unistd::{Gid, User, getgrouplist};
use parking_lot::Mutex;
use prost::Message;
use tokio::io::AsyncWriteExt;
use tokio::net::{UnixListener, UnixStream};
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};

use self::permits::Permits;
use crate::sys::{ignore_not_found, probe};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
const SWEEP_INTERVAL: Duration = Duration::from_secs(86_400);

/// A path stays named for this long, which lets a job wait, run and keep its files in the depot.
const NAMED_FOR_S: u64 = 180 * 86_400;
/// Beyond this size, an account's oldest paths are forgotten.
const NAMED_PATHS_MAX_BYTES: usize = 1 << 20;

/// The records of a machine that is apart.
pub(crate) struct Desk {
    folder: DeskFolder,
    permits: Permits,
    /// Keeps two requests from rewriting a file of paths at once.
    naming: Mutex<()>,
}

impl Desk {
    pub(crate) fn new(cluster_dir: &Path, node_dir: &Path) -> Self {
        Self { folder: DeskFolder::new(cluster_dir), permits: Permits::new(node_dir), naming: Mutex::default() }
    }

    pub(crate) fn has_permits(&self) -> bool {
        self.permits.is_used()
    }

    /// Creates the desk's folder, by which commands recognise it, and its socket.
    pub(crate) fn listen(&self) -> io::Result<UnixListener> {
        fs::create_dir_all(self.folder.path())?;
        fs::set_permissions(self.folder.path(), fs::Permissions::from_mode(0o755))?;
        let socket = self.folder.socket();
        ignore_not_found(fs::remove_file(&socket))?;
        let listener = with_short_path(&socket, UnixListener::bind)?;
        fs::set_permissions(socket, fs::Permissions::from_mode(0o666))?;
        Ok(listener)
    }

    /// Answers the machine's accounts, and removes old permits. Never returns.
    pub(crate) async fn serve(self: Arc<Self>, listener: UnixListener, gate: ConnectionLimiter) {
        tokio::spawn(self.clone().keep_sweeping());
        loop {
            let (stream, pass) = gate.accept(&listener, |why| frame(&DeskAnswer { refusal: why.to_owned() })).await;
            let desk = self.clone();
            tokio::spawn(async move {
                desk.serve_connection(stream).await.log_err();
                drop(pass);
            });
        }
    }

    async fn keep_sweeping(self: Arc<Self>) {
        loop {
            let desk = self.clone();
            let swept = spawn_blocking(move || desk.permits.sweep()).await.map_err(io::Error::other).flatten();
            swept.warn_err("cannot remove the records of old jobs");
            sleep(SWEEP_INTERVAL).await;
        }
    }

    async fn serve_connection(self: Arc<Self>, mut stream: UnixStream) -> io::Result<()> {
        let peer = stream.peer_cred()?;
        let request = first_frame(&mut stream, gpun_proto::MESSAGE_MAX_BYTES);
        let DeskAsk { ask } = timeout(REQUEST_TIMEOUT, request).await??;
        let done = spawn_blocking(move || self.carry_out(peer.uid(), ask)).await?;
        stream
            .write_all(&frame(&DeskAnswer { refusal: done.err().map(|error| error.to_string()).unwrap_or_default() }))
            .await
    }

    fn carry_out(&self, uid: u32, ask: Option<Ask>) -> io::Result<()> {
        let user = look_up(uid)?;
        match ask {
            Some(Ask::Permit(permit)) => self.permits.add(pb::JobPermit { user: Some(user), ..permit }),
            Some(Ask::NamePaths(named)) => self.name_paths(&user, named.paths),
            Some(Ask::RunAgain(job)) => self.permits.allow_again(uid, job),
            None => Err(io::Error::other("this version of gpund does not support the request")),
        }
    }

    fn name_paths(&self, user: &pb::User, new: Vec<NamedPath>) -> io::Result<()> {
        new.iter().try_for_each(check_same_folder)?;
        let _naming = self.naming.lock();
        let now_s = probe::now().as_s();
        let mut named = self.folder.named_paths(user.uid)?;
        if named.account != user.name {
            named = NamedPaths { account: user.name.clone(), ..NamedPaths::default() };
        }
        (named.gid, named.groups) = (user.gid, user.groups.clone());
        named.paths.retain(|old| {
            old.named_s + NAMED_FOR_S > now_s
                && !new.iter().any(|path| (path.kind, &path.path) == (old.kind, &old.path))
        });
        named.paths.extend(new.into_iter().map(|path| NamedPath { named_s: now_s, ..path }));
        let mut bytes = 0;
        let last_beyond = named.paths.iter().rposition(|path| {
            bytes += path.encoded_len();
            bytes > NAMED_PATHS_MAX_BYTES
        });
        named.paths.drain(..last_beyond.map_or(0, |position| position + 1));
        // The sync agent must never find a file that it cannot read yet.
        let target = self.folder.paths_file(user.uid);
        let draft = target.with_extension("draft");
        file::replace(&draft, &named.encode_to_vec(), 0o400)?;
        chown(&draft, Some(user.uid), None)?;
        fs::rename(draft, target)?;
        fs::File::open(self.folder.path())?.sync_all()
    }

    /// Returns the account for which the controller wants a sync agent, as this machine knows it. Fails unless that
    /// account has submitted a sealed job.
    pub(crate) fn sync_agent_user(&self, uid: u32) -> io::Result<Owner> {
        let pb::User { uid, gid, groups, name, home } = look_up(uid)?;
        if self.folder.named_paths(uid)?.account != name {
            return Err(io::Error::other(format!("the account with the user id {uid} has submitted no job here")));
        }
        Ok(Owner {
            uid,
            gid,
            groups,
            user: name,
            group: String::new(),
            home: String::from_utf8_lossy(&home).into_owned(),
        })
    }
}

/// Returns an account that may submit jobs. It may wait for a directory server.
fn look_up(uid: u32) -> io::Result<pb::User> {
    let account = User::from_uid(uid.into())?.filter(|_| uid != 0);
    let account =
        account.ok_or_else(|| io::Error::other("only an ordinary account with a name can submit jobs here"))?;
    let groups = getgrouplist(&CString::new(account.name.as_str())?, account.gid)?;
    Ok(pb::User {
        uid,
        gid: account.gid.as_raw(),
        groups: groups.into_iter().map(Gid::as_raw).collect(),
        name: account.name,
        home: account.dir.into_os_string().into_encoded_bytes(),
    })
}

/// Refuses a workspace whose path leads the sync agent to another folder, as that of a job's own `/tmp` does.
fn check_same_folder(named: &NamedPath) -> io::Result<()> {
    if named.kind() != Kind::Workspace {
        return Ok(());
    }
    let path = Path::new(OsStr::from_bytes(&named.path));
    match path.metadata() {
        Ok(folder) if (folder.dev(), folder.ino()) == (named.device, named.inode) => Ok(()),
        // A file server or a user's own mount may refuse root.
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => Ok(()),
        _ => Err(io::Error::other(format!(
            "the results could not come back to {path:?}: keep the folder in your home, and not in a place that only \
             this job or login has, such as its /tmp"
        ))),
    }
}
