//! The Unix socket on which users publish and withdraw apps. Each connection carries one request and its answer.
//!
//! Whether the job belongs to the user is not checked here. The controller decides that when a tunnel is opened as this
//! user.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, ensure};
use gpun_host::log::Discard as _;
use gpun_proto::pb::{AppKey, Publish, PublishAgain, Published, app_key_request::Change};
use gpun_proto::step::{FrameReader, GATE_SOCKET, frame, with_short_path};
use nix::unistd::{Uid, User};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::unix::UCred;
use tokio::net::{UnixListener, UnixStream};

use crate::ACCEPT_RETRY_INTERVAL;
use crate::apps::{self, Endpoint};
use crate::keys::StoredKey;
use crate::proxy::{Gate, LINK_PATH};

/// How long a connection may last.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// A request that is not complete after this many bytes is dropped.
const REQUEST_MAX_BYTES: usize = 4096;

/// The listening socket.
pub(crate) struct PublishSocket(UnixListener);

impl PublishSocket {
    /// Listens in `folder`. The permissions in `mode` decide who may publish.
    pub(crate) fn bind(folder: &Path, mode: u32) -> anyhow::Result<Self> {
        let path = folder.join(GATE_SOCKET);
        let is_in_use = gpun_proto::gate::is_listening(folder);
        ensure!(!is_in_use, "another proxy is already listening on {}", path.display());
        // A proxy that has ended leaves its socket behind. If that cannot be removed, `bind` reports it.
        fs::remove_file(&path).log_err();
        let listener =
            with_short_path(&path, UnixListener::bind).with_context(|| format!("cannot create {}", path.display()))?;
        fs::set_permissions(&path, Permissions::from_mode(mode))?;
        Ok(Self(listener))
    }

    pub(crate) async fn serve(self, gate: Arc<Gate>) {
        loop {
            let Ok((stream, _)) = self.0.accept().await else {
                tokio::time::sleep(ACCEPT_RETRY_INTERVAL).await;
                continue;
            };
            tokio::spawn(tokio::time::timeout(REQUEST_TIMEOUT, serve_connection(stream, gate.clone())));
        }
    }
}

async fn serve_connection(mut stream: UnixStream, gate: Arc<Gate>) -> io::Result<()> {
    let caller = stream.peer_cred()?;
    let Some(request) = read_request(&mut stream).await? else { return Ok(()) };
    // Looking up the user's name and saving the apps both block.
    let result = tokio::task::spawn_blocking(move || answer(&gate, caller, request)).await?;
    let reply = result.unwrap_or_else(|refusal| Published { refusal, ..Published::default() });
    stream.write_all(&frame(&Published { knows_keys: true, ..reply })).await
}

/// Returns `None` if the connection ends before the request does, or if the request is too long.
async fn read_request(stream: &mut UnixStream) -> io::Result<Option<Publish>> {
    let mut frames = FrameReader::default();
    let mut buffer = [0; 512];
    loop {
        if let Some(request) = frames.next_message().map_err(io::Error::other)? {
            return Ok(Some(request));
        }
        let count = stream.read(&mut buffer).await?;
        if count == 0 || frames.waiting() >= REQUEST_MAX_BYTES {
            return Ok(None);
        }
        frames.push(&buffer[..count]);
    }
}

/// Carries out a request. An error is the text of the refusal.
fn answer(gate: &Gate, caller: UCred, request: Publish) -> Result<Published, String> {
    if let Some(again) = request.again {
        if caller.uid() != 0 {
            return Err("only root may ask for the app of another user".to_owned());
        }
        if again.revokes_all {
            gate.apps.change_durably(|apps| {
                apps.revoke_all(again.uid);
                Ok(())
            })?;
            return Ok(Published::default());
        }
        if again.logs_out {
            gate.apps.change(|apps| apps.log_out(again.uid));
            return Ok(Published::default());
        }
        if again.wants_site {
            return Ok(Published { address: gate.site.origin("*"), ..Published::default() });
        }
        if let Some(gid) = again.gid {
            let endpoint = Endpoint { uid: again.uid, gid, job: request.job_id, target: request.target };
            return publish(gate, &label_of(gate, &request.name, again.uid)?, endpoint);
        }
        return look_up(gate, &request, again);
    }
    let endpoint = Endpoint { uid: caller.uid(), gid: caller.gid(), job: request.job_id, target: request.target };
    let label = label_of(gate, request.keys.as_ref().map_or(&request.name, |keys| &keys.name), caller.uid())?;
    if endpoint.target.is_empty() {
        let apps = gate.apps.lock();
        let names = apps.names_of(caller.uid()).join(", ");
        if apps.endpoint(&label).is_none() && !names.is_empty() {
            return Err(format!("{}; with --name, choose from: {names}", not_published(&gate.site.origin(&label))));
        }
    }
    if let Some(keys) = request.keys {
        return answer_about_keys(gate, &label, endpoint, keys.change);
    }
    if endpoint.target.is_empty() {
        return withdraw(gate, &label);
    }
    publish(gate, &label, endpoint)
}

fn answer_about_keys(
    gate: &Gate,
    label: &str,
    endpoint: Endpoint,
    change: Option<Change>,
) -> Result<Published, String> {
    let address = gate.site.origin(label);
    let now_s = apps::now_s();
    let keys = match change {
        Some(Change::AddForS(lifetime_s)) => {
            let (key, text) = StoredKey::generate(lifetime_s, now_s)?;
            let added = AppKey { text, ..describe_key(&key) };
            gate.apps.change_durably(|apps| apps.add_key(label, endpoint, key, now_s))?;
            vec![added]
        }
        Some(Change::RevokeId(id)) => {
            gate.apps.change_durably(|apps| {
                if !apps.keys(label).ok_or_else(|| not_published(&address))?.revoke(&id) {
                    return Err(format!("{address} has no key with this id: list them with --keys"));
                }
                Ok(())
            })?;
            Vec::new()
        }
        None => {
            let mut apps = gate.apps.lock();
            apps.keys(label).ok_or_else(|| not_published(&address))?.valid(now_s).map(describe_key).collect()
        }
    };
    Ok(Published { address, keys, ..Published::default() })
}

fn describe_key(key: &StoredKey) -> AppKey {
    AppKey { id: key.id.clone(), expires_s: key.expires_s, text: String::new() }
}

/// Finds an app that a user has published, for the dashboard, and makes a new link to it if one is wanted.
fn look_up(gate: &Gate, request: &Publish, again: PublishAgain) -> Result<Published, String> {
    let label = label_of(gate, &request.name, again.uid)?;
    let address = gate.site.origin(&label);
    let found = gate.apps.lock().endpoint(&label);
    let Some(endpoint) = found.filter(|endpoint| endpoint.uid == again.uid && endpoint.job == request.job_id) else {
        return Err(not_published(&address));
    };
    if again.wants_link { publish(gate, &label, endpoint) } else { Ok(Published { address, ..Published::default() }) }
}

fn publish(gate: &Gate, label: &str, endpoint: Endpoint) -> Result<Published, String> {
    let secret = gpun_proto::token::random_secret();
    let mut result = Ok(());
    gate.apps.change(|apps| {
        result = apps.publish(label, endpoint, &secret, apps::now_s());
        result.is_ok()
    });
    result?;
    let address = gate.site.origin(label);
    Ok(Published { link: format!("{address}{LINK_PATH}{secret}"), address, ..Published::default() })
}

fn withdraw(gate: &Gate, label: &str) -> Result<Published, String> {
    let address = gate.site.origin(label);
    gate.apps.change_durably(|apps| if apps.withdraw(label) { Ok(()) } else { Err(not_published(&address)) })?;
    Ok(Published { address, ..Published::default() })
}

/// An app keeps its address when its user is renamed.
fn label_of(gate: &Gate, app_name: &str, uid: u32) -> Result<String, String> {
    if let Some(label) = gate.apps.lock().label_in_use(app_name, uid) {
        return Ok(label.to_owned());
    }
    let user = User::from_uid(Uid::from_raw(uid)).ok().flatten();
    apps::label(app_name, uid, user.as_ref().map(|user| user.name.as_str()))
}

fn not_published(address: &str) -> String {
    format!("{address} is not published")
}
