//! Starts a temporary cluster on this machine for one measurement, and has helpers that run and time work.

use std::fs;
use std::net::Ipv4Addr;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use gpun_proto::quick::BlockingClient;
use gpun_testkit::Cluster;
use gpun_testkit::garage::{BUCKET, Garage};
pub(crate) use gpun_testkit::shell::output;
use gpun_testkit::wait::wait_until;
use tempfile::TempDir;

/// The length of a clock tick in `/proc/PID/stat`.
const TICK_MS: u64 = 10;

/// A running cluster, which is stopped and removed when it is dropped.
pub(crate) struct MeasuredCluster {
    folder: TempDir,
    cluster: Cluster,
    store: Option<(Garage, TempDir)>,
}

impl MeasuredCluster {
    /// Starts a cluster with the lines `settings` under `[cluster]`, and these options of `gpun up`.
    pub(crate) fn up(settings: &str, options: &[&str]) -> Result<Self> {
        Self::up_with_machine(settings, "", options)
    }

    /// Works like [`Self::up`] for `settings` that end in `[depot]`, and puts the depot into Garage if that is wanted.
    pub(crate) fn up_with_depot(settings: &str, in_bucket: bool, options: &[&str]) -> Result<Self> {
        if !in_bucket {
            return Self::up(settings, options);
        }
        let folder = tempfile::Builder::new().prefix("gpun-garage").tempdir_in("/var/tmp")?;
        let garage = Garage::start(folder.path(), Ipv4Addr::LOCALHOST.into())?;
        let garage = garage.context("Garage is not installed: run `cargo xtask setup`")?;
        let file = folder.path().join("store.toml");
        fs::write(&file, garage.options())?;
        let settings = format!("{settings}store = 's3://{BUCKET}'\nstore_options_file = '{}'\n", file.display());
        let mut measured = Self::up(&settings, options)?;
        measured.store = Some((garage, folder));
        wait_until("the depot is in the bucket", || {
            Ok(measured.cluster.run_gpun(&["status"])?.find("its files are in"))
        })?;
        Ok(measured)
    }

    /// Starts a cluster as [`Self::up`] does, with `machine` as its `gpund.toml`.
    pub(crate) fn up_with_machine(settings: &str, machine: &str, options: &[&str]) -> Result<Self> {
        let folder = tempfile::Builder::new().prefix("gpun-load").tempdir_in("/var/tmp")?;
        let dir = folder.path().to_owned();
        fs::set_permissions(&dir, fs::Permissions::from_mode(0o755))?;
        fs::write(dir.join("gpunion.toml"), format!("[cluster]\n{settings}"))?;
        fs::write(dir.join("gpund.toml"), machine)?;
        let measured = Self {
            folder,
            cluster: Cluster { gpun: std::env::current_exe()?.with_file_name("gpun"), dir },
            store: None,
        };
        measured.cluster.run_gpun(&[&["up"], options].concat())?;
        Ok(measured)
    }

    pub(crate) fn dir(&self) -> &Path {
        self.folder.path()
    }

    /// Runs one of Slurm's commands as root, and returns its output.
    pub(crate) fn ask(&self, program: &str, arguments: &[&str]) -> Result<String> {
        output(self.cluster.command(&[program])?.args(arguments))
    }

    pub(crate) fn connect(&self) -> Result<BlockingClient> {
        Ok(BlockingClient::connect(&self.dir().join(gpun_proto::CONTROLLER_SOCKET))?)
    }

    /// Returns the controller's folder in `/proc`.
    fn controller_proc_dir(&self) -> Result<PathBuf> {
        let pid = fs::read_to_string(self.dir().join("ctl.pid"))?;
        Ok(Path::new("/proc").join(pid.trim()))
    }

    /// Returns the controller's resident memory, in MB.
    pub(crate) fn memory(&self) -> Result<f64> {
        crate::memory::status_mb(&self.controller_proc_dir()?, "VmRSS:")
    }

    /// Returns the processor time that the controller has used.
    pub(crate) fn processor_time(&self) -> Result<Duration> {
        let stat = fs::read_to_string(self.controller_proc_dir()?.join("stat"))?;
        // The program's name ends with `) `. `utime` and `stime` are the 12th and 13th fields after it.
        let fields = stat.rsplit(") ").next().unwrap_or_default().split(' ');
        let ticks = fields.skip(11).take(2).map(str::parse::<u64>).sum::<Result<u64, _>>()?;
        Ok(Duration::from_millis(ticks * TICK_MS))
    }
}

impl Drop for MeasuredCluster {
    fn drop(&mut self) {
        if let Err(error) = self.cluster.run_gpun(&["down"]) {
            eprintln!("{error:#}");
            // The cluster may still be running, so its folder is kept.
            self.folder.disable_cleanup(true);
        }
    }
}

/// Runs `work` and returns how long it took, in seconds.
pub(crate) fn timed(work: impl FnOnce() -> Result<()>) -> Result<f64> {
    let begun = Instant::now();
    work()?;
    Ok(begun.elapsed().as_secs_f64())
}

/// Calls `work` with each number below `pieces`, on `threads` threads. A thread stops at its first error.
pub(crate) fn in_parallel(threads: usize, pieces: usize, work: impl Fn(usize) -> Result<()> + Sync) -> Result<()> {
    std::thread::scope(|scope| {
        let work = &work;
        let mut handles = Vec::new();
        for first in 0..threads {
            handles.push(scope.spawn(move || (first..pieces).step_by(threads).try_for_each(work)));
        }
        for handle in handles {
            let result = handle.join().ok().context("a thread has panicked")?;
            result?;
        }
        Ok(())
    })
}

/// Calls `holds` every 50 ms until it returns true. Fails after 20 minutes, with `what` in the message.
pub(crate) fn until(what: &str, mut holds: impl FnMut() -> Result<bool>) -> Result<()> {
    let begun = Instant::now();
    while !holds()? {
        ensure!(begun.elapsed() < Duration::from_secs(1200), "not true after 20 minutes: {what}");
        std::thread::sleep(Duration::from_millis(50));
    }
    Ok(())
}
