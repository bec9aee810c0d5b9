//! The long and compact names of job states, and the filter of `squeue --states`.

use gpun_core::job::{Job, JobState, Reason};

/// Slurm's names for a job state, or for a flag that it shows in place of the state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Name {
    /// The full name, such as `PENDING`.
    pub long: &'static str,
    /// The abbreviation, such as `PD`.
    pub compact: &'static str,
}

const fn name(long: &'static str, compact: &'static str) -> Name {
    Name { long, compact }
}

/// All names: first the base states, in the order in which `squeue` sorts them, then the flags. Those that no job has
/// here are included, so that Slurm's filters remain valid.
pub const ALL: &[Name] = &[
    name("PENDING", "PD"),
    name("RUNNING", "R"),
    name("SUSPENDED", "S"),
    name("COMPLETED", "CD"),
    name("CANCELLED", "CA"),
    name("FAILED", "F"),
    name("TIMEOUT", "TO"),
    name("NODE_FAIL", "NF"),
    name("PREEMPTED", "PR"),
    name("BOOT_FAIL", "BF"),
    name("DEADLINE", "DL"),
    name("OUT_OF_MEMORY", "OOM"),
    name("COMPLETING", "CG"),
    name("CONFIGURING", "CF"),
    name("RESIZING", "RS"),
    name("RESV_DEL_HOLD", "RD"),
    name("REQUEUED", "RQ"),
    name("REQUEUE_FED", "RF"),
    name("REQUEUE_HOLD", "RH"),
    name("REVOKED", "RV"),
    name("SIGNALING", "SI"),
    name("SPECIAL_EXIT", "SE"),
    name("STAGE_OUT", "SO"),
    name("STOPPED", "ST"),
];

const COMPLETING: Name = name("COMPLETING", "CG");
const CONFIGURING: Name = name("CONFIGURING", "CF");
const REQUEUE_HOLD: Name = name("REQUEUE_HOLD", "RH");
const SPECIAL_EXIT: Name = name("SPECIAL_EXIT", "SE");

/// Returns the name of a base state.
pub fn base(state: JobState) -> Name {
    match state {
        JobState::Pending => name("PENDING", "PD"),
        JobState::Running => name("RUNNING", "R"),
        JobState::Suspended => name("SUSPENDED", "S"),
        JobState::Completed => name("COMPLETED", "CD"),
        JobState::Cancelled => name("CANCELLED", "CA"),
        JobState::Failed => name("FAILED", "F"),
        JobState::Timeout => name("TIMEOUT", "TO"),
        JobState::NodeFail => name("NODE_FAIL", "NF"),
        JobState::Preempted => name("PREEMPTED", "PR"),
        JobState::BootFail => name("BOOT_FAIL", "BF"),
        JobState::Deadline => name("DEADLINE", "DL"),
        JobState::OutOfMemory => name("OUT_OF_MEMORY", "OOM"),
    }
}

/// Returns the base state with this name, or `None` for the name of a flag such as `COMPLETING`.
pub fn named(name: &Name) -> Option<JobState> {
    JobState::ALL.into_iter().find(|state| base(*state) == *name)
}

/// Returns the name that is shown for a job. It is `COMPLETING` while its nodes clean up, and `CONFIGURING` while they
/// are slow to start it.
pub fn of(job: &Job) -> Name {
    if job.is_completing() || job.is_requeuing() || job.in_epilog().is_some() {
        COMPLETING
    } else if job.is_configuring() {
        CONFIGURING
    } else if job.special_exit && job.state == JobState::Pending {
        SPECIAL_EXIT
    } else {
        base(job.state)
    }
}

/// Returns the name in the columns of `squeue`, where a job that [`is_paused_by_move`] is `SUSPENDED`.
pub(crate) fn in_queue(job: &Job) -> Name {
    if is_paused_by_move(job) { base(JobState::Suspended) } else { of(job) }
}

/// Returns true if a batch job with `--no-requeue` is saved, and waits for a node or for its restore.
///
/// Under Slurm such a job never waits again once it has started, so Nextflow gives up one that does.
fn is_paused_by_move(job: &Job) -> bool {
    let is_waiting = job.state == JobState::Pending || job.is_configuring();
    is_waiting && job.checkpoint.is_some() && job.has_batch_script() && !job.may_requeue() && !job.spec.session
}

/// Returns true if `state` names the job's base state or one of its flags, such as `COMPLETING`.
pub fn is(job: &Job, state: Name) -> bool {
    // Epilogs count their user's running jobs, and expect their own not to be among them.
    (base(job.state) == state && job.in_epilog().is_none())
        || of(job) == state
        || (state == REQUEUE_HOLD && job.state == JobState::Pending && job.reason == Reason::RequeuedHeld)
}

/// The job states that `squeue` shows.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum Filter {
    /// Waiting, running, suspended and completing jobs.
    #[default]
    Active,
    All,
    Only(Vec<Name>),
}

/// A word that is not the name of a job state.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("Invalid job state specified: {0}")]
pub struct UnknownState(pub String);

impl Filter {
    /// Parses `all`, or a comma-separated list of long or compact names, in any case.
    pub fn parse(text: &str) -> Result<Self, UnknownState> {
        if text.eq_ignore_ascii_case("all") {
            return Ok(Self::All);
        }
        text.split(',').filter(|part| !part.is_empty()).map(find).collect::<Result<_, _>>().map(Self::Only)
    }

    /// Returns true if the job is in one of the selected states.
    pub fn matches(&self, job: &Job) -> bool {
        match self {
            Self::Active => !job.is_over(),
            Self::All => true,
            Self::Only(names) => names.iter().any(|name| is(job, *name) || in_queue(job) == *name),
        }
    }
}

/// Looks up a state by its long or compact name, in any case.
pub fn find(text: &str) -> Result<Name, UnknownState> {
    ALL.iter()
        .find(|name| name.long.eq_ignore_ascii_case(text) || name.compact.eq_ignore_ascii_case(text))
        .copied()
        .ok_or_else(|| UnknownState(text.to_owned()))
}

/// Returns all long names in lower case, separated by commas, for messages.
pub fn list() -> String {
    ALL.iter().map(|name| name.long.to_ascii_lowercase()).collect::<Vec<_>>().join(",")
}

/// Returns the key by which jobs are sorted by state.
pub fn rank(job: &Job) -> u32 {
    job.state as u32
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn filters_are_read() {
        assert_eq!(Filter::parse("all"), Ok(Filter::All));
        assert_eq!(Filter::parse("R,pending").map(|f| matches!(f, Filter::Only(name) if name.len() == 2)), Ok(true));
        assert_eq!(Filter::parse("R,FOO"), Err(UnknownState("FOO".to_owned())));
        assert_eq!(
            list(),
            "pending,running,suspended,completed,cancelled,failed,timeout,node_fail,preempted,boot_fail,deadline,out_of_memory,completing,configuring,resizing,resv_del_hold,requeued,requeue_fed,requeue_hold,revoked,signaling,special_exit,stage_out,stopped"
        );
    }
}
