//! Tests whether this controller reaches the depot, and could take it over.

use std::{io, time::Duration};

use gpun_depot_server::{probe_store, verify_copy};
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
const COPY_CHECK: &str = "depot.copy";

pub(super) async fn check_depot(config: &LiveConfig) -> CampusFinding {
    let socket = config.dir.join(DEPOT_SOCKET);
    let Some(depot) = ask_depot::<DepotCopyState>(socket, Ask::CopyState(DepotNothing {}), ANSWER_TIMEOUT).await else {
        let advice = "`gpun status` says why. If its controller is down, start that; with a store or a copy, another one \
            takes over";
        return failed("depot", "it does not answer, so no notebook can start", advice);
    };
    passed("depot", format!("it answers from controller {}", depot.keeper))
}

async fn check_store(store: &Store<StateMachine>, config: &LiveConfig, location: &str) -> CampusFinding {
    let (started, claim) = (config.started.clone(), store.view().view.store_claim());
    let probed = async { spawn_blocking(move || probe_store(&started.depot, claim)).await? };
    match timeout(PROBE_TIMEOUT, probed).await.map_err(io::Error::from).flatten() {
        Ok(()) if claim.is_none() => warned(
            STORE_CHECK,
            format!("{location} works, but the depot is not in it yet"),
            "`gpun status` shows how far the move is",
        ),
        Ok(()) => passed(STORE_CHECK, format!("{location} has the depot, and does what that relies on")),
        Err(error) => {
            let advice =
                "check `store` and `store_options_file` under [depot] on this controller, and the store itself";
            failed(STORE_CHECK, format!("cannot use {location}: {error}"), advice)
        }
    }
}

/// Checks the depot's store or its copy. Returns `None` for a single controller with neither.
pub(super) async fn check_takeover(store: &Store<StateMachine>, config: &LiveConfig) -> Option<CampusFinding> {
    if let Some(location) = &config.started.depot.store {
        return Some(check_store(store, config, location).await);
    }
    if store.view().view.store_claim().is_some() {
        let advice =
            "copy `store` and `store_options_file` under [depot] from another controller, and restart this one";
        return Some(failed(STORE_CHECK, "the depot is in a store that this controller does not know", advice));
    }
    let Some(location) = &config.started.depot.copy else {
        let warning = "no notebook starts while the depot's machine is down, unless you set `store` under [depot]";
        return (store.status().members.len() > 1).then(|| warned(COPY_CHECK, "the depot has no copy", warning));
    };
    let Some(primary) = store.view().view.depot_primary() else {
        return Some(warned(COPY_CHECK, "the copy has not begun", "no controller can take the depot over yet"));
    };
    let started = config.started.clone();
    let verified = async { spawn_blocking(move || verify_copy(&started.depot, primary)).await? };
    Some(match timeout(ANSWER_TIMEOUT, verified).await.map_err(io::Error::from).flatten() {
        Ok(()) => passed(COPY_CHECK, format!("{location} has the depot's copy")),
        Err(error) => {
            let advice = "let every controller's machine write to the same folder or bucket, and check in `gpun status` \
                that the copy is being updated";
            failed(COPY_CHECK, format!("cannot use {location}: {error}"), advice)
        }
    })
}
