//! Simulates a campus with several seeds, so that a figure's range shows how much of it is chance.

use std::{
    num::NonZeroUsize,
    sync::atomic::{AtomicU64, AtomicUsize, Ordering},
    thread,
};

use gpun_sim::campus::{Arm, CampusJob};

use crate::{arms::ArmResult, campus::CampusDescription};

/// The most seeds of a study.
pub const SEEDS_MAX: u64 = 100;
/// The steps in which the progress of one simulation is counted.
const PROGRESS_STEPS: u64 = 1000;
/// The stack of each further thread is as large as that of a main thread.
const STACK_BYTES: usize = 8 << 20;

/// The results of all arms with one seed, and so with the same jobs and departures.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SeedResult {
    pub seed: u64,
    pub arms: Vec<ArmResult>,
}

impl SeedResult {
    pub(crate) fn arms_of_each(results: &[Self]) -> Vec<&[ArmResult]> {
        results.iter().map(|result| result.arms.as_slice()).collect()
    }
}

/// The simulations of a study: each arm with each seed.
#[derive(Debug, Clone, Copy)]
pub struct Study<'a> {
    pub description: &'a CampusDescription,
    /// The jobs. `None` means that each seed generates its own.
    pub trace: Option<&'a [CampusJob]>,
    pub arms: &'a [(&'static str, Arm)],
    /// The number of seeds. They count up from that of the description.
    pub seeds: u64,
}

/// One simulation of a study.
struct Task {
    seed: u64,
    arm: (&'static str, Arm),
}

/// The tasks that the threads of a study share.
struct TaskQueue<'a> {
    tasks: Vec<Task>,
    next: AtomicUsize,
    /// The sum of the progress of all tasks, in [`PROGRESS_STEPS`].
    steps_done: AtomicU64,
    progress: &'a (dyn Fn(f64) + Sync),
}

impl TaskQueue<'_> {
    fn add_progress(&self, steps: u64) {
        let done = self.steps_done.fetch_add(steps, Ordering::Relaxed) + steps;
        (self.progress)(done as f64 / (PROGRESS_STEPS * self.tasks.len() as u64) as f64);
    }
}

impl Study<'_> {
    /// Runs all simulations, on as many threads as the machine has cores. The results do not depend on that number.
    ///
    /// `progress` receives the fraction of the study that is done.
    pub fn run(&self, progress: &(dyn Fn(f64) + Sync)) -> Result<Vec<SeedResult>, String> {
        let mut tasks = Vec::new();
        for offset in 0..self.seeds {
            let seed = self.description.seed.wrapping_add(offset);
            tasks.extend(self.arms.iter().map(|arm| Task { seed, arm: *arm }));
        }
        let queue = TaskQueue { tasks, next: AtomicUsize::new(0), steps_done: AtomicU64::new(0), progress };
        let mut finished = self.work_on_all_cores(&queue);
        finished.sort_by_key(|(index, _)| *index);

        let mut results: Vec<SeedResult> = Vec::new();
        for (index, result) in finished {
            let seed = queue.tasks[index].seed;
            let arm = result.map_err(|why| format!("with the seed {seed}: {why}"))?;
            match results.last_mut() {
                Some(last) if last.seed == seed => last.arms.push(arm),
                _ => results.push(SeedResult { seed, arms: vec![arm] }),
            }
        }
        Ok(results)
    }

    fn work_on_all_cores(&self, queue: &TaskQueue<'_>) -> Vec<(usize, Result<ArmResult, String>)> {
        let cores = thread::available_parallelism().map_or(1, NonZeroUsize::get);
        thread::scope(|scope| {
            let mut workers = Vec::new();
            for _ in 1..cores.min(queue.tasks.len()) {
                // If a thread cannot be started, the others do its share.
                if let Ok(worker) =
                    thread::Builder::new().stack_size(STACK_BYTES).spawn_scoped(scope, || self.work(queue))
                {
                    workers.push(worker);
                }
            }
            let mut finished = self.work(queue);
            for worker in workers {
                finished.extend(worker.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)));
            }
            finished
        })
    }

    /// Runs tasks until none is left, and returns each result with the index of its task.
    fn work(&self, queue: &TaskQueue<'_>) -> Vec<(usize, Result<ArmResult, String>)> {
        let mut finished = Vec::new();
        loop {
            let index = queue.next.fetch_add(1, Ordering::Relaxed);
            let Some(task) = queue.tasks.get(index) else { return finished };
            finished.push((index, self.simulate(task, queue)));
        }
    }

    fn simulate(&self, task: &Task, queue: &TaskQueue<'_>) -> Result<ArmResult, String> {
        let mut description = self.description.clone();
        description.seed = task.seed;
        let (campus, depot) = description.campus_with_depot(self.trace.map(<[CampusJob]>::to_vec))?;
        let mut counted = 0;
        ArmResult::with_depot(&campus, depot.as_ref(), task.arm, &mut |fraction| {
            let steps = (fraction * PROGRESS_STEPS as f64) as u64;
            if steps > counted {
                queue.add_progress(steps - counted);
                counted = steps;
            }
        })
    }
}
