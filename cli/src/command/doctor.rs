//! `gpun doctor`: whether this machine can run and save jobs. The node daemon's program knows what that takes, and is asked.

use std::{
    io::{IsTerminal, stdin},
    path::Path,
};

use anyhow::{Context, ensure};
use clap::Args;
use gpun_proto::folders::GPU_PROOF_FILE;
use serde_json::{Value, json};

use crate::{
    catalog::examples,
    machine::{
        checks::{advice, examine, found, is_of_names, is_of_sealing},
        daemon,
        folder::Folder,
    },
    out::{Out, complain},
};

/// Check whether this machine can run and save jobs, and say what to do if not.
///
/// Examines the kernel, control groups, runc and CRIU. Then it saves a small job of an ordinary user and restores it as
/// another node would, and does the same with a sealed job. It has to run as root, needs no cluster and disturbs no job.
/// The exit status is 1 if a check fails.
#[derive(Args)]
#[command(after_help = examples(&[
    ("gpun doctor", "before lending a machine, and after a kernel update"),
    ("gpun doctor --gpu", "once after gpun up or gpun join; it takes some minutes"),
]))]
pub struct Options {
    #[command(flatten)]
    dir: Folder,
    /// Instead, run, save and move a CUDA job on an idle GPU of each model. Until that has passed, no GPU job is saved
    /// here
    #[arg(long)]
    gpu: bool,
    /// With --gpu: do not ask before the first time
    #[arg(long)]
    yes: bool,
    /// With --gpu: how long to watch the machine after a kill (default 60)
    #[arg(long, value_name = "SECONDS")]
    settle: Option<String>,
    /// Print JSON; fields are added, never changed
    #[arg(long)]
    json: bool,
}

/// Runs all checks.
///
/// # Errors
/// The daemon's program is missing, or `gpund.toml` is invalid.
pub fn run(args: &Options, out: &mut Out) -> anyhow::Result<u8> {
    let (dir, of_gpus) = (args.dir.path()?, args.gpu);
    let mut report = if of_gpus { try_gpus(&dir, args)? } else { json!({ "checks": examine(&dir, true)? }) };
    let findings = report["checks"].as_array().cloned().unwrap_or_default();
    let faults: Vec<&Value> = findings.iter().filter(|finding| advice(finding).is_some()).collect();
    let is_well = faults.is_empty();
    let can_save = faults.iter().all(|fault| is_of_names(fault) || is_of_sealing(fault));
    if args.json {
        report["ok"] = is_well.into();
        out.line(&report.to_string());
        return Ok(u8::from(!is_well));
    }
    for finding in &findings {
        let verdict = if advice(finding).is_none() { "ok" } else { "FAILED" };
        out.line(&format!("{verdict:7}{}", found(finding)));
        advice(finding).into_iter().for_each(|advice| out.line(&format!("{:7}What to do: {advice}.", "")));
    }
    if faults.iter().any(|fault| is_of_sealing(fault)) {
        out.line("This machine cannot run jobs with --workspace=sync.");
    }
    out.line(match (of_gpus, can_save) {
        (false, true) => "This machine can save jobs.",
        (false, false) => "This machine cannot save jobs.",
        (true, true) => "This machine can save programs on its GPUs.",
        (true, false) => "Not every program on this machine's GPUs can be saved; `gpun devices` shows what holds now.",
    });
    Ok(u8::from(!is_well))
}

fn try_gpus(dir: &Path, args: &Options) -> anyhow::Result<Value> {
    const RISK: &str = "This saves, restores and kills a CUDA program. One machine with driver 595 is known to hang at that until it \
                        is reset (issue 53 of NVIDIA/cuda-checkpoint).";
    let settle: Option<u64> =
        args.settle.as_deref().map(str::parse).transpose().context("--settle takes a number of seconds")?;
    let mut nodes = std::fs::read_dir(dir.join("nodes")).into_iter().flatten().flatten();
    if !args.yes && !nodes.any(|node| node.path().join(GPU_PROOF_FILE).exists()) {
        ensure!(stdin().is_terminal(), "{RISK} Add --yes to try it");
        complain(&format!("{RISK}\nTry it now? [y/N]"));
        let mut answer = String::new();
        stdin().read_line(&mut answer)?;
        ensure!(matches!(answer.trim(), "y" | "Y" | "yes"), "nothing was tried");
    }
    let said = daemon::long_chore("try-gpus", dir, settle.map(|seconds| format!("--settle={seconds}")).as_deref())?;
    serde_json::from_slice(&said).context("gpund is of another version than gpun")
}
