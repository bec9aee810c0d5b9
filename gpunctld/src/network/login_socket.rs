//! Accepts the site's login proxy at `[login] socket`, on each member that names one (ADR 0040).
//!
//! Whoever speaks on this socket can name any person, so it is closed twice: by the file's mode, and by a check of each
//! peer's uid.

use std::{
    fs::{self, Permissions},
    os::unix::fs::{FileTypeExt, MetadataExt, PermissionsExt, chown},
    path::PathBuf,
    sync::Arc,
    time::Duration,
};

use anyhow::{Context, ensure};
use gpun_host::sockets::{SocketsLock, is_abandoned};
use nix::unistd::geteuid;
use tokio::{net::UnixListener, task::spawn_blocking, time::sleep};

use super::{callers::Destination, listeners::Listeners};
use crate::{
    config::{Config, live::LiveConfig},
    users::UserDirectory,
};

/// The pause after an error of `bind` or `accept`.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

struct LoginSocket {
    listener: UnixListener,
    proxy_uid: u32,
}

#[derive(Clone, PartialEq)]
struct SocketSettings {
    socket: PathBuf,
    proxy_user: String,
}

fn socket_settings(config: &Config) -> Option<SocketSettings> {
    let login = config.rest.login.as_ref()?;
    Some(SocketSettings { socket: login.socket.clone()?, proxy_user: login.proxy_user.clone() })
}

/// Accepts the proxy's connections whenever the settings name a socket on this machine.
pub(crate) async fn serve(listeners: Arc<Listeners>, config: Arc<LiveConfig>) {
    loop {
        let settings = socket_settings(&config.current());
        tokio::select! {
            () = accept(&listeners, settings.as_ref()) => {}
            () = config.wait_for(|config| socket_settings(config) != settings) => {}
        }
    }
}

async fn accept(listeners: &Arc<Listeners>, settings: Option<&SocketSettings>) {
    let Some(settings) = settings else { return std::future::pending().await };
    let socket = listen(settings).await;
    loop {
        let Ok((stream, _)) = socket.listener.accept().await else {
            sleep(RETRY_INTERVAL).await;
            continue;
        };
        if stream.peer_cred().is_ok_and(|peer| peer.uid() == socket.proxy_uid || peer.uid() == 0) {
            tokio::spawn(listeners.clone().serve_http(stream, Destination::LoginSocket, "login proxy".to_owned()));
        }
    }
}

/// Listens as soon as that is possible. If several controllers share a machine, one has the socket at a time.
async fn listen(settings: &SocketSettings) -> LoginSocket {
    let mut last_error = String::new();
    loop {
        let owned = settings.clone();
        let error = match spawn_blocking(move || try_listen(&owned)).await {
            Ok(Ok(socket)) => return socket,
            Ok(Err(error)) => format!("{error:#}"),
            Err(error) => error.to_string(),
        };
        if error != last_error {
            tracing::warn!(socket = %settings.socket.display(), %error, "cannot listen for the login proxy; retrying");
            last_error = error;
        }
        sleep(RETRY_INTERVAL).await;
    }
}

fn try_listen(settings: &SocketSettings) -> anyhow::Result<LoginSocket> {
    let path = &settings.socket;
    let proxy_uid = UserDirectory::default().uid_of_user(&settings.proxy_user);
    let proxy_uid = proxy_uid
        .with_context(|| format!("login.proxy_user {:?} is not a user of this machine", settings.proxy_user))?;
    let folder = path.parent().context("login.socket does not name a file")?;
    let name = path.file_name().and_then(|name| name.to_str()).context("login.socket does not name a file")?;

    // Another writer of the folder could put a link in the socket's place, and so be given the link's target.
    let metadata = fs::metadata(folder).with_context(|| format!("cannot use {}", folder.display()))?;
    ensure!(
        metadata.uid() == geteuid().as_raw() && metadata.mode() & 0o022 == 0,
        "other users can write to {}: put login.socket into the cluster's folder",
        folder.display()
    );
    let lock = SocketsLock::take(folder)?;
    if let Ok(existing) = fs::symlink_metadata(path) {
        ensure!(existing.file_type().is_socket(), "the file exists and is not a socket: choose another login.socket");
        ensure!(is_abandoned(path), "another process listens there");
    }
    let listener = lock.listen(name)?;
    fs::set_permissions(path, Permissions::from_mode(0o600))?;
    chown(path, Some(proxy_uid), None).context("cannot give the socket to login.proxy_user")?;
    Ok(LoginSocket { listener, proxy_uid })
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    fn try_at(socket: &Path) -> Result<LoginSocket, String> {
        try_listen(&SocketSettings { socket: socket.to_owned(), proxy_user: geteuid().to_string() })
            .map_err(|error| error.to_string())
    }

    #[tokio::test]
    async fn the_socket_is_private_and_replaces_only_an_abandoned_one() {
        let folder = tempfile::tempdir().unwrap();
        fs::set_permissions(folder.path(), Permissions::from_mode(0o755)).unwrap();
        let path = folder.path().join("login.sock");
        let first = try_at(&path).unwrap();
        assert_eq!(fs::metadata(&path).unwrap().mode() & 0o777, 0o600);
        assert!(try_at(&path).is_err_and(|error| error.contains("another process")));
        drop(first);
        assert!(try_at(&path).is_ok());

        let file = folder.path().join("notes");
        fs::write(&file, "kept").unwrap();
        assert!(try_at(&file).is_err_and(|error| error.contains("not a socket")));

        fs::set_permissions(folder.path(), Permissions::from_mode(0o777)).unwrap();
        assert!(try_at(&path).is_err_and(|error| error.contains("other users can write")));
    }
}
