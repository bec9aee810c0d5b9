//! Asks the depot about its disk and its store, for `gpun status`, for backups, and before a controller is removed.

use std::{path::Path, sync::mpsc, thread, time::Duration};

use gpun_compat::text::printable::printable;
use gpun_depot::{client::Depot, error::DepotError, size};
use gpun_proto::{
    DEPOT_SOCKET,
    pb::{DepotCopyState, DepotDisk, DepotNothing, DepotStoreState, depot_ask::Ask},
};
use serde_json::{Value, json};

use crate::out::complain;

/// How long the depot may take to answer. Its controller may be the one that is down.
const ANSWER_WAIT: Duration = Duration::from_secs(5);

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
    state.store.as_ref().map(|store| describe_store(store, state.is_recalling))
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

/// Warns if the controller with this number keeps the depot's files in its own folder.
pub(crate) fn warn_of_removal(dir: &Path, controller: u64) {
    let Ok(state) = ask(dir, Ask::HandOver(controller)) else { return };
    if state.keeper == controller && !state.is_handed_over && !state.is_empty {
        complain(&format!(
            "gpun controller: controller {controller} keeps the depot, which is in no store. Unless the next keeper has \
             the same folder, it lacks the checkpoints and results that wait there"
        ));
    }
}
