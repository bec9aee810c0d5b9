//! Asks the depot about its disk and its store, for `gpun status`, for backups, and before a controller is removed.
//!
//! During an upgrade the depot may be that of release 0.4 or 0.5, which has a copy instead.

use std::{path::Path, sync::mpsc, thread, time::Duration};

use anyhow::bail;
use gpun_compat::text::{printable::printable, time};
use gpun_depot::{client::Depot, error::DepotError, size};
use gpun_proto::{
    DEPOT_SOCKET,
    pb::{DepotCopyState, DepotDisk, DepotNothing, DepotStoreState, depot_ask::Ask},
};
use serde_json::{Value, json};

use crate::out::complain;

/// How long the depot may take to answer. Its controller may be the one that is down.
const ANSWER_WAIT: Duration = Duration::from_secs(5);

const HANDOVER_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// A copy that lags by less than this is shown as up to date.
const USUAL_LAG_S: u64 = 5;

fn ask(dir: &Path, request: Ask) -> Result<DepotCopyState, DepotError> {
    let socket = dir.join(DEPOT_SOCKET);
    let (sender, answer) = mpsc::channel();
    thread::Builder::new().spawn(move || {
        let connected = Depot::connect(&socket).map_err(DepotError::from);
        #[expect(clippy::let_underscore_must_use, reason = "the receiver has stopped waiting")]
        let _ = sender.send(connected.and_then(|mut depot| depot.call::<DepotCopyState>(request)));
    })?;
    answer.recv_timeout(ANSWER_WAIT).map_err(|_| DepotError::Unavailable("the depot does not answer".to_owned()))?
}

/// Says what protects the depot's files. Returns `None` if nothing does, or the depot does not say.
pub(crate) fn protection(dir: &Path) -> Option<String> {
    let state = primary_state(dir).ok()?;
    state
        .store
        .as_ref()
        .map(|store| describe_store(store, state.is_recalling))
        .or_else(|| (!state.location.is_empty()).then(|| describe(&state)))
}

pub(crate) fn primary_state(dir: &Path) -> Result<DepotCopyState, DepotError> {
    ask(dir, Ask::CopyState(DepotNothing {}))
}

/// Returns the line on the depot's disk.
pub(crate) fn disk_line(disk: DepotDisk) -> String {
    let line = format!("Depot's disk: room for {} of {}", size(disk.room), size(disk.size));
    if !disk.is_full {
        return line;
    }
    format!(
        "{line}; FULL for some files, which were refused: `gpun workspace usage --all` shows operators who holds the room. The rest \
         is other programs' files, and a reserve of twice `min_free_disk_mib`"
    )
}

pub(crate) fn disk_json(disk: DepotDisk) -> Value {
    json!({ "bytes": disk.size, "room_bytes": disk.room, "is_full": disk.is_full })
}

/// Says where the copy is, and how far it lags.
pub(crate) fn describe(state: &DepotCopyState) -> String {
    let lag_s = state.complete_ms.map(|complete_ms| state.now_ms.saturating_sub(complete_ms) / 1000);
    let progress = match lag_s {
        _ if state.is_recalling => "is being read back into the depot".to_owned(),
        None => "is not complete yet".to_owned(),
        Some(lag_s) if lag_s < USUAL_LAG_S && state.problem.is_empty() => "is up to date".to_owned(),
        Some(lag_s) => format!("is {} behind", time::long(lag_s)),
    };
    let mut text = format!("its copy in {} {progress}", state.location);
    if !state.problem.is_empty() {
        text = format!("{text}, and cannot be updated: {}", state.problem);
    }
    printable(&text).to_string()
}

/// Says where the depot's files are, or how far their move is.
pub(crate) fn describe_store(store: &DepotStoreState, is_recalling: bool) -> String {
    let location = &store.location;
    let mut text = match (store.is_moving, store.problem.as_str()) {
        (false, "") if is_recalling => format!("its files are in {location}, where its former copy is being converted"),
        (false, "") => format!("its files are in {location}"),
        (true, "") => format!("its files are being copied into {location}, {} so far", size(store.moved_bytes)),
        (false, why) => format!("sealed jobs and their results wait, because {location} cannot be used: {why}"),
        (true, why) => format!("it stays where it is, because {location} cannot be used: {why}"),
    };
    if store.lost_objects > 0 {
        text = format!("{text}; objects that it has LOST: {} (that controller's log names them)", store.lost_objects);
    }
    printable(&text).to_string()
}

pub(crate) fn store_json(controller: u64, store: &DepotStoreState) -> Value {
    json!({
        "controller": controller,
        "store": store.location,
        "is_moving": store.is_moving,
        "moved_bytes": store.moved_bytes,
        "lost_objects": store.lost_objects,
        "problem": (!store.problem.is_empty()).then_some(&store.problem),
    })
}

/// Returns why the depot takes and gives no files at present, if it says so.
pub(crate) fn outage(dir: &Path) -> Option<String> {
    match primary_state(dir) {
        Ok(state) => state
            .store
            .filter(|store| !store.is_moving && !store.problem.is_empty())
            .map(|store| printable(&format!("its store {} cannot be used", store.location)).to_string()),
        Err(DepotError::Unavailable(why)) => Some(why),
        Err(_) => None,
    }
}

pub(crate) fn json(state: &DepotCopyState) -> Value {
    json!({
        "controller": state.keeper,
        "copy": state.location,
        "complete_ms": state.complete_ms,
        "is_recalling": state.is_recalling,
        "problem": (!state.problem.is_empty()).then_some(&state.problem),
    })
}

/// If the controller with this number keeps the depot, waits until the depot has stopped and its copy is complete.
pub(crate) fn hand_over(dir: &Path, controller: u64) -> anyhow::Result<()> {
    let mut is_announced = false;
    loop {
        // A primary that does not answer cannot hand over, and an older one has no copy.
        let Ok(state) = ask(dir, Ask::HandOver(controller)) else { return Ok(()) };
        if state.keeper != controller || state.is_handed_over || state.is_empty {
            return Ok(());
        }
        if state.location.is_empty() {
            complain(&format!(
                "gpun controller: controller {controller} keeps the depot, which is in no store. Unless the next keeper \
                 has the same folder, it lacks the checkpoints and results that wait there"
            ));
            return Ok(());
        }
        if !state.problem.is_empty() {
            bail!(
                "controller {controller} keeps the depot, and {}. Repair that first; to remove the controller anyway, \
                 stop it before",
                describe(&state)
            );
        }
        if !is_announced {
            complain(&format!("gpun controller: controller {controller} keeps the depot; completing its copy"));
            is_announced = true;
        }
        thread::sleep(HANDOVER_POLL_INTERVAL);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_copy_is_up_to_date_only_without_lag_and_problem() {
        let rows = [
            (Some(99_000), "", false, "its copy in /c is up to date"),
            (Some(10_000), "", false, " behind"),
            (Some(99_000), "it is full", false, " behind, and cannot be updated: it is full"),
            (None, "", false, "is not complete yet"),
            (None, "", true, "is being read back into the depot"),
        ];
        for (complete_ms, problem, is_recalling, end) in rows {
            let state = DepotCopyState {
                location: "/c".to_owned(),
                now_ms: 100_000,
                complete_ms,
                problem: problem.to_owned(),
                is_recalling,
                ..DepotCopyState::default()
            };
            assert!(describe(&state).ends_with(end), "{}", describe(&state));
        }
    }
}
