//! What every member does about its place in the cluster, whether it leads or not: it keeps where the other machines' controllers
//! are, hands changed settings to the leader, and finds out that it was removed.

use std::{
    path::Path,
    time::{Duration, Instant},
};

use gpun_core::{partition::Partition, settings::Settings, version};
use gpun_proto::{
    encode, folders, pb, peers,
    quick::{CallError, Quick},
};
use gpun_raft_store::Store;
use tokio::{sync::oneshot, time::sleep};

use crate::{
    config::offer::{self, FileStatus},
    leadership::Leadership,
    log::app::{App, version_to_write},
};

/// Between two looks at the members.
const LOOK_EVERY: Duration = Duration::from_millis(200);
/// A member that no leader has spoken to for so long asks whether it is one. It asks again after so long.
const ASK_AFTER: Duration = Duration::from_secs(3);
/// Between two comparisons of `gpunion.toml` with the cluster's settings.
const COMPARE_INTERVAL: Duration = Duration::from_secs(1);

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

/// Has the leader record this machine's file whenever it counts. The leader may be on another machine for good.
pub async fn hand_over_settings(leadership: &Leadership, cluster: &Path) -> std::convert::Infallible {
    let mut logged = None;
    loop {
        let role = leadership.store.status().role;
        // A new leader first records its own file.
        let is_served = if role.is_leader { leadership.services.borrow().is_some() } else { role.leader.is_some() };
        if !is_served || folders::is_joining(cluster, leadership.member.node_id) {
            sleep(LOOK_EVERY).await;
            continue;
        }
        let problem = offer_file(leadership, cluster).await.err().map(|error| error.to_string());
        if let Some(why) = &problem
            && problem != logged
        {
            tracing::warn!(why, "gpunion.toml is not in effect; the cluster keeps its settings");
        }
        logged = problem;
        sleep(COMPARE_INTERVAL).await;
    }
}

async fn offer_file(leadership: &Leadership, cluster: &Path) -> anyhow::Result<()> {
    let Leadership { store, config, .. } = leadership;
    let present = store.view().view.settings().clone();
    if present.config_digest.is_none() {
        // This member has not applied the first settings yet.
        return Ok(());
    }
    offer::follow_cluster(cluster, &present);
    // An earlier version recorded this very file. With its text, the other machines can compare theirs.
    let lacks_source = present.source.is_none()
        && present.config_digest == config.settings.config_digest
        && version_to_write(store) >= version::SETTINGS_SOURCE;
    let (settings, partitions): (&Settings, &[Partition]) = match config.status(cluster, &present) {
        FileStatus::Changed => (&config.settings, &config.partitions),
        FileStatus::Outdated(undone) => {
            let undone: Vec<String> = undone.iter().map(ToString::to_string).collect();
            anyhow::bail!(
                "it would undo changes that were made on another machine ({}). Put the cluster's values into it and restart, or \
                 run `gpun controller settings --force`",
                undone.join("; ")
            );
        }
        _ if lacks_source => (&present, &[]),
        FileStatus::NothingNew | FileStatus::Touched => return Ok(()),
    };
    let source = config.source_after(&present);
    let request = pb::ConfigureRequest {
        settings: encode(&Settings { source: Some(source.clone()), ..settings.clone() }),
        partitions: partitions.iter().map(encode).collect(),
    };
    let addresses = store.status().members.into_iter().map(|one| one.member.addr).collect();
    ask(cluster, addresses, move |quick| quick.configure(&request)).await?;
    offer::set_base(cluster, &source);
    Ok(())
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
