//! Moves the benchmark's program without gpunion: by `runc checkpoint`, `sync`, a plain copy and `runc restore`.

use std::fs;
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Instant;

use anyhow::{Context as _, Result, ensure};
use gpun_testkit::shell;
use gpun_testkit::wait::wait_until;
use serde_json::{Value, json};
use xtask::clients::PYTHON;
use xtask::commands::setup::{CRIU, RUNC_FOLDER};

use super::{processor, sync_disks};
use crate::survive::linked_cluster::MoveSite;
use crate::survive::machine::{LinkSpeed, Network};

pub(super) struct BareRound {
    pub checkpoint_s: f64,
    pub sync_s: f64,
    pub copy_s: f64,
    pub restore_s: f64,
    /// The processor time of all four steps.
    pub processor_s: f64,
}

impl BareRound {
    /// Returns the seconds until the dump is durable.
    pub(super) fn dump_s(&self) -> f64 {
        self.checkpoint_s + self.sync_s
    }
}

pub(super) fn measure(site: &MoveSite, mib: u64, link: LinkSpeed) -> Result<BareRound> {
    let bundle = site.dir.join("bare");
    // The name is also that of its control groups, which all runs on this machine share.
    let container = format!("gpunion-bare-{}", std::process::id());
    create_bundle(site, &bundle, mib)?;
    run_runc(&bundle, &["run", "--detach", &container])?;
    let round = move_container(site, &bundle, &container, link);
    run_runc(&bundle, &["delete", "--force", &container])?;
    let round = round.with_context(|| format!("cannot move the bare container in {}", bundle.display()))?;
    fs::remove_dir_all(bundle)?;
    Ok(round)
}

fn move_container(site: &MoveSite, bundle: &Path, container: &str, link: LinkSpeed) -> Result<BareRound> {
    wait_until("the bare container takes steps", || {
        Ok(fs::read(bundle.join("work/out")).ok().filter(|output| !output.is_empty()))
    })?;
    let network = Network::create(link)?;
    sync_disks()?;
    let processor_before = processor::seconds()?;
    let checkpoint_s = run_runc(bundle, &["checkpoint", "--image-path=dumped", "--work-path=logs", container])?;
    let started = Instant::now();
    sync_disks()?;
    let sync_s = started.elapsed().as_secs_f64();
    let copy_s = copy_over_link(site, &network, &bundle.join("dumped"), &bundle.join("copied"))?;
    fs::remove_dir_all(bundle.join("dumped"))?;
    let restore_s = run_runc(bundle, &["restore", "--detach", "--image-path=copied", "--work-path=logs", container])?;
    Ok(BareRound { checkpoint_s, sync_s, copy_s, restore_s, processor_s: processor::seconds()? - processor_before })
}

/// Copies a folder from one lab's machine to the other's, and returns the seconds that it took.
pub(super) fn copy_over_link(site: &MoveSite, network: &Network, from: &Path, to: &Path) -> Result<f64> {
    let [source, destination] = &network.labs;
    let mut receive = destination.command(PYTHON);
    receive.arg(&site.copy_script).args(["receive", destination.address]).arg(to);
    let mut receiver = receive.stdout(Stdio::piped()).spawn()?;
    let mut port = String::new();
    BufReader::new(receiver.stdout.take().context("its output is a pipe")?).read_line(&mut port)?;

    let mut send = source.command(PYTHON);
    send.arg(&site.copy_script).args(["send", destination.address]).arg(from).arg(port.trim());
    let seconds = shell::read(&mut send)?.trim().parse()?;
    ensure!(receiver.wait()?.success(), "cannot receive the copy");
    Ok(seconds)
}

/// Runs runc in `bundle` with our runc and CRIU first on the PATH, and returns the seconds that it took.
fn run_runc(bundle: &Path, arguments: &[&str]) -> Result<f64> {
    let path = format!("{RUNC_FOLDER}:{}:{}", Path::new(CRIU).with_file_name("").display(), std::env::var("PATH")?);
    let mut runc = Command::new("runc");
    runc.args(["--root", "state"]).args(arguments).current_dir(bundle).env("PATH", path);
    let started = Instant::now();
    shell::run(runc.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()))?;
    Ok(started.elapsed().as_secs_f64())
}

/// Writes an OCI bundle, based on `runc spec`, that runs the program with the host's `/usr`.
fn create_bundle(site: &MoveSite, bundle: &Path, mib: u64) -> Result<()> {
    // CRIU needs `/tmp`, and cannot create it in a read-only root.
    fs::create_dir_all(bundle.join("rootfs/tmp"))?;
    run_runc(bundle, &["spec"])?;
    let mut config: Value = serde_json::from_slice(&fs::read(bundle.join("config.json"))?)?;
    fs::create_dir(bundle.join("work"))?;
    fs::copy(&site.pages, bundle.join("work/pages"))?;

    let mounts = config["mounts"].as_array_mut().context("runc spec has mounts")?;
    mounts.retain(|mount| mount["type"] != "cgroup");
    mounts.extend([bind_mount(Path::new("/usr"), "/usr"), bind_mount(&bundle.join("work"), "/work")]);
    for name in ["bin", "lib", "lib64"] {
        std::os::unix::fs::symlink(format!("usr/{name}"), bundle.join("rootfs").join(name))?;
    }

    config["process"]["terminal"] = false.into();
    config["process"]["cwd"] = "/work".into();
    config["process"]["args"] = json!(["sh", "-c", format!("exec ./pages hold {mib} 0 < /dev/null > out 2>&1")]);
    // Like a job, the container shares the machine's network.
    config["linux"]["namespaces"] = json!(["pid", "mount", "ipc", "uts"].map(|kind| json!({"type": kind})));
    fs::write(bundle.join("config.json"), config.to_string())?;
    Ok(())
}

fn bind_mount(source: &Path, destination: &str) -> Value {
    json!({"destination": destination, "type": "bind", "source": source, "options": ["bind", "private"]})
}
