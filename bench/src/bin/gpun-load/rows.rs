//! Measures one row of the table that `compare` prints.
//!
//! The load uses only Slurm's commands, each started as a process, so it is the same for gpunion and for Slurm.

use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use clap::{Args, ValueEnum};
use nix::unistd::{self, User};

use crate::cluster::{in_parallel, output, timed, until};
use crate::report::median;

/// What is measured or done. Each prints one line.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Row {
    Jobs,
    Array,
    Srun,
    Submit,
    SubmitMany,
    SubmitArray,
    Squeue,
    SqueueOne,
    Sinfo,
    ShowNode,
    /// Prints the version, `MinJobAge`, and each node's CPUs and memory. Fails if the user has jobs.
    Describe,
    /// Submits held jobs until `count` are pending.
    Fill,
    /// Cancels the user's jobs.
    Cancel,
    /// Waits until the controller has forgotten the jobs that have ended.
    Settle,
}

/// Where one side's commands are, and who runs them.
#[derive(Args)]
pub(crate) struct Options {
    row: Row,
    /// The folder that is `/` for them
    #[arg(long, default_value = "/")]
    root: PathBuf,
    /// Their folder, below that
    #[arg(long)]
    bin: PathBuf,
    /// The user, as known there
    #[arg(long)]
    user: String,
    /// Jobs or calls
    #[arg(long)]
    count: usize,
    /// The OCI bundle in which Slurm runs each job
    #[arg(long)]
    container: Option<PathBuf>,
}

/// The number of clients that submit at the same time.
pub(crate) const CLIENTS: usize = 8;
/// The number of tasks in each array of [`Row::SubmitArray`].
pub(crate) const TASKS: usize = 1000;
/// The resources that each job asks for. They are explicit because the defaults of gpunion and Slurm differ.
pub(crate) const REQUEST: [&str; 2] = ["-n1", "--mem=100"];

/// While many jobs are left, `squeue` runs less often, because it takes processor time from them.
const PAUSE_PER_JOB: Duration = Duration::from_millis(3);

/// Runs a row and prints its time in seconds: the total for all its jobs, or the median of its calls.
/// [`Row::Describe`] prints its description instead.
pub(crate) fn run(options: &Options) -> Result<()> {
    options.enter_root_as_user()?;
    let count = options.count;
    let seconds = match options.row {
        Row::Jobs => timed(|| {
            options.submit(CLIENTS, count, &[])?;
            options.wait_for_jobs()
        })?,
        Row::Array => timed(|| {
            options.sbatch(&[&format!("--array=1-{count}")])?;
            options.wait_for_jobs()
        })?,
        Row::Srun => options.median_time(|| options.run_quietly("srun", &[&REQUEST[..], &["true"]].concat()))?,
        Row::Submit => timed(|| options.submit(1, count, &["--hold"]))?,
        Row::SubmitMany => timed(|| options.submit(CLIENTS, count, &["--hold"]))?,
        Row::SubmitArray => options.median_time(|| options.sbatch(&["--hold", &format!("--array=1-{TASKS}")]))?,
        Row::Squeue => options.median_time(|| options.run_quietly("squeue", &["-h"]))?,
        Row::SqueueOne => {
            let pending = options.list_jobs("PD")?;
            let job = pending.lines().next().context("no job is pending")?;
            options.median_time(|| options.run_quietly("squeue", &["-h", "-j", job]))?
        }
        Row::Sinfo => options.median_time(|| options.run_quietly("sinfo", &[]))?,
        Row::ShowNode => options.median_time(|| options.run_quietly("scontrol", &["show", "node"]))?,
        Row::Describe => return options.describe(),
        Row::Fill => {
            let missing = count.saturating_sub(options.list_jobs("PD")?.lines().count());
            timed(|| options.submit(CLIENTS, missing, &["--hold"]))?
        }
        Row::Cancel => timed(|| options.run_quietly("scancel", &["-u", &options.user]))?,
        Row::Settle => timed(|| until("ended jobs are forgotten", || Ok(options.list_jobs("all")?.is_empty())))?,
    };
    println!("{seconds}");
    Ok(())
}

impl Options {
    /// Changes this process's root folder and user, and enters the user's home, or `/` if that fails.
    fn enter_root_as_user(&self) -> Result<()> {
        unistd::chroot(&self.root).with_context(|| format!("cannot enter {}", self.root.display()))?;
        let user = User::from_name(&self.user)?.with_context(|| format!("there is no user {}", self.user))?;
        unistd::setgroups(&[user.gid])?;
        unistd::setgid(user.gid)?;
        unistd::setuid(user.uid)?;
        if std::env::set_current_dir(&user.dir).is_err() {
            std::env::set_current_dir("/")?;
        }
        Ok(())
    }

    fn command(&self, program: &str, arguments: &[&str]) -> Command {
        let mut command = Command::new(self.bin.join(program));
        if let Some(bundle) = &self.container
            && matches!(program, "sbatch" | "srun")
        {
            command.arg("--container").arg(bundle);
        }
        command.args(arguments);
        command
    }

    /// Runs a command that must succeed, and discards its standard output.
    fn run_quietly(&self, program: &str, arguments: &[&str]) -> Result<()> {
        let mut command = self.command(program, arguments);
        let status = command.stdin(Stdio::null()).stdout(Stdio::null()).status()?;
        ensure!(status.success(), "{command:?}: {status}");
        Ok(())
    }

    fn sbatch(&self, extra_options: &[&str]) -> Result<()> {
        self.run_quietly("sbatch", &[&REQUEST[..], &["-o", "/dev/null"], extra_options, &["--wrap", "true"]].concat())
    }

    fn submit(&self, clients: usize, jobs: usize, extra_options: &[&str]) -> Result<()> {
        in_parallel(clients, jobs, |_| self.sbatch(extra_options))
    }

    /// Returns the ids of the user's jobs in these states, one on each line.
    fn list_jobs(&self, states: &str) -> Result<String> {
        output(&mut self.command("squeue", &["-h", "-u", &self.user, "-o", "%i", "-t", states]))
    }

    /// Waits until all jobs have ended, and checks that none has failed.
    fn wait_for_jobs(&self) -> Result<()> {
        until("all jobs have ended", || {
            let left = self.list_jobs("PD,R,CG")?.lines().count();
            std::thread::sleep(PAUSE_PER_JOB * left as u32);
            Ok(left == 0)
        })?;
        let failed = self.list_jobs("F,NF,BF,OOM")?;
        ensure!(failed.is_empty(), "jobs have failed: {}", failed.split_whitespace().collect::<Vec<_>>().join(" "));
        Ok(())
    }

    /// Runs `call` `count` times, and returns the median of its times in seconds.
    fn median_time(&self, call: impl Fn() -> Result<()>) -> Result<f64> {
        let mut times = Vec::new();
        for _ in 0..self.count {
            times.push(timed(&call)?);
        }
        Ok(median(&times))
    }

    /// Prints the version, `MinJobAge`, the number of nodes, and the first node's CPUs and memory.
    fn describe(&self) -> Result<()> {
        ensure!(self.list_jobs("PD,R,CG,S")?.is_empty(), "{} has jobs, and the load would cancel them", self.user);
        let config = output(&mut self.command("scontrol", &["show", "config"]))?;
        let nodes = output(&mut self.command("sinfo", &["-h", "-N", "-o", "%N %c %m"]))?;
        // sinfo lists a node once for each of its partitions.
        let nodes: std::collections::BTreeSet<&str> = nodes.lines().collect();
        let (_name, size) = nodes.first().and_then(|line| line.split_once(' ')).context("the cluster has no nodes")?;
        let version = config_value(&config, "GPUNION_VERSION").or_else(|| config_value(&config, "SLURM_VERSION"));
        let version = version.unwrap_or("?");
        let min_job_age = config_value(&config, "MinJobAge").unwrap_or("300");
        println!("{version} {min_job_age} {} {size}", nodes.len());
        Ok(())
    }
}

/// Returns the first word of the value in the line `KEY = VALUE` of `scontrol show config`.
fn config_value<'a>(config: &'a str, key: &str) -> Option<&'a str> {
    config.lines().find_map(|line| line.strip_prefix(key)?.split_whitespace().nth(1))
}
