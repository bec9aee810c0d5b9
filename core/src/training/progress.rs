//! What a fit tells its user besides its saves: how far a map is, and whether a resumed fit repeats an undisturbed one.
//! See ADR 0082.

use minicbor::{Decode, Encode};

use crate::{TimeMs, job::Job};

/// The kind of a job's fits, which decides only the words of messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Encode, Decode)]
#[cbor(index_only)]
pub enum FitKind {
    #[default]
    #[n(0)]
    Training,
    /// It works through items, and each is a step.
    #[n(1)]
    Map,
}

impl FitKind {
    pub fn noun(self) -> &'static str {
        match self {
            Self::Training => "training",
            Self::Map => "map",
        }
    }

    /// Returns "step 7" or "item 7".
    pub fn step(self, step: u64) -> String {
        match self {
            Self::Training => format!("step {step}"),
            Self::Map => format!("item {step}"),
        }
    }

    pub(super) fn is_training(&self) -> bool {
        *self == Self::Training
    }
}

/// How far maps are, in their own words.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Encode, Decode)]
#[cbor(map)]
pub struct MapProgress {
    #[n(0)]
    pub done: u64,
    /// `None` if the items have no length.
    #[n(1)]
    pub total: Option<u64>,
    /// The time that the other items are expected to take. `None` until a batch has been timed.
    #[n(2)]
    pub left_s: Option<u64>,
    /// When the controller has learnt this. A node leaves it at 0.
    #[n(3)]
    pub at: TimeMs,
}

impl MapProgress {
    pub fn new(done: u64, total: Option<u64>, left_s: Option<u64>) -> Self {
        Self { done, total, left_s, at: TimeMs(0) }
    }

    /// Adds the progress of a map that runs beside this one.
    #[must_use]
    pub fn plus(self, other: Self) -> Self {
        let at = self.at.max(other.at);
        let end = self.expected_end().zip(other.expected_end()).map(|(own, other)| own.max(other));
        Self {
            done: self.done.saturating_add(other.done),
            total: self.total.zip(other.total).map(|(own, other)| own.saturating_add(other)),
            left_s: end.map(|end| end.0.saturating_sub(at.0) / 1000),
            at,
        }
    }

    pub fn expected_end(self) -> Option<TimeMs> {
        Some(TimeMs(self.at.0.saturating_add(self.left_s?.saturating_mul(1000))))
    }
}

/// How the first steps of a resumed fit in a [rehearsal](crate::rehearsal) compare with the same steps before the move.
/// Of several fits the greatest counts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
#[cbor(index_only)]
pub enum Comparison {
    #[n(0)]
    Equal,
    /// They differ as little as rounding explains.
    #[n(1)]
    Close,
    /// The fit has yet to take those steps.
    #[n(2)]
    Pending,
    #[n(3)]
    Different,
}

impl Comparison {
    /// Reads the word of the training protocol.
    pub fn from_word(word: &str) -> Option<Self> {
        [Self::Equal, Self::Close, Self::Pending, Self::Different].into_iter().find(|each| each.word() == word)
    }

    pub fn word(self) -> &'static str {
        match self {
            Self::Equal => "equal",
            Self::Close => "close",
            Self::Pending => "pending",
            Self::Different => "different",
        }
    }
}

impl Job {
    /// Returns the kind of the fit that has reported last, in any run.
    pub fn fit_kind(&self) -> FitKind {
        self.training.as_ref().map_or(FitKind::Training, |training| training.kind)
    }

    /// Returns the sum of the maps on all nodes of the current or last run.
    pub fn map_progress(&self) -> Option<MapProgress> {
        self.training.as_ref()?.parts.values().filter_map(|part| part.progress).reduce(MapProgress::plus)
    }

    pub fn comparison(&self) -> Option<Comparison> {
        self.training.as_ref()?.parts.values().filter_map(|part| part.comparison).max()
    }
}
