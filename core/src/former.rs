//! Names that released versions had, so that programs written against them still compile. New code does not use them.

pub use crate::{long_parts as long, name_order as natural, node_search as cover};

pub mod accounting {
    pub use crate::accounting::{
        AssociationChange as RuleChange, ExceededLimit as Policy, GroupUsage as Used, UsageGroup as Holder,
    };

    pub mod change {
        pub use crate::accounting::change::{AssociationChange as RuleChange, AssociationKey as Place};
    }

    pub mod policy {
        pub use crate::accounting::policy::{
            ExceededLimit as Policy, PlannedUsage as Tally, ResolvedCharge as Charged,
        };
    }

    pub mod usage {
        pub use crate::accounting::usage::{GroupUsage as Used, UsageGroup as Holder, requested_tres as asked};
    }
}

pub mod check {
    pub use crate::check::BrokenInvariant as Broken;
}

pub mod checkpoint {
    pub use crate::checkpoint::{CheckpointOptions as Wanted, EvictionNotice as TakenBack};
}

pub mod command {
    pub use crate::command::{EndKind as EndedHow, PartEndReport as Ended};
}

pub mod dependency {
    pub use crate::dependency::DependencyKind as Kind;
}

pub mod depot {
    pub use crate::depot::DepotPrimary as DepotKeeper;
    pub use crate::depot::{DepotEvent as News, PinnedImage as Pinned};
}

pub mod gpu {
    pub use crate::gpu::{GpuModel as Model, GpuReading as Reading, GresLot as Lot, SavedGpus as Saved};
}

pub mod history {
    pub use crate::history::{AttemptRecord as Record, IndexEntry as Entry, RecordDeletion as Forget};
}

pub mod interval {
    pub use crate::interval::{INTERVAL_MAX_S as MOST_S, INTERVAL_MIN_S as LEAST_S};
}

pub mod lending {
    pub use crate::lending::{
        ActivePolicy as InForce, LendingPolicy as Policy, LendingTerms as Terms, SealedAccess as Opening,
        TermsViolation as Bar,
    };
}

pub mod mail {
    pub use crate::mail::{
        ArraySummary as Tally, MailEvent as Occasion, MailOptions as Wanted, MailOutbox as Post,
        MailSnapshot as Standing,
    };
}

pub mod need {
    pub use crate::need::{MachineRequirements as Ground, MemoryNeed as Memory, NodeRequirements as Need};
}

pub mod node {
    pub use crate::node::{NodeAllocation as Taken, NodeMark as Mark, OverriddenValues as Stated};
}

pub mod preempt {
    pub use crate::preempt::{PreemptRules as Rules, PreemptType as By};
}

pub mod queue {
    pub use crate::queue::WaitingJob as Waiting;
}

pub mod reservation {
    pub use crate::reservation::ReservationFlag as Flag;
}

pub mod run {
    pub use crate::run::PartState as Part;
}

pub mod step {
    pub use crate::step::StepError as NoStep;
}

pub mod version {
    pub use crate::version::{ASSUMED_FOR_PEERS as UNSAID, from_announced as said};
}

impl crate::State {
    #[doc(hidden)]
    pub fn depot_keeper(&self) -> Option<crate::depot::DepotPrimary> {
        self.depot_primary()
    }
}
