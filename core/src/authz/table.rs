//! The table of rights: one row for each call, and one column for each kind of caller.
//!
//! gRPC, REST, the dashboard and the depot reach what they serve only by naming a [`Call`], and a call without a row
//! does not compile. `docs/operators/security.md` prints the table, and a test keeps the two equal.
//!
//! The log applies the first column to each [`Act`] when it is replayed. A change of that column in a row that
//! [`Call::of_act`] returns therefore needs a new entry version.

use super::Caller;
use crate::{command::Act, people::PersonChange};

/// A cell of the table: which callers of one kind may make a call, and about which subjects.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Grant {
    /// No caller of this kind may.
    No,
    /// Every caller of this kind may.
    Yes,
    /// Only root.
    Root,
    /// Root and operators.
    Operator,
    /// The job's user, and root. At a desk, only the account that has submitted the job.
    Own,
    /// The job's user, root and operators.
    OwnOrOperator,
    /// The job's user, while the job runs on the caller's machine.
    OwnHere,
    /// The job's user and root, if the job runs on the caller's machine or has left its checkpoint there.
    Guests,
    /// A sealed job, about itself and while it runs.
    Itself,
    /// Root of the caller's machine, about that machine.
    MachineRoot,
    /// Anybody on the caller's machine, about the account of its lab. At a desk, anybody in a lab's own cluster.
    OwnLab,
    /// A user who has a plain job on the caller's machine, and therefore a home there.
    PlainJobHere,
    /// Whoever shows a ticket that the machine has given to its owner. The machine checks it.
    Ticket,
}

/// Which allowed calls of a row enter the audit trail. In every row, refusals do, and so do changes of the state other
/// than those of the caller's own jobs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Audited {
    /// No others.
    Changes,
    /// Those about another person's job. Repeats are counted.
    Others,
    /// All of them. Repeats are counted.
    Looks,
    /// Each has its own entry.
    Each,
}

/// A row of the table, which has a grant for each kind of caller.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Rights {
    /// For [`Caller::User`] and [`Caller::LoginNode`].
    pub user: Grant,
    /// For [`Caller::Token`].
    pub token: Grant,
    /// For a [`Caller::DashboardLogin`] of the cluster's own machines.
    pub login: Grant,
    /// For [`Caller::LentMachine`].
    pub lent_machine: Grant,
    /// For a [`Caller::DashboardLogin`] of a lent machine.
    pub lent_login: Grant,
    /// For [`Caller::SealedJob`].
    pub sealed_job: Grant,
}

impl Rights {
    /// Returns the cell of the caller's column. An account of a desk has that of a lent machine until it signs in,
    /// and then [`Call::grant_at_desk`].
    pub fn of(&self, caller: &Caller) -> Grant {
        match caller {
            Caller::User(_) | Caller::LoginNode { .. } => self.user,
            Caller::Token(_) => self.token,
            Caller::DashboardLogin { lent_machine: None, .. } => self.login,
            Caller::LentMachine { .. } | Caller::Desk { .. } => self.lent_machine,
            Caller::DashboardLogin { lent_machine: Some(_), .. } => self.lent_login,
            Caller::SealedJob { .. } => self.sealed_job,
        }
    }
}

/// Declares [`Call`] from its rows, so that the list of calls, their descriptions and their rights cannot differ.
macro_rules! rights_table {
    ($($call:ident $user:ident $token:ident $login:ident $lent:ident $lent_login:ident $sealed:ident $desk:ident $audit:ident $what:literal)*) => {
        /// Something that a caller asks of the controller or the depot.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub enum Call {
            $(#[doc = concat!("To ", $what, ".")] $call,)*
        }

        impl Call {
            /// All calls, in the order of the table.
            pub const ALL: &[Self] = &[$(Self::$call),*];

            /// Returns the call's row.
            pub fn rights(self) -> Rights {
                match self {
                    $(Self::$call => Rights {
                        user: Grant::$user,
                        token: Grant::$token,
                        login: Grant::$login,
                        lent_machine: Grant::$lent,
                        lent_login: Grant::$lent_login,
                        sealed_job: Grant::$sealed,
                    },)*
                }
            }

            /// Returns the row's cell for an account of a desk that has signed in.
            pub fn grant_at_desk(self) -> Grant {
                match self {
                    $(Self::$call => Grant::$desk,)*
                }
            }

            /// Returns which of the row's calls enter the audit trail.
            pub fn audited(self) -> Audited {
                match self {
                    $(Self::$call => Audited::$audit,)*
                }
            }

            /// Returns the name under which the audit trail stores the row. It never changes.
            pub fn name(self) -> &'static str {
                match self {
                    $(Self::$call => stringify!($call),)*
                }
            }

            /// Returns what the call does, in words that can follow "may".
            pub fn description(self) -> &'static str {
                match self {
                    $(Self::$call => $what,)*
                }
            }
        }
    };
}

rights_table! {
    // call         user          token         login         lent machine  its login  sealed  desk   audit
    ShowCluster     Yes           Yes           Yes           Yes           Yes        Yes     Yes    Changes "see nodes, partitions, reservations and settings"
    ListJobs        Yes           Yes           Yes           Guests        Guests     Itself  Yes    Changes "see jobs in the queue, with their steps"
    ShowRecords     Yes           Yes           Yes           No            No         No      Yes    Changes "see past jobs, why jobs wait, accounts and statistics"
    ListShares      Yes           Yes           No            OwnLab        No         No      Yes    Changes "see fair shares"
    Submit          Yes           Yes           Yes           No            No         No      Yes    Changes "submit jobs"
    ControlJob      OwnOrOperator OwnOrOperator OwnOrOperator OwnHere       No         Itself  Own    Others  "cancel, signal, hold, requeue, save, change or extend a job"
    SuspendJob      Operator      Operator      No            No            No         No      No     Changes "suspend or resume a job"
    InspectJob      OwnOrOperator No            OwnOrOperator No            No         No      Own    Others  "read a job's script, environment or present use"
    EnterJob        Own           No            No            OwnHere       No         Itself  Own    Others  "start or join a step, also for SSH"
    HoldAllocation  Own           No            No            No            No         No      Own    Others  "keep the allocation of srun or salloc"
    ReadOutput      No            No            Own           No            No         No      No     Others  "read a job's output and files, or open its notebook, in the dashboard"
    ChangeCluster   Operator      Operator      No            No            No         No      No     Changes "change nodes, partitions or reservations"
    ManageStats     Operator      Operator      No            No            No         No      No     Looks   "reset the statistics, or see those of accounting"
    ChangeAccounts  Yes           Yes           No            No            No         No      No     Changes "change accounts, as far as the user's role goes"
    ActAsAnother    Root          Root          No            No            No         No      No     Looks   "act as another user"
    ManageCluster   Root          No            No            No            No         No      No     Each    "admit machines, or change controllers and settings"
    RemoveMachine   Root          No            No            MachineRoot   No         No      No     Changes "remove a machine"
    ReadSecrets     Root          No            No            No            No         No      No     Each    "copy the state, or read the key of tokens"
    MakeToken       Yes           No            No            No            No         No      No     Each    "make or revoke a token"
    UseRest         Yes           Yes           No            No            No         No      No     Changes "use the REST interface"
    MakeLoginLink   Yes           No            No            Yes           No         No      Yes    Each    "get a link to the dashboard"
    UseDashboard    No            No            Yes           No            Yes        No      No     Changes "see the campus in the dashboard"
    OrderMachine    No            No            Ticket        No            Ticket     No      No     Changes "take a machine back in the dashboard"
    ReachDepot      Yes           No            No            Yes           No         No      Yes    Changes "see the depot's limits"
    UseOwnFiles     Yes           No            No            No            No         No      Yes    Changes "send and fetch their own files, or log in to a registry"
    PinImage        Yes           No            No            PlainJobHere  No         No      Yes    Changes "have the depot fetch an image"
    MoveJobFiles    Root          No            No            MachineRoot   No         No      No     Changes "fetch and deposit the files of a node's jobs"
    BarUsers        Operator      No            No            No            No         No      No     Looks   "list, bar or remove users, or revoke their tokens"
    ReadLogs        Operator      No            No            No            No         No      No     Looks   "read the daemons' logs about a job"
    ShowHealth      No            No            Operator      No            No         No      No     Changes "see controllers, depot and disks in the dashboard"
    UseSshKeys      Yes           No            Yes           No            No         No      No     Changes "see their own SSH keys, or change them in the dashboard"
    UseCrontab      Yes           Yes           Yes           No            No         No      No     Changes "see or change recurring jobs"
    SignIn          No            No            No            Yes           No         No      Yes    Changes "sign in or out at a desk"
    ManageSignIns   Yes           No            Yes           No            No         No      OwnLab Changes "confirm a sign-in, or list and end those elsewhere"
    ReadAudit       Operator      No            Operator      No            No         No      No     Looks   "read the whole audit trail"
    ListGuests      Operator      No            Ticket        MachineRoot   Ticket     No      No     Changes "see who has run jobs on a machine"
}

impl Call {
    /// Returns the row of an act.
    pub fn of_act(act: &Act) -> Self {
        match act {
            Act::Cancel(_)
            | Act::Signal { .. }
            | Act::Hold { .. }
            | Act::Release(_)
            | Act::Requeue { .. }
            | Act::RequeueWith { .. }
            | Act::Save(_)
            | Act::Restore { .. }
            | Act::Finish { .. }
            | Act::SignalStep { .. }
            | Act::Notify { .. }
            | Act::UpdateJob { .. } => Self::ControlJob,
            Act::Suspend(_) | Act::Resume(_) => Self::SuspendJob,
            Act::UpdateNode { .. }
            | Act::UpdatePartition { .. }
            | Act::CreatePartition { .. }
            | Act::DeletePartition { .. }
            | Act::CreateReservation(_)
            | Act::UpdateReservation { .. }
            | Act::Announce(_)
            | Act::DeleteReservation { .. } => Self::ChangeCluster,
            Act::Account(_) => Self::ChangeAccounts,
            Act::Invite { .. } | Act::InviteMany { .. } | Act::Admit { .. } | Act::Depot(_) => Self::ManageCluster,
            Act::ChangePerson {
                change: PersonChange::Identify | PersonChange::RenameTo(_) | PersonChange::SetSshKey(_),
                ..
            } => Self::ActAsAnother,
            Act::Bar { .. } | Act::LiftBar { .. } | Act::ChangePerson { .. } | Act::RevokeTokens { .. } => {
                Self::BarUsers
            }
            Act::Dismiss { .. } => Self::RemoveMachine,
        }
    }
}
