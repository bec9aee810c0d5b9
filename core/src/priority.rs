//! The site's settings for the order of its queue.
//!
//! `gpun-sched` computes priorities from them. The state holds only these settings and the priorities that were set.

use std::sync::LazyLock;

use minicbor::{Decode, Encode};

use crate::{
    State,
    accounting::Tres,
    job::{Hold, Job},
    layout::GPU,
};

/// The fixed-point value of 1. Priority factors and billing weights are counted in millionths.
pub const ONE: u64 = 1_000_000;

/// The weight of each factor of a priority, and the settings for counting usage.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct Weights {
    /// Weighs the time that the job has waited.
    #[n(0)]
    pub age: u32,
    /// Weighs the priority of the job's association.
    #[n(1)]
    pub association: u32,
    /// Weighs the user's rank in the fair tree.
    #[n(2)]
    pub fairshare: u32,
    /// Weighs the job's share of the cluster.
    #[n(3)]
    pub job_size: u32,
    /// Weighs the partition's job factor.
    #[n(4)]
    pub partition: u32,
    /// Weighs the priority of the job's quality of service.
    #[n(5)]
    pub qos: u32,
    /// Weighs the GPU time that the job's lab has lent.
    #[n(6)]
    pub lent: u32,
    /// Weighs the job's share of each resource of its partition.
    #[n(7)]
    pub tres: Vec<(Tres, u32)>,
    /// Whether small jobs get the higher size factor.
    #[n(8)]
    pub favor_small: bool,
    /// The time after which usage counts half. 0 means that it never decays.
    #[n(9)]
    pub half_life_s: u64,
    /// The waiting time at which a job has the full age factor.
    #[n(10)]
    pub max_age_s: u64,
    /// The billing weights for partitions that have none of their own.
    #[n(11)]
    pub billing: Billing,
}

const WEEK_S: u64 = 7 * 24 * 3600;

/// By default fair share dominates, so that users take turns, and a GPU is billed as eight CPUs.
impl Default for Weights {
    fn default() -> Self {
        Self {
            age: 1_000,
            association: 1_000,
            fairshare: 10_000,
            job_size: 0,
            partition: 1_000,
            qos: 2_000,
            lent: 2_500,
            tres: Vec::new(),
            favor_small: false,
            half_life_s: WEEK_S,
            max_age_s: WEEK_S,
            billing: Billing(vec![(Tres::Cpu, ONE), (Tres::Gres { name: GPU.to_owned(), kind: None }, 8 * ONE)]),
        }
    }
}

/// The cost of one unit of each resource in a user's usage, in millionths. The unit of memory is a MiB.
#[derive(Debug, Clone, PartialEq, Eq, Default, Encode, Decode)]
#[cbor(transparent)]
pub struct Billing(#[n(0)] pub Vec<(Tres, u64)>);

impl Billing {
    /// Returns the weighted sum of resources in millionths. `count` returns the amount of each resource.
    pub fn of(&self, count: impl Fn(&Tres) -> u64) -> u64 {
        self.0.iter().fold(0, |sum, (tres, weight)| sum.saturating_add(count(tres).saturating_mul(*weight)))
    }
}

impl State {
    /// Returns the site's weights, or the default ones.
    pub fn weights(&self) -> &Weights {
        static DEFAULT: LazyLock<Weights> = LazyLock::new(Weights::default);
        self.settings.priority.as_deref().unwrap_or(&DEFAULT)
    }
}

impl Job {
    /// Returns the priority that was set for the job, or 0 while it is held. `None` means that it is computed.
    ///
    /// With [`Job::priority_is_most`], the value is only an upper bound.
    pub fn fixed_priority(&self) -> Option<u32> {
        if self.hold != Hold::None {
            return Some(0);
        }
        self.spec.priority.filter(|priority| *priority > 0)
    }
}
