//! What every member does about its place in the cluster, whether it leads or not: it keeps where the other machines' controllers
//! are, hands changed settings to the leader, and finds out that it was removed.

use std::{
    path::Path,
    time::{Duration, Instant},
};

use gpun_proto::{
    encode, folders, pb, peers,
    quick::{CallError, Quick},
};
use gpun_raft_store::Store;
use tokio::{sync::oneshot, time::sleep};

use crate::{config::Config, log::app::App};

/// Between two looks at the members.
const LOOK_EVERY: Duration = Duration::from_millis(200);
/// A member that no leader has spoken to for so long asks whether it is one. It asks again after so long.
const ASK_AFTER: Duration = Duration::from_secs(3);

/// Keeps [`folders::peers`] up to date.
pub async fn keep_peers(store: &Store<App>, cluster: &Path, number: u64) -> std::convert::Infallible {
    let mut kept = None;
    loop {
        let members: Vec<_> = store.status().members.into_iter().map(|one| one.member).collect();
        // A new one goes through all memberships that the cluster has had.
        if kept.as_ref() != Some(&members) && !members.is_empty() && !folders::is_joining(cluster, number) {
            let here = folders::controllers(cluster);
            let elsewhere = members.iter().filter(|one| !here.contains(&one.node_id));
            if let Err(error) = folders::set_peers(cluster, &elsewhere.map(|one| one.addr.clone()).collect::<Vec<_>>())
            {
                tracing::warn!(%error, "cannot keep where the other controllers are");
            }
            kept = Some(members);
        }
        sleep(LOOK_EVERY).await;
    }
}

/// Has the leader record this machine's settings, if they were changed here. The leader may be on another machine for good.
pub async fn hand_over_settings(cluster: &Path, config: &Config) -> std::convert::Infallible {
    while !folders::peers(cluster).is_empty() && config.is_news(cluster) {
        let partitions = config.partitions.iter().map(encode).collect();
        let request = pb::ConfigureRequest { settings: encode(&config.settings), partitions };
        match ask(cluster, folders::peers(cluster), move |quick| quick.configure(&request)).await {
            Ok(_) => {
                config.note_recorded(cluster);
                break;
            }
            Err(error) => tracing::warn!(%error, "the changed gpunion.toml is not in effect yet"),
        }
        sleep(ASK_AFTER).await;
    }
    std::future::pending().await
}

/// Ends when the leader says that this controller is no member.
pub async fn removal(store: &Store<App>, cluster: &Path, number: u64) {
    let mut led = Instant::now();
    loop {
        sleep(ASK_AFTER / 3).await;
        if store.majority_silence().is_some_and(|silence| silence < ASK_AFTER) {
            led = Instant::now();
        }
        let silence = store.leader_silence().unwrap_or(Duration::MAX).min(led.elapsed());
        if silence < ASK_AFTER || folders::is_joining(cluster, number) {
            continue;
        }
        let others = store.status().members.into_iter().map(|one| one.member).filter(|one| one.node_id != number);
        let others: Vec<_> = others.map(|one| one.addr).collect();
        if others.is_empty() {
            continue;
        }
        let shown = ask(cluster, others, |quick| quick.show_members(&pb::ShowMembersRequest {})).await;
        if shown.is_ok_and(|shown| shown.members.iter().all(|one| one.id != number)) {
            return;
        }
        led = Instant::now();
    }
}

/// [`peers::ask`], on a thread that the end of this process does not wait for.
async fn ask<T: Send + 'static>(
    cluster: &Path,
    addresses: Vec<String>,
    call: impl FnMut(&mut Quick) -> Result<T, CallError> + Send + 'static,
) -> Result<T, CallError> {
    let (cluster, (answer, answered)) = (cluster.to_owned(), oneshot::channel());
    std::thread::Builder::new().spawn(move || drop(answer.send(peers::ask(&cluster, &addresses, call))))?;
    answered.await.map_err(std::io::Error::other)?
}
