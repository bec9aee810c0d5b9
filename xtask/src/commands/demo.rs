//! `cargo xtask demo`: a cluster on this machine, what a user sees of a job in it, and a job that outlives a drain.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail, ensure};
use clap::Args;

use super::setup;
use crate::cluster::{Cluster, until};
use crate::context::{self, Context, is_root};
use crate::rocksdb::Archive;

/// Unoptimised programs are built in half the time, and do for one job.
const PROFILE: &str = "dev";
const SCRIPT: &str = "examples/hello.sbatch";
const COUNTER: &str = "examples/count.sbatch";
/// Slurm's names of the states that a job does not leave.
const ENDED: &[&str] = &[
    "COMPLETED",
    "FAILED",
    "CANCELLED",
    "TIMEOUT",
    "NODE_FAIL",
    "OUT_OF_MEMORY",
    "BOOT_FAIL",
    "DEADLINE",
    "PREEMPTED",
];

/// Where, and what is left.
#[derive(Args)]
pub struct Options {
    /// The demo cluster's folder
    #[arg(long, default_value = "/var/tmp/gpunion-demo")]
    dir: PathBuf,
    /// Leave the cluster running
    #[arg(long)]
    keep: bool,
}

/// Runs the command.
pub fn run(context: &mut Context, options: &Options) -> Result<()> {
    if !is_root() {
        bail!("the demo starts containers and makes cgroups: run it as root, e.g. in `sudo -E bash`");
    }
    setup::prepare(context, Archive::Quick)?;
    let cluster = Cluster::build(context, PROFILE, &options.dir)?;
    cluster.up(&[])?;
    // Scripts are submitted from a folder of the user's, where their output lands.
    let work = cluster.dir.join("work");
    let shown = session(&cluster, &work, &context.root).and_then(|()| drain(&cluster, &work, &context.root));
    if options.keep {
        cluster.explain();
    } else {
        cluster.down()?;
    }
    shown
}

/// What a user types, one after the other.
fn session(cluster: &Cluster, work: &Path, root: &Path) -> Result<()> {
    fs::create_dir_all(work).with_context(|| format!("cannot make {}", work.display()))?;
    println!("\n==> a session in {}", work.display());
    let id = cluster.submit(work, &root.join(SCRIPT))?;
    cluster.type_in(work, &["squeue"])?;
    let state = cluster.wait(&id)?;
    let output = format!("hello-{id}.out");
    println!("$ cat {output}");
    match fs::read_to_string(work.join(&output)) {
        Ok(text) => print!("{text}"),
        Err(error) => println!("{output}: {error}"),
    }
    cluster.type_in(work, &["scontrol", "show", "job", &id])?;
    cluster.type_in(work, &["squeue"])?;
    cluster.type_in(work, &["sinfo"])?;
    if state != "COMPLETED" {
        bail!(
            "job {id} ended as {state}; `{} why {id}` and the logs under {} say more",
            cluster.gpun.display(),
            cluster.dir.display()
        );
    }
    println!("\njob {id} ran to its end");
    Ok(())
}

/// A job counts, the owner of its node takes it back, and the job counts on elsewhere.
fn drain(cluster: &Cluster, work: &Path, root: &Path) -> Result<()> {
    println!("\n==> an owner takes a machine back");
    if context::read(&mut cluster.command(&["sinfo", "-h", "-N"])?)?.lines().count() < 2 {
        println!("not shown: the cluster in {} has one node; remove that folder or use --dir", cluster.dir.display());
        return Ok(());
    }
    let id = cluster.submit(work, &root.join(COUNTER))?;
    let output = format!("count-{id}.out");
    let lines =
        || fs::read_to_string(work.join(&output)).unwrap_or_default().lines().map(str::to_owned).collect::<Vec<_>>();
    let count_to =
        |least: usize| until(&format!("{output} has {least} lines"), || Ok((lines().len() >= least).then_some(())));
    let node = || {
        anyhow::Ok(context::read(&mut cluster.command(&["squeue", "-h", "-j", &id, "-o", "%N"])?)?.trim().to_owned())
    };
    count_to(3)?;
    cluster.type_in(work, &["squeue"])?;
    let first = node()?;
    cluster.type_in(work, &["gpun", "drain", "--now", "--node", &first])?;
    count_to(lines().len() + 3)?;
    cluster.type_in(work, &["squeue"])?;
    let (second, counted) = (node()?, lines());
    println!("$ cat {output}\n{}", counted.join("\n"));
    cluster.type_in(work, &["scancel", &id])?;
    cluster.type_in(work, &["gpun", "resume", "--node", &first])?;
    let is_whole = counted.iter().zip(1..).all(|(line, number)| line.starts_with(&format!("{number} ")));
    let restarts = fs::read_to_string(work.join(format!("count-{id}.starts")))?.lines().count() - 1;
    ensure!(
        is_whole && restarts == 0,
        "job {id} did not continue where it was; `{} doctor` says why",
        cluster.gpun.display()
    );
    println!("\njob {id} began on {first} and continued on {second}, without a gap");
    Ok(())
}

impl Cluster {
    /// Submits a copy of the script, and returns the job's id.
    fn submit(&self, work: &Path, script: &Path) -> Result<String> {
        let name = script.file_name().unwrap_or_default().to_string_lossy();
        fs::copy(script, work.join(&*name)).with_context(|| format!("cannot copy {}", script.display()))?;
        job_id(&self.type_in(work, &["sbatch", &name])?)
    }

    fn explain(&self) {
        let (dir, gpun) = (self.dir.display(), self.gpun.display());
        println!("\nThe cluster is still up. To use it:\n  export GPUN_DIR={dir} PATH={dir}/bin:$PATH");
        println!("To stop it:\n  {gpun} down --dir {dir}");
    }

    /// Shows a command as typed and what it prints.
    fn type_in(&self, work: &Path, words: &[&str]) -> Result<String> {
        println!("$ {}", words.join(" "));
        let text = context::read(self.command(words)?.current_dir(work))?;
        print!("{text}");
        Ok(text)
    }

    /// Waits until the job has ended and says how.
    fn wait(&self, id: &str) -> Result<String> {
        until(&format!("job {id} has ended"), || {
            let text = context::read(&mut self.command(&["scontrol", "show", "job", id])?)?;
            let state = job_state(&text).with_context(|| format!("scontrol says no state of job {id}:\n{text}"))?;
            Ok(ENDED.contains(&state).then(|| state.to_owned()))
        })
    }
}

/// The id in `Submitted batch job 7`.
fn job_id(answer: &str) -> Result<String> {
    let id =
        answer.trim().strip_prefix("Submitted batch job ").filter(|id| id.bytes().all(|byte| byte.is_ascii_digit()));
    id.map(str::to_owned).with_context(|| format!("sbatch answered {answer:?}"))
}

/// The value of `JobState=` in what `scontrol show job` prints.
fn job_state(text: &str) -> Option<&str> {
    text.split_whitespace().find_map(|word| word.strip_prefix("JobState="))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_id_is_read_and_nothing_else_taken_for_one() {
        assert_eq!(job_id("Submitted batch job 7\n").ok().as_deref(), Some("7"));
        assert!(job_id("Submitted batch job x").is_err());
        assert!(job_id("sbatch: error: no").is_err());
    }

    #[test]
    fn the_state_is_read() {
        let text = "JobId=1 JobName=hello\n   UserId=root(0)\n   JobState=COMPLETED Reason=None Dependency=(null)\n";
        assert_eq!(job_state(text), Some("COMPLETED"));
        assert_eq!(job_state("JobId=1"), None);
    }
}
