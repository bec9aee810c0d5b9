//! A cluster on this machine for one measurement.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use gpun_proto::quick::Quick;
use tempfile::TempDir;

/// A running cluster, which is stopped and removed when it is dropped.
pub struct Cluster {
    folder: TempDir,
    gpun: PathBuf,
}

impl Cluster {
    /// Starts a cluster with the lines `settings` under `[cluster]`, and these options of `gpun up`.
    pub fn up(settings: &str, options: &[&str]) -> Result<Self> {
        Self::up_with_machine(settings, "", options)
    }

    /// Starts a cluster as [`Self::up`] does, with `machine` as its `gpund.toml`.
    pub fn up_with_machine(settings: &str, machine: &str, options: &[&str]) -> Result<Self> {
        let folder = tempfile::Builder::new().prefix("gpun-load").tempdir_in("/var/tmp")?;
        let cluster = Self { folder, gpun: std::env::current_exe()?.with_file_name("gpun") };
        fs::set_permissions(cluster.dir(), fs::Permissions::from_mode(0o755))?;
        fs::write(cluster.dir().join("gpunion.toml"), format!("[cluster]\n{settings}"))?;
        fs::write(cluster.dir().join("gpund.toml"), machine)?;
        output(Command::new(&cluster.gpun).args(["up", "--dir"]).arg(cluster.dir()).args(options))?;
        Ok(cluster)
    }

    pub fn dir(&self) -> &Path {
        self.folder.path()
    }

    /// Runs one of Slurm's commands as root, and returns its output.
    pub fn ask(&self, program: &str, arguments: &[&str]) -> Result<String> {
        output(Command::new(self.dir().join("bin").join(program)).args(arguments).env("GPUN_DIR", self.dir()))
    }

    pub fn connect(&self) -> Result<Quick> {
        Ok(Quick::connect(&self.dir().join(gpun_proto::CONTROLLER_SOCKET))?)
    }

    fn controller(&self) -> Result<PathBuf> {
        Ok(Path::new("/proc").join(fs::read_to_string(self.dir().join("ctl.pid"))?.trim()))
    }

    /// The controller's resident memory, in MB.
    pub fn memory(&self) -> Result<f64> {
        let status = fs::read_to_string(self.controller()?.join("status"))?;
        let kib = status.lines().find_map(|line| line.strip_prefix("VmRSS:")?.split_whitespace().next());
        Ok(kib.context("no VmRSS")?.parse::<f64>()? * 1024.0 / 1e6)
    }

    /// The processor time that the controller has used.
    pub fn processor_time(&self) -> Result<Duration> {
        let stat = fs::read_to_string(self.controller()?.join("stat"))?;
        let fields = stat.rsplit(") ").next().unwrap_or_default().split(' ');
        let ticks = fields.skip(11).take(2).map(str::parse::<u64>).sum::<Result<u64, _>>()?;
        Ok(Duration::from_millis(ticks * 10))
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if let Err(error) = output(Command::new(&self.gpun).args(["down", "--dir"]).arg(self.dir())) {
            eprintln!("{error:#}");
            self.folder.disable_cleanup(true);
        }
    }
}

/// Runs a command that has to succeed, and returns what it printed.
pub fn output(command: &mut Command) -> Result<String> {
    let ran = command.stdin(Stdio::null()).output().with_context(|| format!("cannot start {command:?}"))?;
    ensure!(ran.status.success(), "{command:?}: {}: {}", ran.status, String::from_utf8_lossy(&ran.stderr).trim());
    Ok(String::from_utf8_lossy(&ran.stdout).into_owned())
}

/// How long some work takes, in seconds.
pub fn timed(work: impl FnOnce() -> Result<()>) -> Result<f64> {
    let begun = Instant::now();
    work().map(|()| begun.elapsed().as_secs_f64())
}

/// Does numbered pieces of work on several threads.
pub fn in_parallel(threads: usize, pieces: usize, work: impl Fn(usize) -> Result<()> + Sync) -> Result<()> {
    std::thread::scope(|scope| {
        let work = &work;
        let start = |first| scope.spawn(move || (first..pieces).step_by(threads).try_for_each(work));
        let all: Vec<_> = (0..threads).map(start).collect();
        all.into_iter().try_for_each(|thread| thread.join().ok().context("a thread has failed")?)
    })
}

/// Asks every 50 ms until something holds, for up to 20 minutes.
pub fn until(what: &str, mut holds: impl FnMut() -> Result<bool>) -> Result<()> {
    let begun = Instant::now();
    while !holds()? {
        ensure!(begun.elapsed() < Duration::from_secs(1200), "not true after 20 minutes: {what}");
        std::thread::sleep(Duration::from_millis(50));
    }
    Ok(())
}
