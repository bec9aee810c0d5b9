//! Times `runc run` on the bundle of a real job, without the rest of gpunion.
//!
//! The sources of the bundle's mounts exist only in the mount namespace of that job's supervisor, so runc runs there.
//! Each container gets a control group of its own, and a shell that exits at once in place of process 1.

use std::fs::{self, File};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};
use nix::sched::{CloneFlags, setns, unshare};
use nix::unistd::User;
use serde_json::{Value, json};

use crate::cluster::{MeasuredCluster, in_parallel, output, timed, until};
use crate::rows::{CLIENTS, REQUEST};

/// Returns the seconds in which `count` containers run, [`CLIENTS`] at a time. The cluster must be idle.
pub(crate) fn time(cluster: &MeasuredCluster, user: &str, count: usize) -> Result<f64> {
    with_model_job(cluster, user, |job| {
        let runc = runtime_of(job)?;
        let scratch = tempfile::tempdir_in(cluster.dir())?;
        write_bundles(job, scratch.path(), count)?;
        let namespace = supervisors_namespace(job)?;
        // Only this one thread, and those that it starts, enter the namespace.
        let run_all = |_| {
            unshare(CloneFlags::CLONE_FS)?;
            setns(&namespace, CloneFlags::CLONE_NEWNS)?;
            in_parallel(CLIENTS, count, |number| run_container(&runc, scratch.path(), number))
        };
        timed(|| in_parallel(1, 1, run_all))
    })
}

/// Returns the path and the version of the runc that the cluster has chosen.
pub(crate) fn describe(cluster: &MeasuredCluster, user: &str) -> Result<String> {
    let runc = with_model_job(cluster, user, runtime_of)?;
    let version = output(Command::new(&runc).arg("--version"))?;
    Ok(format!("{} ({})", runc.display(), version.lines().next().unwrap_or_default()))
}

/// Calls `work` with the folder of a sleeping job, which is like those of the load.
fn with_model_job<T>(cluster: &MeasuredCluster, user: &str, work: impl FnOnce(&Path) -> Result<T>) -> Result<T> {
    let user = User::from_name(user)?.with_context(|| format!("there is no user {user}"))?;
    let mut sbatch = Command::new(cluster.dir().join("bin/sbatch"));
    sbatch.env_clear().env("PATH", "/usr/bin:/bin").env("GPUN_DIR", cluster.dir());
    sbatch.uid(user.uid.as_raw()).gid(user.gid.as_raw());
    sbatch.current_dir(if user.dir.is_dir() { &user.dir } else { Path::new("/") });
    let id = output(sbatch.args(REQUEST).args(["--parsable", "-w", "n1", "-o", "/dev/null", "--wrap", "sleep 1d"]))?;
    let job = cluster.dir().join(format!("nodes/n1/jobs/{}.1", id.trim()));
    let is_over = || -> Result<bool> { Ok(cluster.ask("squeue", &["-h", "-t", "PD,R,CG"])?.trim().is_empty()) };
    until("the model job runs", || {
        ensure!(!is_over()?, "the cluster cannot start a job; see --runc and --user");
        Ok(job.join("phase.json").exists())
    })?;
    let result = work(&job);
    cluster.ask("scancel", &[id.trim()])?;
    until("the model job has ended", is_over)?;
    result
}

fn read_json(path: &Path) -> Result<Value> {
    Ok(serde_json::from_slice(&fs::read(path).with_context(|| format!("cannot read {}", path.display()))?)?)
}

fn runtime_of(job: &Path) -> Result<PathBuf> {
    Ok(read_json(&job.join("launch.json"))?["runc"].as_str().context("the launch names no runtime")?.into())
}

fn supervisors_namespace(job: &Path) -> Result<File> {
    let status = fs::read_to_string(format!("/proc/{}/status", fs::read_to_string(job.join("bundle/pid"))?.trim()))?;
    let parent = status.lines().find_map(|line| line.strip_prefix("PPid:")).context("process 1 has no parent")?;
    Ok(File::open(format!("/proc/{}/ns/mnt", parent.trim()))?)
}

fn container_name(number: usize) -> String {
    format!("bare_{number}")
}

fn write_bundles(job: &Path, scratch: &Path, count: usize) -> Result<()> {
    let mut config = read_json(&job.join("bundle/config.json"))?;
    config["process"]["args"] = json!(["/bin/sh", "-c", "true"]);
    // The model's CPU would be that of all containers.
    if let Some(cpu) = config["linux"]["resources"]["cpu"].as_object_mut() {
        cpu.remove("cpus");
    }
    let group = PathBuf::from(config["linux"]["cgroupsPath"].as_str().context("the bundle has no control group")?);
    for name in (0..count).map(container_name) {
        config["linux"]["cgroupsPath"] = json!(group.with_file_name(&name));
        fs::create_dir(scratch.join(&name))?;
        fs::write(scratch.join(name).join("config.json"), config.to_string())?;
    }
    Ok(())
}

fn run_container(runc: &Path, scratch: &Path, number: usize) -> Result<()> {
    let name = container_name(number);
    let mut command = Command::new(runc);
    command.arg("--root").arg(scratch.join("state")).args(["run", "--bundle"]).arg(scratch.join(&name)).arg(name);
    output(command.stdin(Stdio::null())).map(drop)
}
