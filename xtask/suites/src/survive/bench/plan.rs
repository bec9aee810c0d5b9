//! Chooses the cases of the benchmark and the number of their rounds.

use std::fmt;

use clap::{Args, ValueEnum, value_parser};

use crate::survive::linked_cluster::JobKind;
use crate::survive::machine::LinkSpeed;

/// Jobs of at least this size are slow, so they get fewer cases and rounds.
const LARGE_MIB: u64 = 8192;
const DEFAULT_MIB: [u64; 2] = [1024, LARGE_MIB];
const DEFAULT_PERCENTS: [u64; 3] = [0, 10, 100];
const DEFAULT_SHM_PERCENT: u64 = 25;
const SMALL_ROUNDS: u32 = 5;
const LARGE_ROUNDS: u32 = 3;

#[derive(Args, Default, PartialEq)]
#[command(next_help_heading = "Cases of `bench`")]
pub struct Selection {
    /// The sizes of the job's memory [default: 1024,8192]
    #[arg(long, value_delimiter = ',', value_parser = value_parser!(u64).range(1..=1 << 20))]
    pub(crate) mib: Vec<u64>,
    /// The shares of it that are rewritten between checkpoints [default: 0,10,100]
    #[arg(long, value_name = "PERCENT", value_delimiter = ',', value_parser = value_parser!(u64).range(0..=100))]
    rewritten: Vec<u64>,
    /// The shares of it that are in /dev/shm [default: 0; on a shaped link also 25, unless nothing is rewritten]
    #[arg(long, value_name = "PERCENT", value_delimiter = ',', value_parser = value_parser!(u64).range(0..100))]
    shm: Vec<u64>,
    /// Only this link [default: all, but ten-gigabit only if a plain copy fills it]
    #[arg(long)]
    pub(super) link: Option<LinkSpeed>,
    /// Only this kind of job
    #[arg(long)]
    job: Option<JobKind>,
    /// The rounds of each case [default: 5; from 8192 MiB, 3]
    #[arg(long, value_parser = value_parser!(u32).range(1..))]
    pub(crate) rounds: Option<u32>,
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
    pub fn bytes(self) -> u64 {
        self.mib << 20
    }

    /// Returns whether two checkpoints precede the drain. Those of a large job that rewrites everything would share
    /// nothing with the last one, and would take twice its size on the disk.
    pub fn has_earlier_checkpoints(self) -> bool {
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
    pub(super) fn series(&self) -> Vec<Series> {
        let sizes = if self.mib.is_empty() { &DEFAULT_MIB[..] } else { &self.mib };
        let mut series = Vec::new();
        for &mib in sizes {
            for &link in LinkSpeed::value_variants() {
                let cases = self.cases(mib, link);
                let rounds = if mib < LARGE_MIB { SMALL_ROUNDS } else { LARGE_ROUNDS };
                if !cases.is_empty() {
                    series.push(Series { mib, link, rounds: self.rounds.unwrap_or(rounds), cases });
                }
            }
        }
        series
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
        if self.link.is_some_and(|link| link != case.link) || self.job.is_some_and(|kind| kind != case.kind) {
            return false;
        }
        if case.mib < LARGE_MIB || (self.link.is_some() && self.job.is_some()) {
            return true;
        }
        match case.link {
            LinkSpeed::Unshaped => case.kind == JobKind::Plain,
            LinkSpeed::Gigabit | LinkSpeed::TenGigabit => case.rewritten_percent == 100 || !self.rewritten.is_empty(),
        }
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
        let expected = [
            (1024, LinkSpeed::Unshaped, 5, 6),
            (1024, LinkSpeed::Gigabit, 5, 10),
            (1024, LinkSpeed::TenGigabit, 5, 10),
            (8192, LinkSpeed::Unshaped, 3, 3),
            (8192, LinkSpeed::Gigabit, 3, 4),
            (8192, LinkSpeed::TenGigabit, 3, 4),
        ];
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
        };
        assert_eq!(outline(&selection), [(8192, LinkSpeed::Gigabit, 2, 1)]);
        assert!(!selection.includes_files());
    }
}
