//! What a move costs beside bare runc, and with many small files. The program itself measures how long it stood still.

use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Instant;

use anyhow::{Context as _, Result};
use serde_json::{Value, json};

use super::Site;
use crate::clients::PYTHON;
use crate::cluster::until;
use crate::commands::setup::CRIU;
use crate::context;

/// Each figure is the median of so many rounds, in which all take turns.
const ROUNDS: usize = 5;

/// Measures and prints.
pub fn run(site: &Site) -> Result<()> {
    let mut rounds = Vec::new();
    for round in 0..ROUNDS {
        eprintln!("bench: round {} of {ROUNDS}", round + 1);
        let (dump, restore) = bare(site, &site.work.join(format!("bare-{round}")))?;
        let ((free, still), (_, one), (_, many)) =
            (moved(site, round, "memory")?, moved(site, round, "one_file")?, moved(site, round, "many_files")?);
        rounds.push([dump, restore, free, still, one, many]);
    }
    let [dump, restore, free, still, one, many] = std::array::from_fn(|at| {
        let mut all: Vec<f64> = rounds.iter().map(|round| round[at]).collect();
        all.sort_by(f64::total_cmp);
        all[ROUNDS / 2]
    });
    println!("\n| what | time | beside | ratio | aim |\n| --- | --- | --- | --- | --- |");
    for (what, time, other, beside, aim) in [
        ("1 GB: the machine is free", free, "`runc checkpoint`", dump, 1.2),
        ("1 GB: the job stands still", still, "`runc checkpoint` and `runc restore`", dump + restore, 2.0),
        ("10,000 files of 10 kB in `/tmp`: the job stands still", many, "one file of 100 MB", one, 3.0),
    ] {
        println!("| {what} | {time:.2} s | {other}: {beside:.2} s | {:.2} | {aim:.1} |", time / beside);
    }
    Ok(())
}

/// What one measurement has written is not the next one's to flush.
fn settle() -> Result<()> {
    context::run(&mut Command::new("sync"))
}

/// Seconds until the machine is free, and for which the job stands still.
fn moved(site: &Site, round: usize, program: &str) -> Result<(f64, f64)> {
    let mut run = site.start(&format!("{program}-{round}"), &format!("batch {PYTHON} $REAL {program}"))?;
    run.wait_for_steps().and_then(|()| settle())?;
    let (_, free) = site.drain()?;
    fs::write(run.folder.join("stop"), "")?;
    let lines = run.finish()?.with_context(|| format!("{program} has failed"))?;
    Ok((free, lines.last().and_then(|line| line.strip_prefix("result ")).unwrap_or_default().parse()?))
}

/// Seconds of `runc checkpoint` and of `runc restore` for the same program, in a container of `runc spec`.
fn bare(site: &Site, bundle: &Path) -> Result<(f64, f64)> {
    // CRIU needs that folder in a read-only root.
    fs::create_dir_all(bundle.join("rootfs/tmp"))?;
    let path = format!("{}:{}", Path::new(CRIU).with_file_name("").display(), std::env::var("PATH")?);
    let runc = |line: &str| {
        let mut runc = Command::new("runc");
        runc.args(["--root", "state"]).args(line.split(' ')).current_dir(bundle).env("PATH", &path);
        let started = Instant::now();
        context::run(runc.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()))?;
        anyhow::Ok(started.elapsed().as_secs_f64())
    };
    runc("spec")?;
    let mut config: Value = serde_json::from_slice(&fs::read(bundle.join("config.json"))?)?;
    fs::create_dir(bundle.join("work"))?;
    fs::copy(site.work.join("real.py"), bundle.join("work/real.py"))?;
    let bind = |source: &Path, at: &str| json!({"destination": at, "type": "bind", "source": source, "options": ["bind", "private"]});
    let mounts = config["mounts"].as_array_mut().context("runc spec has mounts")?;
    mounts.retain(|mount| mount["type"] != "cgroup");
    mounts.extend([bind(Path::new("/usr"), "/usr"), bind(&bundle.join("work"), "/work")]);
    for name in ["bin", "lib", "lib64"] {
        std::os::unix::fs::symlink(format!("usr/{name}"), bundle.join("rootfs").join(name))?;
    }
    config["process"]["terminal"] = false.into();
    config["process"]["cwd"] = "/work".into();
    config["process"]["args"] = json!(["sh", "-c", format!("exec {PYTHON} real.py memory < /dev/null > out 2>&1")]);
    // As a job, it has the machine's network.
    config["linux"]["namespaces"] = json!(["pid", "mount", "ipc", "uts"].map(|kind| json!({"type": kind})));
    fs::write(bundle.join("config.json"), config.to_string())?;
    runc("run --detach gpunion-bare")?;
    let is_ready = || Ok(fs::read(bundle.join("work/out")).ok().filter(|out| !out.is_empty()));
    let times = until("the bare container takes steps", is_ready).and_then(|_| {
        settle()?;
        Ok((runc("checkpoint gpunion-bare")?, runc("restore --detach gpunion-bare")?))
    });
    runc("delete --force gpunion-bare")?;
    times.and_then(|times| Ok(fs::remove_dir_all(bundle).map(|()| times)?))
}
