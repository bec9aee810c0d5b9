//! Runs `gpund doctor` to find out whether this machine can save jobs and run sealed ones.

use std::path::Path;

use anyhow::Context;
use gpun_compat::text::printable::printable;
use serde_json::Value;

use super::{
    daemon,
    progress::Progress,
    trials::{self, Trials},
};
use crate::out::complain;

/// Warns the user of `command` if this machine cannot start or save jobs, cannot run sealed jobs, or lacks something
/// that `gpund.toml` names. With `trial`, a real test is run too, which takes a second or two.
pub(crate) fn warn(command: &str, dir: &Path, trial: bool) {
    let findings = match run_checks(dir, trial) {
        Ok(findings) => findings,
        Err(error) => {
            return complain(&format!("{command}: cannot tell whether this machine can save jobs: {error:#}"));
        }
    };
    let mut about_starting = Vec::new();
    let mut about_saving = Vec::new();
    let mut about_sealing = Vec::new();
    for finding in findings {
        if let Some(warning) = warning(&finding) {
            complain(&format!("{command}: {}: {warning}", describe_finding(&finding)));
        }
        if is_about_config(&finding) {
            complain(&format!("{command}: {}", describe_finding(&finding)));
        } else if is_about_service(&finding) {
            warn_of_first_problem(command, "cannot start its service", &[finding]);
        } else if is_about_starting(&finding) {
            about_starting.push(finding);
        } else if is_about_sealing(&finding) {
            about_sealing.push(finding);
        } else {
            about_saving.push(finding);
        }
    }
    // Without runc the trials fail too, and warnings about them would hide the cause.
    if about_starting.iter().any(|finding| advice(finding).is_some()) {
        return warn_of_first_problem(command, "cannot start jobs that need runc", &about_starting);
    }
    warn_of_first_problem(command, "cannot save jobs, so a drain restarts them from the beginning", &about_saving);
    warn_of_first_problem(command, "cannot run jobs with --workspace=sync", &about_sealing);
}

/// Prints the first finding that is a problem, together with its `consequence` for the machine.
fn warn_of_first_problem(command: &str, consequence: &str, findings: &[Value]) {
    for finding in findings {
        let Some(advice) = advice(finding) else { continue };
        let mut lines = vec![describe_finding(finding)];
        lines.extend(denials(finding));
        let found = lines.join("\n  ");
        complain(&format!(
            "{command}: this machine {consequence}.\n  {found}\n  What to do: {advice}. Then check again with `gpun \
             doctor`."
        ));
        return;
    }
}

/// Runs the checks, and returns one JSON object for each finding.
pub(crate) fn run_checks(dir: &Path, trial: bool) -> anyhow::Result<Vec<Value>> {
    let progress = Progress::begin();
    progress.say("checking whether jobs can be saved");
    let parse = |json: &[u8]| serde_json::from_slice(json).context("gpund and gpun are different versions");
    if !trial {
        return parse(&daemon::chore("doctor", dir, None)?);
    }
    let mut json = String::new();
    let run = trials::run(Trials::Machine, dir, &["--trial".to_owned()], |line| {
        json.push_str(line);
        Ok(())
    })?;
    let mut findings: Vec<Value> = parse(json.as_bytes())?;
    if !findings.iter().any(is_skipped) {
        run.add_to(&mut findings);
    }
    Ok(findings)
}

/// Returns a line with the name of a finding's check, the node and GPU if it has them, and its result.
pub(crate) fn describe_finding(finding: &Value) -> String {
    let check = finding["check"].as_str().unwrap_or_default();
    let result = finding["found"].as_str().unwrap_or_default();
    let node = finding["node"].as_str().map(|node| format!(" on {node}")).unwrap_or_default();
    let address = finding["pci"].as_str().map(|pci| format!(" at {pci}")).unwrap_or_default();
    printable(&format!("{check}{node}{address}: {result}")).into_owned()
}

/// Returns what to do about a finding. Only a problem has advice.
pub(crate) fn advice(finding: &Value) -> Option<&str> {
    finding["advice"].as_str()
}

/// Returns the drawback that remains although a check has passed.
pub(crate) fn warning(finding: &Value) -> Option<&str> {
    finding["warning"].as_str()
}

/// Returns a sentence for each access that SELinux or AppArmor has denied during a failed trial.
pub(crate) fn denials(finding: &Value) -> impl Iterator<Item = String> {
    finding["denials"].as_array().into_iter().flatten().filter_map(Value::as_str).map(|denial| format!("{denial}."))
}

/// Returns whether a finding is about how the trials ran. It is a problem if the service cannot start.
pub(crate) fn is_about_service(finding: &Value) -> bool {
    finding["check"] == trials::CHECK
}

/// Returns whether a finding is about how jobs are started. It is a problem if runc does not run.
pub(crate) fn is_about_starting(finding: &Value) -> bool {
    finding["check"] == "job start"
}

/// Returns whether a finding is about a trial that was not run, because the user is not root.
pub(crate) fn is_skipped(finding: &Value) -> bool {
    finding["check"] == "trial" && finding["found"] == "only root can start containers"
}

/// Returns whether a finding is about starting sealed jobs. Other jobs can be saved whatever its result.
pub(crate) fn is_about_sealing(finding: &Value) -> bool {
    finding["check"] == "sealed jobs" || finding["check"] == "sealed start"
}

/// Returns whether a finding is about something that `gpund.toml` names and the machine lacks. That does not keep jobs
/// from being saved.
pub(crate) fn is_about_config(finding: &Value) -> bool {
    finding["check"] == "gpund.toml"
}
