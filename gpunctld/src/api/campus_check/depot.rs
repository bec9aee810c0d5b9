//! Tests whether this controller reaches the depot, and could take it over.

use std::{io, time::Duration};

use gpun_depot_server::verify_copy;
use gpun_proto::{
    DEPOT_SOCKET,
    pb::{CampusFinding, DepotCopyState, DepotNothing, depot_ask::Ask},
};
use gpun_raft_store::Store;
use tokio::{task::spawn_blocking, time::timeout};

use super::{failed, passed, warned};
use crate::{api::health::ask_depot, config::live::LiveConfig, log::app::StateMachine};

const ANSWER_TIMEOUT: Duration = Duration::from_secs(15);
const COPY_CHECK: &str = "depot.copy";

pub(super) async fn check_depot(config: &LiveConfig) -> CampusFinding {
    let socket = config.dir.join(DEPOT_SOCKET);
    let Some(depot) = ask_depot::<DepotCopyState>(socket, Ask::CopyState(DepotNothing {}), ANSWER_TIMEOUT).await else {
        let advice = "start the controller that keeps it. If the depot has a copy, you can also wait until another \
            controller takes it over";
        return failed("depot", "it does not answer, so no notebook can start", advice);
    };
    passed("depot", format!("it answers from controller {}", depot.keeper))
}

/// Returns `None` for a single controller without a copy.
pub(super) async fn check_copy(store: &Store<StateMachine>, config: &LiveConfig) -> Option<CampusFinding> {
    let Some(location) = &config.started.depot.copy else {
        let warning = "no notebook starts while the depot's machine is down, unless you set `copy` under [depot]";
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
