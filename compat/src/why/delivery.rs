//! Explains what becomes of a sealed job's files while the machine that delivers them is away.

use std::collections::BTreeMap;

use gpun_core::{
    State,
    desks::DeskAccount,
    handover::Absence,
    job::{Job, JobState},
};

use super::NAMED_MAX;
use crate::text::hostlist;

/// Returns no sentences if that machine is present, or the job has nothing more to deliver.
pub fn sentences(state: &State, job: &Job) -> Vec<String> {
    if let Some(account) = job.desk().filter(|_| job.spec.is_sealed() && !job.is_settled()) {
        return Vec::from_iter(sentence_for_desk(state, job, account));
    }
    let absence = state.delivery_absence(job).filter(|_| !job.is_settled());
    let (Some(absence), Some(workspace)) = (absence, &job.spec.workspace) else { return Vec::new() };
    let machine = &workspace.porter;
    let mut lines = vec![match absence {
        Absence::Silent => {
            format!("Its files cannot come home until {machine} responds again, or another machine takes over.")
        }
        Absence::SetDown => format!("{machine} was set down, and brings its files home only while its daemon runs."),
        Absence::Removed => {
            format!("Its files cannot come home through {machine}, which was removed from the cluster.")
        }
    }];
    if !state.is_stranded(job) {
        lines.push("The depot has yet to find out whether another machine has its folder.".to_owned());
        return lines;
    }
    if workspace.location.is_some() {
        lines.extend(declines(job));
        lines.push(
            "No other machine is known to have its folder. If that is on a file server, an operator can mount it on a \
             login node, which then takes over within an hour."
                .to_owned(),
        );
    } else {
        lines.push(
            "No other machine can take over: an earlier version has submitted the job, and not identified its folder."
                .to_owned(),
        );
    }
    lines.push(if job.state == JobState::Pending && job.undelivered.is_none() {
        "A new or restored folder of the same name does not count. You can cancel it, and submit it on another \
         machine."
            .to_owned()
    } else {
        format!(
            "`gpun workspace pull {}` writes the files into {} on the machine where its user runs that.",
            job.id, job.spec.work_dir
        )
    });
    lines
}

/// No other machine takes over from a desk.
fn sentence_for_desk(state: &State, job: &Job, account: &DeskAccount) -> Option<String> {
    let machine = &account.machine;
    let is_signed_in = state.binding(account, state.now()).is_some_and(|binding| binding.uid == job.owner.uid);
    match state.delivery_absence(job) {
        Some(Absence::Removed) => Some(format!(
            "{machine} was removed from the cluster. `gpun workspace pull {}` on a controller's machine or a login node \
             writes the files into {} there.",
            job.id, job.spec.work_dir
        )),
        _ if !is_signed_in => {
            Some(format!("Its files wait in the depot until {account} signs in again: `gpun signin`."))
        }
        Some(_) => Some(format!("Its files wait in the depot until {machine} is back.")),
        None => None,
    }
}

/// Returns a line for each reason that machines have given.
fn declines(job: &Job) -> Vec<String> {
    let mut by_reason: BTreeMap<&str, Vec<&String>> = BTreeMap::new();
    for (node, decline) in job.handover.iter().flat_map(|handover| &handover.declined) {
        by_reason.entry(&decline.why).or_default().push(node);
    }
    by_reason
        .into_iter()
        .take(NAMED_MAX)
        .map(|(why, nodes)| format!("Asked {} earlier: {why}.", hostlist::compress(nodes)))
        .collect()
}
