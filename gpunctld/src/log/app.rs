//! What the log's entries mean: the cluster's state behind the store's `Apply`.

use std::sync::{Arc, OnceLock};

use gpun_core::{
    Entry, Outcome, Refusal, State,
    command::ENTRY_VERSION,
    mirror::{MirrorSink, Table},
    version,
};
use gpun_raft_store::{Apply, BoxError, MirrorBatch, MirrorRead, Store};

/// The state machine of the controller.
#[derive(Default)]
pub struct App {
    state: State,
    /// Why it stopped applying, once it has met an entry of a later version. Raft would call that a fault of the storage.
    pub too_old: Arc<OnceLock<String>>,
}

/// The version of the entries that this member writes while it leads.
pub fn version_to_write(store: &Store<App>) -> u16 {
    let written = store.view().view.entry_version();
    if written == ENTRY_VERSION {
        return written;
    }
    let said = |number| version::said(store.last_answer(number).map_or(0, |answer| answer.version));
    let members = store.status().members.into_iter().map(|one| said(one.member.node_id));
    version::common(written, members.chain([ENTRY_VERSION]))
}

struct Sink<'a>(&'a mut MirrorBatch);

impl MirrorSink for Sink<'_> {
    fn put(&mut self, table: Table, key: &[u8], value: Vec<u8>) {
        self.0.put(table as u8, key, value);
    }

    fn delete(&mut self, table: Table, key: &[u8]) {
        self.0.delete(table as u8, key);
    }
}

impl Apply for App {
    type Response = Vec<Outcome>;
    type View = State;

    fn load(&mut self, mirror: &dyn MirrorRead) -> Result<(), BoxError> {
        let mut state = State::default();
        for table in Table::LOADED {
            let mut broken = None;
            mirror.scan_all(table as u8, &mut |key, value| {
                broken = state.load_record(table, key, value).err();
                broken.is_none()
            })?;
            if let Some(error) = broken {
                return Err(error.into());
            }
        }
        state.index();
        state.check()?;
        self.state = state;
        Ok(())
    }

    fn apply(&mut self, index: u64, entry: &[u8], mirror: &mut MirrorBatch) -> Vec<Outcome> {
        match gpun_core::mirror::decode::<Entry>(entry) {
            Ok(entry) => self.state.apply(entry, &mut Sink(mirror)),
            Err(error) => {
                // It is of no later version, so every member comes to the same answer; the proposer sees the refusal.
                tracing::error!(index, %error, "an entry of the log can't be read");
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
            "entry {index} of the log has {version}, and this gpunctld reads up to {ENTRY_VERSION}: install the gpunion that wrote \
             it, or a later one, and start again. The state is unharmed: leave it where it is"
        );
        Err(self.too_old.get_or_init(|| why).as_str().into())
    }

    fn version(&self) -> u32 {
        ENTRY_VERSION.into()
    }

    fn view(&self) -> State {
        self.state.clone()
    }
}
