//! What clients asked and were answered while controllers failed.

use std::{collections::BTreeMap, sync::Mutex, time::Instant};

use crate::{
    Cluster, User, assert_safe,
    linear::{Call, Seen, What, is_linear},
};

const ALICE: User = User::Guest(61001);

/// A listing, from when it was asked for to when it came.
type Listing = (u64, u64, BTreeMap<u32, Seen>);

/// The calls of several clients.
pub struct History {
    begun: Instant,
    calls: Mutex<BTreeMap<u32, Vec<Call>>>,
    listings: Mutex<Vec<Listing>>,
}

impl Default for History {
    fn default() -> Self {
        Self { begun: Instant::now(), calls: Mutex::default(), listings: Mutex::default() }
    }
}

impl History {
    fn now(&self) -> u64 {
        self.begun.elapsed().as_micros() as u64
    }

    fn note(&self, job: u32, what: What, begun: u64, ended: Option<u64>) {
        self.calls.lock().unwrap().entry(job).or_default().push(Call { what, begun, ended });
    }

    /// Submits a held job with a name of its own, and cancels every second one.
    ///
    /// # Errors
    /// What `sbatch` said instead of a number.
    pub fn submit(&self, cluster: &Cluster) -> Result<u32, String> {
        let (at, name) = (self.now(), format!("--job-name={:x}", rand::random::<u64>()));
        let ran = cluster.run(ALICE, "sbatch", &["--parsable", "-H", &name, "-o", "/dev/null", "--wrap", "true"]);
        let job: u32 = ran.out.trim().parse().map_err(|_| ran.err)?;
        self.note(job, What::Submit, at, Some(self.now()));
        if job.is_multiple_of(2) {
            let at = self.now();
            let ran = cluster.run(ALICE, "scancel", &[&job.to_string()]);
            // It says so where it can't know.
            self.note(job, What::Cancel, at, (ran.code == 0).then(|| self.now()));
        }
        Ok(job)
    }

    /// Lists all jobs.
    pub fn list(&self, cluster: &Cluster) {
        let at = self.now();
        let ran = cluster.run(ALICE, "squeue", &["-h", "-t", "all", "-o", "%i %T"]);
        let ended = self.now();
        let seen = ran.out.lines().filter_map(|line| {
            let (job, state) = line.split_once(' ')?;
            Some((job.parse().ok()?, if state == "CANCELLED" { Seen::Cancelled } else { Seen::Held }))
        });
        if ran.code == 0 {
            self.listings.lock().unwrap().push((at, ended, seen.collect()));
        }
    }

    /// The jobs that were acknowledged.
    pub fn jobs(&self) -> Vec<u32> {
        self.calls.lock().unwrap().keys().copied().collect()
    }

    /// How many listings came.
    pub fn listings(&self) -> usize {
        self.listings.lock().unwrap().len()
    }

    /// Checks that one controller that never fails could have given all answers.
    pub fn assert_linear(self) {
        let listings = self.listings.into_inner().unwrap();
        for (job, mut calls) in self.calls.into_inner().unwrap() {
            // Those long before it was made and long after say no more than the nearest.
            let (from, to) = (calls[0].begun, calls.iter().filter_map(|call| call.ended).max().unwrap_or(u64::MAX));
            let near = listings.iter().filter(|(begun, ended, _)| *ended + 1_000_000 > from && *begun < to + 5_000_000);
            let read = |(begun, ended, seen): &Listing| {
                let seen = seen.get(&job).copied().unwrap_or(Seen::Nothing);
                Call { what: What::Read(seen), begun: *begun, ended: Some(*ended) }
            };
            calls.extend(near.take(100).map(read));
            assert_safe!(is_linear(&calls), "job {job}: {calls:#?}");
        }
    }
}
