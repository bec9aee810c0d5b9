//! The load of `compare`. It uses only Slurm's commands, each started as a process, so it is the same for both sides.

use std::path::PathBuf;
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};
use clap::{Args, ValueEnum};
use nix::unistd::{self, User};

use crate::cluster::{in_parallel, output, timed, until};
use crate::report::median;

/// What is measured or done. Each prints one line.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Row {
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
pub struct Options {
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

/// Callers that submit at the same time.
pub const CLIENTS: usize = 8;
/// Tasks of the array that is only submitted.
pub const TASKS: usize = 1000;
/// What each job asks for. Without it the two sides' defaults would differ.
const REQUEST: [&str; 2] = ["-n1", "--mem=100"];

/// Prints the row's time in seconds: of all its jobs, or the median of its calls.
pub fn run(options: &Options) -> Result<()> {
    unistd::chroot(&options.root).with_context(|| format!("cannot enter {}", options.root.display()))?;
    let user = User::from_name(&options.user)?.with_context(|| format!("there is no user {}", options.user))?;
    unistd::setgroups(&[user.gid]).and(unistd::setgid(user.gid)).and_then(|()| unistd::setuid(user.uid))?;
    std::env::set_current_dir(&user.dir).or_else(|_| std::env::set_current_dir("/"))?;
    let count = options.count;
    let seconds = match options.row {
        Row::Jobs => timed(|| options.submit(CLIENTS, count, &[]).and_then(|()| options.wait()))?,
        Row::Array => timed(|| options.sbatch(&[&format!("--array=1-{count}")]).and_then(|()| options.wait()))?,
        Row::Srun => options.each(|| options.quietly("srun", &[&REQUEST[..], &["true"]].concat()))?,
        Row::Submit => timed(|| options.submit(1, count, &["--hold"]))?,
        Row::SubmitMany => timed(|| options.submit(CLIENTS, count, &["--hold"]))?,
        Row::SubmitArray => options.each(|| options.sbatch(&["--hold", &format!("--array=1-{TASKS}")]))?,
        Row::Squeue => options.each(|| options.quietly("squeue", &["-h"]))?,
        Row::SqueueOne => {
            let listed = options.listed("PD")?;
            let job = listed.lines().next().context("no job is pending")?;
            options.each(|| options.quietly("squeue", &["-h", "-j", job]))?
        }
        Row::Sinfo => options.each(|| options.quietly("sinfo", &[]))?,
        Row::ShowNode => options.each(|| options.quietly("scontrol", &["show", "node"]))?,
        Row::Describe => return options.describe(),
        Row::Fill => {
            let missing = count.saturating_sub(options.listed("PD")?.lines().count());
            timed(|| options.submit(CLIENTS, missing, &["--hold"]))?
        }
        Row::Cancel => timed(|| options.quietly("scancel", &["-u", &options.user]))?,
        Row::Settle => timed(|| until("ended jobs are forgotten", || Ok(options.listed("all")?.is_empty())))?,
    };
    println!("{seconds}");
    Ok(())
}

impl Options {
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

    fn quietly(&self, program: &str, arguments: &[&str]) -> Result<()> {
        let mut command = self.command(program, arguments);
        let status = command.stdin(Stdio::null()).stdout(Stdio::null()).status()?;
        ensure!(status.success(), "{command:?}: {status}");
        Ok(())
    }

    fn sbatch(&self, more: &[&str]) -> Result<()> {
        self.quietly("sbatch", &[&REQUEST[..], &["-o", "/dev/null"], more, &["--wrap", "true"]].concat())
    }

    fn submit(&self, clients: usize, jobs: usize, more: &[&str]) -> Result<()> {
        in_parallel(clients, jobs, |_| self.sbatch(more))
    }

    /// The ids of the user's jobs in these states.
    fn listed(&self, states: &str) -> Result<String> {
        output(&mut self.command("squeue", &["-h", "-u", &self.user, "-o", "%i", "-t", states]))
    }

    /// Waits until all jobs have ended, and checks that they have run.
    fn wait(&self) -> Result<()> {
        until("all jobs have ended", || Ok(self.listed("PD,R,CG")?.is_empty()))?;
        let failed = self.listed("F,NF,BF,OOM")?;
        ensure!(failed.is_empty(), "jobs have failed: {}", failed.split_whitespace().collect::<Vec<_>>().join(" "));
        Ok(())
    }

    fn each(&self, call: impl Fn() -> Result<()>) -> Result<f64> {
        Ok(median(&(0..self.count).map(|_| timed(&call)).collect::<Result<Vec<_>>>()?))
    }

    fn describe(&self) -> Result<()> {
        ensure!(self.listed("PD,R,CG,S")?.is_empty(), "{} has jobs, and the load would cancel them", self.user);
        let config = output(&mut self.command("scontrol", &["show", "config"]))?;
        let value = |key| config.lines().find_map(|line| line.strip_prefix(key)?.split_whitespace().nth(1));
        let nodes = output(&mut self.command("sinfo", &["-h", "-N", "-o", "%N %c %m"]))?;
        let nodes: std::collections::BTreeSet<&str> = nodes.lines().collect();
        let first = nodes.first().and_then(|line| line.split_once(' ')).context("it has no nodes")?.1;
        let (version, age) = (value("SLURM_VERSION").unwrap_or("?"), value("MinJobAge").unwrap_or("300"));
        println!("{version} {age} {} {first}", nodes.len());
        Ok(())
    }
}
