//! `gpun doctor --campus` has the controllers test what a student's notebook needs.

use std::{path::Path, time::Duration};

use gpun_proto::pb::CheckCampusRequest;
use serde_json::{Value, json};

use crate::controller;

/// The leader gives up on a controller before this time is over.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(400);

/// Returns the report. If `student` is empty, the checks that need one are skipped.
pub(super) fn check(dir: &Path, student: &str) -> anyhow::Result<Value> {
    let mut client = controller::connect_to(dir, ANSWER_TIMEOUT).inspect_err(controller::hint)?;
    let findings = client.check_campus(&CheckCampusRequest { user: student.to_owned() })?.findings;
    let checks = findings.into_iter().map(|finding| {
        json!({
            "check": finding.check,
            "found": finding.found,
            "advice": finding.advice,
            "warning": finding.warning,
            "untested": finding.is_skipped,
        })
    });
    Ok(json!({ "checks": checks.collect::<Vec<_>>() }))
}

pub(super) fn verdict(student: &str, has_passed: bool) -> &'static str {
    if !has_passed {
        "The campus is not ready for students. The guide \"Notebooks for a campus\" has all steps."
    } else if student.is_empty() {
        "Accounts, homes and presets were not tested: run `gpun doctor --campus STUDENT`."
    } else {
        "Every controller would accept this student's notebooks."
    }
}
