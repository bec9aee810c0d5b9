//! Tests the [`account`](super::account) on a model of a small disk, with random users, jobs and other writers.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use gpun_depot::error::DepotError;
use rand::{RngExt, SeedableRng, rngs::StdRng, seq::IteratorRandom};

use super::{
    Disk,
    account::{Balance, Contents, Demand, Holding, UserRoom, Worth, make_room},
};

const SIZE: u64 = 1000;
const RESERVE: u64 = 100;
const USERS: u32 = 4;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    /// A data folder, a workspace or an image.
    Input,
    Checkpoint,
    OlderCheckpoint,
    Result,
}

#[derive(Debug, Clone)]
struct Thing {
    kind: Kind,
    /// The user whose job has it, until that job ends. Each user has one job at a time.
    job_of: Option<u32>,
    contents: BTreeSet<u64>,
    used_at: u64,
}

impl Thing {
    fn worth(&self) -> Worth {
        match self.kind {
            Kind::Input if self.job_of.is_none() => Worth::Cache,
            Kind::OlderCheckpoint => Worth::OlderVersion,
            _ => Worth::Needed,
        }
    }
}

/// A fault that is put back, to show that the test finds it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fault {
    OnlyOwnCachesGiveWay,
    PromisesAreNotCounted,
    ResultsCountAsCaches,
}

#[derive(Default)]
struct Model {
    /// The step, which also numbers what is made in it.
    now: u64,
    things: BTreeMap<u64, Thing>,
    /// The size of each content on the disk. One that no thing has is garbage.
    stored: BTreeMap<u64, u64>,
    /// The sizes of the things that have been granted room, and are not written yet.
    writing: BTreeMap<u64, u64>,
    of_others: u64,
    fault: Option<Fault>,
}

impl Contents for Model {
    type Id = u64;

    fn balance(&self) -> Result<Balance, DepotError> {
        let promised = if self.fault == Some(Fault::PromisesAreNotCounted) { 0 } else { self.promised() };
        Ok(Balance { size: SIZE, free: self.free(), promised, reserve: RESERVE })
    }

    fn remove_garbage(&mut self) {
        let things = &self.things;
        self.stored.retain(|content, _| things.values().any(|thing| thing.contents.contains(content)));
    }

    fn holdings(&mut self) -> Vec<Holding<u64>> {
        let mut holdings = Vec::new();
        for (id, thing) in &self.things {
            let worth = match self.fault {
                Some(Fault::OnlyOwnCachesGiveWay) if id % u64::from(USERS) > 0 => Worth::Needed,
                Some(Fault::ResultsCountAsCaches) if thing.kind == Kind::Result => Worth::Cache,
                _ => thing.worth(),
            };
            let unused_for = Duration::from_secs(self.now - thing.used_at);
            holdings.push(Holding { id: *id, worth, unused_for, bytes: self.bytes(&thing.contents) });
        }
        holdings
    }

    fn remove(&mut self, ids: Vec<u64>) {
        self.things.retain(|id, _| !ids.contains(id));
        self.remove_garbage();
    }
}

fn ensure(holds: bool, broken_rule: &'static str) -> Result<(), &'static str> {
    if holds { Ok(()) } else { Err(broken_rule) }
}

impl Model {
    fn promised(&self) -> u64 {
        self.writing.values().sum()
    }

    fn free(&self) -> u64 {
        SIZE.saturating_sub(self.stored.values().sum::<u64>() + self.of_others)
    }

    fn bytes(&self, contents: &BTreeSet<u64>) -> u64 {
        contents.iter().filter_map(|content| self.stored.get(content)).sum()
    }

    /// Returns true if `wanted` bytes would fit once everything of less worth than this had been removed.
    fn would_fit(&self, wanted: u64, kept_from: Worth) -> bool {
        let kept = self.things.values().filter(|thing| thing.worth() >= kept_from);
        let contents = kept.flat_map(|thing| thing.contents.iter().copied()).collect();
        wanted + self.bytes(&contents) + self.of_others + self.promised() + RESERVE <= SIZE
    }

    /// Makes room, checks all rules, and returns whether the demand fits.
    fn demand(&mut self, demand: Demand) -> Result<bool, &'static str> {
        let before = self.things.clone();
        let wanted = demand.bytes();
        let could_fit = self.would_fit(wanted, Worth::Needed);
        let are_caches_enough = self.would_fit(wanted, Worth::OlderVersion);
        let is_garbage_enough = self.would_fit(wanted, Worth::Cache);
        let fits = make_room(self, demand).unwrap();

        let rank = |thing: &Thing| (thing.worth(), thing.used_at);
        for (_, removed) in before.iter().filter(|(id, _)| !self.things.contains_key(id)) {
            ensure(removed.worth() != Worth::Needed, "a last copy was removed")?;
            ensure(!is_garbage_enough, "more than garbage gave way without need")?;
            ensure(removed.worth() == Worth::Cache || !are_caches_enough, "a checkpoint gave way without need")?;
            ensure(self.things.values().all(|kept| rank(kept) >= rank(removed)), "the order was not kept")?;
        }
        ensure(fits || !could_fit, "a demand was refused while something could have given way")?;
        ensure(!fits || self.free() >= wanted + self.promised() + RESERVE, "the reserve was promised")?;
        Ok(fits)
    }

    fn step(&mut self, random: &mut StdRng) -> Result<(), &'static str> {
        self.now += 1;
        let user = random.random_range(0..USERS);
        match random.random_range(0..12) {
            0..3 => self.store(user, Kind::Input, random)?,
            3..5 => self.store(user, Kind::Checkpoint, random)?,
            5 => self.store(user, Kind::Result, random)?,
            6 | 7 => self.stored.extend(self.writing.pop_first()),
            8 => self.end_job(user),
            9 => self.deliver_results(),
            10 => {
                self.of_others = random.random_range(0..SIZE / 3).min(self.of_others + self.free());
                self.demand(Demand::Parts(0))?;
            }
            _ => {
                if let Some(input) =
                    self.things.values_mut().filter(|thing| thing.worth() == Worth::Cache).choose(random)
                {
                    input.job_of = Some(user);
                    input.used_at = self.now;
                }
            }
        }
        Ok(())
    }

    /// Asks for room for a new thing. It may share contents with another of its kind.
    fn store(&mut self, user: u32, kind: Kind, random: &mut StdRng) -> Result<(), &'static str> {
        let bytes = random.random_range(1..SIZE / 6);
        if !self.demand(if kind == Kind::Result { Demand::Parts(bytes) } else { Demand::Whole(bytes) })? {
            return Ok(());
        }
        let mut contents = BTreeSet::from([self.now]);
        if let Some(like) = self.things.values().filter(|thing| thing.kind == kind).choose(random) {
            contents.extend(like.contents.iter().choose(random));
        }
        for thing in self.things.values_mut() {
            if kind == Kind::Checkpoint && thing.kind == kind && thing.job_of == Some(user) {
                thing.kind = Kind::OlderCheckpoint;
            }
        }
        self.writing.insert(self.now, bytes);
        self.things.insert(self.now, Thing { kind, job_of: Some(user), contents, used_at: self.now });
        Ok(())
    }

    fn end_job(&mut self, user: u32) {
        self.stored.append(&mut self.writing);
        self.things.retain(|_, thing| thing.job_of != Some(user) || matches!(thing.kind, Kind::Input | Kind::Result));
        for thing in self.things.values_mut().filter(|thing| thing.job_of == Some(user)) {
            thing.job_of = None;
            thing.used_at = self.now;
        }
    }

    fn deliver_results(&mut self) {
        self.things.retain(|_, thing| thing.kind != Kind::Result);
    }
}

fn run(seed: u64, fault: Option<Fault>) -> Result<(), &'static str> {
    let mut random = StdRng::seed_from_u64(seed);
    let mut model = Model { fault, ..Model::default() };
    for _ in 0..200 {
        model.step(&mut random)?;
    }
    for user in 0..USERS {
        model.end_job(user);
    }
    model.deliver_results();
    let all = SIZE.saturating_sub(RESERVE + model.of_others);
    ensure(model.demand(Demand::Whole(all))?, "room stays taken after all jobs have ended")
}

#[test]
fn things_give_way_in_order_and_the_reserve_and_last_copies_never_do() {
    for seed in 0..200 {
        assert_eq!(run(seed, None), Ok(()), "seed {seed}");
    }
}

#[test]
fn the_rules_find_faults_that_are_put_back() {
    for fault in [Fault::OnlyOwnCachesGiveWay, Fault::PromisesAreNotCounted, Fault::ResultsCountAsCaches] {
        assert!((0..20).any(|seed| run(seed, Some(fault)).is_err()), "{fault:?}");
    }
}

#[test]
fn caches_do_not_give_way_to_a_file_that_cannot_fit() {
    let cache = Thing { kind: Kind::Input, job_of: None, contents: BTreeSet::from([0]), used_at: 0 };
    let mut model = Model { things: [(0, cache)].into(), stored: [(0, 500)].into(), ..Model::default() };
    assert_eq!((model.demand(Demand::Whole(SIZE)), model.things.len()), (Ok(false), 1));
    assert_eq!((model.demand(Demand::Parts(SIZE)), model.things.len()), (Ok(false), 0));
}

#[test]
fn the_limit_that_keeps_a_file_out_is_blamed() {
    // Each row has the room in a quota of 100 and on the disk, a file's size, and whether the disk is to blame.
    for (in_quota, on_disk, bytes, is_disk) in
        [(97, 5, 30, true), (20, 5, 30, false), (30, 20, 10, false), (40, 5, 30, true)]
    {
        assert_eq!(UserRoom { quota: 100, in_quota, on_disk }.is_disk_short(bytes), is_disk, "{in_quota} {on_disk}");
    }
    for bytes in 0..20 {
        assert!(
            UserRoom { quota: 100, in_quota: 100, on_disk: UserRoom::with_results_share(bytes) }.for_others() >= bytes
        );
    }
}

#[test]
fn room_is_promised_until_it_is_written_or_given_back() {
    let folder = tempfile::tempdir().unwrap();
    let disk = Disk::new(Some(folder.path().join("not/yet")), 0);
    let promised = || disk.balance().unwrap().promised;
    assert!(disk.reserve(u64::MAX).is_err());
    let mut reader = disk.reserve(10).unwrap().reader(&b"four"[..]);
    assert_eq!(promised(), 10);
    std::io::copy(&mut reader, &mut std::io::sink()).unwrap();
    assert_eq!(promised(), 6);
    drop(reader);
    assert_eq!(promised(), 0);
}
