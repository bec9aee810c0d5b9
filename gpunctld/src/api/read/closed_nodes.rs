//! Says who keeps a job off its nodes, and until when: a reservation, an operator or an owner.

use std::collections::BTreeMap;

use gpun_compat::{
    text::hostlist,
    why::{FAR_S, moment_in_cause},
};
use gpun_core::{
    NodeId, State, TimeMs,
    job::Job,
    node::Node,
    reservation::{Reservation, ReservationFlag, Unusable},
    settings::PrivateData,
};
use gpun_sched::Shortage;

use super::{
    causes::NAMED_MAX,
    hints::{limit_text, round_down},
};

/// Returns the sentences that follow the count of the nodes with a shortage. Any caller may read them.
pub(super) fn details(state: &State, job: &Job, shortage: &Shortage, nodes: &[NodeId], now: TimeMs) -> Vec<String> {
    let is_public = |kind| !state.settings().private_data.contains(&kind);
    match shortage {
        Shortage::Reserved(name) if is_public(PrivateData::Reservations) => Vec::from_iter(
            state.reservation(name).map(|reservation| other_reservation(reservation, now, job.saved_run_s())),
        ),
        Shortage::Drained if is_public(PrivateData::Nodes) => drains(state, nodes, now),
        _ => Vec::new(),
    }
}

fn other_reservation(reservation: &Reservation, now: TimeMs, used_s: u64) -> String {
    let Reservation { name, start, end, .. } = reservation;
    let purpose = if reservation.has(ReservationFlag::Maint) { "is for maintenance, and " } else { "" };
    let period = format!("from {} to {}", moment_in_cause(*start), moment_in_cause(*end));
    format!("reservation {name} {purpose}lasts {period}{}", fitting_limit(*start, now, used_s))
}

/// Says why a job cannot start in the reservation that it names.
pub(super) fn own_reservation(state: &State, job: &Job, now: TimeMs) -> Option<String> {
    let Reservation { name, end, .. } = state.reservation(job.spec.reservation.as_ref()?)?;
    Some(match state.own_reservation(job, now).err()? {
        Unusable::NotYet(start) => format!("its reservation {name} begins at {}", moment_in_cause(start)),
        _ => format!(
            "it would outlast its reservation {name}, which ends at {}{}",
            moment_in_cause(*end),
            fitting_limit(*end, now, job.saved_run_s())
        ),
    })
}

fn fitting_limit(deadline: TimeMs, now: TimeMs, used_s: u64) -> String {
    match round_down(deadline.since_s(now)) {
        0 => String::new(),
        seconds => {
            format!("; a time limit of {} would still fit before that", limit_text(seconds.saturating_add(used_s)))
        }
    }
}

fn drains(state: &State, nodes: &[NodeId], now: TimeMs) -> Vec<String> {
    let mut names_by_cause: BTreeMap<String, Vec<&str>> = BTreeMap::new();
    for node in nodes.iter().filter_map(|id| state.node(*id)) {
        names_by_cause.entry(drain_cause(node, now)).or_default().push(&node.name);
    }
    let groups = names_by_cause.into_iter().take(NAMED_MAX);
    groups.map(|(cause, names)| format!("the reason for {}: {cause}", hostlist::compress(names))).collect()
}

fn drain_cause(node: &Node, now: TimeMs) -> String {
    if let Some(mark) = &node.drain {
        return mark.reason.clone();
    }
    let Some(notice) = node.inventory.taken_back.as_ref().filter(|notice| notice.gpus.is_empty()) else {
        return "a reboot is due".to_owned();
    };
    // A lent machine may report any time.
    match notice.until.filter(|until| (1..FAR_S).contains(&until.since_s(now))) {
        Some(until) => format!("taken back by the owner until {}", moment_in_cause(until)),
        None => "taken back by the owner".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_limit_is_offered_only_while_one_fits() {
        let start = TimeMs(5 * 3_600_000);
        let course = Reservation { name: "course".into(), start, end: start.plus_s(3600), ..Reservation::default() };
        let period = "reservation course lasts from 1970-01-01T05:00:00Z to 1970-01-01T06:00:00Z";
        let rows = [(0, "; a time limit of 4 h 55 min would still fit before that"), (17_990, ""), (19_000, "")];
        for (now_s, offer) in rows {
            assert_eq!(other_reservation(&course, TimeMs(now_s * 1000), 0), format!("{period}{offer}"));
        }
    }
}
