//! Loads a catalog, commits it, and deletes the objects that it no longer needs.

use std::{
    cmp::Reverse,
    collections::HashMap,
    io::{self, ErrorKind},
    sync::{Arc, atomic::Ordering},
    time::{Duration, Instant, SystemTime},
};

use gpun_core::{
    Digest, TimeMs,
    depot::{CatalogOwner, DepotEvent, ManifestName},
};
use gpun_depot::KEPT_FOR;
use object_store::ObjectMeta;
use parking_lot::Mutex;

use super::{
    ADOPT, Loss, Store,
    manifest::{self, NextSegment, Segment},
    objects::LINK_LIFETIME,
    packs::Packs,
    tree::{Entry, Extent, PackId, Tree},
};
use crate::{clock_now, files::OUTAGE, parallel::in_parallel};

/// The shortest time between two collections of a catalog that is in use.
const COLLECTION_INTERVAL: Duration = Duration::from_secs(60);

/// A catalog that is not in use is collected this much later, which finds the packs that the store has lost.
const SCRUB_INTERVAL: Duration = Duration::from_secs(3600);

/// The next collection also waits for this many times as long as the last one took.
const COLLECTION_PAUSE_FACTOR: u32 = 20;

/// The files of one owner.
pub(super) struct Catalog {
    pub owner: CatalogOwner,
    pub packs: Packs,
    pub tree: Mutex<Tree>,
    /// Is held during a commit, and comes before `tree`.
    committed: Mutex<Committed>,
    schedule: Mutex<CollectionSchedule>,
}

#[derive(Default)]
struct Committed {
    name: Option<ManifestName>,
    segments: Vec<Segment>,
    /// The number of the last manifest that this process has tried to commit.
    last_number: u64,
}

struct CollectionSchedule {
    next: Instant,
    /// No object becomes garbage after this time, unless the catalog is used again. A granted one may still arrive.
    quiet_from: Option<Instant>,
}

impl Catalog {
    pub(super) fn empty(store: Arc<Store>, owner: CatalogOwner) -> Self {
        let now = Instant::now();
        let schedule = CollectionSchedule { next: now + COLLECTION_INTERVAL, quiet_from: Some(now + LINK_LIFETIME) };
        let packs = Packs::new(store, owner);
        Self { owner, packs, tree: Mutex::default(), committed: Mutex::default(), schedule: Mutex::new(schedule) }
    }

    /// Reads the commit that the log names. If the log may lag behind the store, the latest manifest is adopted.
    pub(super) fn load(
        store: Arc<Store>,
        owner: CatalogOwner,
        logged: Option<ManifestName>,
        loss: Loss,
    ) -> io::Result<Self> {
        let catalog = Self::empty(store.clone(), owner);
        if let Some(name) = logged.filter(|name| name.epoch == store.claim.epoch) {
            catalog.read(name)?;
            return Ok(catalog);
        }
        let mut names: Vec<ManifestName> = catalog.manifests()?.into_iter().map(|(name, _)| name).collect();
        names.sort_by_key(|name| Reverse(*name));
        for name in names {
            match catalog.read(name) {
                Ok(()) => break,
                Err(error) if error.kind() == OUTAGE || loss == Loss::Refused => return Err(error),
                Err(error) => tracing::error!(%error, "trying an earlier state of a catalog of the depot"),
            }
        }
        // This change makes the next commit put the adopted manifest's contents into the log.
        catalog.tree.lock().changes.keys.insert("".into());
        Ok(catalog)
    }

    fn read(&self, name: ManifestName) -> io::Result<()> {
        let (tree, segments) = manifest::load(&self.packs, name).map_err(|error| {
            let fault = match error.kind() {
                OUTAGE => return error,
                ErrorKind::NotFound => "missing",
                _ => "damaged",
            };
            let objects = &self.packs.store.objects;
            io::Error::other(format!(
                "{} or a part of it is {fault} (the log names a missing part); put it back, or create the empty object \
                 {} to go on without it",
                objects.place_of(&manifest::key_of(&self.packs, name)),
                objects.place_of(ADOPT)
            ))
        })?;
        *self.tree.lock() = tree;
        *self.committed.lock() = Committed { name: Some(name), segments, last_number: name.number };
        Ok(())
    }

    pub(super) fn latest(&self) -> Option<ManifestName> {
        self.committed.lock().name
    }

    fn manifests(&self) -> io::Result<Vec<(ManifestName, ObjectMeta)>> {
        let listed = self.packs.store.objects.list(&format!("{}/manifests", self.packs.prefix))?;
        Ok(listed
            .into_iter()
            .filter_map(|object| Some((manifest::parse_name(object.location.filename()?)?, object)))
            .collect())
    }

    /// Notes that objects may become garbage from now on.
    pub(super) fn note_use(&self) {
        self.schedule.lock().quiet_from = Some(Instant::now() + 2 * LINK_LIFETIME);
    }

    /// Returns once the store has all that the catalog had at the call, and the log names it.
    pub(super) fn commit(&self) -> io::Result<()> {
        let mut committed = self.committed.lock();
        self.packs.store.check_open()?;
        let mut tree = self.tree.lock();
        if tree.changes.keys.is_empty() {
            return Ok(());
        }
        let mut changes = std::mem::take(&mut tree.changes);
        let next = NextSegment::plan(&committed.segments, &changes.keys, &tree);
        drop(tree);
        self.note_use();

        let position = next.position;
        let result = next.store(&self.packs).and_then(|segment| {
            changes.release(&segment.extents);
            let name = self.commit_manifest(&mut committed, position, &segment)?;
            committed.segments.truncate(position);
            committed.segments.push(segment);
            committed.name = Some(name);
            Ok(())
        });
        // A commit that has failed may yet reach the log. So its packs and the former one's stay until the next succeeds.
        if result.is_err() {
            let mut tree = self.tree.lock();
            tree.changes.keys.append(&mut changes.keys);
            tree.changes.released.extend(changes.released);
        }
        result
    }

    fn commit_manifest(&self, committed: &mut Committed, position: usize, last: &Segment) -> io::Result<ManifestName> {
        let store = &self.packs.store;
        let bytes = manifest::encode(committed.segments[..position].iter().chain([last]));
        committed.last_number += 1;
        let hash = Digest(blake3::hash(&bytes).into());
        // An import has no claim.
        let term = if store.cluster.is_some() { store.claim.term } else { 0 };
        let name = ManifestName::new(term, committed.last_number, store.claim.epoch, hash);
        // An emptied bucket must get no manifest, because that names packs which it lacks and could be adopted.
        store.check_mark()?;
        store.objects.put(&manifest::key_of(&self.packs, name), bytes.into())?;
        store.log(&DepotEvent::Commit(self.owner, name))?;
        Ok(name)
    }

    pub(super) fn collect_if_due(&self) -> io::Result<()> {
        let begun = Instant::now();
        let schedule = self.schedule.lock();
        let is_quiet = schedule.quiet_from.is_none() && self.packs.lost().is_empty();
        let due = if is_quiet { schedule.next + SCRUB_INTERVAL } else { schedule.next };
        if begun < due {
            return Ok(());
        }
        drop(schedule);
        let collected = self.collect(clock_now());
        let mut schedule = self.schedule.lock();
        schedule.next = Instant::now() + COLLECTION_INTERVAL.max(begun.elapsed() * COLLECTION_PAUSE_FACTOR);
        if collected? {
            schedule.quiet_from.take_if(|quiet_from| *quiet_from < begun);
        }
        Ok(())
    }

    /// Deletes the objects that the catalog does not need. Returns false if some of them have to stay for now.
    pub(super) fn collect(&self, now: TimeMs) -> io::Result<bool> {
        // A store that is full takes neither, and deleting may be what makes room.
        let tidied = self.repack().and_then(|()| self.commit());
        let store = &self.packs.store;
        // The objects are listed first. So none is that of a later leader, if the claim still holds afterwards.
        let manifests = self.manifests()?;
        let packs = self.scrub()?;
        let latest = self.latest();
        let in_use = self.packs.in_use();

        let epoch = store.claim.epoch;
        let of_other_epochs = manifests.iter().filter(|(name, _)| name.epoch != epoch);
        let written = of_other_epochs.map(|(_, object)| object.last_modified.timestamp_millis().unsigned_abs());
        // A cluster that was restored for a trial must not delete what the original still needs, nor the other way round.
        let spares_other_epochs = now.since_s(TimeMs(written.fold(epoch.0, u64::max))) < KEPT_FOR.as_secs();
        let mut garbage = Vec::new();
        for (name, _) in &manifests {
            let may_be_committed = Some(*name) == latest || (name.term == store.claim.term && Some(*name) > latest);
            garbage.extend((!may_be_committed).then(|| (name.epoch, manifest::key_of(&self.packs, *name))));
        }
        for (id, size) in packs {
            // A node can write more than it was granted, but no file then gets that object.
            if in_use.get(&id).is_none_or(|pack| size > pack.size().into()) {
                garbage.push((TimeMs((id >> 64) as u64), self.packs.key_of(id)));
            }
        }
        let (deleted, spared): (Vec<_>, Vec<_>) =
            garbage.into_iter().partition(|(of, _)| *of == epoch || !spares_other_epochs);
        if !deleted.is_empty() {
            store.log(&DepotEvent::ClaimStore(store.claim))?;
            // No manifest may outlast its packs, because a restored cluster could adopt it.
            let (manifests, packs): (Vec<_>, Vec<_>) =
                deleted.into_iter().map(|(_, key)| key).partition(|key| key.contains("/manifests/"));
            store.objects.delete(manifests)?;
            store.objects.delete(packs)?;
        }
        tidied.map(|()| spared.is_empty())
    }

    /// Finds the packs of files that the store has lost or has got back. Returns the size of each pack that it has.
    pub(super) fn scrub(&self) -> io::Result<HashMap<PackId, u64>> {
        let listed = self.packs.list()?;
        for pack in self.packs.lost().iter().filter(|pack| listed.get(&pack.id) == Some(&pack.size().into())) {
            pack.is_lost.store(false, Ordering::SeqCst);
        }
        let mut unlisted = self.tree.lock().packs_below("");
        unlisted.retain(|id, _| !listed.contains_key(id));
        // A pack may have been written since the listing, so only a read shows that it is lost.
        in_parallel(unlisted.into_values(), |pack| self.packs.check(&pack))?;
        Ok(listed)
    }

    /// Moves files out of the packs that are mostly garbage.
    fn repack(&self) -> io::Result<()> {
        let (files, sparse) = self.tree.lock().files_in_sparse_packs();
        // Links go on sharing their bytes.
        let mut moved: HashMap<(PackId, u32, u32), Extent> = HashMap::new();
        for (key, entry) in files {
            let mut extents = entry.extents().to_vec();
            for extent in &mut extents {
                let Extent::Packed { pack, offset, length } = &*extent else { continue };
                let place = (pack.id, *offset, *length);
                if sparse.contains(&pack.id) && !moved.contains_key(&place) {
                    moved.insert(place, self.packs.store(&self.packs.read_whole(std::slice::from_ref(extent))?)?);
                }
                if let Some(new) = moved.get(&place) {
                    extent.clone_from(new);
                }
            }
            let mut tree = self.tree.lock();
            let is_unchanged = |now: &&Entry| std::ptr::eq(now.extents(), entry.extents());
            if let Some(now) = tree.entries.get(&key).filter(is_unchanged).cloned() {
                tree.set(&key, Some(Entry { extents: Some(extents.into()), ..now }));
            }
        }
        Ok(())
    }

    /// Adds or replaces a file, and returns the former.
    pub(super) fn insert(&self, key: &str, extents: Vec<Extent>) -> Option<Entry> {
        let now = SystemTime::now();
        self.tree.lock().insert(key, Entry::file(extents, now), now)
    }
}
