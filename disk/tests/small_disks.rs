//! Runs random jobs, checkpoints, images, drains and other writers on a small disk, through the real account.

use std::collections::BTreeMap;
use std::io;

use gpun_disk::{Account, Disk, Expendable, Need, make_room, reserve_of};
use proptest::prelude::*;
use proptest::test_runner::{Config, RngAlgorithm, TestCaseError, TestRng, TestRunner};

const SIZE: u64 = 1000;
const JOBS: u8 = 4;

/// A bug to put back, which proves that the properties would catch it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    /// A drain claims room for the job's memory, and stores its files too.
    FilesAreNotCounted,
    /// The chunks of a superseded checkpoint stay.
    SupersededChunksStay,
    /// A dump is refused while unused images fill the disk.
    CachesDoNotGiveWay,
    /// An image takes the room that a dump has been promised.
    PromisesAreIgnored,
}

#[derive(Clone, Copy, Debug)]
enum Event {
    /// A job starts, with an image or data of this size.
    Start(u8, u64),
    /// Memory is stored, or chunks are fetched, ahead of a move.
    Ahead(u64),
    /// A job begins to be saved: its memory, its files, and whether it has to leave.
    Dump(u8, u64, u64, bool),
    /// The job's dump is written, and becomes its newest checkpoint.
    Store(u8),
    /// The job's dumper is killed when it has written half.
    Crash(u8),
    End(u8),
    /// The owner's own files grow or shrink to this size, as far as nothing has been promised.
    Owner(u64),
}

#[derive(Default)]
struct Job {
    /// The size of the image, while the job runs.
    image: Option<u64>,
    /// The size of the dump that is under way, and what it has been promised.
    dump: Option<(u64, u64)>,
    /// The newest is last.
    checkpoints: Vec<u64>,
}

#[derive(Default)]
struct Node {
    fault: Option<Fault>,
    owner: u64,
    leftovers: u64,
    superseded: u64,
    caches: Vec<u64>,
    jobs: BTreeMap<u8, Job>,
}

impl Node {
    fn has(&self, fault: Fault) -> bool {
        self.fault == Some(fault)
    }

    fn used_by_guests(&self) -> u64 {
        let of_jobs = self.jobs.values().map(|job| job.image.unwrap_or(0) + job.checkpoints.iter().sum::<u64>());
        of_jobs.sum::<u64>() + self.leftovers + self.superseded + self.caches.iter().sum::<u64>()
    }

    fn promised(&self) -> u64 {
        self.jobs.values().filter_map(|job| Some(job.dump?.1)).sum()
    }

    /// Returns the room that a job would have if only the things were left that must not give way.
    fn possible_room(&self) -> u64 {
        let kept = self.jobs.values().map(|job| job.image.unwrap_or(0) + job.checkpoints.last().unwrap_or(&0));
        (SIZE - reserve_of(SIZE)).saturating_sub(self.owner + kept.sum::<u64>() + self.promised())
    }

    fn newest_checkpoints(&self) -> Vec<Option<u64>> {
        self.jobs.values().map(|job| job.checkpoints.last().copied()).collect()
    }

    fn claim(&mut self, need: Need, bytes: u64) -> Result<bool, TestCaseError> {
        let newest = self.newest_checkpoints();
        let older = |node: &Self| node.jobs.values().filter(|job| job.checkpoints.len() > 1).count();
        let older_before = older(self);
        let is_granted = make_room(self, need, bytes, bytes).is_ok();
        prop_assert_eq!(newest, self.newest_checkpoints(), "the only copy of some work gave way");
        if older(self) < older_before && self.fault.is_none() {
            prop_assert!(self.leftovers == 0 && self.caches.is_empty(), "a checkpoint gave way before a cache");
        }
        Ok(is_granted)
    }

    fn apply(&mut self, event: Event) -> Result<(), TestCaseError> {
        match event {
            Event::Start(id, bytes) if self.job(id).image.is_none() => {
                if self.claim(Need::Start, bytes)? {
                    self.job(id).image = Some(bytes);
                }
            }
            Event::Ahead(bytes) => {
                if self.claim(Need::Ahead, bytes)? {
                    self.leftovers += bytes;
                }
            }
            Event::Dump(id, memory, files, leaves) if self.job(id).image.is_some() && self.job(id).dump.is_none() => {
                let claimed = if leaves && self.has(Fault::FilesAreNotCounted) { memory } else { memory + files };
                if self.claim(if leaves { Need::Leave } else { Need::Checkpoint }, claimed)? {
                    self.job(id).dump = Some((memory + files, claimed));
                } else if leaves {
                    prop_assert!(self.possible_room() < claimed, "work was lost while something could give way");
                }
            }
            Event::Store(id) => {
                let Some((bytes, _)) = self.job(id).dump.take() else { return Ok(()) };
                self.job(id).checkpoints.push(bytes);
                self.release_checkpoints(id, 2);
            }
            Event::Crash(id) => self.leftovers += self.job(id).dump.take().map_or(0, |(_, claimed)| claimed / 2),
            Event::End(id) => {
                self.release_checkpoints(id, 0);
                self.caches.extend(self.jobs.remove(&id).and_then(|job| job.image));
            }
            Event::Owner(bytes) => {
                let most = (SIZE - reserve_of(SIZE)).saturating_sub(self.used_by_guests() + self.promised());
                self.owner = bytes.min(most);
            }
            Event::Start(..) | Event::Dump(..) => {}
        }
        prop_assert!(self.owner + self.used_by_guests() + reserve_of(SIZE) <= SIZE, "the reserve is used");
        Ok(())
    }

    fn job(&mut self, id: u8) -> &mut Job {
        self.jobs.entry(id).or_default()
    }

    fn release_checkpoints(&mut self, id: u8, kept: usize) {
        let checkpoints = &mut self.job(id).checkpoints;
        let bytes: u64 = checkpoints.drain(..checkpoints.len().saturating_sub(kept)).sum();
        if self.has(Fault::SupersededChunksStay) {
            self.superseded += bytes;
        }
    }
}

impl Disk for Node {
    fn promise(&mut self, grant: &dyn Fn(Account) -> Option<u64>) -> io::Result<(Account, Option<u64>)> {
        let promised = if self.has(Fault::PromisesAreIgnored) { 0 } else { self.promised() };
        let account = Account { size: SIZE, free: SIZE.saturating_sub(self.owner + self.used_by_guests()), promised };
        Ok((account, grant(account)))
    }

    fn remove(&mut self, kind: Expendable) -> bool {
        match kind {
            Expendable::Leftover => std::mem::take(&mut self.leftovers) > 0,
            Expendable::Cache => !self.has(Fault::CachesDoNotGiveWay) && self.caches.pop().is_some(),
            Expendable::OlderCheckpoint => {
                let job = self.jobs.values_mut().find(|job| job.checkpoints.len() > 1);
                job.map(|job| job.checkpoints.remove(0)).is_some()
            }
        }
    }
}

fn event() -> impl Strategy<Value = Event> {
    prop_oneof![
        3 => (0..JOBS, 1..250_u64).prop_map(|(id, bytes)| Event::Start(id, bytes)),
        1 => (1..200_u64).prop_map(Event::Ahead),
        5 => (0..JOBS, 1..200_u64, 0..200_u64, any::<bool>())
            .prop_map(|(id, memory, files, leaves)| Event::Dump(id, memory, files, leaves)),
        5 => (0..JOBS).prop_map(Event::Store),
        1 => (0..JOBS).prop_map(Event::Crash),
        2 => (0..JOBS).prop_map(Event::End),
        1 => (0..600_u64).prop_map(Event::Owner),
    ]
}

/// Returns the first property that fails, if any does.
fn first_failure(fault: Option<Fault>) -> Option<String> {
    let config = Config { cases: 500, failure_persistence: None, ..Config::default() };
    let mut runner = TestRunner::new_with_rng(config, TestRng::deterministic_rng(RngAlgorithm::ChaCha));
    let result = runner.run(&prop::collection::vec(event(), 1..80), |events| {
        let mut node = Node { fault, ..Node::default() };
        for event in events.into_iter().chain((0..JOBS).map(Event::End)) {
            node.apply(event)?;
        }
        let expendable = node.leftovers + node.caches.iter().sum::<u64>();
        prop_assert_eq!(node.used_by_guests(), expendable, "jobs that have ended still take room");
        Ok(())
    });
    result.err().map(|failure| failure.to_string())
}

#[test]
fn the_reserve_holds_and_no_work_is_lost_while_something_could_give_way() {
    assert_eq!(first_failure(None), None);
}

#[test]
fn each_known_fault_is_found() {
    let rows = [
        (Fault::FilesAreNotCounted, "the reserve is used"),
        (Fault::SupersededChunksStay, "jobs that have ended still take room"),
        (Fault::CachesDoNotGiveWay, "work was lost"),
        (Fault::PromisesAreIgnored, "the reserve is used"),
    ];
    for (fault, expected) in rows {
        let failure = first_failure(Some(fault)).unwrap_or_default();
        assert!(failure.contains(expected), "{fault:?}: {failure}");
    }
}
