//! `gpun checkpoints`: the checkpoints of a job.

use std::time::{SystemTime, UNIX_EPOCH};

use clap::Args;
use gpun_compat::text::{memory, time};
use gpun_proto::core::MemoryMib;

use crate::{
    catalog::examples,
    job::named::{look, named},
    out::Out,
};

/// List the checkpoints of a job.
///
/// The last two are kept until the job ends.
#[derive(Args)]
#[command(after_help = examples(&[
    ("gpun checkpoints 7", "from where job 7 could continue"),
]))]
pub struct Options {
    /// The job's number
    job: String,
}

/// Shows a job's checkpoints.
///
/// # Errors
/// There is no such job.
pub fn run(args: &Options, out: &mut Out) -> anyhow::Result<u8> {
    let (job, jobs) = named(&args.job)?;
    let found = look(job, &jobs)?;
    let all: Vec<_> = (0..).map_while(|back| found.checkpoint.as_ref()?.back(back)).collect();
    if all.is_empty() {
        out.line(&format!("Job {job} has no checkpoint. `gpun checkpoint {job}` takes one."));
        return Ok(0);
    }
    let now_ms = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_millis() as u64);
    out.line(&format!("{:>2} {:>11} {:>11} {:>8} {:>5}", "N", "AGE", "HAD RUN", "SIZE", "STEPS"));
    for (number, saved) in (1..).zip(all) {
        let (age, ran) = (time::long(now_ms.saturating_sub(saved.at.0) / 1000), time::long(saved.ran_s));
        let size = memory::exact(MemoryMib(saved.bytes.div_ceil(1 << 20)).0);
        out.line(&format!("{number:>2} {age:>11} {ran:>11} {size:>8} {:>5}", saved.steps.len()));
    }
    Ok(0)
}
