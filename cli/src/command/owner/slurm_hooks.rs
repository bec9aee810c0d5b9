//! `gpun slurm-prolog` and `gpun slurm-epilog` lend what a machine's own Slurm leaves idle.
//!
//! A prolog or an epilog that fails makes Slurm drain its node. So whatever is unknown about a job is replaced by a claim
//! of the whole machine, and the only error is a guest that stays.

use std::{env, fs, process::Command};

use anyhow::{Context, ensure};
use clap::Args;
use gpun_compat::text::{array, hostlist};
use gpun_proto::pb::{OwnerClaim, OwnerShare};

use super::drain::parse_gpu_list;
use crate::{
    catalog::examples,
    machine::eviction::{Refusal, WhichNode, claim, full_drain_request},
    out::{Out, complain},
};

/// Give a job of this machine's own Slurm its GPUs, CPUs and memory.
///
/// Slurm runs this as its Prolog. The guests in the job's way are saved and continue elsewhere, and the command returns
/// when they have left. It fails only if one cannot be killed.
#[derive(Args)]
#[command(after_help = examples(&[
    ("gpun slurm-prolog", "as the last line of your own prolog"),
]))]
pub(crate) struct PrologOptions {
    #[command(flatten)]
    node: WhichNode,
}

/// Lend again what a job of this machine's own Slurm had.
///
/// Slurm runs this as its Epilog. Drains and the claims of other jobs stay in force.
#[derive(Args)]
#[command(after_help = examples(&[
    ("gpun slurm-epilog", "as the last line of your own epilog"),
]))]
pub(crate) struct EpilogOptions {
    #[command(flatten)]
    node: WhichNode,
}

pub(crate) fn run_prolog(args: &PrologOptions, _: &mut Out) -> anyhow::Result<u8> {
    let job = job_id()?;
    if !args.node.exists() {
        return Ok(0);
    }
    let clear = |request: OwnerClaim| {
        let request = OwnerClaim { name: claim_name(&job), ends_with_boot: true, ..request };
        claim::clear(&args.node, request, |guest| guest.gone, || {})
    };
    let unknown = match allocation(&job).map(clear) {
        Ok(Err(error)) if error.is::<Refusal>() => error,
        Ok(cleared) => return cleared.map(|_| 0),
        Err(error) => error,
    };
    let reason = format!("Slurm's job {job}, whose part is unknown: {unknown:#}");
    clear(OwnerClaim { drain: Some(full_drain_request(&reason)), ..OwnerClaim::default() }).map(|_| 0)
}

pub(crate) fn run_epilog(args: &EpilogOptions, _: &mut Out) -> anyhow::Result<u8> {
    let name = claim_name(&job_id()?);
    if args.node.exists()
        && let Err(error) = claim::release(&args.node, &name)
    {
        complain(&format!("gpun slurm-epilog: {error:#}; run `gpun resume --claim {name}`"));
    }
    Ok(0)
}

fn job_id() -> anyhow::Result<String> {
    env::var("SLURM_JOB_ID").context("SLURM_JOB_ID is not set: this command is for Prolog and Epilog in slurm.conf")
}

fn claim_name(job: &str) -> String {
    format!("slurm-{job}")
}

/// Asks Slurm what the job has on this node.
fn allocation(job: &str) -> anyhow::Result<OwnerClaim> {
    let node = env::var("SLURMD_NODENAME").context("SLURMD_NODENAME is not set")?;
    let details = run_slurm("scontrol", &["--details", "show", "job", job])?;
    let share = share_on(&details, &node).context("`scontrol --details show job` does not list this node")?;
    let mut drain = full_drain_request(&format!("Slurm's job {job}"));
    let mut files = Vec::new();
    let indexes = env::var("SLURM_JOB_GPUS").unwrap_or_default();
    if !indexes.is_empty() {
        // The job gets the device files if Slurm constrains devices. Otherwise it takes the indexes for CUDA's numbers.
        let listing = run_slurm("slurmd", &["-N", &node, "-G"])?;
        files = gpu_files(&listing, &indexes).context("`slurmd -G` does not list its GPUs")?;
        drain.gpus = parse_gpu_list(Some(&indexes))?;
    }
    Ok(OwnerClaim { drain: Some(drain), share: Some(share), gpu_files: files, ..OwnerClaim::default() })
}

/// Runs a program of Slurm, and returns all that it prints. A link to this program under the same name is passed over.
fn run_slurm(name: &str, arguments: &[&str]) -> anyhow::Result<String> {
    let own = env::current_exe()?;
    let path = env::var_os("PATH").unwrap_or_default();
    let folders =
        env::split_paths(&path).chain(["/usr/bin", "/usr/sbin", "/usr/local/bin", "/usr/local/sbin"].map(Into::into));
    let mut programs = folders.map(|folder| folder.join(name));
    let program = programs.find(|program| fs::canonicalize(program).is_ok_and(|real| real != own));
    let program = program.with_context(|| format!("Slurm's {name} is not in PATH"))?;
    let output = Command::new(program).args(arguments).output().with_context(|| format!("cannot start {name}"))?;
    ensure!(output.status.success(), "{name} failed: {}", String::from_utf8_lossy(&output.stderr).trim());
    Ok(String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned())
}

fn field<'a>(line: &'a str, key: &str) -> Option<&'a str> {
    line.split_whitespace().find_map(|word| word.strip_prefix(key)?.strip_prefix('='))
}

/// Finds a node's line in `scontrol --details show job`. A job's name or comment can imitate one, so the largest counts.
fn share_on(details: &str, node: &str) -> Option<OwnerShare> {
    let lines = details.lines().filter(|line| line.trim_start().starts_with("Nodes="));
    let shares = lines.filter_map(|line| {
        hostlist::expand(field(line, "Nodes")?).ok()?.iter().find(|name| *name == node)?;
        let cpus = array::parse(field(line, "CPU_IDs")?).ok()?.tasks.len();
        Some(OwnerShare { cpus: cpus.try_into().ok()?, memory_mib: field(line, "Mem")?.parse().ok()? })
    });
    shares.reduce(|one, other| OwnerShare {
        cpus: one.cpus.max(other.cpus),
        memory_mib: one.memory_mib.max(other.memory_mib),
    })
}

/// Returns the device files of the GPUs with these `indexes`, which count the GPUs in the order of `slurmd -G`.
fn gpu_files(listing: &str, indexes: &str) -> Option<Vec<String>> {
    let mut gpus = Vec::new();
    for line in listing.lines().filter(|line| field(line, "Name") == Some("gpu")) {
        let count = field(line, "Count")?.parse().ok()?;
        let files = hostlist::expand(field(line, "File")?).ok()?;
        // A MIG instance has several files, of which the first is that of its GPU.
        gpus.extend(files.get(..count)?.to_vec());
    }
    indexes.split(',').map(|index| gpus.get(index.parse::<usize>().ok()?).cloned()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_nodes_share_is_read_from_its_line() {
        let details = "JobId=4 JobName=a\n   JOB_GRES=gpu:a100:3\n     \
            Nodes=n[2-3] CPU_IDs=0-1,8-9 Mem=6400 GRES=gpu:a100:1(IDX:0)\n     Nodes=n4 CPU_IDs=2 Mem=0 GRES=\n";
        for (node, expected) in [("n3", Some((4, 6400))), ("n4", Some((1, 0))), ("n1", None)] {
            assert_eq!(share_on(details, node).map(|share| (share.cpus, share.memory_mib)), expected, "{node}");
        }
    }

    #[test]
    fn an_index_counts_slurms_gpus_and_is_no_device_number() {
        let listing = "slurmd: Gres Name=shard Type=a100 Count=2 Index=3 ID=1 File=/dev/nvidia3 Links=(null)\n\
            slurmd: Gres Name=gpu Type=a100 Count=1 Index=3 ID=7 File=/dev/nvidia3 Links=(null)\n\
            slurmd: Gres Name=gpu Type=1g Count=1 Index=1 ID=7 File=/dev/nvidia1,/dev/nvidia-caps/nvidia-cap30\n\
            slurmd: Gres Name=gpu Count=2 Index=4 ID=7 File=/dev/nvidia[4-5]\n";
        let rows = [
            ("0", Some("/dev/nvidia3")),
            ("0,1", Some("/dev/nvidia3 /dev/nvidia1")),
            ("3", Some("/dev/nvidia5")),
            ("4", None),
            ("x", None),
        ];
        for (indexes, expected) in rows {
            assert_eq!(gpu_files(listing, indexes).map(|files| files.join(" ")).as_deref(), expected, "{indexes}");
        }
    }
}
