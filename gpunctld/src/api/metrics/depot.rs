//! Writes the metrics of the depot: its traffic, its size, its disk and its store.

use std::{path::PathBuf, time::Duration};

use gpun_depot_server::traffic::{WITH_NODES, WITH_STORE, WITH_USERS};
use gpun_proto::pb::{DepotCopyState, DepotUsage, DepotUsers, depot_ask::Ask};
use tokio::{
    sync::watch,
    time::{Instant, sleep},
};

use super::{Sampled, page::MetricsPage};
use crate::api::health::ask_depot;

/// The pause between two counts of the depot's files is this many times as long as a count takes.
const COUNT_PAUSE_FACTOR: u32 = 200;
const COUNT_PAUSE_MIN: Duration = Duration::from_secs(10);
const COUNT_PAUSE_MAX: Duration = Duration::from_secs(3600);
const COUNT_WAIT: Duration = Duration::from_secs(120);

/// Keeps [`Sampled::depot_bytes`] current. The depot visits all its files for that.
pub(super) async fn count_files(socket: PathBuf, sampled: watch::Sender<Sampled>) {
    loop {
        let started = Instant::now();
        let usage = ask_depot::<DepotUsage>(socket.clone(), Ask::Usage(DepotUsers::default()), COUNT_WAIT).await;
        let bytes = usage.map(|usage| usage.image_bytes + usage.users.iter().map(|user| user.bytes).sum::<u64>());
        sampled.send_modify(|sampled| sampled.depot_bytes = bytes);
        sleep((started.elapsed() * COUNT_PAUSE_FACTOR).clamp(COUNT_PAUSE_MIN, COUNT_PAUSE_MAX)).await;
    }
}

/// The traffic is that of this controller's depot, so it does not grow while another controller keeps the depot.
pub(super) fn write_depot(page: &mut MetricsPage, primary: Option<&DepotCopyState>, bytes: Option<u64>) {
    for (peers, traffic) in [("nodes", &WITH_NODES), ("users", &WITH_USERS)] {
        let help = format!("Bytes that the depot has sent to {peers}, while the leader keeps it");
        page.counter(&format!("gpunion_depot_to_{peers}_bytes_total"), &help, traffic.sent_bytes());
        let help = format!("Bytes that the depot has received from {peers}, while the leader keeps it");
        page.counter(&format!("gpunion_depot_from_{peers}_bytes_total"), &help, traffic.received_bytes());
    }
    page.gauge("gpunion_depot_up", "1 if the depot answers", u8::from(primary.is_some()));
    let Some(primary) = primary else { return };
    if let Some(bytes) = bytes {
        page.gauge("gpunion_depot_bytes", "Size of the images and of the users' files, at the last count", bytes);
    }
    if let Some(disk) = primary.disk {
        page.gauge("gpunion_depot_disk_bytes", "Size of the depot's disk", disk.size);
        page.gauge("gpunion_depot_disk_room_bytes", "Bytes that fit before caches give way", disk.room);
        page.gauge("gpunion_depot_disk_full", "1 if files lack room, and nothing can give way", u8::from(disk.is_full));
    }
    let is_failing = primary.store.as_ref().is_some_and(|store| !store.problem.is_empty());
    page.gauge("gpunion_depot_store_failing", "1 if the depot has a store that cannot be used", u8::from(is_failing));
    let direct_bytes = WITH_STORE.sent_bytes() + WITH_STORE.received_bytes();
    page.counter(
        "gpunion_depot_direct_bytes_total",
        "Bytes that nodes were allowed to read or write in the store",
        direct_bytes,
    );
    // These are released metrics, for a site that sets `copy`.
    if primary.location.is_empty() {
        return;
    }
    page.gauge("gpunion_depot_copy_failing", "1 if the copy cannot be updated", u8::from(!primary.problem.is_empty()));
    let age_s = primary.complete_ms.map(|complete_ms| primary.now_ms.saturating_sub(complete_ms) / 1000);
    let age_s = age_s.map_or_else(|| "+Inf".to_owned(), |age_s| age_s.to_string());
    page.gauge("gpunion_depot_copy_age_seconds", "Time since the copy last had all of the depot", age_s);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_copy_that_was_never_complete_is_infinitely_old() {
        for (complete_ms, age) in [(Some(10_000), "90"), (None, "+Inf")] {
            let primary = DepotCopyState {
                location: "/c".to_owned(),
                problem: "it is full".to_owned(),
                now_ms: 100_000,
                complete_ms,
                ..DepotCopyState::default()
            };
            let mut page = MetricsPage::default();
            write_depot(&mut page, Some(&primary), None);
            let text = page.into_text();
            assert!(text.contains("\ngpunion_depot_copy_failing 1\n"), "{text}");
            assert!(text.ends_with(&format!("\ngpunion_depot_copy_age_seconds {age}\n")), "{text}");
        }
    }
}
