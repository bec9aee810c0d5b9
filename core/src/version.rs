//! What changed with each version of log entries. An entry is applied by the rules of its own version, so stored logs replay.

/// Request ids are remembered over a jump of the clock.
pub const CLOCK_JUMPS: u16 = 2;

/// There are dependencies, licences, layouts, heterogeneous and suspended jobs. A hold of a running job counts once it waits again.
pub const DEPENDENCIES: u16 = 3;

/// A job's reservation has to exist.
pub const RESERVATIONS: u16 = 4;

/// Accounts, associations and their limits hold.
pub const ACCOUNTING: u16 = 5;

/// There are steps.
pub const STEPS: u16 = 6;

/// A deadline ends the job that misses it, and a node that is well cannot be resumed.
pub const DEADLINES: u16 = 9;

/// A submission may ask only for what its submitter may ask for, a change makes no text longer than a submission may, and a user has
/// a limit of bytes. A step leaves the state when it ends, and each node of a job reports a part of its own.
pub const LIMITS_AND_PARTS: u16 = 10;

/// There are allocations without a script, and a step may run on several nodes.
pub const ALLOCATIONS: u16 = 11;

/// The nodes of all components of a heterogeneous job hold containers, and its steps are counted together.
pub const HET_CONTAINERS: u16 = 12;

/// A node refuses the jobs of a user whose number is another person's there.
pub const OTHER_USERS: u16 = 13;

/// A job keeps why it had to leave a node, and an allocation moves as a batch job does.
pub const MOVES: u16 = 14;

/// Nodes describe their GPUs, and jobs and checkpoints ask for certain ones. A GPU is given either whole or in shards, and a step's
/// options for GPUs are not added up.
pub const GPUS: u16 = 15;

/// A step holds the generic resources that it inherits, gets the nodes that it names, and counts as cancelled when a signal ends it.
/// A running job can give up nodes. There are defaults for GPU jobs, exit codes that requeue, and partitions without nodes.
pub const SHRINKING: u16 = 16;

/// The state knows the version of its entries, and which numbers controllers have had. A controller can be invited, and job
/// numbers can be skipped.
pub const CONTROLLERS: u16 = 17;

/// A machine may be apart. Jobs have pinned images and workspaces in the depot, and nodes say on which terms they are lent.
pub const SEALED: u16 = 18;
/// Runs are billed, and jobs preempt each other. A priority that a user sets is an upper bound. Machines belong to labs, and their
/// departures are counted. Partitions are created and deleted, and may have a quality of service.
pub const SHARES: u16 = 19;

/// There are sessions, which sleep when they are idle.
pub const SESSIONS: u16 = 20;

/// Once a part of a job is told to leave its node, any end of that attempt is a requeue. Saved progress resets the count of a job's
/// lost nodes, and a job that reaches the limit is held and keeps its checkpoints. Each task of a chained array takes a new copy of
/// its workspace, a job whose copy is lost is held, and the reason why a job's files wait can change.
pub const DEPARTURES: u16 = 21;

/// The rules of a submission hold for a user's later changes, and a coordinator grants no more than the account has. Qualities of
/// service do not preempt each other in a loop. [`crate::savable`] decides which jobs may run into the end of lending hours, and which
/// sessions sleep. No command has changed, so none is lowered.
pub const CHECKED_CHANGES: u16 = 22;

/// An exit code is also taken back in a heterogeneous job, and when a node is lost that has not reported the end of its tasks.
pub(crate) const CONFIRMED_RESULTS: u16 = CHECKED_CHANGES;

/// A logout of the dashboard is recorded, and a new name no longer changes the files of a sealed job that has been placed. A controller
/// that passes a connection on says which kind of caller it has.
pub const CALLERS: u16 = 23;

/// Settings have the text that they were read from, and replace only the revision before theirs.
pub const SETTINGS_SOURCE: u16 = CALLERS;

/// What a controller or a node reads that does not say so. Those of [`CONTROLLERS`] and later do.
pub const UNSAID: u16 = HET_CONTAINERS;

/// The version that a peer reads, from what it says on the wire.
pub fn said(number: u32) -> u16 {
    u16::try_from(number).unwrap_or(u16::MAX).max(UNSAID)
}

/// The version that a leader writes: the latest that all `members` read, its own among them. It never goes back behind what was
/// `written`, so one member that is away, and has said nothing, changes nothing.
pub fn common(written: u16, members: impl IntoIterator<Item = u16>) -> u16 {
    members.into_iter().min().unwrap_or(UNSAID).max(written)
}
