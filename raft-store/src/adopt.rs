//! Turns a copy of a member's store, such as a backup, into a cluster of one that forgets the old members.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use openraft::{BasicNode, EntryPayload};
use rocksdb::WriteBatch;

use crate::codec::{self, Kind, invalid_data};
use crate::config::Config;
use crate::db::{Db, Durability, IDENTITY, OnFullDisk};
use crate::log::read_entries;
use crate::types::{Entry, LogId, Membership};

/// Makes `config.node_id` the store's owner and the cluster's only member, reachable at `addr`.
///
/// All entries in the copy's log become committed, because the old cluster may have committed them.
pub(crate) fn adopt(db: &Db, config: &Config, addr: &str) -> io::Result<()> {
    let node_id = config.node_id;
    let last = last_log_id(db)?.ok_or_else(|| invalid_data("the copied store has no log entries"))?;
    // The new membership is appended as if the leader of the last term had written it.
    let log_id = LogId::new(last.leader_id, last.index + 1);
    let nodes = BTreeMap::from([(node_id, BasicNode::new(addr))]);
    let alone =
        Membership::new(vec![BTreeSet::from([node_id])], nodes).map_err(|error| invalid_data(error.to_string()))?;
    let entry = codec::Entry::from(&Entry { log_id, payload: EntryPayload::Membership(alone) });
    let identity = codec::Identity { node_id, cluster: config.cluster.clone() };
    let mut batch = WriteBatch::default();
    batch.put_cf(db.log()?, log_id.index.to_be_bytes(), codec::encode(Kind::Entry, &entry));
    batch.put_cf(db.meta()?, IDENTITY, codec::encode(Kind::Identity, &identity));
    db.write(batch, Durability::Synced, OnFullDisk::Fail)
}

fn last_log_id(db: &Db) -> io::Result<Option<LogId>> {
    let Some(index) = db.last_index()? else { return db.purged() };
    Ok(read_entries(db, index, index + 1)?.first().map(|entry| entry.log_id))
}
