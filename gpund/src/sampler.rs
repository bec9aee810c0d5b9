//! Samples the counters of a running job's tasks, because the kernel forgets most of them when a process ends.
//!
//! The daemon does this and not the supervisor: reading `/proc` can wait for as long as a process hangs in a file
//! system, and the supervisor must stay able to end the job. Such a process holds up only its own job's samples.

use std::thread;
use std::time::{Duration, Instant};

use gpun_host::log::Discard as _;
use tokio::sync::oneshot;

use crate::launch::folder::JobDir;
use crate::launch::spec::LaunchSpec;
use crate::launch::usage;
use crate::measure;
use crate::step::away;
use crate::step::record::StepFiles;
use crate::sys::Linux;
use crate::sys::cgroup::Cgroups;

/// The wait for the first sample. A job that ends sooner costs nothing.
const FIRST_INTERVAL: Duration = Duration::from_millis(400);

/// The interval grows by a tenth with each sample, up to this.
const STEADY_INTERVAL: Duration = Duration::from_secs(5);

/// For a job with many processes, the interval is this multiple of the time that a sample takes.
const COST_FACTOR: u32 = 100;

const INTERVAL_MAX: Duration = Duration::from_secs(30);

/// Samples the job in `dir` whenever it runs. The caller drops the future when the job has ended.
pub(crate) async fn follow(dir: JobDir) {
    let new_sampler = || Sampler { dir: dir.clone(), job: None, interval: FIRST_INTERVAL };
    let mut sampler = new_sampler();
    let mut wait = FIRST_INTERVAL;
    loop {
        tokio::time::sleep(wait).await;
        let started = Instant::now();
        sampler = sample_in_thread(sampler).await.unwrap_or_else(new_sampler);
        wait = started.elapsed().saturating_mul(COST_FACTOR).clamp(sampler.interval, INTERVAL_MAX);
    }
}

/// Takes one sample, and returns the sampler unless its thread has failed.
///
/// The runtime's pool of threads is not used: it is limited, and jobs that hang would leave none to start or end jobs.
async fn sample_in_thread(mut sampler: Sampler) -> Option<Sampler> {
    let (sender, receiver) = oneshot::channel();
    let sample = move || {
        sampler.sample();
        // Nobody waits if the job has ended meanwhile.
        sender.send(sampler).ignore_closed();
    };
    thread::Builder::new().spawn(sample).ok()?;
    receiver.await.ok()
}

struct Sampler {
    dir: JobDir,
    /// The job's control groups and launch, which are read once, for the first sample.
    job: Option<(Cgroups, LaunchSpec)>,
    interval: Duration,
}

impl Sampler {
    fn sample(&mut self) {
        if !matches!(self.dir.read_running(), Ok(Some(_))) || self.has_unsorted_tasks() {
            return;
        }
        if self.job.is_none() {
            self.job = Cgroups::detect(&Linux).ok().zip(self.dir.read_launch_outline().ok());
        }
        let Some((cgroups, spec)) = &self.job else { return };
        self.interval = (self.interval + self.interval / 10).min(STEADY_INTERVAL);

        let before = usage::read_samples(&self.dir).current;
        let mut counters = before.clone();
        counters.retain_steps(|step| StepFiles::new(self.dir.path(), step).is_begun());
        for (task, sample) in measure::sample(cgroups, &self.dir, spec) {
            counters.add_sample(task, sample);
        }
        if counters != before
            && let Err(error) = usage::write_current(&self.dir, &counters)
        {
            tracing::debug!(%error, "cannot record a job's usage; retrying with the next sample");
        }
    }

    /// Returns true while a restored step has not moved its tasks into its cgroup. They would count for the script.
    fn has_unsorted_tasks(&self) -> bool {
        away::saved_steps(&self.dir.images()).into_iter().any(|step| {
            let files = StepFiles::new(self.dir.path(), step);
            files.is_alive() && files.read_tasks().is_empty()
        })
    }
}
