//! Asks a controller on behalf of an owner, who must not wait long for one.
//!
//! A call is repeated for up to 20 s where the network is down, whatever its timeout. So it runs on a thread that can be left behind.

use std::{
    path::Path,
    sync::mpsc::{self, Receiver},
    thread,
    time::{Duration, Instant},
};

use gpun_proto::quick::Quick;

use crate::{cluster, controller};

/// How long an owner waits for a controller.
const ANSWER_WAIT: Duration = Duration::from_secs(4);

/// Between two tries of a [`ReachProbe`].
const RETRY_PAUSE: Duration = Duration::from_secs(1);

pub(crate) const NOT_HEARD: &str = "No controller can be reached, so the cluster has not heard of this.";

/// Whether a controller answers this machine.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Reach {
    Answers,
    Silent,
}

/// Tries to reach a controller while the command does something else.
pub(crate) struct ReachProbe {
    begun: Instant,
    tries: Receiver<Reach>,
}

impl ReachProbe {
    pub(crate) fn start() -> Self {
        let (sender, tries) = mpsc::channel();
        thread::spawn(move || {
            loop {
                let reach = try_once();
                if sender.send(reach).is_err() || reach == Reach::Answers {
                    return;
                }
                thread::sleep(RETRY_PAUSE);
            }
        });
        Self { begun: Instant::now(), tries }
    }

    /// Returns the result of the latest try. It waits for the first until [`ANSWER_WAIT`] after the start.
    pub(crate) fn finish(self) -> Reach {
        if let Some(latest) = self.tries.try_iter().last() {
            return latest;
        }
        self.tries.recv_timeout(ANSWER_WAIT.saturating_sub(self.begun.elapsed())).unwrap_or(Reach::Silent)
    }
}

fn try_once() -> Reach {
    let connected = controller::connect_to(&cluster::dir(), Duration::ZERO);
    match connected.and_then(|mut quick| controller::show_cluster(&mut quick)) {
        Err(error) if !error.is_refusal() => Reach::Silent,
        _ => Reach::Answers,
    }
}

/// Returns `None` if the controller of the cluster in `dir` is not there, or `ask` takes longer than [`ANSWER_WAIT`].
pub(crate) fn ask_briefly<T: Send + 'static>(
    dir: &Path,
    ask: impl FnOnce(&mut Quick) -> T + Send + 'static,
) -> Option<T> {
    let (sender, answer) = mpsc::channel();
    let dir = dir.to_owned();
    thread::spawn(move || {
        if let Ok(mut quick) = controller::connect_to(&dir, Duration::ZERO) {
            // The command may have stopped waiting.
            let _ = sender.send(ask(&mut quick));
        }
    });
    answer.recv_timeout(ANSWER_WAIT).ok()
}
