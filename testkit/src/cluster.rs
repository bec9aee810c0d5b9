//! Controls a cluster through the program `gpun`, as its operator and its users do.

use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context as _, Result};

use crate::shell;

/// One machine's folder of a cluster. It need not be running, and dropping it stops nothing.
pub struct Cluster {
    pub gpun: PathBuf,
    pub dir: PathBuf,
}

impl Cluster {
    /// Starts the daemons that are not running, and shows what `gpun up` prints.
    pub fn up(&self, options: &[&str]) -> Result<()> {
        self.run_shown("up", options)
    }

    pub fn down(&self) -> Result<()> {
        self.run_shown("down", &[])
    }

    fn run_shown(&self, verb: &str, options: &[&str]) -> Result<()> {
        let mut command = shell::command(&self.gpun);
        command.arg(verb).args(options).arg("--dir").arg(&self.dir);
        println!("\n==> {}", shell::shown(&command));
        shell::run(&mut command)
    }

    /// Runs `gpun` for this folder, and returns its output.
    pub fn run_gpun(&self, arguments: &[&str]) -> Result<String> {
        shell::output(shell::command(&self.gpun).args(arguments).env("GPUN_DIR", &self.dir))
    }

    /// Returns a command that runs `words` through the links in the cluster's `bin` folder, such as `sbatch`.
    pub fn command(&self, words: &[&str]) -> Result<Command> {
        let (name, arguments) = words.split_first().context("a command has a name")?;
        let mut command = shell::command(self.dir.join("bin").join(name));
        command.args(arguments).env("GPUN_DIR", &self.dir);
        Ok(command)
    }
}
