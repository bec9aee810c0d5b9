//! `gpun checkpoints` lists the checkpoints of a job, in the order in which it would use them.

use std::time::{SystemTime, UNIX_EPOCH};

use clap::Args;
use gpun_compat::{
    text::{memory, time},
    why::training,
};
use gpun_proto::core::{checkpoint::Checkpoint, job::JobState};

use crate::{
    catalog::examples,
    job::{depot, named},
    out::Out,
};

/// List the checkpoints of a job.
///
/// The last two are kept until the job ends. For a job with `--checkpoint=training`, a last line names the newest save
/// of its training. After `gpun restore --at 2`, the chosen checkpoint has number 1, and the newer one has number 2
/// until the job runs again. The list does not check that a checkpoint's data is still intact.
#[derive(Args)]
#[command(after_help = examples(&[
    ("gpun checkpoints 7", "list the checkpoints of job 7"),
]))]
pub(crate) struct Options {
    /// The job's number
    job: String,
}

/// Runs the command and returns its exit status.
pub(crate) fn run(args: &Options, out: &mut Out) -> anyhow::Result<u8> {
    let (id, reference) = named::resolve(&args.job)?;
    let job = named::fetch_job(id, &reference)?;
    let mut checkpoints: Vec<_> = (0..).map_while(|back| job.checkpoint.as_ref()?.back(back)).collect();
    if checkpoints.len() > 1 && depot::lacks_older_checkpoint(&job) {
        checkpoints.truncate(1);
    }
    let saved_training = job.training_save();
    if !checkpoints.is_empty() {
        print_table(&checkpoints, out);
    } else if saved_training.is_some() {
        out.line(&format!("Job {id} has no checkpoint of its memory."));
    } else if job.spare().is_none() || job.own_files().has_resumed {
        out.line(&no_checkpoint_message(id, job.state));
    }
    if job.spare().is_some() && !job.own_files().has_resumed {
        out.line(&format!(
            "Job {id} has started again, and keeps the checkpoint of its earlier run until it has caught up."
        ));
    }
    if let Some(sentence) = saved_training.and(training::last_save_of(&job)) {
        out.line(&sentence);
    }
    Ok(0)
}

fn print_table(checkpoints: &[&Checkpoint], out: &mut Out) {
    let now_ms = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_millis() as u64);
    out.line(&format!("{:>2} {:>11} {:>11} {:>8} {:>5}", "N", "AGE", "HAD RUN", "SIZE", "STEPS"));
    for (number, checkpoint) in (1..).zip(checkpoints) {
        let age = time::long(now_ms.saturating_sub(checkpoint.at.0) / 1000);
        let run_time = time::long(checkpoint.ran_s);
        let size_mib = checkpoint.bytes.div_ceil(1 << 20);
        let size = memory::exact(size_mib);
        out.line(&format!("{number:>2} {age:>11} {run_time:>11} {size:>8} {:>5}", checkpoint.steps.len()));
    }
}

/// Returns the line for a job without checkpoints. Only a running job can be saved, so only it gets that advice.
fn no_checkpoint_message(id: u32, state: JobState) -> String {
    if state.is_final() {
        format!("Job {id} has no checkpoint, because it has ended.")
    } else if state == JobState::Running {
        format!("Job {id} has no checkpoint. `gpun checkpoint {id}` takes one.")
    } else {
        format!("Job {id} has no checkpoint.")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_running_job_is_advised_to_take_a_checkpoint() {
        assert!(no_checkpoint_message(7, JobState::Running).contains("`gpun checkpoint 7`"));
        assert_eq!(no_checkpoint_message(7, JobState::Pending), "Job 7 has no checkpoint.");
        assert_eq!(no_checkpoint_message(7, JobState::Completed), "Job 7 has no checkpoint, because it has ended.");
    }
}
