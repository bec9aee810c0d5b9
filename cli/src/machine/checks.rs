//! Asks the node daemon's program whether this machine can save jobs.

use std::path::Path;

use anyhow::Context;
use gpun_compat::text::printable::printable;
use serde_json::Value;

use super::{daemon, progress::Progress};
use crate::out::complain;

/// Tells the user of `command` if this machine cannot save jobs or run sealed ones, or lacks what `gpund.toml` names. The trial takes a second or two.
pub fn warn(command: &str, dir: &Path, trial: bool) {
    match examine(dir, trial) {
        Ok(findings) => {
            let (names, findings): (Vec<_>, Vec<_>) = findings.into_iter().partition(is_of_names);
            names.iter().for_each(|name| complain(&format!("{command}: {}", found(name))));
            let (of_sealing, of_saving): (Vec<_>, Vec<_>) = findings.into_iter().partition(is_of_sealing);
            warn_of_first(command, "cannot save jobs, so a drain starts them again from their beginning", &of_saving);
            warn_of_first(command, "cannot run jobs with --workspace=sync", &of_sealing);
        }
        Err(error) => complain(&format!("{command}: cannot tell whether this machine can save jobs: {error:#}")),
    }
}

fn warn_of_first(command: &str, consequence: &str, findings: &[Value]) {
    if let Some((finding, advice)) = findings.iter().find_map(|one| Some((one, advice(one)?))) {
        let found = found(finding);
        complain(&format!(
            "{command}: this machine {consequence}.\n  {found}\n  What to do: {advice}. `gpun doctor` checks again."
        ));
    }
}

pub(crate) fn examine(dir: &Path, trial: bool) -> anyhow::Result<Vec<Value>> {
    let progress = Progress::begin();
    progress.say("checking whether jobs can be saved");
    let said = daemon::chore("doctor", dir, trial.then_some("--trial"))?;
    serde_json::from_slice(&said).context("gpund is of another version than gpun")
}

pub(crate) fn found(finding: &Value) -> String {
    let text = |key: &str| finding[key].as_str().unwrap_or_default();
    printable(&format!("{}: {}", text("check"), text("found"))).into_owned()
}

pub(crate) fn advice(finding: &Value) -> Option<&str> {
    finding["advice"].as_str()
}

/// True for a check of whether sealed jobs start. Other jobs are saved whatever its result.
pub(crate) fn is_of_sealing(finding: &Value) -> bool {
    finding["check"] == "sealed jobs" || finding["check"] == "sealed start"
}

/// True for something that `gpund.toml` names and the machine lacks. It does not keep jobs from being saved.
pub(crate) fn is_of_names(finding: &Value) -> bool {
    finding["check"] == "gpund.toml"
}
