//! The machines of a run, and what has been observed on them.

use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet},
    fs,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use futures_util::future::BoxFuture;
use gpun_core::{JobId, RequestId, TimeMs, command::ENTRY_VERSION, version::LAST_RELEASE};
use gpun_raft_store::SimulatedDisk;
use gpun_sim::{START, dice::Dice, message::Ms};
use tokio::time::sleep;

use super::Bug;
use crate::leadership::Leadership;

pub(super) const CONTROLLERS: [u64; 3] = [1, 2, 3];

thread_local! {
    static WORLD: RefCell<Option<World>> = const { RefCell::new(None) };
}

pub(super) struct World {
    pub seed: u64,
    pub bug: Option<Bug>,
    pub dice: Dice,
    /// The load has every command, and so may drain all nodes, replace the settings and forge reports.
    pub has_every_command: bool,
    pub is_loaded: bool,
    pub machines: BTreeMap<u64, Machine>,
    /// Until when each node has no network.
    pub unplugged_until: [Ms; 3],
    /// The digest of the first member's state after each entry.
    pub digests: BTreeMap<u64, blake3::Hash>,
    pub requests: BTreeSet<RequestId>,
    pub acknowledged: Vec<(RequestId, JobId)>,
    pub last_launch: Ms,
}

/// A controller's machine.
#[derive(Default)]
pub(super) struct Machine {
    pub folder: PathBuf,
    /// The latest version of entries that the installed program reads.
    pub version: u16,
    pub process: Option<Arc<Leadership>>,
    pub runtime: Option<tokio::runtime::Id>,
    /// It takes no message, sends none and writes nothing.
    pub hangs: bool,
    pub disk_hangs: bool,
    /// `None` means plenty.
    pub free_mib: Option<u64>,
    pub clock_ahead_ms: i64,
    /// Its state is altered behind the log's back at each entry.
    pub corrupts: bool,
    pub was_corrupted: bool,
    /// When the last request of its users began that has been served.
    pub last_served: Ms,
    /// RocksDB's write-ahead log, and the length that is synced.
    pub synced: Option<(PathBuf, u64)>,
}

impl World {
    pub(super) fn create(seed: u64, bug: Option<Bug>, folder: &Path) {
        let mut dice = Dice::new(seed);
        let version = dice.choose(&[LAST_RELEASE, ENTRY_VERSION]).unwrap();
        let machine = |number: u64| Machine { folder: folder.join(number.to_string()), version, ..Machine::default() };
        WORLD.set(Some(Self {
            seed,
            bug,
            dice,
            has_every_command: seed % 2 == 1,
            is_loaded: true,
            machines: CONTROLLERS.map(|number| (number, machine(number))).into(),
            unplugged_until: [0; 3],
            digests: BTreeMap::new(),
            requests: BTreeSet::new(),
            acknowledged: Vec::new(),
            last_launch: 0,
        }));
    }
}

pub(super) fn world<T>(visit: impl FnOnce(&mut World) -> T) -> T {
    WORLD.with_borrow_mut(|world| visit(world.as_mut().unwrap()))
}

pub(super) fn machine<T>(number: u64, visit: impl FnOnce(&mut Machine) -> T) -> T {
    world(|world| visit(world.machines.get_mut(&number).unwrap()))
}

pub(super) fn has_bug(bug: Bug) -> bool {
    world(|world| world.bug == Some(bug))
}

pub(super) fn draw(low: u64, high: u64) -> u64 {
    world(|world| world.dice.range(low, high))
}

pub(super) fn now() -> Ms {
    turmoil::sim_elapsed().unwrap().as_millis() as Ms
}

pub(super) async fn pause(ms: Ms) {
    sleep(Duration::from_millis(ms)).await;
}

pub(super) async fn wait_while(number: u64, condition: fn(&mut Machine) -> bool) {
    while machine(number, condition) {
        pause(100).await;
    }
}

/// Returns the clock of the controller that is running, or `None` outside a simulation.
pub(crate) fn wall_clock() -> Option<TimeMs> {
    let elapsed_ms = turmoil::in_simulation().then(now)?;
    let runtime = Some(tokio::runtime::Handle::current().id());
    let ahead_ms =
        world(|world| Some(world.machines.values().find(|machine| machine.runtime == runtime)?.clock_ahead_ms));
    Some(TimeMs((START.0 + elapsed_ms).saturating_add_signed(ahead_ms?)))
}

impl Machine {
    fn write_ahead_log(&self) -> Option<PathBuf> {
        let files = fs::read_dir(self.folder.join("state/db")).ok()?.map(|entry| entry.unwrap().path());
        files.filter(|file| file.extension().is_some_and(|extension| extension == "log")).max()
    }

    pub(super) fn lose_unsynced_writes(&mut self) {
        if let Some((log, length)) = self.synced.take().filter(|(log, _)| self.write_ahead_log().as_ref() == Some(log))
        {
            fs::File::options().write(true).open(log).unwrap().set_len(length).unwrap();
        }
    }
}

/// The disk of the controller with this number.
#[derive(Debug)]
pub(super) struct Disk(pub u64);

impl SimulatedDisk for Disk {
    fn free_bytes(&self) -> u64 {
        machine(self.0, |machine| machine.free_mib.unwrap_or(1 << 20) << 20)
    }

    fn wait(&self) -> BoxFuture<'_, ()> {
        Box::pin(async {
            pause(if draw(0, 50) == 0 { draw(0, 400) } else { draw(0, 10) }).await;
            wait_while(self.0, |machine| machine.hangs || machine.disk_hangs || machine.free_mib == Some(0)).await;
        })
    }

    fn note_sync(&self) {
        machine(self.0, |machine| {
            machine.synced = machine.write_ahead_log().map(|log| (log.clone(), fs::metadata(log).unwrap().len()));
        });
    }
}
