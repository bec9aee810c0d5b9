//! A cluster of two nodes on this machine, of programs that were just built.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};

use crate::context::{self, Context};
use crate::parts::seconds;

/// What a cluster consists of. Everything that the tests need besides would take two minutes more.
const PROGRAMS: &[&str] = &["gpun-cli", "gpund", "gpunctld", "gpun-init"];
const WAIT_LIMIT: Duration = Duration::from_secs(300);
const POLL: Duration = Duration::from_millis(100);

/// Its program and its folder.
pub struct Cluster {
    pub gpun: PathBuf,
    pub dir: PathBuf,
}

impl Cluster {
    /// Builds its programs in that cargo profile.
    pub fn build(context: &Context, profile: &str, dir: &Path) -> Result<Self> {
        println!("==> build (profile {profile}; the first time takes some minutes)");
        let started = Instant::now();
        let mut command = context.cargo();
        command.args(["build", "--bins", "--profile", profile]).args(context.locked());
        context::run(command.args(PROGRAMS.iter().flat_map(|name| ["--package", name])))?;
        println!("built in {}", seconds(started.elapsed()));
        let gpun = context.binaries(if profile == "dev" { "debug" } else { profile }).join("gpun");
        Ok(Self { gpun, dir: dir.to_owned() })
    }

    /// Starts it, with these options of `gpun up`.
    pub fn up(&self, options: &[&str]) -> Result<()> {
        println!("\n==> gpun up --nodes 2 --dir {} {}", self.dir.display(), options.join(" "));
        context::run(Command::new(&self.gpun).args(["up", "--nodes", "2", "--dir"]).arg(&self.dir).args(options))
    }

    /// Stops it.
    pub fn down(&self) -> Result<()> {
        println!("\n==> gpun down --dir {}", self.dir.display());
        context::run(Command::new(&self.gpun).args(["down", "--dir"]).arg(&self.dir))
    }

    /// Runs `gpun` for this cluster's folder, and returns its output.
    pub fn run_gpun(&self, arguments: &[&str]) -> Result<String> {
        context::read(Command::new(&self.gpun).args(arguments).env("GPUN_DIR", &self.dir))
    }

    /// A Slurm command by its name, as the links in the cluster's folder give it.
    pub fn command(&self, words: &[&str]) -> Result<Command> {
        let (name, arguments) = words.split_first().context("a command has a name")?;
        let mut command = Command::new(self.dir.join("bin").join(name));
        command.args(arguments).env("GPUN_DIR", &self.dir);
        Ok(command)
    }
}

/// Waits until `done` returns a value.
pub fn until<T>(what: &str, mut done: impl FnMut() -> Result<Option<T>>) -> Result<T> {
    let deadline = Instant::now() + WAIT_LIMIT;
    loop {
        if let Some(value) = done()? {
            return Ok(value);
        }
        ensure!(Instant::now() < deadline, "not true after {} s: {what}", WAIT_LIMIT.as_secs());
        std::thread::sleep(POLL);
    }
}
