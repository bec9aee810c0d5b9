//! Limits. Each consists of a rule, a number and, for some rules, a resource.

use minicbor::{Decode, Encode};

/// A trackable resource, which Slurm calls TRES.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode)]
pub enum Tres {
    #[n(0)]
    Cpu,
    /// Memory, in MiB.
    #[n(1)]
    Memory,
    /// Energy, in joules.
    #[n(2)]
    Energy,
    #[n(3)]
    Node,
    /// The weighted sum that is billed.
    #[n(4)]
    Billing,
    /// Disk space, in MiB.
    #[n(5)]
    Disk,
    /// Virtual memory, in MiB.
    #[n(6)]
    Vmem,
    #[n(7)]
    Pages,
    /// A generic resource.
    #[n(8)]
    Gres {
        /// The name, such as `gpu`.
        #[n(0)]
        name: String,
        /// The type, such as `a100`. `None` counts all types.
        #[n(1)]
        kind: Option<String>,
    },
    #[n(9)]
    License(#[n(0)] String),
}

/// The class of a resource, as far as a job's pending reason distinguishes it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode)]
#[cbor(index_only)]
pub enum TresClass {
    #[n(0)]
    Cpu,
    #[n(1)]
    Memory,
    #[n(2)]
    Energy,
    #[n(3)]
    Node,
    #[n(4)]
    Billing,
    #[n(5)]
    Gres,
    #[n(6)]
    License,
    #[n(7)]
    Other,
}

impl Tres {
    pub fn class(&self) -> TresClass {
        match self {
            Self::Cpu => TresClass::Cpu,
            Self::Memory => TresClass::Memory,
            Self::Energy => TresClass::Energy,
            Self::Node => TresClass::Node,
            Self::Billing => TresClass::Billing,
            Self::Gres { .. } => TresClass::Gres,
            Self::License(_) => TresClass::License,
            Self::Disk | Self::Vmem | Self::Pages => TresClass::Other,
        }
    }
}

/// The quantity that a limit restricts.
///
/// Rules that begin with `Grp` apply to all jobs of an association and those below it together, or to all jobs of a
/// quality of service. Rules that end in `Min` are in minutes. An accruing job is one whose age raises its priority.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode)]
#[cbor(index_only)]
pub enum Rule {
    /// The number of running jobs.
    #[n(0)]
    GrpJobs,
    /// The number of accruing jobs.
    #[n(1)]
    GrpJobsAccrue,
    /// The number of jobs that have not ended.
    #[n(2)]
    GrpSubmit,
    /// The run time that has been used.
    #[n(3)]
    GrpWallMin,
    /// The amount of a resource that running jobs hold.
    #[n(4)]
    GrpTres,
    /// The amount of a resource that has been used, multiplied by the time.
    #[n(5)]
    GrpTresMin,
    /// The amount of a resource that running jobs hold, multiplied by their remaining time.
    #[n(6)]
    GrpTresRunMin,
    /// The number of running jobs of one association.
    #[n(7)]
    MaxJobs,
    /// The number of accruing jobs of one association.
    #[n(8)]
    MaxJobsAccrue,
    /// The number of jobs of one association that have not ended.
    #[n(9)]
    MaxSubmit,
    /// The time limit of one job.
    #[n(10)]
    MaxWallMin,
    /// The amount of a resource for one job.
    #[n(11)]
    MaxTres,
    /// The amount of a resource for one job on each node.
    #[n(12)]
    MaxTresPerNode,
    /// The amount of a resource for one job, multiplied by its time limit.
    #[n(13)]
    MaxTresMin,
    /// The least amount of a resource that a job must ask for.
    #[n(14)]
    MinTres,
    /// The priority that a job needs to be considered.
    #[n(15)]
    MinPriority,
    /// The number of running jobs of each user.
    #[n(16)]
    MaxJobsPerUser,
    /// The number of accruing jobs of each user.
    #[n(17)]
    MaxJobsAccruePerUser,
    /// The number of jobs of each user that have not ended.
    #[n(18)]
    MaxSubmitPerUser,
    /// The amount of a resource that each user's jobs hold.
    #[n(19)]
    MaxTresPerUser,
    /// A limit like `GrpTresRunMin` for each user.
    #[n(20)]
    MaxTresRunMinPerUser,
    /// The number of running jobs of each account.
    #[n(21)]
    MaxJobsPerAccount,
    /// The number of accruing jobs of each account.
    #[n(22)]
    MaxJobsAccruePerAccount,
    /// The number of jobs of each account that have not ended.
    #[n(23)]
    MaxSubmitPerAccount,
    /// The amount of a resource that each account's jobs hold.
    #[n(24)]
    MaxTresPerAccount,
    /// A limit like `GrpTresRunMin` for each account.
    #[n(25)]
    MaxTresRunMinPerAccount,
}

impl Rule {
    /// Returns whether the rule is set separately for each resource.
    pub fn of_tres(self) -> bool {
        use Rule::*;
        matches!(
            self,
            GrpTres
                | GrpTresMin
                | GrpTresRunMin
                | MaxTres
                | MaxTresPerNode
                | MaxTresMin
                | MinTres
                | MaxTresPerUser
                | MaxTresRunMinPerUser
                | MaxTresPerAccount
                | MaxTresRunMinPerAccount
        )
    }

    /// Returns whether the rule limits what a group of jobs uses over time. See [`super::budget`].
    pub fn is_budget(self) -> bool {
        use Rule::*;
        matches!(self, GrpWallMin | GrpTresMin | GrpTresRunMin | MaxTresRunMinPerUser | MaxTresRunMinPerAccount)
    }

    /// Returns whether an association inherits this rule from those above it, unless it sets the rule itself.
    pub fn is_inherited(self) -> bool {
        use Rule::*;
        matches!(
            self,
            MaxJobs | MaxJobsAccrue | MaxSubmit | MaxWallMin | MaxTres | MaxTresPerNode | MaxTresMin | MinPriority
        )
    }
}

/// Identifies a limit, without its value.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub struct Limit {
    #[n(0)]
    pub rule: Rule,
    /// The resource, for rules that are set for each resource.
    #[n(1)]
    pub tres: Option<Tres>,
}

/// Sets or removes a limit.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct LimitEdit {
    #[n(0)]
    pub limit: Limit,
    /// `None` removes the limit. If `limit` names no resource, it removes the rule for all resources.
    #[n(1)]
    pub value: Option<u64>,
}

/// A set of limits with their values, sorted by rule and resource.
#[derive(Debug, Clone, PartialEq, Eq, Default, Encode, Decode)]
#[cbor(transparent)]
pub struct Limits(#[n(0)] Vec<(Limit, u64)>);

impl Limits {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the value of a rule that has no resource.
    pub fn plain(&self, rule: Rule) -> Option<u64> {
        self.of(rule).next().map(|(_, value)| value)
    }

    /// Returns all limits of a rule, in the order of their resources.
    pub fn of(&self, rule: Rule) -> impl Iterator<Item = (Option<&Tres>, u64)> {
        let from = self.0.partition_point(|(limit, _)| limit.rule < rule);
        self.0[from..]
            .iter()
            .take_while(move |(limit, _)| limit.rule == rule)
            .map(|(limit, value)| (limit.tres.as_ref(), *value))
    }

    pub fn iter(&self) -> impl Iterator<Item = (&Limit, u64)> {
        self.0.iter().map(|(limit, value)| (limit, *value))
    }

    /// Applies the edits in their order.
    pub fn edit(&mut self, edits: &[LimitEdit]) {
        for LimitEdit { limit, value } in edits {
            let position = self.0.binary_search_by(|(existing, _)| existing.cmp(limit));
            match (position, value) {
                (Ok(index), Some(value)) => self.0[index].1 = *value,
                (Err(index), Some(value)) => self.0.insert(index, (limit.clone(), *value)),
                (_, None) if limit.tres.is_none() => self.0.retain(|(existing, _)| existing.rule != limit.rule),
                (Ok(index), None) => {
                    self.0.remove(index);
                }
                (Err(_), None) => {}
            }
        }
    }

    /// Adds the inherited limits of `above` that are not set here.
    pub fn inherit(&mut self, above: &Self) {
        for (limit, value) in above.0.iter().filter(|(limit, _)| limit.rule.is_inherited()) {
            if let Err(index) = self.0.binary_search_by(|(existing, _)| existing.cmp(limit)) {
                self.0.insert(index, (limit.clone(), *value));
            }
        }
    }
}
