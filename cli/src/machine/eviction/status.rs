//! Describes to a machine's owner which jobs are on it, and what its lending policy is doing.

use std::{
    path::Path,
    time::{SystemTime, UNIX_EPOCH},
};

use gpun_compat::text::{array, memory, printable::printable, time};
use gpun_depot::turn;
use gpun_host::folders::JOINED_FILE;
use gpun_proto::{
    DRAIN_CLAIM,
    core::lending::{ActivePolicy, GRACE_MAX_S},
    pb::{ClaimState, DepotTransfer, DepotTurn, Guest, OwnerAnswer},
};

use super::{
    claim, describe_gpus,
    socket::{known_nodes, local_nodes, look},
};
use crate::{
    cluster,
    machine::{folder, outbox},
};

const SHARED_MACHINE_NOTICE: &str = "This machine is shared: guests run under its user ids, and can reach its files \
    and services. To prevent that,\nrun `gpun leave`, and join again with an invitation from `gpun invite \
    --apart`.\n";

/// Returns a table of the jobs on each node of this machine. The text is empty if the caller is not the owner.
pub(crate) fn guests() -> String {
    let dir = cluster::dir();
    let mut text = String::new();
    let answers = local_nodes();
    for node in known_nodes().iter().filter(|node| answers.iter().all(|answer| answer.node != **node)) {
        text.extend(silent_node_lines(&dir, node).iter().map(|line| format!("{}\n", printable(line))));
    }
    for answer in &answers {
        text.push_str(&node_table(answer));
        let mut waiting = outbox::jobs_with_waiting_files(&dir, &answer.node);
        waiting
            .retain(|job| !answer.transfers.iter().any(|sent| sent.job_id.to_string() == *job && sent.turn.is_some()));
        let waiting = waiting.join(", ");
        if !waiting.is_empty() {
            text.push_str(&format!("  Files of job {waiting} wait here for the depot; leave the machine on.\n"));
        }
    }
    if !text.is_empty() && dir.join(JOINED_FILE).exists() && !folder::is_apart(&dir) {
        text.push_str(SHARED_MACHINE_NOTICE);
    }
    text
}

/// Says what is on a node whose daemon does not answer. A controller's machine says nothing if nothing is.
fn silent_node_lines(dir: &Path, node: &str) -> Vec<String> {
    let Ok(answer) = claim::look_offline(dir, node) else { return Vec::new() };
    let mut lines: Vec<String> = claim_lines(&answer).map(|line| format!("  {line}")).collect();
    lines.extend(answer.guests.iter().map(|guest| format!("  Job {} of {} is still here.", guest.job_id, guest.user)));
    let unsent = outbox::jobs_with_unsent_work(dir, node).join(", ");
    if !unsent.is_empty() {
        lines.push(format!("  It has the only copy of work of job {unsent}, and sends that when it runs."));
    }
    if !lines.is_empty() || dir.join(JOINED_FILE).exists() {
        lines.insert(0, format!("The daemon of {node} is stopped or hangs; `sudo gpun up` starts it."));
    }
    lines
}

/// Returns whether a node is drained as a whole, and has neither other claims, nor jobs, nor work that it has yet to send.
pub(crate) fn is_vacant(dir: &Path, node: &str) -> bool {
    let is_empty = |answer: OwnerAnswer| {
        answer.taken_ms > 0
            && answer.gpus.is_empty()
            && answer.guests.is_empty()
            && claim_lines(&answer).next().is_none()
    };
    look(dir, node).is_ok_and(is_empty) && outbox::jobs_with_unsent_work(dir, node).is_empty()
}

/// Decodes the policy in a node's answer. One that cannot be decoded counts as the default policy.
pub(crate) fn in_force(answer: &OwnerAnswer) -> ActivePolicy {
    gpun_proto::decode(&answer.policy).unwrap_or_default()
}

/// Returns sentences that say what the node's policy is doing, and when that will change.
pub(crate) fn policy_lines(answer: &OwnerAnswer) -> Vec<String> {
    let mut lines = Vec::new();
    if !answer.withheld.is_empty() {
        lines.push(format!("The policy withholds {}.", answer.withheld));
    }
    lines.extend(detail_lines(answer));
    lines
}

/// Returns sentences that say whether a node is lent after its drain has ended, and when that will change.
pub(crate) fn resume_lines(answer: &OwnerAnswer) -> Vec<String> {
    let mut lines = vec![if !answer.claims.is_empty() {
        format!("{} is lent again, but for what is still claimed.", answer.node)
    } else if answer.withheld.is_empty() {
        format!("{} is lent again.", answer.node)
    } else {
        format!("{} is not drained, but the policy withholds {}.", answer.node, answer.withheld)
    }];
    lines.extend(detail_lines(answer));
    lines
}

/// Returns sentences about the next changes of the lending, and about evicted jobs.
fn detail_lines(answer: &OwnerAnswer) -> Vec<String> {
    let mut lines = Vec::new();
    lines.extend(drain_end_line(answer));
    lines.extend(claim_lines(answer));
    lines.extend(hours_line(answer));
    for guest in &answer.guests {
        if guest.sent_away {
            lines.push(format!("The policy evicts job {} of {}.", guest.job_id, guest.user));
        }
        if guest.is_saving_training {
            lines.push(format!("Job {} of {} has been asked to save its training.", guest.job_id, guest.user));
        }
    }
    lines.extend(sending_lines(answer));
    lines.extend(transfer_lines(answer));
    lines.extend(download_lines(answer));
    let broken = in_force(answer).promises_broken;
    if broken > 0 {
        lines.push(format!("Jobs that a drain evicted before their promised time was up: {broken}."));
    }
    lines
}

/// Says when the owner's drain ends, if there is one.
pub(crate) fn drain_end_line(answer: &OwnerAnswer) -> Option<String> {
    let ClaimState { gpus, until_ms, .. } = answer.claims.iter().find(|claim| claim.name == DRAIN_CLAIM)?;
    let lending = if gpus.is_empty() { "Lending" } else { "Lending of the drained GPUs" };
    let when = end_time(*until_ms).unwrap_or_else(|| "with `gpun resume`".to_owned());
    let limit = if in_force(answer).policy.hours.is_empty() { "" } else { ", as far as the policy's hours allow" };
    Some(format!("{lending} resumes {when}{limit}."))
}

/// Says what each claim has besides the drain, and how it ends.
pub(crate) fn claim_lines(answer: &OwnerAnswer) -> impl Iterator<Item = String> {
    answer.claims.iter().filter(|claim| claim.name != DRAIN_CLAIM).map(|claim| {
        let ClaimState { name, reason, gpus, share, .. } = claim;
        let mut parts = Vec::new();
        if !gpus.is_empty() || share.is_none() {
            parts.push(describe_gpus(&answer.node, gpus));
        }
        parts.extend(
            share.map(|share| format!("{} of the CPUs and {} of memory", share.cpus, memory::exact(share.memory_mib))),
        );
        let reason = if reason.is_empty() { String::new() } else { format!(" ({reason})") };
        let end = match (claim.holder_pid, end_time(claim.until_ms)) {
            (0, Some(time)) => time,
            (0, None) if claim.ends_with_boot => "with that job".to_owned(),
            (0, None) => format!("with `gpun resume --claim {name}`"),
            (pid, _) => format!("with process {pid}"),
        };
        format!("The claim {name}{reason} has {}, and ends {end}.", parts.join(", "))
    })
}

fn end_time(until_ms: u64) -> Option<String> {
    local_time(until_ms, "on %A, %Y-%m-%d at %H:%M %Z")
}

/// Says when the policy's hours next begin or end. On a drained machine, that neither starts nor stops the lending.
fn hours_line(answer: &OwnerAnswer) -> Option<String> {
    let at = local_time(answer.hours_change_ms, "%A at %H:%M %Z")?;
    let is_drained = answer.taken_ms > 0 && answer.gpus.is_empty();
    let is_outside_hours = answer.withheld.ends_with("outside of its hours");
    let change = match (is_drained, is_outside_hours) {
        (false, true) => "Lending begins",
        (false, false) => "Lending stops",
        (true, true) => "The policy's hours begin",
        (true, false) => "The policy's hours end",
    };
    Some(format!("{change} on {at}."))
}

/// Formats a time in the local zone. Returns `None` for 0, which means never, and for a time beyond the calendar.
fn local_time(unix_ms: u64, format: &str) -> Option<String> {
    let unix_ms = i64::try_from(unix_ms).ok().filter(|ms| *ms > 0)?;
    let at = jiff::Timestamp::from_millisecond(unix_ms).ok()?.to_zoned_datetime(crate::zone::local());
    Some(at.strftime(format).to_string())
}

fn node_table(answer: &OwnerAnswer) -> String {
    let now_ms = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_millis() as u64);
    let mut lines = vec![format!("{} on this machine, {}", answer.node, lending_state(answer))];
    lines.extend(policy_lines(answer).iter().map(|line| format!("  {line}")));
    for guest in answer.guests.iter().filter(|guest| guest.gone && !guest.in_epilog && !is_sending(guest)) {
        lines
            .push(format!("  The work of job {} has not reached the cluster yet; leave the machine on.", guest.job_id));
    }
    match saving_line(answer, now_ms) {
        Some(line) => lines.push(format!("  {line}")),
        None => lines.extend(forecast_lines(answer).iter().map(|line| format!("  {line}"))),
    }
    if !answer.vault_warning.is_empty() {
        lines.push(format!("  {}", answer.vault_warning));
    }
    if let Some(bytes) = answer.disk_bytes {
        lines.push(format!(
            "  The node's folder, with guests' files and images but not the vault, took {} when it was last measured.",
            gpun_depot::size(bytes)
        ));
    }
    if answer.cache_bytes > 0 {
        let size = gpun_depot::size(answer.cache_bytes);
        lines.push(format!("  The cache of guests' data took {size} when it was last measured."));
    }
    if answer.guests.is_empty() {
        lines.push("  no jobs are here".to_owned());
    } else {
        lines.push(format!(
            "  {:<8} {:<12} {:>11} {:>5} {:>8}  {}",
            "JOB", "USER", "HERE FOR", "CPUS", "MEMORY", "DEVICES"
        ));
    }
    lines.extend(answer.guests.iter().map(|guest| guest_row(guest, now_ms)));
    lines.iter().map(|line| format!("{}\n", printable(line.trim_end()))).collect()
}

/// Names the saves that are still on the machine, of trainings that have stopped there.
pub(crate) fn sending_lines(answer: &OwnerAnswer) -> Vec<String> {
    let mut lines = Vec::new();
    for guest in answer.guests.iter().filter(|guest| guest.gone) {
        let Some(bytes) = guest.unsent_training_bytes else { continue };
        let size = if bytes == 0 { String::new() } else { format!(" ({})", gpun_depot::size(bytes)) };
        let id = guest.job_id;
        let state = if guest.awaits_depot {
            "waits on this machine for the depot, which is full or not responding"
        } else {
            "is still being sent; leave the machine on"
        };
        lines.push(format!("The training of job {id}{size} {state}."));
    }
    lines
}

/// Says how far the large uploads are for which the machine has to stay on.
pub(super) fn transfer_lines(answer: &OwnerAnswer) -> Vec<String> {
    let awaited: Vec<_> =
        answer.transfers.iter().filter(|transfer| !transfer.is_periodic && !transfer.is_download).collect();
    let all_s = common_remaining_s(&awaited);
    let line = |transfer: &&DepotTransfer| {
        let turn = transfer.turn.map(|turn| DepotTurn { remaining_s: all_s.or(turn.remaining_s), ..turn });
        format!("Sending job {}: {}.", transfer.job_id, turn::describe(&DepotTransfer { turn, ..**transfer }))
    };
    awaited.iter().map(line).collect()
}

/// Returns when all of a machine's transfers end, if all run. They share its link, and each gets faster when another ends.
fn common_remaining_s(transfers: &[&DepotTransfer]) -> Option<u64> {
    let mut bytes_s = 0.0;
    for transfer in transfers {
        bytes_s += transfer.left_bytes as f64 / transfer.turn.filter(|turn| turn.may_send)?.remaining_s?.max(1) as f64;
    }
    let left_bytes: u64 = transfers.iter().map(|transfer| transfer.left_bytes).sum();
    Some((left_bytes as f64 / bytes_s).round() as u64)
}

fn download_lines(answer: &OwnerAnswer) -> impl Iterator<Item = String> {
    answer.transfers.iter().filter(|transfer| transfer.is_download).map(|download| {
        let progress = if download.total_bytes > 0 { format!(": {}", turn::describe(download)) } else { String::new() };
        format!("Fetching for job {}, which is to run here{progress}.", download.job_id)
    })
}

/// Follows up on the [`sending_lines`] of `before`. `unsent_jobs` have files that wait for the depot.
pub(super) fn sending_end_lines(before: &OwnerAnswer, now: &OwnerAnswer, unsent_jobs: &[String]) -> Vec<String> {
    let mut lines = Vec::new();
    for id in before.guests.iter().filter(|guest| is_sending(guest)).map(|guest| guest.job_id) {
        let goes_on = now.guests.iter().any(|guest| guest.job_id == id && is_sending(guest));
        lines.push(if goes_on || unsent_jobs.contains(&id.to_string()) {
            format!("The sending for job {id} has not finished; leave the machine on.")
        } else {
            format!("The sending for job {id} has ended.")
        });
    }
    let transfers = transfer_lines(now);
    if !transfers.is_empty() {
        lines.extend(transfers);
        lines.push("The sending goes on without this command; `gpun status` shows how far it is.".to_owned());
    }
    lines
}

fn is_sending(guest: &Guest) -> bool {
    guest.gone && guest.unsent_training_bytes.is_some()
}

/// Says that a drain is saving jobs, and how much of its grace is left. Returns `None` if none is.
fn saving_line(answer: &OwnerAnswer, now_ms: u64) -> Option<String> {
    if answer.grace_end_ms == 0 {
        return None;
    }
    let jobs = match answer.guests.iter().filter(|guest| guest.in_the_way && !guest.gone).count() {
        0 => return None,
        1 => "1 job is".to_owned(),
        count => format!("{count} jobs are"),
    };
    Some(match answer.grace_end_ms.saturating_sub(now_ms).div_ceil(1000) {
        0 => format!("The time for saving is over, and {jobs} still leaving."),
        left_s => format!("{jobs} being saved; a job that cannot be saved within {left_s} s is ended."),
    })
}

/// Returns sentences about how long a drain would take. There are none while a drain dumps jobs.
fn forecast_lines(answer: &OwnerAnswer) -> Vec<String> {
    let Some(drain_s) = answer.drain_forecast_s() else { return Vec::new() };
    let bound = if answer.is_drain_ms_a_limit { "up to" } else { "about" };
    let mut lines = vec![format!("`gpun drain --now` would take {bound} {drain_s} s.")];
    if let Some(file_bytes) = answer.notable_file_bytes() {
        lines.push(format!("After that, {} of the jobs' files would be stored.", gpun_depot::size(file_bytes)));
    }
    for guest in answer.guests.iter().filter(|guest| guest.exceeds_grace) {
        let save_s = guest.save_ms.unwrap_or(0).div_ceil(1000);
        let grace_s = save_s.saturating_mul(2);
        let advice = if grace_s <= GRACE_MAX_S { format!("; add `--grace {grace_s}s`") } else { String::new() };
        let Guest { job_id, user, .. } = guest;
        lines.push(format!("Job {job_id} of {user} needs about {save_s} s to be saved, which is too long{advice}."));
    }
    lines
}

/// Says whether the node is lent, or which part of it the owner has taken back and why.
fn lending_state(answer: &OwnerAnswer) -> String {
    if answer.taken_ms == 0 {
        return "lent".to_owned();
    }
    let gpu_list = array::show(&answer.gpus.iter().copied().collect());
    let mut state = match answer.gpus.len() {
        0 => "taken back by its owner".to_owned(),
        1 => format!("GPU {gpu_list} taken back by its owner"),
        _ => format!("GPUs {gpu_list} taken back by its owner"),
    };
    if !answer.reason.is_empty() {
        state.push_str(&format!(": {}", answer.reason));
    }
    state
}

fn guest_row(guest: &Guest, now_ms: u64) -> String {
    let here_for = if guest.gone {
        "gone".to_owned()
    } else if guest.since_ms == 0 {
        "starting".to_owned()
    } else {
        time::long(now_ms.saturating_sub(guest.since_ms) / 1000)
    };
    let memory = memory::exact(guest.memory_mib);
    let devices = guest.devices.join(" ");
    format!("  {:<8} {:<12} {here_for:>11} {:>5} {memory:>8}  {devices}", guest.job_id, guest.user, guest.cpus)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_resumed_node_is_called_lent_only_if_the_policy_withholds_nothing() {
        let mut answer = OwnerAnswer { node: "n1".to_owned(), ..OwnerAnswer::default() };
        assert_eq!(resume_lines(&answer), ["n1 is lent again."]);
        answer.withheld = "GPU 1".to_owned();
        assert_eq!(resume_lines(&answer), ["n1 is not drained, but the policy withholds GPU 1."]);
    }

    #[test]
    fn the_owner_is_told_how_long_a_drain_would_take() {
        let mut answer = OwnerAnswer::default();
        assert!(forecast_lines(&answer).is_empty(), "an earlier node makes no forecast");
        answer.drain_ms = Some(2100);
        assert_eq!(forecast_lines(&answer), ["`gpun drain --now` would take about 3 s."]);

        let large = Guest {
            job_id: 7,
            user: "alice".to_owned(),
            save_ms: Some(80_000),
            exceeds_grace: true,
            file_bytes: 2 << 30,
            ..Guest::default()
        };
        let answer = OwnerAnswer { drain_ms: Some(60_000), is_drain_ms_a_limit: true, guests: vec![large], ..answer };
        let expected = [
            "`gpun drain --now` would take up to 60 s.",
            "After that, 2.0 GiB of the jobs' files would be stored.",
            "Job 7 of alice needs about 80 s to be saved, which is too long; add `--grace 160s`.",
        ];
        assert_eq!(forecast_lines(&answer), expected);
    }

    #[test]
    fn only_a_drain_that_saves_jobs_is_said_to_save_them() {
        let leaving = Guest { in_the_way: true, ..Guest::default() };
        let gone = Guest { gone: true, ..leaving.clone() };
        let rows = [
            (0, vec![leaving.clone()], None),
            (9000, vec![gone.clone(), Guest::default()], None),
            (
                9000,
                vec![leaving.clone(), leaving.clone(), gone],
                Some("2 jobs are being saved; a job that cannot be saved within 8 s is ended."),
            ),
            (1000, vec![leaving], Some("The time for saving is over, and 1 job is still leaving.")),
        ];
        for (grace_end_ms, guests, expected) in rows {
            let answer = OwnerAnswer { grace_end_ms, guests, ..OwnerAnswer::default() };
            assert_eq!(saving_line(&answer, 1500).as_deref(), expected);
        }
    }

    #[test]
    fn a_training_that_waits_for_the_depot_is_not_being_sent() {
        for awaits_depot in [false, true] {
            let guest = Guest { gone: true, unsent_training_bytes: Some(1), awaits_depot, ..Guest::default() };
            let lines = sending_lines(&OwnerAnswer { guests: vec![guest], ..OwnerAnswer::default() });
            assert_eq!(lines[0].contains("being sent"), !awaits_depot, "{lines:?}");
        }
    }

    #[test]
    fn transfers_that_share_the_link_end_together() {
        let transfer = |job_id, remaining_s| {
            let turn = Some(DepotTurn { may_send: true, ahead: 0, remaining_s: Some(remaining_s) });
            DepotTransfer { job_id, total_bytes: 90, left_bytes: 90, turn, ..DepotTransfer::default() }
        };
        let answer = OwnerAnswer { transfers: vec![transfer(1, 90), transfer(2, 10)], ..OwnerAnswer::default() };
        assert_eq!(transfer_lines(&answer).iter().filter(|line| line.ends_with("about 18 s left.")).count(), 2);
    }

    #[test]
    fn the_sending_has_ended_when_neither_the_guest_nor_its_files_are_left() {
        let guest = Guest { job_id: 7, gone: true, unsent_training_bytes: Some(1), ..Guest::default() };
        let sending = OwnerAnswer { guests: vec![guest], ..OwnerAnswer::default() };
        let empty = OwnerAnswer::default();
        assert_eq!(sending_end_lines(&sending, &empty, &[]), ["The sending for job 7 has ended."]);
        assert!(sending_end_lines(&sending, &sending, &[])[0].contains("has not finished"));
        assert!(sending_end_lines(&sending, &empty, &["7".to_owned()])[0].contains("has not finished"));
        assert!(sending_end_lines(&empty, &empty, &[]).is_empty());
    }

    #[test]
    fn the_owner_is_told_which_trainings_have_yet_to_answer() {
        let saving = Guest { job_id: 7, user: "alice".to_owned(), is_saving_training: true, ..Guest::default() };
        let other = Guest { job_id: 8, user: "alice".to_owned(), ..Guest::default() };
        let answer = OwnerAnswer { guests: vec![saving, other], ..OwnerAnswer::default() };
        assert_eq!(policy_lines(&answer), ["Job 7 of alice has been asked to save its training."]);
    }
}
