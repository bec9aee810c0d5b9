//! Calls a controller on behalf of a machine's owner, who must not be kept waiting.
//!
//! When the network is down, a call is repeated for up to 20 s, whatever its timeout. Calls therefore run on a thread
//! that the command can abandon.

use std::{
    path::Path,
    sync::mpsc::{self, Receiver},
    thread,
    time::{Duration, Instant},
};

use gpun_proto::quick::BlockingClient;

use crate::{cluster, controller};

/// The longest that an owner waits for a controller.
const OWNER_WAIT: Duration = Duration::from_secs(4);

/// The pause between two tries of a [`ReachProbe`].
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

pub(crate) const NOT_HEARD: &str = "No controller can be reached, so the cluster has not been notified.";

/// Whether a controller answers this machine.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Reach {
    Answers,
    Silent,
}

/// Tries to reach a controller while the command does something else.
pub(crate) struct ReachProbe {
    started: Instant,
    tries: Receiver<Reach>,
}

impl ReachProbe {
    pub(crate) fn start() -> Self {
        Self::start_in(&cluster::dir())
    }

    /// Works like [`Self::start`] for the cluster in `dir`.
    pub(crate) fn start_in(dir: &Path) -> Self {
        let dir = dir.to_owned();
        let (sender, tries) = mpsc::channel();
        thread::spawn(move || {
            loop {
                let reach = try_once(&dir);
                if sender.send(reach).is_err() || reach == Reach::Answers {
                    return;
                }
                thread::sleep(RETRY_INTERVAL);
            }
        });
        Self { started: Instant::now(), tries }
    }

    /// Returns the result of the latest try. If no try has ended yet, waits for it until [`OWNER_WAIT`] after the
    /// start.
    pub(crate) fn finish(self) -> Reach {
        if let Some(latest) = self.tries.try_iter().last() {
            return latest;
        }
        self.tries.recv_timeout(OWNER_WAIT.saturating_sub(self.started.elapsed())).unwrap_or(Reach::Silent)
    }
}

fn try_once(dir: &Path) -> Reach {
    let connected = controller::connect_to(dir, Duration::ZERO);
    match connected.and_then(|mut client| controller::show_cluster(&mut client)) {
        // A refusal also shows that a controller answers.
        Err(error) if !error.is_refusal() && !super::membership::is_removed(&error) => Reach::Silent,
        _ => Reach::Answers,
    }
}

/// Runs `ask` on a connection to the controller of the cluster in `dir`. Returns `None` if there is no connection, or
/// if that takes longer than [`OWNER_WAIT`].
pub(crate) fn ask_briefly<T: Send + 'static>(
    dir: &Path,
    ask: impl FnOnce(&mut BlockingClient) -> T + Send + 'static,
) -> Option<T> {
    let (sender, answer) = mpsc::channel();
    let dir = dir.to_owned();
    thread::spawn(move || {
        if let Ok(mut client) = controller::connect_to(&dir, Duration::ZERO) {
            #[expect(clippy::let_underscore_must_use, reason = "the command may have stopped waiting")]
            let _ = sender.send(ask(&mut client));
        }
    });
    answer.recv_timeout(OWNER_WAIT).ok()
}
