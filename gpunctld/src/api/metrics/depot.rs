//! Writes the metrics of the depot: its traffic, its disk and its copy.

use std::{
    io::{self, Read, Write},
    os::unix::net::UnixStream,
    path::{Path, PathBuf},
    time::Duration,
};

use gpun_depot::client::read_frame;
use gpun_depot_server::traffic::{WITH_NODES, WITH_USERS};
use gpun_proto::{
    pb::{DepotAnswer, DepotAsk, DepotCopyState, DepotNothing, depot_ask::Ask},
    step::{frame, with_short_path},
};
use prost::Message;
use tokio::task::spawn_blocking;

use super::page::MetricsPage;

/// How long the depot may take to answer. The other metrics must not fail because its controller is down.
const ANSWER_WAIT: Duration = Duration::from_secs(2);

/// Asks the depot as a client does, because another controller may keep it. Returns `None` if it does not answer.
pub(super) async fn ask_primary(socket: PathBuf) -> Option<DepotCopyState> {
    let answered = spawn_blocking(move || ask(&socket)).await.unwrap_or_else(|error| Err(error.into()));
    answered.inspect_err(|error| tracing::debug!(%error, "cannot ask the depot for its metrics")).ok()
}

fn ask(socket: &Path) -> io::Result<DepotCopyState> {
    let mut stream = with_short_path(socket, UnixStream::connect)?;
    stream.set_read_timeout(Some(ANSWER_WAIT))?;
    stream.write_all(&frame(&DepotAsk { ask: Some(Ask::CopyState(DepotNothing {})) }))?;
    let answer: DepotAnswer = read_frame(&mut stream)?;
    if !answer.refusal.is_empty() {
        return Err(io::Error::other(answer.refusal));
    }
    let mut body = Vec::new();
    stream.take(answer.size).read_to_end(&mut body)?;
    Ok(DepotCopyState::decode(&*body)?)
}

/// The traffic is that of this controller's depot, so it does not grow while another controller keeps the depot.
pub(super) fn write_depot(page: &mut MetricsPage, primary: Option<&DepotCopyState>) {
    for (peers, traffic) in [("nodes", &WITH_NODES), ("users", &WITH_USERS)] {
        let help = format!("Bytes that the depot has sent to {peers}, while the leader keeps it");
        page.counter(&format!("gpunion_depot_to_{peers}_bytes_total"), &help, traffic.sent_bytes());
        let help = format!("Bytes that the depot has received from {peers}, while the leader keeps it");
        page.counter(&format!("gpunion_depot_from_{peers}_bytes_total"), &help, traffic.received_bytes());
    }
    page.gauge("gpunion_depot_up", "1 if the depot answers", u8::from(primary.is_some()));
    let Some(primary) = primary else { return };
    if let Some(disk) = primary.disk {
        page.gauge("gpunion_depot_disk_bytes", "Size of the depot's disk", disk.size);
        page.gauge("gpunion_depot_disk_room_bytes", "Bytes that fit before caches give way", disk.room);
        page.gauge("gpunion_depot_disk_full", "1 if files lack room, and nothing can give way", u8::from(disk.is_full));
    }
    if primary.location.is_empty() {
        return;
    }
    page.gauge("gpunion_depot_copy_failing", "1 if the copy cannot be updated", u8::from(!primary.problem.is_empty()));
    let age_s = match primary.complete_ms {
        Some(complete_ms) => (primary.now_ms.saturating_sub(complete_ms) / 1000).to_string(),
        None => "+Inf".to_owned(),
    };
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
            write_depot(&mut page, Some(&primary));
            let text = page.into_text();
            assert!(text.contains("\ngpunion_depot_copy_failing 1\n"), "{text}");
            assert!(text.ends_with(&format!("\ngpunion_depot_copy_age_seconds {age}\n")), "{text}");
        }
    }
}
