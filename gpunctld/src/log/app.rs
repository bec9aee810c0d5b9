//! The state machine behind the Raft log: it applies entries to the cluster's [`State`], and loads that from disk.

use std::sync::{Arc, OnceLock};

use gpun_core::{
    Command, Entry, Outcome, Refusal, State,
    command::ENTRY_VERSION,
    mirror::{MirrorSink, Table},
    version,
};
use gpun_raft_store::{Apply, BoxError, DigestTask, MirrorBatch, MirrorRead, Store};

/// The state machine of the controller.
#[derive(Default)]
pub(crate) struct StateMachine {
    state: State,
    is_digest_due: bool,
    /// The message for the operator, set when an entry of a later version stops the applying. Raft itself would report
    /// that as a fault of the storage.
    pub too_old: Arc<OnceLock<String>>,
    #[cfg(test)]
    replica: Option<crate::simulation::Replica>,
}

#[cfg(test)]
impl StateMachine {
    pub(crate) fn simulated(replica: crate::simulation::Replica) -> Self {
        Self { replica: Some(replica), ..Self::default() }
    }
}

/// Returns the version of entries that this member writes while it leads: the latest that all members read.
pub(crate) fn version_to_write(store: &Store<StateMachine>) -> u16 {
    let written = store.view().view.entry_version();
    if written == ENTRY_VERSION {
        return written;
    }
    let members = store.status().members.into_iter();
    let versions = members.map(|status| store.version_of(status.member.node_id).map(version::from_announced));
    version::common(written, versions.chain([Some(ENTRY_VERSION)]))
}

/// Collects the records that an entry changes in the store's write batch.
struct BatchSink<'a>(&'a mut MirrorBatch);

impl MirrorSink for BatchSink<'_> {
    fn put(&mut self, table: Table, key: &[u8], value: Vec<u8>) {
        self.0.put(table as u8, key, value);
    }

    fn delete(&mut self, table: Table, key: &[u8]) {
        self.0.delete(table as u8, key);
    }
}

impl Apply for StateMachine {
    type Response = Vec<Outcome>;
    type View = State;

    fn load(&mut self, mirror: &dyn MirrorRead) -> Result<(), BoxError> {
        let mut state = State::default();
        for table in Table::LOADED {
            let mut load_error = None;
            mirror.scan_all(table as u8, &mut |key, value| {
                load_error = state.load_record(table, key, value).err();
                // A job that a later version has stored is not broken, and must not be dropped.
                let is_one_job = matches!(table, Table::Job | Table::Step) && state.entry_version() <= ENTRY_VERSION;
                if let Some(error) = load_error.take_if(|_| is_one_job) {
                    tracing::error!(?table, ?key, error = %error.source, "cannot read a job's record; continuing without it");
                }
                load_error.is_none()
            })?;
            if let Some(error) = load_error {
                return Err(error.into());
            }
        }
        // Broken invariants are left to the leader's audit, since a repair here would make this replica differ.
        state.index();
        self.state = state;
        Ok(())
    }

    fn apply(&mut self, index: u64, entry: &[u8], mirror: &mut MirrorBatch) -> Vec<Outcome> {
        match gpun_core::mirror::decode::<Entry>(entry) {
            Ok(entry) => {
                self.is_digest_due = entry.commands.contains(&Command::CompareReplicas);
                #[cfg(test)]
                if let Some(replica) = &self.replica {
                    return replica.apply(index, entry, &mut self.state, &mut BatchSink(mirror));
                }
                self.state.apply(entry, &mut BatchSink(mirror))
            }
            Err(error) => {
                // The entry is not of a later version, so every member refuses it alike. The proposer sees the refusal.
                tracing::error!(index, %error, "cannot decode an entry of the log; refusing it");
                vec![Outcome::Refused(Refusal::Invalid { what: "the entry".to_owned() })]
            }
        }
    }

    fn understands(&self, index: u64, entry: &[u8]) -> Result<(), BoxError> {
        let version = match Entry::version_of(entry) {
            Some(..=ENTRY_VERSION) => return Ok(()),
            Some(later) => format!("version {later}"),
            None => "an unknown version".to_owned(),
        };
        let why = format!(
            "entry {index} of the log has {version}, but this gpunctld only reads up to {ENTRY_VERSION}: install the \
             gpunion that wrote it, or a later one, and start again. The state is intact: leave it where it is"
        );
        Err(self.too_old.get_or_init(|| why).as_str().into())
    }

    fn version(&self) -> u32 {
        #[cfg(test)]
        if let Some(replica) = &self.replica {
            return replica.version.into();
        }
        ENTRY_VERSION.into()
    }

    fn take_digest_task(&mut self) -> Option<DigestTask> {
        let state = std::mem::take(&mut self.is_digest_due).then(|| self.view())?;
        Some(Box::new(move || {
            let mut hasher = blake3::Hasher::new();
            state.write_fingerprint(&mut |record| {
                hasher.update(record);
            });
            hasher.finalize().as_bytes().to_vec()
        }))
    }

    fn view(&self) -> State {
        self.state.clone()
    }
}

#[cfg(test)]
mod tests {
    use gpun_core::{
        JobId,
        mirror::{Meta, SINGLE, encode},
        testing,
    };
    use gpun_raft_store::MemMirror;

    use super::*;

    #[test]
    fn no_job_keeps_the_state_from_loading_unless_a_later_version_has_stored_it() {
        for (version, loads) in [(ENTRY_VERSION, true), (ENTRY_VERSION + 1, false)] {
            let mut batch = MirrorBatch::new();
            batch.put(Table::Meta as u8, SINGLE, encode(&Meta { version: Some(version), ..Meta::default() }));
            // This job has an id that was never assigned.
            batch.put(Table::Job as u8, &JobId(1).key(), encode(&testing::job()));
            batch.put(Table::Job as u8, &JobId(2).key(), vec![0xff]);
            let mut mirror = MemMirror::new();
            mirror.write(&batch);
            let mut app = StateMachine::default();
            assert_eq!(app.load(&mirror).is_ok(), loads);
            assert_eq!(app.state.holds_for_broken_jobs().len(), usize::from(loads));
        }
    }
}
