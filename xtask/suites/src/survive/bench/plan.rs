//! Chooses the cases of the benchmark and the number of their rounds.

use std::fmt;

use clap::{Args, ValueEnum, value_parser};

use crate::survive::linked_cluster::JobKind;
use crate::survive::machine::LinkSpeed;

/// Jobs of at least this size are slow, so they get fewer cases and rounds.
const LARGE_MIB: u64 = 2560;
const DEFAULT_MIB: [u64; 2] = [256, LARGE_MIB];
const DEFAULT_PERCENTS: [u64; 3] = [0, 10, 100];
const DEFAULT_SHM_PERCENT: u64 = 25;
const SMALL_ROUNDS: u32 = 5;
const LARGE_ROUNDS: u32 = 3;

#[derive(Args, Default, PartialEq)]
#[command(next_help_heading = "Cases of `bench`")]
pub(crate) struct Selection {
    /// The sizes of the job's memory or save [default: 256,2560]
    #[arg(long, value_delimiter = ',', value_parser = value_parser!(u64).range(1..=1 << 20))]
    pub(crate) mib: Vec<u64>,
    /// The shares of it that are rewritten between checkpoints [default: 0,10,100]
    #[arg(long, value_name = "PERCENT", value_delimiter = ',', value_parser = value_parser!(u64).range(0..=100))]
    rewritten: Vec<u64>,
    /// The shares of it that are in /dev/shm [default: 0; on a shaped link also 25, unless nothing is rewritten]
    #[arg(long, value_name = "PERCENT", value_delimiter = ',', value_parser = value_parser!(u64).range(0..100))]
    shm: Vec<u64>,
    /// The link between the machines [default: slow]
    #[arg(long)]
    link: Option<LinkSpeed>,
    /// Only this kind of job
    #[arg(long)]
    job: Option<JobKind>,
    /// The rounds of each case [default: 5; from 2560 MiB, 3]
    #[arg(long, value_parser = value_parser!(u32).range(1..))]
    pub(crate) rounds: Option<u32>,
    /// Move a sealed training by its save, instead of a job by its memory
    #[arg(long)]
    pub(super) training: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Case {
    pub mib: u64,
    pub link: LinkSpeed,
    pub kind: JobKind,
    pub rewritten_percent: u64,
    pub shm_percent: u64,
}

impl Case {
    pub(super) fn bytes(self) -> u64 {
        self.mib << 20
    }

    /// Returns whether two checkpoints precede the drain. Those of a large job that rewrites everything would share
    /// nothing with the last one, and would take twice its size on the disk.
    pub(super) fn has_earlier_checkpoints(self) -> bool {
        self.mib < LARGE_MIB || self.rewritten_percent < 100
    }
}

impl fmt::Display for Case {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { mib, link, kind, rewritten_percent, shm_percent } = self;
        write!(formatter, "{mib} MiB, {}, {}, {rewritten_percent} % rewritten", link.label(), kind.label())?;
        if *shm_percent > 0 {
            write!(formatter, ", {shm_percent} % in `/dev/shm`")?;
        }
        Ok(())
    }
}

/// The cases of one size and link, which are compared with the same rounds of bare runc.
pub(super) struct Series {
    pub mib: u64,
    pub link: LinkSpeed,
    pub rounds: u32,
    pub cases: Vec<Case>,
}

impl Selection {
    pub(super) fn sizes(&self) -> &[u64] {
        if self.mib.is_empty() { &DEFAULT_MIB } else { &self.mib }
    }

    pub(super) fn link(&self) -> LinkSpeed {
        self.link.unwrap_or(LinkSpeed::Slow)
    }

    pub(super) fn rounds_of(&self, mib: u64) -> u32 {
        self.rounds.unwrap_or(if mib < LARGE_MIB { SMALL_ROUNDS } else { LARGE_ROUNDS })
    }

    pub(super) fn series(&self) -> Vec<Series> {
        let link = self.link();
        let series = |&mib: &u64| Series { mib, link, rounds: self.rounds_of(mib), cases: self.cases(mib, link) };
        self.sizes().iter().map(series).collect()
    }

    fn cases(&self, mib: u64, link: LinkSpeed) -> Vec<Case> {
        let percents = if self.rewritten.is_empty() { &DEFAULT_PERCENTS[..] } else { &self.rewritten };
        let mut cases = Vec::new();
        for &kind in JobKind::value_variants() {
            for &rewritten_percent in percents {
                for &shm_percent in self.shm_percents(link, rewritten_percent) {
                    cases.push(Case { mib, link, kind, rewritten_percent, shm_percent });
                }
            }
        }
        cases.retain(|case| self.includes(*case));
        cases
    }

    fn shm_percents(&self, link: LinkSpeed, rewritten_percent: u64) -> &[u64] {
        if !self.shm.is_empty() {
            return &self.shm;
        }
        if link == LinkSpeed::Unshaped || rewritten_percent == 0 { &[0] } else { &[0, DEFAULT_SHM_PERCENT] }
    }

    fn includes(&self, case: Case) -> bool {
        let is_for_its_size = case.mib < LARGE_MIB || case.rewritten_percent == 100 || !self.rewritten.is_empty();
        is_for_its_size && self.job.is_none_or(|kind| kind == case.kind)
    }

    /// Returns whether the jobs with many files are measured, which they are unless cases have been chosen.
    pub(super) fn includes_files(&self) -> bool {
        *self == Self { rounds: self.rounds, ..Self::default() }
    }

    pub(super) fn small_rounds(&self) -> u32 {
        self.rounds.unwrap_or(SMALL_ROUNDS)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn outline(selection: &Selection) -> Vec<(u64, LinkSpeed, u32, usize)> {
        selection.series().iter().map(|series| (series.mib, series.link, series.rounds, series.cases.len())).collect()
    }

    #[test]
    fn large_jobs_get_fewer_cases_and_rounds() {
        let expected = [(256, LinkSpeed::Slow, 5, 10), (2560, LinkSpeed::Slow, 3, 4)];
        assert_eq!(outline(&Selection::default()), expected);
        assert!(Selection::default().includes_files());
    }

    #[test]
    fn any_single_case_can_be_chosen() {
        let link = Some(LinkSpeed::Gigabit);
        let selection = Selection {
            mib: vec![8192],
            rewritten: vec![10],
            shm: vec![25],
            link,
            job: Some(JobKind::Plain),
            rounds: Some(2),
            training: false,
        };
        assert_eq!(outline(&selection), [(8192, LinkSpeed::Gigabit, 2, 1)]);
        assert!(!selection.includes_files());
    }
}
