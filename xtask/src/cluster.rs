//! Builds, starts and stops a cluster of two nodes on this machine.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};

use crate::context::{self, Context};
use crate::parts::seconds;

/// The packages that a cluster needs. Building the rest of the workspace would take two minutes more.
const PACKAGES: &[&str] = &["gpun-cli", "gpund", "gpunctld", "gpun-init"];
pub const WAIT_LIMIT: Duration = Duration::from_secs(300);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// A cluster on this machine, identified by its folder and controlled through the program `gpun`.
pub struct Cluster {
    pub gpun: PathBuf,
    pub dir: PathBuf,
}

impl Cluster {
    /// Builds the cluster's programs in a cargo profile. The cluster is not started.
    pub fn build(context: &Context, profile: &str, dir: &Path) -> Result<Self> {
        println!("==> build (profile {profile}; the first time takes some minutes)");
        let started = Instant::now();
        let mut command = context.cargo();
        command.args(["build", "--bins", "--profile", profile]).args(context.locked());
        context::run(command.args(PACKAGES.iter().flat_map(|name| ["--package", name])))?;
        println!("built in {}", seconds(started.elapsed()));
        Ok(Self::of_built_programs(context, profile, dir))
    }

    /// Returns a cluster of the programs that have been built in a cargo profile. It is not started.
    pub fn of_built_programs(context: &Context, profile: &str, dir: &Path) -> Self {
        let gpun = context.binaries(if profile == "dev" { "debug" } else { profile }).join("gpun");
        Self { gpun, dir: dir.to_owned() }
    }

    /// Starts the cluster, passing `options` to `gpun up`.
    pub fn up(&self, options: &[&str]) -> Result<()> {
        println!("\n==> gpun up --nodes 2 --dir {} {}", self.dir.display(), options.join(" "));
        context::run(context::command(&self.gpun).args(["up", "--nodes", "2", "--dir"]).arg(&self.dir).args(options))
    }

    pub fn down(&self) -> Result<()> {
        println!("\n==> gpun down --dir {}", self.dir.display());
        context::run(context::command(&self.gpun).args(["down", "--dir"]).arg(&self.dir))
    }

    /// Runs `gpun` for this cluster's folder, and returns its output.
    pub fn run_gpun(&self, arguments: &[&str]) -> Result<String> {
        context::read(context::command(&self.gpun).args(arguments).env("GPUN_DIR", &self.dir))
    }

    /// Returns a command that runs `words` through the links in the cluster's `bin` folder, such as `sbatch`.
    pub fn command(&self, words: &[&str]) -> Result<Command> {
        let (name, arguments) = words.split_first().context("a command has a name")?;
        let mut command = context::command(self.dir.join("bin").join(name));
        command.args(arguments).env("GPUN_DIR", &self.dir);
        Ok(command)
    }
}

/// Calls `poll` until it returns a value, for at most [`WAIT_LIMIT`]. `what` describes the condition in the error.
pub fn wait_until<T>(what: &str, mut poll: impl FnMut() -> Result<Option<T>>) -> Result<T> {
    let deadline = Instant::now() + WAIT_LIMIT;
    loop {
        if let Some(value) = poll()? {
            return Ok(value);
        }
        ensure!(Instant::now() < deadline, "not true after {} s: {what}", WAIT_LIMIT.as_secs());
        std::thread::sleep(POLL_INTERVAL);
    }
}
