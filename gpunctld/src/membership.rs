//! The tasks that every member runs, whether it leads or not, to keep its place in the cluster.
//!
//! A member notes the addresses of the controllers on other machines, hands a changed `gpunion.toml` to the leader, and
//! finds out if it has been removed.

use std::{
    convert::Infallible,
    path::Path,
    time::{Duration, Instant},
};

use gpun_core::{
    Command,
    partition::Partition,
    settings::{Settings, SettingsSource},
    version,
};
use gpun_host::{folders, log::Discard as _};
use gpun_proto::{
    encode, pb, peers,
    quick::{BlockingClient, CallError},
};
use gpun_raft_store::{Member, Store};
use tokio::{sync::oneshot, time::sleep};

use crate::{
    config::offer::{self, FileStatus},
    leadership::Leadership,
    log::app::{StateMachine, version_to_write},
};

/// How often the members and the leader are polled.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// After this long without contact to a leader, a controller asks whether it is still a member. It repeats the
/// question at the same interval.
const SUSPECT_REMOVAL_AFTER: Duration = Duration::from_secs(3);
const VERSION_POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How often `gpunion.toml` is compared with the cluster's settings.
const COMPARE_INTERVAL: Duration = Duration::from_secs(1);

/// Keeps the file behind [`folders::peers`] up to date.
///
/// Commands on this machine find the other controllers by that file, also while this one is down.
pub(crate) async fn track_peers(store: &Store<StateMachine>, cluster: &Path, number: u64) -> Infallible {
    let mut last_written = None;
    loop {
        let members = members(store);
        // A controller that is joining replays all memberships that the cluster has had. None of them is written.
        if last_written.as_ref() != Some(&members) && !members.is_empty() && !folders::is_joining(cluster, number) {
            write_peers(cluster, &members);
            last_written = Some(members);
        }
        sleep(POLL_INTERVAL).await;
    }
}

fn members(store: &Store<StateMachine>) -> Vec<Member> {
    store.status().members.into_iter().map(|status| status.member).collect()
}

pub(crate) fn addresses(store: &Store<StateMachine>) -> Vec<String> {
    members(store).into_iter().map(|member| member.addr).collect()
}

/// Writes the addresses of those members that are on other machines.
fn write_peers(cluster: &Path, members: &[Member]) {
    let local_numbers = folders::controllers(cluster);
    let remote = members.iter().filter(|member| !local_numbers.contains(&member.node_id));
    let addresses: Vec<String> = remote.map(|member| member.addr.clone()).collect();
    if let Err(error) = folders::set_peers(cluster, &addresses) {
        tracing::warn!(%error, "cannot write the addresses of the other controllers");
    }
}

/// Asks the leader to record this machine's `gpunion.toml` whenever it should replace the cluster's settings.
///
/// A new leader records its own file, but the lead may never come to this machine.
pub(crate) async fn hand_over_settings(leadership: &Leadership, cluster: &Path) -> Infallible {
    let mut last_problem = None;
    loop {
        let role = leadership.store.status().role;
        // If this member leads, it must first have recorded its file at the start of the term.
        let is_served = if role.is_leader { leadership.services.borrow().is_some() } else { role.leader.is_some() };
        if !is_served || folders::is_joining(cluster, leadership.member.node_id) {
            sleep(POLL_INTERVAL).await;
            continue;
        }
        let problem = offer_file(leadership, cluster).await.err().map(|error| error.to_string());
        if let Some(why) = &problem
            && problem != last_problem
        {
            tracing::warn!(why, "gpunion.toml is not in effect; the cluster keeps its settings");
        }
        last_problem = problem;
        sleep(COMPARE_INTERVAL).await;
    }
}

/// Compares the file with the cluster's settings once, and sends it to the leader if it should replace them.
async fn offer_file(leadership: &Leadership, cluster: &Path) -> anyhow::Result<()> {
    let store = &leadership.store;
    let Some((request, source)) = settings_offer(leadership, cluster, version_to_write(store))? else { return Ok(()) };
    ask_leader(cluster, addresses(store), move |client| client.configure(&request)).await?;
    offer::set_base(cluster, &source);
    Ok(())
}

/// Returns the request that records the file if that is due, and the file's base afterwards. All members read
/// `version`.
pub(crate) fn settings_offer(
    leadership: &Leadership,
    cluster: &Path,
    version: u16,
) -> anyhow::Result<Option<(pb::ConfigureRequest, SettingsSource)>> {
    let config = leadership.config.file();
    let current = leadership.store.view().view.settings().clone();
    if current.config_digest.is_none() {
        // This member has not applied the first settings yet.
        return Ok(None);
    }
    offer::follow_cluster(cluster, &current);
    // An earlier version recorded this very file, but not its text. The other machines need that to compare theirs.
    let lacks_source = current.source.is_none() && current.config_digest == config.settings.config_digest;
    let (settings, partitions): (&Settings, &[Partition]) = match config.status(cluster, &current) {
        FileStatus::Changed => (&config.settings, &config.partitions),
        FileStatus::Outdated(undone) => {
            let undone: Vec<String> = undone.iter().map(ToString::to_string).collect();
            anyhow::bail!(
                "it lacks changes that were made on another machine ({}). Before you edit it, run `gpun reload --pull`",
                undone.join("; ")
            );
        }
        _ if lacks_source => (&current, &[]),
        FileStatus::NothingNew | FileStatus::Touched => return Ok(None),
    };
    let source = config.source_after(&current);
    Ok(Some((configure_request(settings, partitions, &source, version)?, source)))
}

/// Returns the request that records these settings. Fails if members that read only `version` would not know them.
pub(crate) fn configure_request(
    settings: &Settings,
    partitions: &[Partition],
    source: &SettingsSource,
    version: u16,
) -> anyhow::Result<pb::ConfigureRequest> {
    // An older leader would skip the fields that it does not know, and record the file as if it were in effect.
    Command::Configure { settings: Box::new(settings.clone()), partitions: partitions.to_vec() }.lower_to(version)?;
    Ok(pb::ConfigureRequest {
        settings: encode(&Settings { source: Some(source.clone()), ..settings.clone() }),
        partitions: partitions.iter().map(encode).collect(),
    })
}

/// Returns the message with which this controller exits if another is too old. Nothing has been written by then, so
/// the last release can still be installed here.
pub(crate) async fn wait_for_old_member(store: &Store<StateMachine>) -> String {
    // An old member stops by itself at the first entry that it cannot read.
    while store.view().view.entry_version() < version::LAST_RELEASE {
        if let Err(why) = version::check_peer("another controller", version_to_write(store)) {
            return why;
        }
        sleep(VERSION_POLL_INTERVAL).await;
    }
    std::future::pending().await
}

/// Returns once the leader says that this controller is not a member.
///
/// The leader stops speaking to a member that it removes, so the member may never see the entry that removes it. It
/// asks the others whenever it has been without a leader for a while.
pub(crate) async fn wait_for_removal(store: &Store<StateMachine>, cluster: &Path, number: u64) {
    // The last time at which this member led a majority, or asked the others.
    let mut last_assured = Instant::now();
    loop {
        sleep(SUSPECT_REMOVAL_AFTER / 3).await;
        if store.majority_silence().is_some_and(|silence| silence < SUSPECT_REMOVAL_AFTER) {
            last_assured = Instant::now();
        }
        let silence = store.leader_silence().unwrap_or(Duration::MAX).min(last_assured.elapsed());
        if silence < SUSPECT_REMOVAL_AFTER || folders::is_joining(cluster, number) {
            continue;
        }
        let others = members(store).into_iter().filter(|member| member.node_id != number);
        let addresses: Vec<String> = others.map(|member| member.addr).collect();
        if addresses.is_empty() {
            continue;
        }
        let answer = ask_leader(cluster, addresses, |client| client.show_members(&pb::ShowMembersRequest {})).await;
        if answer.is_ok_and(|answer| answer.members.iter().all(|member| member.id != number)) {
            return;
        }
        last_assured = Instant::now();
    }
}

/// Runs [`peers::ask`] on a thread of its own, which unlike the runtime's threads does not delay the process's exit.
pub(crate) async fn ask_leader<T: Send + 'static>(
    cluster: &Path,
    addresses: Vec<String>,
    call: impl FnMut(&mut BlockingClient) -> Result<T, CallError> + Send + 'static,
) -> Result<T, CallError> {
    let cluster = cluster.to_owned();
    let (sender, answer) = oneshot::channel();
    std::thread::Builder::new().spawn(move || {
        sender.send(peers::ask(&cluster, &addresses, call)).ignore_closed();
    })?;
    answer.await.map_err(std::io::Error::other)?
}
