//! Remembers which collectors have stopped, and tells the operator.
//!
//! A collector that cannot read one of its *roots*, the records and lists that say what is needed, removes nothing that
//! the root could name. Only `NotFound` means that a root is absent. The other collectors go on.

use std::{
    collections::BTreeMap,
    fmt::{self, Display},
    io,
    time::{Duration, Instant},
};

use parking_lot::Mutex;

use crate::files::OUTAGE;

/// How often a stoppage is logged again. The disk fills meanwhile, so its line must outlast the log's rotation.
const REMINDER_INTERVAL: Duration = Duration::from_secs(3600);

/// A part of the depot from which unused files are removed independently of the others.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Collector {
    /// The search for the users' folders.
    AllUsers,
    User(u32),
    Images,
    InterruptedWrites,
}

impl Display for Collector {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::AllUsers => write!(out, "the unused files of all users"),
            Self::User(uid) => write!(out, "the unused files of uid {uid}"),
            Self::Images => write!(out, "unused images"),
            Self::InterruptedWrites => write!(out, "the remains of interrupted writes"),
        }
    }
}

struct Stoppage {
    text: String,
    logged: Instant,
}

/// The collectors whose last run has failed.
#[derive(Default)]
pub(crate) struct Stoppages(Mutex<BTreeMap<Collector, Stoppage>>);

impl Stoppages {
    /// Records the result of a collector's run, and returns it.
    pub(crate) fn note<T>(&self, collector: Collector, result: io::Result<T>) -> io::Result<T> {
        let mut stopped = self.0.lock();
        let Err(error) = &result else {
            if stopped.remove(&collector).is_some() {
                tracing::info!("the depot removes {collector} again");
            }
            return result;
        };
        // No path needs a repair, and the store's failure has been logged.
        if error.kind() == OUTAGE {
            return result;
        }
        let text = format!(
            "the depot has stopped removing {collector}: {error}; an operator must repair that path or move it out of \
             the depot"
        );
        let last = stopped.get(&collector);
        if last.is_none_or(|last| last.text != text || last.logged.elapsed() > REMINDER_INTERVAL) {
            tracing::error!("{text}");
            stopped.insert(collector, Stoppage { text, logged: Instant::now() });
        }
        result
    }

    pub(crate) fn is_stopped(&self, collector: Collector) -> bool {
        self.0.lock().contains_key(&collector)
    }

    /// Returns a sentence for each stopped collector, or only for that of one user.
    pub(crate) fn describe(&self, only_uid: Option<u32>) -> Vec<String> {
        let mut texts = Vec::new();
        for (collector, stoppage) in self.0.lock().iter() {
            if only_uid.is_none_or(|uid| *collector == Collector::User(uid)) {
                texts.push(stoppage.text.clone());
            }
        }
        texts
    }
}
