//! Keeps the log of a cluster from coming to rest, as its users do on a campus.
//!
//! A timer that starts anew at each entry fires only on a quiet cluster, so tests without traffic would miss that
//! fault. Each entry here is an empty list of changes to accounts. It changes no record, is not audited or logged, and
//! a full disk refuses it. Only the log's index and `sdiag`'s count of calls show it.

use std::{
    fs,
    os::unix::net::UnixStream,
    path::{Path, PathBuf},
    sync::{
        Mutex, MutexGuard, PoisonError,
        mpsc::{self, RecvTimeoutError, Sender},
    },
    thread,
    time::Duration,
};

use gpun_core::command::Act;
use gpun_proto::{
    CONTROLLER_SOCKET, encode, pb,
    quick::{BlockingClient, CallError},
};

use crate::cluster::has_exited;

const INTERVAL: Duration = Duration::from_secs(3);
const REPLY_TIMEOUT: Duration = Duration::from_secs(10);

static CONNECTING: Mutex<()> = Mutex::new(());

/// Keeps the traffic from connecting until the guard is dropped. Hold it while the test has another effective user id,
/// which applies to all its threads.
pub fn pause_traffic() -> MutexGuard<'static, ()> {
    CONNECTING.lock().unwrap_or_else(PoisonError::into_inner)
}

/// A thread that writes entries until this value is dropped.
pub(crate) struct Traffic {
    _stop: Sender<()>,
}

impl Traffic {
    /// Sends traffic whenever the first controller of the cluster's folder `dir` runs. A machine without a controller
    /// sends none, because it may be lent, and its refused calls would enter the audit trail.
    pub(crate) fn start(dir: PathBuf) -> Self {
        let (stop, stopped) = mpsc::channel();
        thread::spawn(move || {
            while stopped.recv_timeout(INTERVAL) == Err(RecvTimeoutError::Timeout) {
                if has_controller(&dir) {
                    // Tests stop controllers, fill their disks and take their majority away.
                    let _ = write_entry(&dir);
                }
            }
        });
        Self { _stop: stop }
    }
}

fn has_controller(dir: &Path) -> bool {
    let pid = fs::read_to_string(dir.join("ctl.pid")).unwrap_or_default();
    pid.trim().parse().is_ok_and(|pid| !has_exited(pid))
}

fn write_entry(dir: &Path) -> Result<(), CallError> {
    let as_root = pause_traffic();
    let mut client = BlockingClient::over(UnixStream::connect(dir.join(CONTROLLER_SOCKET))?);
    drop(as_root);
    client.set_timeout(Some(REPLY_TIMEOUT))?;
    client.act(&pb::ActRequest { act: encode(&Act::Account(Vec::new())) }).map(drop)
}
