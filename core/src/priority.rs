//! What a site says of the order of its queue. `gpun-sched` computes priorities from it; the state holds only what is fixed.

use std::sync::LazyLock;

use minicbor::{Decode, Encode};

use crate::{
    State,
    accounting::Tres,
    job::{Hold, Job},
    layout::GPU,
};

/// One, in millionths. Factors and billing weights are counted in these.
pub const ONE: u64 = 1_000_000;

/// The weights of the factors of a priority, and how usage is counted.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct Weights {
    /// Of the time that a job has waited.
    #[n(0)]
    pub age: u32,
    /// Of the priority of its association.
    #[n(1)]
    pub association: u32,
    /// Of its user's rank in the fair tree.
    #[n(2)]
    pub fairshare: u32,
    /// Of its part of the cluster.
    #[n(3)]
    pub job_size: u32,
    /// Of its partition's job factor.
    #[n(4)]
    pub partition: u32,
    /// Of the priority of its quality of service.
    #[n(5)]
    pub qos: u32,
    /// Of the GPU time that its lab has lent.
    #[n(6)]
    pub lent: u32,
    /// Of its part of each resource of its partition.
    #[n(7)]
    pub tres: Vec<(Tres, u32)>,
    /// Small jobs get the higher size factor.
    #[n(8)]
    pub favor_small: bool,
    /// After so long usage counts half, in seconds; 0: it never decays.
    #[n(9)]
    pub half_life_s: u64,
    /// After so long a job has the whole age factor, in seconds.
    #[n(10)]
    pub max_age_s: u64,
    /// For partitions that have none of their own.
    #[n(11)]
    pub billing: Billing,
}

const WEEK_S: u64 = 7 * 24 * 3600;

/// Users take turns, and a GPU counts as eight CPUs.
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

/// What one of each resource adds to its user's usage, in millionths. Memory is counted in MiB.
#[derive(Debug, Clone, PartialEq, Eq, Default, Encode, Decode)]
#[cbor(transparent)]
pub struct Billing(#[n(0)] pub Vec<(Tres, u64)>);

impl Billing {
    /// The weighted sum of these resources, in millionths.
    pub fn of(&self, count: impl Fn(&Tres) -> u64) -> u64 {
        self.0.iter().fold(0, |sum, (tres, weight)| sum.saturating_add(count(tres).saturating_mul(*weight)))
    }
}

impl State {
    /// The site's weights, or the default ones.
    pub fn weights(&self) -> &Weights {
        static DEFAULT: LazyLock<Weights> = LazyLock::new(Weights::default);
        self.settings.priority.as_deref().unwrap_or(&DEFAULT)
    }
}

impl Job {
    /// The priority that was set for it: 0 while it is held. With [`Job::priority_is_most`] it is only an upper bound.
    pub fn fixed_priority(&self) -> Option<u32> {
        if self.hold == Hold::None { self.spec.priority.filter(|priority| *priority > 0) } else { Some(0) }
    }
}
