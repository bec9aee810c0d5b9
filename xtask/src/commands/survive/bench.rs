//! Measures the cost of moving a job: compared with bare runc, and with many small files instead of one large file. The
//! moved program itself measures how long it stood still.

use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Instant;

use anyhow::{Context as _, Result};
use serde_json::{Value, json};

use super::TestSite;
use crate::clients::PYTHON;
use crate::cluster::wait_until;
use crate::commands::setup::CRIU;
use crate::context;

/// Each figure is the median of this many rounds. Every round takes each measurement once.
const ROUNDS: usize = 5;

/// The name of the container that bare runc runs.
const CONTAINER: &str = "gpunion-bare";

/// The measurements of one round.
struct Round {
    bare_runc: RuncTimes,
    /// A job with 1 GB of memory.
    memory: MoveTimes,
    /// A job with one file of 100 MB.
    one_file: MoveTimes,
    /// A job with 10,000 files of 10 kB.
    many_files: MoveTimes,
}

struct RuncTimes {
    checkpoint_s: f64,
    restore_s: f64,
}

struct MoveTimes {
    /// Seconds until the drained machine is free.
    free_s: f64,
    /// Seconds for which the job stood still.
    pause_s: f64,
}

/// Takes all measurements, and prints a table of their medians.
pub fn run(site: &TestSite) -> Result<()> {
    let mut rounds = Vec::new();
    for round in 0..ROUNDS {
        eprintln!("bench: round {} of {ROUNDS}", round + 1);
        rounds.push(Round {
            bare_runc: measure_bare_runc(site, &site.work.join(format!("bare-{round}")))?,
            memory: measure_move(site, round, "memory")?,
            one_file: measure_move(site, round, "one_file")?,
            many_files: measure_move(site, round, "many_files")?,
        });
    }
    let checkpoint = median(&rounds, |round| round.bare_runc.checkpoint_s);
    let restore = median(&rounds, |round| round.bare_runc.restore_s);
    let free = median(&rounds, |round| round.memory.free_s);
    let pause = median(&rounds, |round| round.memory.pause_s);
    let one_file = median(&rounds, |round| round.one_file.pause_s);
    let many_files = median(&rounds, |round| round.many_files.pause_s);

    println!("\n| what | time | beside | ratio | aim |\n| --- | --- | --- | --- | --- |");
    for (what, time, baseline_name, baseline, aim) in [
        ("1 GB: the machine is free", free, "`runc checkpoint`", checkpoint, 1.2),
        ("1 GB: the job stands still", pause, "`runc checkpoint` and `runc restore`", checkpoint + restore, 2.0),
        ("10,000 files of 10 kB in `/tmp`: the job stands still", many_files, "one file of 100 MB", one_file, 3.0),
    ] {
        println!("| {what} | {time:.2} s | {baseline_name}: {baseline:.2} s | {:.2} | {aim:.1} |", time / baseline);
    }
    Ok(())
}

fn median(rounds: &[Round], figure: impl Fn(&Round) -> f64) -> f64 {
    let mut figures: Vec<f64> = rounds.iter().map(figure).collect();
    figures.sort_by(f64::total_cmp);
    figures[figures.len() / 2]
}

/// Flushes earlier writes to disk, so that they do not slow the next measurement down.
fn sync_disks() -> Result<()> {
    context::run(&mut Command::new("sync"))
}

/// Runs one program of `real.py` as a job, and times its move by a drain.
fn measure_move(site: &TestSite, round: usize, program: &str) -> Result<MoveTimes> {
    let mut run = site.start(&format!("{program}-{round}"), &format!("batch {PYTHON} $REAL {program}"))?;
    run.wait_for_steps()?;
    sync_disks()?;
    let free_s = site.drain()?.free_s;
    fs::write(run.folder.join("stop"), "")?;
    let lines = run.finish()?.with_context(|| format!("{program} has failed"))?;
    let pause_s = lines.last().and_then(|line| line.strip_prefix("result ")).unwrap_or_default().parse()?;
    Ok(MoveTimes { free_s, pause_s })
}

/// Times `runc checkpoint` and `runc restore` of the program `memory`, without gpunion. The folder `bundle` is created,
/// and removed after a success.
fn measure_bare_runc(site: &TestSite, bundle: &Path) -> Result<RuncTimes> {
    create_bundle(site, bundle)?;
    run_runc(bundle, &["run", "--detach", CONTAINER])?;
    let times = checkpoint_and_restore(bundle);
    run_runc(bundle, &["delete", "--force", CONTAINER])?;
    let times = times?;
    fs::remove_dir_all(bundle)?;
    Ok(times)
}

fn checkpoint_and_restore(bundle: &Path) -> Result<RuncTimes> {
    wait_until("the bare container takes steps", || {
        Ok(fs::read(bundle.join("work/out")).ok().filter(|output| !output.is_empty()))
    })?;
    sync_disks()?;
    let checkpoint_s = run_runc(bundle, &["checkpoint", CONTAINER])?;
    let restore_s = run_runc(bundle, &["restore", "--detach", CONTAINER])?;
    Ok(RuncTimes { checkpoint_s, restore_s })
}

/// Runs runc in `bundle` with our CRIU first on the PATH, and returns the seconds that it took.
fn run_runc(bundle: &Path, arguments: &[&str]) -> Result<f64> {
    let path = format!("{}:{}", Path::new(CRIU).with_file_name("").display(), std::env::var("PATH")?);
    let mut runc = Command::new("runc");
    runc.args(["--root", "state"]).args(arguments).current_dir(bundle).env("PATH", path);
    let started = Instant::now();
    context::run(runc.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()))?;
    Ok(started.elapsed().as_secs_f64())
}

/// Writes an OCI bundle, based on `runc spec`, that runs the program `memory` with the host's `/usr`.
fn create_bundle(site: &TestSite, bundle: &Path) -> Result<()> {
    // CRIU needs `/tmp`, and cannot create it in a read-only root.
    fs::create_dir_all(bundle.join("rootfs/tmp"))?;
    run_runc(bundle, &["spec"])?;
    let mut config: Value = serde_json::from_slice(&fs::read(bundle.join("config.json"))?)?;
    fs::create_dir(bundle.join("work"))?;
    fs::copy(site.work.join("real.py"), bundle.join("work/real.py"))?;

    let mounts = config["mounts"].as_array_mut().context("runc spec has mounts")?;
    mounts.retain(|mount| mount["type"] != "cgroup");
    mounts.extend([bind_mount(Path::new("/usr"), "/usr"), bind_mount(&bundle.join("work"), "/work")]);
    for name in ["bin", "lib", "lib64"] {
        std::os::unix::fs::symlink(format!("usr/{name}"), bundle.join("rootfs").join(name))?;
    }

    config["process"]["terminal"] = false.into();
    config["process"]["cwd"] = "/work".into();
    config["process"]["args"] = json!(["sh", "-c", format!("exec {PYTHON} real.py memory < /dev/null > out 2>&1")]);
    // Like a job, the container shares the machine's network.
    config["linux"]["namespaces"] = json!(["pid", "mount", "ipc", "uts"].map(|kind| json!({"type": kind})));
    fs::write(bundle.join("config.json"), config.to_string())?;
    Ok(())
}

fn bind_mount(source: &Path, destination: &str) -> Value {
    json!({"destination": destination, "type": "bind", "source": source, "options": ["bind", "private"]})
}
