//! `gpun doctor`: whether this machine can run and save jobs. The node daemon's program knows what that takes, and is asked.

use std::{
    io::{IsTerminal, stdin},
    path::Path,
};

use anyhow::{Context, ensure};
use gpun_proto::folders::GPU_PROOF_FILE;
use serde_json::{Value, json};

use crate::{
    args::{Args, Opt, Usage},
    machine::{
        checks::{advice, examine, found},
        daemon, folder,
    },
    out::{Out, complain},
};

/// Of `gpun doctor`.
pub const USAGE: Usage = Usage {
    command: "gpun doctor",
    operands: "",
    count: (0, 0),
    about: "Checks whether this machine can run and save jobs, and says what to do where it cannot.\n\
            Looks at the kernel, control groups, runc and CRIU. Then it saves a small job of an ordinary user and restores it as\n\
            another node would. For root; it needs no cluster and disturbs none. The exit status is 1 if a check fails.",
    options: &[
        Opt { name: "--dir", value: Some("DIR"), help: "the cluster's folder (GPUN_DIR, else /var/lib/gpunion)" },
        Opt {
            name: "--gpu",
            value: None,
            help: "instead, run, save and move a CUDA job on an idle GPU of each model; until that has passed, none is saved here",
        },
        Opt { name: "--yes", value: None, help: "with --gpu: do not ask before the first time" },
        Opt {
            name: "--settle",
            value: Some("SECONDS"),
            help: "with --gpu: how long to watch the machine after a kill (60)",
        },
    ],
    examples: &[
        ("gpun doctor", "before lending a machine, and after an update of its kernel"),
        ("gpun doctor --gpu", "once after `gpun up` or `gpun join`; it takes some minutes"),
    ],
};

/// Runs all checks.
///
/// # Errors
/// The daemon's program is missing, or `gpund.toml` is invalid.
pub fn run(args: &Args, out: &mut Out) -> anyhow::Result<u8> {
    let (dir, of_gpus) = (folder::dir(args)?, args.has("--gpu"));
    let mut report = if of_gpus { try_gpus(&dir, args)? } else { json!({ "checks": examine(&dir, true)? }) };
    let findings = report["checks"].as_array().cloned().unwrap_or_default();
    let is_well = findings.iter().all(|finding| advice(finding).is_none());
    if args.has("--json") {
        report["ok"] = is_well.into();
        out.line(&report.to_string());
        return Ok(u8::from(!is_well));
    }
    for finding in &findings {
        let verdict = if advice(finding).is_none() { "ok" } else { "FAILED" };
        out.line(&format!("{verdict:7}{}", found(finding)));
        advice(finding).into_iter().for_each(|advice| out.line(&format!("{:7}What to do: {advice}.", "")));
    }
    out.line(match (of_gpus, is_well) {
        (false, true) => "This machine can save jobs.",
        (false, false) => "This machine cannot save jobs.",
        (true, true) => "This machine can save programs on its GPUs.",
        (true, false) => "Not every program on this machine's GPUs can be saved; `gpun devices` shows what holds now.",
    });
    Ok(u8::from(!is_well))
}

fn try_gpus(dir: &Path, args: &Args) -> anyhow::Result<Value> {
    const RISK: &str = "This saves, restores and kills a CUDA program. One machine with driver 595 is known to hang at that until it \
                        is reset (issue 53 of NVIDIA/cuda-checkpoint).";
    let settle: Option<u64> =
        args.get("--settle").map(str::parse).transpose().context("--settle takes a number of seconds")?;
    let mut nodes = std::fs::read_dir(dir.join("nodes")).into_iter().flatten().flatten();
    if !args.has("--yes") && !nodes.any(|node| node.path().join(GPU_PROOF_FILE).exists()) {
        ensure!(stdin().is_terminal(), "{RISK} Add --yes to try it");
        complain(&format!("{RISK}\nTry it now? [y/N]"));
        let mut answer = String::new();
        stdin().read_line(&mut answer)?;
        ensure!(matches!(answer.trim(), "y" | "Y" | "yes"), "nothing was tried");
    }
    let said = daemon::long_chore("try-gpus", dir, settle.map(|seconds| format!("--settle={seconds}")).as_deref())?;
    serde_json::from_slice(&said).context("gpund is of another version than gpun")
}
