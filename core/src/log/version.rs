//! The versions of log entries, each named after the rules that it introduced. See ADR 0002.
//!
//! An entry is applied by the rules of its own version, so that a stored log replays to the same state. `apply`
//! therefore compares the entry's version with these constants. [`crate::command::ENTRY_VERSION`] is the newest.

use crate::{Command, Refusal};

/// Request ids are remembered over a jump of the clock.
pub(crate) const CLOCK_JUMPS: u16 = 2;

// Version 3: adds dependencies, licences, layouts, and heterogeneous and suspended jobs. A hold of a running job takes effect
// once the job is pending again.

/// A job's reservation must exist.
pub const RESERVATIONS: u16 = 4;

/// Adds accounts, associations and their limits.
pub const ACCOUNTING: u16 = 5;

/// Adds steps.
pub const STEPS: u16 = 6;

/// A job that misses its deadline is ended, and a healthy node cannot be resumed.
pub(crate) const DEADLINES: u16 = 9;

/// A submission is checked against its submitter's rights, a change cannot make a text longer than a submission may,
/// and each user has a limit in bytes. A step leaves the state when it ends, and each node of a job reports its own
/// part.
pub(crate) const LIMITS_AND_PARTS: u16 = 10;

/// Adds allocations without a script, and steps on several nodes.
pub(crate) const ALLOCATIONS: u16 = 11;

/// The nodes of all components of a heterogeneous job hold containers, and its steps are counted together.
pub(crate) const HET_CONTAINERS: u16 = 12;

// Version 13: a node refuses the jobs of a user whose uid belongs to another person there.

/// A job records why it had to leave a node, and an allocation moves as a batch job does.
pub const MOVES: u16 = 14;

/// Nodes describe their GPUs, and jobs and checkpoints ask for certain ones. A GPU is given either whole or in shards,
/// and a step's options for GPUs are not added up.
pub const GPUS: u16 = 15;

/// A step holds the generic resources that it inherits, gets the nodes that it names, and counts as cancelled when a
/// signal ends it. A running job can give up nodes. There are defaults for GPU jobs, exit codes that requeue, and
/// partitions without nodes.
pub(crate) const SHRINKING: u16 = 16;

/// The state records the version of its entries, and the numbers that controllers have had. A controller can be
/// invited, and job ids can be skipped.
pub const CONTROLLERS: u16 = 17;

/// A machine may be apart. Jobs have pinned images and workspaces in the depot, and nodes say on which terms they are
/// lent.
pub const SEALED: u16 = 18;

/// Runs are billed, and jobs preempt each other. A priority that a user sets is an upper bound. Machines belong to
/// labs, and their departures are counted. Partitions are created and deleted, and may have a quality of service.
pub const SHARES: u16 = 19;

/// Adds sessions, which sleep when they are idle.
pub const SESSIONS: u16 = 20;

/// Once a part of a job is told to leave its node, any end of that attempt is a requeue. Saved progress resets the
/// count of a job's lost nodes, and a job that reaches the limit is held and keeps its checkpoints. Each task of a
/// chained array takes a new copy of its workspace, a job whose copy is lost is held, and the reason why a job's files
/// wait can change.
pub const DEPARTURES: u16 = 21;

/// The rules of a submission hold for a user's later changes, and a coordinator grants no more than the account has.
/// Qualities of service do not preempt each other in a loop. [`crate::savable`] decides which jobs may run into the end
/// of lending hours, and which sessions sleep.
pub(crate) const CHECKED_CHANGES: u16 = 22;

/// An exit code is also taken back in a heterogeneous job, and when a node is lost that has not reported the end of its
/// tasks.
pub(crate) const CONFIRMED_RESULTS: u16 = CHECKED_CHANGES;

/// A logout of the dashboard is recorded, and a new name no longer changes the files of a sealed job that has been
/// placed. A controller that passes a connection on says which kind of caller it has.
///
/// Settings have the text that they were read from, and replace only the revision before theirs.
pub(crate) const CALLERS: u16 = 23;

/// A new end time of a job allows for the time that it was suspended or ran before a restore. A new reservation is
/// compared with every reservation that it overlaps, not only with the first. A refused restore of a waiting array task
/// does not give that task a record.
pub(crate) const STRICT_CHANGES: u16 = CALLERS;

/// Letters about a fraction of the time limit count the time that a job ran before a restore, and are not repeated
/// after one.
pub(crate) const RESTORED_MAIL: u16 = 24;

/// A node can turn a job away for a passing shortage, and can fetch an image before its job is placed. GPUs have a CUDA
/// version and the memory that others hold, images a CUDA version, and checkpoints their GPU memory. On a node
/// whose GPUs have a CUDA version, features such as `sm_80+` mean "at least". A checkpoint whose GPUs are missing
/// stays until its job starts on others, and `--vram` is met by no more than the size with which a card is sold.
///
/// A batch job can be root in its image.
pub const SHORTAGES: u16 = 25;

/// Adds what a Slurm site brings along. The settings can hide data, refuse jobs beyond their partitions' limits, keep
/// nodes down, and name defaults for steps, a filter for submissions and switches. Nodes describe their cores and
/// sockets. Jobs may get whole ones, and an exact step gets CPUs that share cores. A partition may limit its CPUs on a
/// node. Budgets count what runs use, hold jobs back and stop them, and usage can be reset. Limits count what a
/// placement allocates, with billing weights, and a running job cannot shrink below a minimum. Nodes report a
/// script's end before its epilog, and can be rebooted. A job names the resource limits that it inherits.
pub(crate) const SITES: u16 = 26;

/// A sealed job has data folders, an environment and an interval for its workspace, which its partition may set too.
/// Nodes say whether they can run such jobs and fetch their data ahead, and the state remembers which data they have.
/// A lent machine that was only silent returns whatever `stay_down` says.
pub const PROJECTS: u16 = 27;

/// A job can have its training saved, and nodes say whether they can run such a job. They report its saves, and that a
/// job without the option runs PyTorch.
pub const TRAINING: u16 = 28;

/// The history notes the failure of a sealed job whose missing files have not come home after its record was written.
pub(crate) const LATE_FAILURES: u16 = TRAINING;

/// Requests, steps and their records follow Slurm in more cases. A request is refused unless idle nodes could run it
/// and its deadline and shortest limit can be met. It loses the partitions that take no submissions, and a count of 0
/// needs no such resource. A deadline sets a missing time limit, and a shortest limit lets a job into a partition with
/// a lower maximum. `DenyOnLimit` covers a partition's default time, a group's limit counts each node once, and a held
/// job's `singleton` condition is decided at its release. In an update, new tasks for each node change a number of
/// tasks that followed from the nodes, a new total of CPUs changes none, and only an array can be throttled. A step
/// with only CPUs for each task fills its nodes, one in a job with whole nodes inherits only the generic resources that
/// the job requested, and a killed step fails a job of `srun`. The entries also bring recurring jobs, messages to jobs,
/// changes of mail, a step's layout and its tasks on each node, usage by task, and whether a job named its quality of
/// service or was held back by its array's limit.
///
/// A time limit that a job has from one of its partitions is shortened to the maximum of the one in which it starts.
///
/// A node must have the generic resources for all tasks that a job requests on each node. A job that changes its
/// partition keeps a default time limit, up to the new maximum. Limits count a resource once that several options name.
///
/// A job that has no time limit of its own and no default gets at most `MaxWall`. An update of generic resources
/// removes a total of 0.
///
/// A saved job needs only the rest of its limit before its deadline, and neither a placement nor an update assigns it
/// several nodes.
///
/// A node says whether the job's time limit ended a step, and a job of `srun` then counts as timed out. The steps of
/// a job that returns to the queue end when its attempt did.
///
/// A node says which signals and messages an attempt has received, and the others wait for the next attempt. It also
/// reports the usage of saved steps, and whether Ctrl-C ended a step. A step may take its own amount of memory from a
/// variable, and is refused if it has options for each GPU in a job without GPUs.
///
/// A job whose limit only just fits before its deadline has a few seconds to start.
///
/// A job can keep other users' jobs off its nodes. A step's record has the generic resources requested for each node.
pub const REQUEST_RULES: u16 = 29;

/// A node says that a job will move, and the planner has another node expect it. See [`crate::arrival`].
/// A lent node says how large a job it can save, and which jobs would take too long. See [`crate::grace`].
/// A checkpoint may hold steps that have ended, if the node said at their ends that it was still to come.
/// The first interrupted restores do not count against a checkpoint.
/// A training's save counts in a restored job that has run for less than a second.
/// A job that is sent back to its older checkpoint keeps the newer one as a fallback until it runs again.
/// The history states the work that a rollback repeats as an upper bound.
pub const FAST_MOVES: u16 = 30;

/// A node reports a part's use of its GPUs over time with its end. See [`crate::gpu_history`].
pub const BROWSER: u16 = 31;

/// A job with a saved training stays in the state after its end, and a new job can take over its saves. It can go back
/// to the queue at its time limit. Jobs and partitions can ask for the best protection that a job can have. Adds
/// rehearsals.
pub(crate) const LASTING_TRAININGS: u16 = 32;

/// A job that fails soon after a restore starts again, and the steps of a restored job know its node by the name of its
/// first one too.
pub(crate) const BROKEN_MOVES: u16 = LASTING_TRAININGS;

/// A job that leaves a full disk avoids that node for a while. One over its limit on the disk fails, on whichever
/// node. A node reports stalls.
pub(crate) const FULL_DISKS: u16 = LASTING_TRAININGS;

/// Replicas are compared, and jobs with a broken record are held. Every update of a job is checked against the limits
/// on size, and so is an account's name in lower case. A run is charged to budgets until it has left its nodes. Users
/// can be barred, tokens revoked, and the user ids of names corrected. Job ids wrap, and the history has an index of
/// long stays. Operators can announce a message.
///
/// The people of each user id are recorded with their SSH keys, and can be renamed and removed. See [`crate::people`].
///
/// A training's save can wait on its nodes' disks, and counts when it has arrived from all of them.
///
/// Controllers take the settings of the login, the mail and the depot from the text in the state.
///
/// Nodes report the daily use of their GPUs, and the energy of jobs. See [`crate::gpu_use`].
pub(crate) const SOUND_REPLICAS: u16 = 33;

/// A saved training restricts the GPUs and the size with which its job starts again. GPUs have a compute capability,
/// and a job may accept fewer of them.
pub(crate) const RESUME_CONDITIONS: u16 = SOUND_REPLICAS;

/// Another machine can take over the delivery of a sealed job's files. See [`crate::handover`].
pub(crate) const HANDOVERS: u16 = SOUND_REPLICAS;

/// Jobs get [notices](crate::notice), and letters state the run time of the whole job. A node reports idle GPUs.
pub(crate) const NOTICES: u16 = SOUND_REPLICAS;

/// A shard is a slice of its GPU's memory, and a GPU can use its node's memory. See [`crate::slice`].
pub(crate) const SLICES: u16 = SOUND_REPLICAS;

/// An unused session gives way to a waiting job. See [`crate::session`].
pub(crate) const YIELDING_SESSIONS: u16 = SOUND_REPLICAS;

/// A plain job whose folder is on a local disk can be kept on that machine. See [`crate::local_folder`].
///
/// A node names the cause of a part's end, which was read from its explanation before. See [`crate::moves::PartEndCause`].
///
/// A node reports the progress of maps, and a rehearsal's comparison. See [`crate::training::MapProgress`].
///
/// The depot can be in an object store. See [`crate::depot::StoreClaim`].
pub(crate) const LOCAL_FOLDERS: u16 = 34;

/// A lab's job displaces every kind of guest. A barred user's job does not resume. A shard counts as its part of a GPU.
/// Only a node that could restore a job may fetch it ahead. A waiting job ends with a cancelled component. A
/// controller that passes on a user of its own machine says her name.
pub(crate) const RIGHTS_ON_EVERY_PATH: u16 = LOCAL_FOLDERS;

/// A task of a `singleton` array does not wait for a job that was submitted after the array, unless that runs.
pub(crate) const SINGLETON_TASKS: u16 = LOCAL_FOLDERS;

/// A job starts over if no machine is expected to restore its checkpoint in time. Nodes describe their processors.
/// A sealed job keeps that checkpoint as a spare. A job's memory or its own files take it past its time limit.
pub(crate) const UNLIKE_MACHINES: u16 = LOCAL_FOLDERS;

/// A sealed job's next node fetches its image, its data and its training's save while the job leaves. The upload does
/// not count against the job's total.
pub(crate) const STREAMED_SAVES: u16 = LOCAL_FOLDERS;

/// The accounts of a machine that is apart can sign in, and submit there. See [`crate::desks`].
pub(crate) const DESKS: u16 = LOCAL_FOLDERS;

/// The log has an audit trail, and the events of nodes are stored. See [`crate::audit`].
pub(crate) const AUDIT: u16 = LOCAL_FOLDERS;

/// The history does not say that a job continues after a failed restore.
pub(crate) const RETRIED_RESTORES: u16 = LOCAL_FOLDERS;

/// An allocation whose client has gone says so, and nobody counts as having cancelled it.
pub const LOST_CLIENTS: u16 = 35;

/// The version of the last release. A peer that reads less is refused, and no entry of an earlier version is written.
///
/// Entries up to this version are frozen: a change of their rules needs a new version.
pub const LAST_RELEASE: u16 = LOCAL_FOLDERS;

/// Returns the newest version that a peer can read, given the number that it announced.
pub fn from_announced(number: u32) -> u16 {
    u16::try_from(number).unwrap_or(u16::MAX)
}

/// Returns the version that a leader writes: the newest that all `members` can read, including the leader.
///
/// A member that has announced nothing counts as one of the last release. The result is never below `written`, the
/// version that is already in the log.
pub fn common(written: u16, members: impl IntoIterator<Item = Option<u16>>) -> u16 {
    members.into_iter().map(|read| read.unwrap_or(LAST_RELEASE)).min().unwrap_or(LAST_RELEASE).max(written)
}

/// Returns the message with which a peer is refused, unless the version that it reads is recent enough.
pub fn check_peer(peer: &str, version: u16) -> Result<(), String> {
    if version >= LAST_RELEASE {
        return Ok(());
    }
    Err(format!(
        "{peer} runs a release before 0.6, which cannot work with this one. Upgrade all machines to 0.6 first, or stop \
         them all with `gpun down --keep-jobs`, install this release on each, and start them again"
    ))
}

impl Command {
    /// Rewrites the command for an entry of `version`, or refuses it if it asks for something that version lacks.
    ///
    /// A controller cannot decode a later variant and skips a later field, so its state would diverge. No command has
    /// changed since the last release.
    pub fn lower_to(&mut self, version: u16) -> Result<(), Refusal> {
        if version < LAST_RELEASE { Err(Refusal::Upgrading) } else { Ok(()) }
    }
}
