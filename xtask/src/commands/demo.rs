//! `cargo xtask demo` starts a cluster on this machine, shows a job as its user sees it, and then shows a job that
//! survives a drain.

use std::fs;
use std::net::{SocketAddr, TcpListener};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail, ensure};
use clap::Args;
use gpun_testkit::Cluster;
use gpun_testkit::shell::{self, is_root};
use gpun_testkit::wait::wait_until;

use super::{book, build, setup};
use crate::context::Context;
use crate::rocksdb::Archive;

/// Unoptimised programs build in half the time, and are fast enough for the demo.
const PROFILE: &str = "quick";
const DEFAULT_DIR: &str = "/var/tmp/gpunion-demo";
const TWO_NODES: &[&str] = &["--nodes", "2"];
const HELLO_SCRIPT: &str = "examples/hello.sbatch";
const COUNT_SCRIPT: &str = "examples/count.sbatch";
/// The dashboard is served here if the port is free, and otherwise on any free port.
const DASHBOARD_ADDRESS: &str = "127.0.0.1:6820";
/// Slurm's names for the final states of a job.
const FINAL_STATES: &[&str] = &[
    "COMPLETED",
    "FAILED",
    "CANCELLED",
    "TIMEOUT",
    "NODE_FAIL",
    "OUT_OF_MEMORY",
    "BOOT_FAIL",
    "DEADLINE",
    "PREEMPTED",
];

#[derive(Args)]
pub struct Options {
    /// The demo cluster's folder
    #[arg(long, default_value = DEFAULT_DIR)]
    dir: PathBuf,
    /// Leave the cluster running, and print a link to its dashboard
    #[arg(long)]
    keep: bool,
}

pub fn run(context: &mut Context, options: &Options) -> Result<()> {
    if !is_root() {
        bail!("the demo starts containers and makes cgroups: run it as root, e.g. in `sudo -E bash`");
    }
    setup::prepare(context, Archive::Quick)?;
    let cluster = build::cluster(context, PROFILE, &options.dir)?;
    cluster.up(TWO_NODES)?;
    let result = show_jobs(&cluster, &context.root);
    if !options.keep {
        cluster.down()?;
        return result;
    }
    let result = result.and_then(|()| book::build_beside(context, &context.binaries(PROFILE)));
    let result = result.and_then(|()| serve_dashboard(&cluster));
    print_usage(&cluster);
    result?;
    print!("To see its dashboard (`gpun web` prints another link):\n{}", cluster.run_gpun(&["web"])?);
    Ok(())
}

/// Runs the demo with the programs that are built, in a cluster that is removed unless it fails.
pub fn test(context: &Context) -> Result<()> {
    let dir = PathBuf::from(format!("{DEFAULT_DIR}-{}", std::process::id()));
    let cluster = Cluster { gpun: context.binaries("dev").join("gpun"), dir: dir.clone() };
    cluster.up(TWO_NODES)?;
    let result = show_jobs(&cluster, &context.root);
    cluster.down()?;
    result?;
    fs::remove_dir_all(&dir).with_context(|| format!("cannot remove {}", dir.display()))
}

fn show_jobs(cluster: &Cluster, root: &Path) -> Result<()> {
    // Scripts are submitted from this folder, which also receives their output.
    let work = cluster.dir.join("work");
    show_session(cluster, &work, root)?;
    show_drain(cluster, &work, root)
}

/// Restarts the cluster with a dashboard, unless it has one.
fn serve_dashboard(cluster: &Cluster) -> Result<()> {
    let file = cluster.dir.join("gpunion.toml");
    let config = fs::read_to_string(&file).with_context(|| format!("cannot read {}", file.display()))?;
    let free = TcpListener::bind(DASHBOARD_ADDRESS).or_else(|_| TcpListener::bind("127.0.0.1:0"))?.local_addr()?;
    let Some(config) = with_dashboard(&config, free) else { return Ok(()) };
    println!("\n==> a restart, with the dashboard at {free}");
    cluster.down()?;
    fs::write(&file, config).with_context(|| format!("cannot write {}", file.display()))?;
    shell::run(shell::command(&cluster.gpun).args(["up", "--dir"]).arg(&cluster.dir))
}

/// Returns a configuration with `rest_address` added, or `None` if it has that key.
fn with_dashboard(config: &str, address: SocketAddr) -> Option<String> {
    const TITLE: &str = "[controller]\n";
    if config.lines().any(|line| line.starts_with("rest_address")) {
        return None;
    }
    let table = format!("{TITLE}rest_address = \"{address}\"\n");
    Some(if config.contains(TITLE) { config.replacen(TITLE, &table, 1) } else { format!("{config}\n{table}") })
}

/// Submits a job, and shows the commands with which a user would follow it.
fn show_session(cluster: &Cluster, work: &Path, root: &Path) -> Result<()> {
    fs::create_dir_all(work).with_context(|| format!("cannot make {}", work.display()))?;
    println!("\n==> a session in {}", work.display());
    let id = submit(cluster, work, &root.join(HELLO_SCRIPT))?;
    run_and_show(cluster, work, &["squeue"])?;
    let state = wait_for_end(cluster, &id)?;
    let output = format!("hello-{id}.out");
    println!("$ cat {output}");
    match fs::read_to_string(work.join(&output)) {
        Ok(text) => print!("{text}"),
        Err(error) => println!("{output}: {error}"),
    }
    run_and_show(cluster, work, &["scontrol", "show", "job", &id])?;
    run_and_show(cluster, work, &["squeue"])?;
    run_and_show(cluster, work, &["sinfo"])?;
    if state != "COMPLETED" {
        bail!(
            "job {id} ended as {state}; `{} why {id}` and the logs under {} say more",
            cluster.gpun.display(),
            cluster.dir.display()
        );
    }
    println!("\njob {id} ran to its end");
    Ok(())
}

/// Starts a job that counts, drains its node, and checks that the job continues counting on the other node.
fn show_drain(cluster: &Cluster, work: &Path, root: &Path) -> Result<()> {
    println!("\n==> an owner takes a machine back");
    if shell::read(&mut cluster.command(&["sinfo", "-h", "-N"])?)?.lines().count() < 2 {
        println!("not shown: the cluster in {} has one node; remove that folder or use --dir", cluster.dir.display());
        return Ok(());
    }
    let id = submit(cluster, work, &root.join(COUNT_SCRIPT))?;
    let output = format!("count-{id}.out");
    let output_file = work.join(&output);
    wait_for_lines(work, &output, 3)?;
    run_and_show(cluster, work, &["squeue"])?;
    let first = node_of(cluster, &id)?;
    run_and_show(cluster, work, &["gpun", "drain", "--now", "--node", &first])?;
    wait_for_lines(work, &output, read_lines(&output_file).len() + 3)?;
    run_and_show(cluster, work, &["squeue"])?;
    let second = node_of(cluster, &id)?;
    let mut counted = read_lines(&output_file);
    println!("$ cat {output}\n{}", counted.join("\n"));
    // The node warns of each folder in the user's own variables that the job cannot see.
    counted.retain(|line| !line.contains("warning: "));
    run_and_show(cluster, work, &["scancel", &id])?;
    run_and_show(cluster, work, &["gpun", "resume", "--node", &first])?;
    let is_gapless = counted.iter().zip(1..).all(|(line, number)| line.starts_with(&format!("{number} ")));
    let restarts = fs::read_to_string(work.join(format!("count-{id}.starts")))?.lines().count() - 1;
    ensure!(
        is_gapless && restarts == 0,
        "job {id} did not continue where it was; `{} doctor` says why",
        cluster.gpun.display()
    );
    println!("\njob {id} began on {first} and continued on {second}, without a gap");
    Ok(())
}

/// Returns the lines of a file, or none if it cannot be read yet.
fn read_lines(file: &Path) -> Vec<String> {
    fs::read_to_string(file).unwrap_or_default().lines().map(str::to_owned).collect()
}

/// Waits until the file `name` in `work` has at least `count` lines.
fn wait_for_lines(work: &Path, name: &str, count: usize) -> Result<()> {
    let file = work.join(name);
    wait_until(&format!("{name} has {count} lines"), || Ok((read_lines(&file).len() >= count).then_some(())))
}

/// Returns the name of the node on which a job runs.
fn node_of(cluster: &Cluster, id: &str) -> Result<String> {
    let printed = shell::read(&mut cluster.command(&["squeue", "-h", "-j", id, "-o", "%N"])?)?;
    Ok(printed.trim().to_owned())
}

/// Submits a copy of the script, and returns the job's id.
fn submit(cluster: &Cluster, work: &Path, script: &Path) -> Result<String> {
    let name = script.file_name().unwrap_or_default().to_string_lossy();
    fs::copy(script, work.join(&*name)).with_context(|| format!("cannot copy {}", script.display()))?;
    job_id(&run_and_show(cluster, work, &["sbatch", &name])?)
}

fn print_usage(cluster: &Cluster) {
    let dir = cluster.dir.display();
    let gpun = cluster.gpun.display();
    println!("\nThe cluster is still up. To use it:\n  export GPUN_DIR={dir} PATH={dir}/bin:$PATH");
    println!("To stop it:\n  {gpun} down --dir {dir}");
}

/// Runs a command, prints it and its output as in a terminal, and returns the output.
fn run_and_show(cluster: &Cluster, work: &Path, words: &[&str]) -> Result<String> {
    println!("$ {}", words.join(" "));
    let text = shell::read(cluster.command(words)?.current_dir(work))?;
    print!("{text}");
    Ok(text)
}

/// Waits until the job has ended, and returns its final state.
fn wait_for_end(cluster: &Cluster, id: &str) -> Result<String> {
    wait_until(&format!("job {id} has ended"), || {
        let text = shell::read(&mut cluster.command(&["scontrol", "show", "job", id])?)?;
        let state = job_state(&text).with_context(|| format!("scontrol shows no state for job {id}:\n{text}"))?;
        Ok(FINAL_STATES.contains(&state).then(|| state.to_owned()))
    })
}

/// Returns the id in an answer such as `Submitted batch job 7`.
fn job_id(answer: &str) -> Result<String> {
    match answer.trim().strip_prefix("Submitted batch job ") {
        Some(id) if id.bytes().all(|byte| byte.is_ascii_digit()) => Ok(id.to_owned()),
        _ => bail!("sbatch answered {answer:?}"),
    }
}

/// Returns the value of `JobState=` in the output of `scontrol show job`.
fn job_state(text: &str) -> Option<&str> {
    text.split_whitespace().find_map(|word| word.strip_prefix("JobState="))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_id_is_read_and_nothing_else_taken_for_one() {
        assert_eq!(job_id("Submitted batch job 7\n").ok().as_deref(), Some("7"));
        assert!(job_id("Submitted batch job x").is_err());
        assert!(job_id("sbatch: error: no").is_err());
    }

    #[test]
    fn the_dashboard_is_added_once_and_other_keys_stay() {
        let address = DASHBOARD_ADDRESS.parse().unwrap();
        for config in ["[[node]]\ncpus = 2\n", "[controller]\nlog_batch_max = 9\n[[node]]\ncpus = 2\n"] {
            let changed = with_dashboard(config, address).unwrap();
            let tables: toml::Table = changed.parse().unwrap();
            assert_eq!(tables["controller"]["rest_address"].as_str(), Some(DASHBOARD_ADDRESS));
            assert_eq!(tables["node"][0]["cpus"].as_integer(), Some(2));
            assert_eq!(with_dashboard(&changed, address), None);
        }
    }

    #[test]
    fn the_state_is_read() {
        let text = "JobId=1 JobName=hello\n   UserId=root(0)\n   JobState=COMPLETED Reason=None Dependency=(null)\n";
        assert_eq!(job_state(text), Some("COMPLETED"));
        assert_eq!(job_state("JobId=1"), None);
    }
}
