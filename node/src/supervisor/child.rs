//! The results of a supervisor's children.

use serde::{Deserialize, Serialize};

/// The most movers that may die while they put one job on its GPUs.
pub const MOVER_DEATHS_MAX: u32 = 3;

/// A mover's alarm ends it if the driver hangs.
const SIGALRM: i32 = 14;

/// What a parent has to know about its child's failure in order to act on it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum FailureKind {
    /// The job's request is at fault, so it would fail on any node.
    Request,
    /// The node lacks something that may come back.
    Shortage,
    /// The job's files have changed since its checkpoint.
    Outdated,
    /// The job's periodic dump is whole, but the job could not be put back on its GPUs.
    NotBackOnGpus,
    Other,
}

/// A child's own report of its failure.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChildFailure {
    pub kind: FailureKind,
    /// The explanation for the job's user, on one line.
    pub message: String,
}

impl ChildFailure {
    pub fn new(kind: FailureKind, message: &str) -> Self {
        Self { kind, message: message.trim_end().replace('\n', " ") }
    }
}

/// How a child has ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ChildExit {
    Succeeded,
    Failed(ChildFailure),
    /// The child has exited with this code, and without a report. It has panicked, or is another program.
    Code(i32),
    Signal(i32),
}

impl ChildExit {
    pub fn new((code, signal): (i32, i32), report: Option<ChildFailure>) -> Self {
        match (code, signal) {
            (0, 0) => Self::Succeeded,
            (_, 0) => report.map_or(Self::Code(code), Self::Failed),
            _ => Self::Signal(signal),
        }
    }

    pub fn kind(&self) -> Option<FailureKind> {
        match self {
            Self::Failed(failure) => Some(failure.kind),
            _ => None,
        }
    }

    /// Returns the explanation for the job's user. `child` names the process, as in "the process that saves it".
    pub fn explain(&self, child: &str) -> String {
        match self {
            Self::Succeeded => format!("{child} has left no result"),
            Self::Failed(failure) => failure.message.clone(),
            Self::Code(code) => format!("{child} exited with code {code}"),
            Self::Signal(signal) => format!("{child} was killed by signal {signal}"),
        }
    }
}

/// What follows from the exit of a mover, after a dump or a restore.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum GpuMove {
    Done,
    /// The mover has died. Another one can undo what it has begun.
    TryAgain,
    /// Others have taken the GPUs' memory.
    LacksMemory(String),
    Failed(String),
}

impl GpuMove {
    /// `deaths` counts the movers that have died before this one.
    pub fn after(exit: &ChildExit, deaths: u32) -> Self {
        let why = exit.explain("the process that calls the GPU driver");
        match exit {
            ChildExit::Succeeded => Self::Done,
            ChildExit::Signal(SIGALRM) => Self::Failed("the GPU driver did not answer in time".to_owned()),
            ChildExit::Signal(_) if deaths + 1 < MOVER_DEATHS_MAX => Self::TryAgain,
            _ if exit.kind() == Some(FailureKind::Shortage) => Self::LacksMemory(why),
            _ => Self::Failed(why),
        }
    }
}
