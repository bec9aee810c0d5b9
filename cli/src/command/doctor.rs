//! `gpun doctor`: whether this machine can run and save jobs. The node daemon's program knows what that takes, and is asked.

use std::path::Path;

use anyhow::Context;
use gpun_compat::printable::printable;
use serde_json::{Value, json};

use super::up::{self, Progress};
use crate::{
    args::{Args, Opt, Usage},
    daemon,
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
    options: &[Opt {
        name: "--dir",
        value: Some("DIR"),
        help: "the cluster's folder (GPUN_DIR, else /var/lib/gpunion)",
    }],
    examples: &[("gpun doctor", "before lending a machine, and after an update of its kernel")],
};

/// Runs all checks.
///
/// # Errors
/// The daemon's program is missing, or `gpund.toml` is invalid.
pub fn run(args: &Args, out: &mut Out) -> anyhow::Result<u8> {
    let findings = examine(&up::dir(args)?, true)?;
    let is_well = findings.iter().all(|finding| advice(finding).is_none());
    if args.has("--json") {
        out.line(&json!({ "ok": is_well, "checks": findings }).to_string());
        return Ok(u8::from(!is_well));
    }
    for finding in &findings {
        let verdict = if advice(finding).is_none() { "ok" } else { "FAILED" };
        out.line(&format!("{verdict:7}{}", found(finding)));
        advice(finding).into_iter().for_each(|advice| out.line(&format!("{:7}What to do: {advice}.", "")));
    }
    out.line(if is_well { "This machine can save jobs." } else { "This machine cannot save jobs." });
    Ok(u8::from(!is_well))
}

/// Tells the user of `command` if this machine cannot save jobs. The trial takes a second or two.
pub fn warn(command: &str, dir: &Path, trial: bool) {
    match examine(dir, trial) {
        Ok(findings) => {
            if let Some((finding, advice)) = findings.iter().find_map(|one| Some((one, advice(one)?))) {
                complain(&format!(
                    "{command}: this machine cannot save jobs, so a drain starts them again from their beginning.\n  {}\n  What to \
                     do: {advice}. `gpun doctor` checks again.",
                    found(finding)
                ));
            }
        }
        Err(error) => complain(&format!("{command}: cannot tell whether this machine can save jobs: {error:#}")),
    }
}

fn examine(dir: &Path, trial: bool) -> anyhow::Result<Vec<Value>> {
    let progress = Progress::begin();
    progress.say("checking whether jobs can be saved");
    let said = daemon::chore("doctor", dir, trial.then_some("--trial"))?;
    serde_json::from_slice(&said).context("gpund is of another version than gpun")
}

fn found(finding: &Value) -> String {
    let text = |key: &str| finding[key].as_str().unwrap_or_default();
    printable(&format!("{}: {}", text("check"), text("found"))).into_owned()
}

fn advice(finding: &Value) -> Option<&str> {
    finding["advice"].as_str()
}
