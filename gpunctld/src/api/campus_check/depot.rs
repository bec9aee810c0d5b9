//! Tests whether this controller reaches the depot, and its store.

use std::{fs, io, os::unix::fs::MetadataExt, path::PathBuf, time::Duration};

use gpun_depot_server::probe_store;
use gpun_proto::{
    DEPOT_SOCKET,
    pb::{CampusFinding, DepotCopyState, DepotNothing, depot_ask::Ask},
};
use gpun_raft_store::Store;
use tokio::{task::spawn_blocking, time::timeout};

use super::{failed, passed, warned};
use crate::{api::health::ask_depot, config::live::LiveConfig, log::app::StateMachine};

const ANSWER_TIMEOUT: Duration = Duration::from_secs(15);
/// A store that does not answer is given up after 15 seconds.
const PROBE_TIMEOUT: Duration = Duration::from_secs(25);
const STORE_CHECK: &str = "depot.store";
/// The released name of that check, which stays for a site without `store`.
const COPY_CHECK: &str = "depot.copy";

pub(super) async fn check_depot(config: &LiveConfig) -> CampusFinding {
    let socket = config.dir.join(DEPOT_SOCKET);
    let Some(depot) = ask_depot::<DepotCopyState>(socket, Ask::CopyState(DepotNothing {}), ANSWER_TIMEOUT).await else {
        let advice =
            "`gpun status` says why. If its controller is down, start that; with a store, another one takes over";
        return failed("depot", "it does not answer, so no notebook can start", advice);
    };
    let store = depot.store.unwrap_or_default();
    if !store.problem.is_empty() {
        return failed("depot", format!("it cannot use {}", store.location), "`gpun status` shows root the reason");
    }
    if store.lost_objects > 0 {
        let advice = format!(
            "check that no rule of the store expires objects. The log of controller {} names them; put them back if \
             you can",
            depot.keeper
        );
        return warned("depot", format!("objects that {} has lost: {}", store.location, store.lost_objects), &advice);
    }
    passed("depot", format!("it answers from controller {}", depot.keeper))
}

/// Returns `None` for a single controller without a store.
pub(super) async fn check_store(store: &Store<StateMachine>, config: &LiveConfig) -> Option<CampusFinding> {
    let (current, state) = (config.current(), store.view().view.clone());
    let Some(location) = current.depot.store_location().map(str::to_owned) else {
        if state.store_claim().is_some() {
            let advice =
                "copy `store` and `store_options_file` under [depot] from another controller, and run `gpun reload`";
            return Some(failed(STORE_CHECK, "the depot is in a store that this controller does not know", advice));
        }
        let warning = "no notebook starts while the depot's machine is down, unless you set `store` under [depot]";
        return (store.status().members.len() > 1).then(|| warned(COPY_CHECK, "the depot is on one machine", warning));
    };
    let (check, key) = if current.depot.store.is_some() { (STORE_CHECK, "store") } else { (COPY_CHECK, "copy") };
    let is_public = |file: &PathBuf| fs::metadata(file).is_ok_and(|file| file.mode() & 0o004 != 0);
    let public_keys = current.depot.store_options_file.clone().filter(is_public);
    let probed = async { spawn_blocking(move || probe_store(&current.depot, &state)).await? };
    Some(match timeout(PROBE_TIMEOUT, probed).await.map_err(io::Error::from).flatten() {
        Ok(_) if let Some(file) = public_keys => {
            let advice = format!("run `chmod 600 {}`, and replace the key", file.display());
            warned(check, format!("all users may read the key of {location}"), &advice)
        }
        Ok(true) => passed(check, format!("{location} has the depot, and does what that relies on")),
        Ok(false) => {
            let finding = format!("{location} works, but the depot is not in it yet");
            warned(check, finding, "`gpun status` shows how far the move is")
        }
        Err(error) => {
            let advice = format!(
                "check that the store runs and has room, and `{key}` and `{key}_options_file` under [depot] on this \
                 controller"
            );
            failed(check, format!("cannot use {location}: {error}"), &advice)
        }
    })
}
