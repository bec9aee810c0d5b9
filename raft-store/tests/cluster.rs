//! Tests replication, elections and changes of membership, with three members in one process.
//!
//! The members call each other directly, through a fake network that a test can cut or slow down.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use gpun_raft_store::{
    Bytes, Config, Lane, Member, MemberError, ProposeError, ReadError, ServeError, SnapshotStream, Store, Transport,
    TransportError, TransportFuture,
};

use crate::common::{KeyValueApp, mirror_records, open_when_free, retry_until_some, test_config, wait_until};

/// Connects every running member to every other, except for those that are cut off or muted.
#[derive(Default)]
struct FakeNetwork {
    /// The running members, by id.
    stores: Mutex<BTreeMap<u64, Store<KeyValueApp>>>,
    /// Members that can neither call nor be called.
    cut: Mutex<Vec<u64>>,
    /// Members that answer, but whose own calls are lost. A follower only calls for votes, so these never take over
    /// from a leader that a busy machine holds up.
    muted: Mutex<Vec<u64>>,
    snapshots_sent: Mutex<usize>,
    /// How many bytes travel in a millisecond, if there is a limit.
    bytes_per_ms: Mutex<Option<usize>>,
    /// For each sender, the number of messages on the control lane (such as calls for votes) that were not delivered.
    refused: Mutex<BTreeMap<u64, usize>>,
}

/// The transport through which one member reaches the others.
struct MemberTransport {
    network: Arc<FakeNetwork>,
    from: u64,
}

impl MemberTransport {
    /// Returns the store of `peer`, if this member can reach it.
    fn target(&self, peer: &Member) -> Result<Store<KeyValueApp>, TransportError> {
        let cut = self.network.cut.lock().unwrap();
        let muted = self.network.muted.lock().unwrap().contains(&self.from);
        if muted || cut.contains(&self.from) || cut.contains(&peer.node_id) {
            return Err(TransportError::Unreachable("the wire is cut".into()));
        }
        let stores = self.network.stores.lock().unwrap();
        stores
            .get(&peer.node_id)
            .cloned()
            .ok_or_else(|| TransportError::Unreachable("the member is not running".into()))
    }
}

/// Converts a member's refusal into the error that its caller would get from a real transport.
fn transport_error(error: ServeError) -> TransportError {
    match error {
        ServeError::Stopped(_) => TransportError::Unreachable(error.to_string()),
        _ => TransportError::Failed(error.to_string()),
    }
}

impl Transport for MemberTransport {
    fn call<'a>(&'a self, peer: &'a Member, lane: Lane, request: Bytes, _: Duration) -> TransportFuture<'a> {
        Box::pin(async move {
            let target = self.target(peer);
            if target.is_err() && lane == Lane::Control {
                *self.network.refused.lock().unwrap().entry(self.from).or_default() += 1;
            }
            let store = target?;
            let bytes_per_ms = *self.network.bytes_per_ms.lock().unwrap();
            if let Some(bytes_per_ms) = bytes_per_ms {
                tokio::time::sleep(Duration::from_millis((request.len() / bytes_per_ms) as u64)).await;
            }
            let response = store.serve(request).await.map_err(transport_error);
            // The response is lost if the connection was cut meanwhile.
            self.target(peer)?;
            response
        })
    }

    fn send_snapshot<'a>(&'a self, peer: &'a Member, mut chunks: SnapshotStream, _: Duration) -> TransportFuture<'a> {
        Box::pin(async move {
            let store = self.target(peer)?;
            *self.network.snapshots_sent.lock().unwrap() += 1;
            // The snapshot is passed on chunk by chunk, as a real network would do.
            let (sender, stream) = SnapshotStream::channel();
            let (_, response) = tokio::join!(
                async {
                    while let Some(chunk) = chunks.next().await {
                        if !sender.send(chunk).await {
                            break;
                        }
                    }
                    drop(sender);
                },
                store.serve_snapshot(stream)
            );
            response.map_err(transport_error)
        })
    }
}

struct RaftGroup {
    dirs: BTreeMap<u64, tempfile::TempDir>,
    network: Arc<FakeNetwork>,
}

/// Returns a member with the address that it has in these tests.
fn member_with_id(node_id: u64) -> Member {
    Member { node_id, addr: format!("m{node_id}") }
}

impl RaftGroup {
    /// Creates the folders of three members, and starts none. Members 2 and 3 are muted.
    fn new() -> Self {
        let dirs = (1..=3).map(|id| (id, tempfile::tempdir().unwrap())).collect();
        let cluster = Self { dirs, network: Arc::default() };
        cluster.mute(&[2, 3]);
        cluster
    }

    fn config(&self, node_id: u64) -> Config {
        Config {
            heartbeat: Duration::from_millis(100),
            election_min: Duration::from_millis(400),
            election_max: Duration::from_millis(800),
            snapshot_every_entries: 500,
            keep_entries: 200,
            purge_step_entries: 100,
            lag_entries: 1000,
            ..test_config(self.dirs[&node_id].path(), node_id)
        }
    }

    async fn start(&self, node_id: u64) -> Store<KeyValueApp> {
        let transport = Arc::new(MemberTransport { network: self.network.clone(), from: node_id });
        let store = open_when_free(self.config(node_id), transport).await.unwrap();
        self.network.stores.lock().unwrap().insert(node_id, store.clone());
        store
    }

    async fn stop(&self, node_id: u64) {
        let store = self.network.stores.lock().unwrap().remove(&node_id).unwrap();
        store.shutdown().await;
    }

    fn store(&self, node_id: u64) -> Store<KeyValueApp> {
        self.network.stores.lock().unwrap()[&node_id].clone()
    }

    fn stores(&self) -> Vec<Store<KeyValueApp>> {
        self.network.stores.lock().unwrap().values().cloned().collect()
    }

    /// Cuts off these members, and reconnects all others.
    fn cut(&self, node_ids: &[u64]) {
        *self.network.cut.lock().unwrap() = node_ids.to_vec();
    }

    /// Mutes these members, and unmutes all others.
    fn mute(&self, node_ids: &[u64]) {
        *self.network.muted.lock().unwrap() = node_ids.to_vec();
    }

    /// Starts a cluster in which member 1 is the leader, and the others are muted.
    async fn with_three_members() -> Self {
        let cluster = Self::new();
        for id in 1..=3 {
            cluster.start(id).await;
        }
        let members: Vec<Member> = (1..=3).map(member_with_id).collect();
        cluster.store(1).initialize(&members).await.unwrap();
        cluster.leader().await;
        cluster
    }

    async fn leader(&self) -> Store<KeyValueApp> {
        self.leader_except(&[]).await
    }

    /// Waits until a member that is not `excluded` considers itself the leader, and returns it.
    async fn leader_except(&self, excluded: &[u64]) -> Store<KeyValueApp> {
        let mut leader = None;
        wait_until("there is a leader", || {
            leader = self.stores().into_iter().find(|store| {
                let status = store.status();
                status.role.is_leader && !excluded.contains(&status.node_id)
            });
            leader.is_some()
        })
        .await;
        leader.unwrap()
    }

    /// Unmutes all members, and proposes an entry until a leader other than `old` accepts it. Returns that leader.
    async fn put_on_new_leader(&self, old: u64, entry: &'static str) -> Store<KeyValueApp> {
        self.mute(&[]);
        retry_until_some("a new leader takes an entry", async || {
            let leader = self.leader_except(&[old]).await;
            match leader.propose(entry).await {
                Ok(_) => Some(leader),
                Err(ProposeError::NotLeader { .. } | ProposeError::Uncertain { .. }) => None,
                Err(other) => panic!("{other}"),
            }
        })
        .await
    }

    /// Waits until the running members have caught up with each other, and compares their mirrors and their states.
    async fn assert_members_agree(&self) {
        let stores = self.stores();
        let last = stores.iter().map(|store| store.view().applied_index).max();
        wait_until("all members have applied the same entries", || {
            stores.iter().all(|store| Some(store.view().applied_index) >= last)
        })
        .await;
        let first = mirror_records(&stores[0]);
        for store in &stores {
            assert!(mirror_records(store) == first, "member {} differs", store.status().node_id);
            assert_eq!(store.view().view, stores[0].view().view);
        }
    }

    async fn shut_down(self) {
        self.cut(&[]);
        let ids: Vec<u64> = self.network.stores.lock().unwrap().keys().copied().collect();
        for id in ids {
            self.stop(id).await;
        }
    }
}

/// Proposes an entry to the leader, and returns its index.
///
/// On a busy machine a leader may not hear its majority for a while. It then refuses the entry without logging it, so
/// the proposal is repeated.
async fn put(store: &Store<KeyValueApp>, entry: String) -> u64 {
    retry_until_some("the entry is taken", async || match store.propose(entry.clone()).await {
        Err(ProposeError::NotLeader { leader: None }) => None,
        answer => Some(answer.unwrap().0),
    })
    .await
}

/// Changes the voters, and retries like [`put`].
async fn change_voters(store: &Store<KeyValueApp>, node_ids: &[u64]) {
    let changed = retry_until_some("the voters are changed", async || match store.change_voters(node_ids).await {
        Err(MemberError::NotLeader { leader: None }) => None,
        answer => Some(answer),
    });
    changed.await.unwrap();
}

/// Sets `count` keys that begin with `prefix`, in batches of 100, and retries like [`put`].
async fn put_many(store: &Store<KeyValueApp>, prefix: &str, count: usize) {
    for from in (0..count).step_by(100) {
        let entries = (from..(from + 100).min(count)).map(|i| Bytes::from(format!("{prefix}{i}={}", "v".repeat(50))));
        let answers = retry_until_some("the entries are taken", async || {
            let answers = store.propose_many(entries.clone()).await.unwrap();
            let refused = answers.iter().all(|answer| matches!(answer, Err(ProposeError::NotLeader { leader: None })));
            (!refused).then_some(answers)
        });
        for answer in answers.await {
            let (_index, response) = answer.unwrap();
            response.unwrap();
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn entries_reach_every_member() {
    let cluster = RaftGroup::with_three_members().await;
    let leader = cluster.leader().await;
    put_many(&leader, "k", 300).await;

    // A follower refuses writes and consistent reads, and names the leader.
    let id = leader.status().node_id;
    let follower = cluster.stores().into_iter().find(|store| store.status().node_id != id).unwrap();
    wait_until("the follower knows the leader", || {
        follower.status().role.leader.is_some_and(|known| known.node_id == id)
    })
    .await;
    match follower.propose("x=y").await {
        Err(ProposeError::NotLeader { leader: Some(at) }) => {
            assert_eq!(at, member_with_id(id))
        }
        other => panic!("{other:?}"),
    }
    assert!(matches!(follower.linearizable_view().await, Err(ReadError::NotLeader { leader: Some(_) })));

    let read = retry_until_some("a majority confirms the leader", async || match leader.linearizable_view().await {
        Err(ReadError::NoQuorum | ReadError::Timeout(_) | ReadError::NotLeader { leader: None }) => None,
        answer => Some(answer.unwrap()),
    });
    assert_eq!(read.await.view.count, 300);
    wait_until("the leader knows what the others have", || {
        leader.status().members.iter().filter(|member| member.voter && member.matched_index.is_some()).count() >= 2
    })
    .await;
    cluster.assert_members_agree().await;
    cluster.shut_down().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn soak_another_leads_when_the_leader_stops() {
    let cluster = RaftGroup::with_three_members().await;
    let old = cluster.leader().await;
    let old_id = old.status().node_id;
    put_many(&old, "before", 50).await;
    drop(old);
    cluster.stop(old_id).await;
    let stopped = Instant::now();
    let new = cluster.put_on_new_leader(old_id, "after=1").await;
    println!("soak: first entry after the leader stopped, ms = {}", stopped.elapsed().as_millis());

    // The old leader returns as a follower and catches up.
    let back = cluster.start(old_id).await;
    wait_until("the old leader has caught up", || back.view().view.values.contains_key("after")).await;
    cluster.assert_members_agree().await;
    drop((new, back));
    cluster.shut_down().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn a_follower_far_behind_gets_a_snapshot() {
    let cluster = RaftGroup::with_three_members().await;
    let leader = cluster.leader().await;
    let leader_id = leader.status().node_id;
    let behind = if leader_id == 3 { 1 } else { 3 };
    put_many(&leader, "early", 50).await;
    cluster.assert_members_agree().await;

    // While the follower is stopped, the leader purges entries that the follower lacks.
    cluster.stop(behind).await;
    put_many(&leader, "late", 3000).await;
    put(&leader, "-early7".into()).await;
    wait_until("the leader has purged what the follower lacks", || leader.status().purged_index > Some(1000)).await;

    let store = cluster.start(behind).await;
    // The leader accepts further entries during the transfer.
    put_many(&leader, "during", 300).await;
    wait_until("the follower has everything", || store.view().view.values.len() == 50 + 3000 - 1 + 300).await;
    assert!(*cluster.network.snapshots_sent.lock().unwrap() > 0, "no snapshot was sent");
    cluster.assert_members_agree().await;

    // The installed snapshot survives a restart, and later entries apply on top of it.
    drop(store);
    cluster.stop(behind).await;
    let store = cluster.start(behind).await;
    assert_eq!(store.view().view.values.len(), 3349);
    put(&cluster.leader().await, "last=1".into()).await;
    wait_until("the follower has the last entry", || store.view().view.values.contains_key("last")).await;
    cluster.assert_members_agree().await;
    drop((store, leader));
    cluster.shut_down().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn a_leader_without_a_majority_acknowledges_nothing() {
    let cluster = RaftGroup::with_three_members().await;
    let old = cluster.leader().await;
    let old_id = old.status().node_id;
    put(&old, "a=1".into()).await;
    cluster.assert_members_agree().await;
    let term = old.status().role.term;

    // The old leader is cut off with a proposal pending, and the others elect a new one.
    cluster.cut(&[old_id]);
    let lost = {
        let old = old.clone();
        tokio::spawn(async move { old.propose("lost=1").await })
    };
    let new = cluster.put_on_new_leader(old_id, "b=2").await;
    assert!(matches!(
        old.linearizable_view().await,
        Err(ReadError::NoQuorum | ReadError::Timeout(_) | ReadError::NotLeader { .. })
    ));

    // After the reconnection, the pending proposal fails and is never applied.
    cluster.cut(&[]);
    let answer = lost.await.unwrap();
    assert!(matches!(answer, Err(ProposeError::Uncertain { .. } | ProposeError::NotLeader { .. })), "{answer:?}");
    wait_until("the old leader follows", || old.view().view.values.contains_key("b")).await;
    assert!(!old.view().view.values.contains_key("lost"));
    cluster.assert_members_agree().await;
    assert!(new.status().role.term > term);
    drop((old, new));
    cluster.shut_down().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn an_entry_is_replicated_that_takes_longer_than_a_heartbeat() {
    let cluster = RaftGroup::with_three_members().await;
    *cluster.network.bytes_per_ms.lock().unwrap() = Some(4_000);
    let leader = cluster.leader().await;
    // At this rate the entry travels for half a second, which is five heartbeats.
    let entry = format!("large={}", "v".repeat(2_000_000));
    put(&leader, entry).await;
    cluster.assert_members_agree().await;
    drop(leader);
    cluster.shut_down().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn a_leader_says_when_it_has_lost_its_majority_and_when_it_has_it_again() {
    let cluster = RaftGroup::with_three_members().await;
    let leader = cluster.leader().await;
    put(&leader, "a=1".into()).await;
    let role = leader.watch_role();

    cluster.cut(&[1]);
    wait_until("member 1 is no longer the leader", || !role.borrow().is_leader && role.borrow().leader.is_none()).await;
    assert!(leader.majority_silence() >= Some(cluster.config(1).election_max));
    assert_eq!(leader.propose("b=2").await.unwrap_err(), ProposeError::NotLeader { leader: None });

    cluster.cut(&[]);
    wait_until("member 1 is the leader again", || role.borrow().is_leader).await;
    drop(leader);
    cluster.shut_down().await;
}

/// Without pre-vote the member that was away would come back with a higher term and depose a healthy leader.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn a_member_that_was_away_does_not_disturb() {
    let cluster = RaftGroup::with_three_members().await;
    let leader = cluster.leader().await;
    let id = leader.status().node_id;
    let away = if id == 2 { 3 } else { 2 };
    put(&leader, "a=1".into()).await;
    // A member that has not yet heard of the cluster would ask for no votes.
    cluster.assert_members_agree().await;
    let term = leader.status().role.term;

    cluster.cut(&[away]);
    cluster.network.refused.lock().unwrap().clear();
    let away_store = cluster.store(away);
    wait_until("the member has asked for votes several times", || {
        cluster.network.refused.lock().unwrap().get(&away) >= Some(&6)
    })
    .await;
    put(&leader, "b=2".into()).await;

    // From now on its requests for votes arrive.
    cluster.network.muted.lock().unwrap().retain(|member| *member != away);
    cluster.cut(&[]);
    wait_until("the member has caught up", || away_store.view().view.values.contains_key("b")).await;
    assert_eq!(leader.status().role.term, term);
    assert!(leader.status().role.is_leader);
    drop((leader, away_store));
    cluster.shut_down().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn a_cluster_of_one_becomes_three_and_two() {
    let cluster = RaftGroup::new();
    let first = cluster.start(1).await;
    first.initialize_single("m1").await.unwrap();
    put_many(&first, "k", 2000).await;

    // Two members join as learners, and become voters.
    for node_id in [2, 3] {
        cluster.start(node_id).await;
        first.add_learner(&member_with_id(node_id)).await.unwrap();
    }
    change_voters(&first, &[1, 2, 3]).await;
    put(&first, "three=1".into()).await;
    cluster.assert_members_agree().await;
    assert_eq!(first.status().members.iter().filter(|member| member.voter).count(), 3);

    // Member 1 hands the leadership to member 2.
    cluster.mute(&[3]);
    let second = cluster.store(2);
    let mut requested_in_term = None;
    retry_until_some("member 2 leads", async || {
        // If member 2 is too slow, member 1 is elected again. So the transfer is requested once in each of its terms.
        let role = first.status().role;
        if role.is_leader && requested_in_term != Some(role.term) {
            requested_in_term = Some(role.term);
            first.transfer_leadership(2).await.unwrap();
        }
        second.status().role.is_leader.then_some(())
    })
    .await;

    // Member 1 leaves, and the other two continue.
    cluster.mute(&[1, 3]);
    change_voters(&second, &[2, 3]).await;
    drop(first);
    cluster.stop(1).await;
    put(&second, "two=1".into()).await;
    cluster.assert_members_agree().await;
    drop(second);
    cluster.shut_down().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn messages_for_others_are_refused() {
    let cluster = RaftGroup::with_three_members().await;
    let store = cluster.store(2);
    for bytes in [vec![], vec![1], vec![1, 16], vec![1, 18], vec![1, 20, 255], vec![9, 16], vec![1, 200]] {
        let refused = store.serve(Bytes::from(bytes)).await;
        assert!(matches!(refused, Err(ServeError::Misdirected(_))), "{refused:?}");
    }
    let (sender, stream) = SnapshotStream::channel();
    drop(sender);
    assert!(store.serve_snapshot(stream).await.is_err());
    drop(store);
    cluster.shut_down().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_degraded_leader_hands_over_to_the_member_that_is_not() {
    let cluster = RaftGroup::with_three_members().await;
    let leader = cluster.put_on_new_leader(0, "first=").await.status().node_id;
    let sound = if leader == 3 { 2 } else { 3 };
    for id in [1, 2, 3].into_iter().filter(|id| *id != sound) {
        cluster.store(id).set_degraded(Some(Duration::from_secs(1)));
    }
    wait_until("the sound member leads", || cluster.store(sound).status().role.is_leader).await;
    cluster.shut_down().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_or_a_follower_that_differs_is_rebuilt_under_load() {
    let cluster = RaftGroup::with_three_members().await;
    for (id, bug) in [(1, "bug=1"), (3, "bug=3")] {
        assert!(!cluster.store(id).was_rebuilt(id));
        cluster.put_on_new_leader(0, bug).await;
        cluster.put_on_new_leader(0, "compare=").await;
        retry_until_some("the member is rebuilt", async || {
            cluster.put_on_new_leader(0, "load=").await;
            let store = cluster.store(id);
            (store.was_rebuilt(id) && store.impairment_of(id).is_none()).then_some(())
        })
        .await;
        cluster.assert_members_agree().await;

        cluster.stop(id).await;
        cluster.start(id).await;
        cluster.put_on_new_leader(0, "restarted=").await;
        cluster.assert_members_agree().await;
    }
    assert!(!cluster.store(2).was_rebuilt(2));

    // The old database is a whole store, which lacks the entry that its member has skipped.
    let kept = tempfile::tempdir().unwrap();
    std::fs::rename(cluster.dirs[&1].path().join("diverged-1"), kept.path().join("db")).unwrap();
    let old = crate::common::open_alone(test_config(kept.path(), 1)).await.unwrap();
    assert_eq!(["bug", "compare"].map(|key| old.view().view.values.contains_key(key)), [false, true]);
    old.shutdown().await;
    cluster.shut_down().await;
}
