//! Moves the depot from its folder into a store, and from one store into another.
//!
//! Passes copy what has changed while the depot serves, and for the last one it is closed. Only the claim that follows
//! decides, so a move that was interrupted leaves the depot where it was, and its next pass skips what has arrived.

use std::{
    fs::{self, DirBuilder},
    io,
    os::unix::fs::DirBuilderExt,
    path::Path,
    thread,
    time::{Duration, Instant},
};

use bytes::Bytes;
use gpun_core::{State, depot::StoreClaim};
use gpun_host::{file, log::Discard as _};
use gpun_proto::pb::DepotStoreState;

use super::{Closed, DepotHost, is_to_be_adopted};
use crate::{
    catalog::{ADOPT, Catalogs, Loss, MARK, explain, import, objects::Objects, read_mark, write_mark},
    clock_now,
    files::{Files, if_found, in_folder},
    recall::ReleasedCopy,
};

/// The depot is closed for the last pass once a pass takes no longer than this, or no longer gets much shorter.
const LAST_PASS_MAX: Duration = Duration::from_secs(2);

/// In the folder: it is being copied. The file holds [`StoreClaim::cluster`].
const MOVING_FILE: &str = "moving";

/// Likewise once the folder has been copied, and must not be served again.
const MOVED_FILE: &str = "moved";

/// In the mark of a former store, before the place of the next.
const MOVED_TO: &str = "moved to ";

pub(super) const NO_LONGER_WANTED: &str = "the settings name another store now";

/// How long the other controllers may take to notice a store's mark.
const VOUCH_TIMEOUT: Duration = Duration::from_secs(6);

impl DepotHost {
    /// A folder that had a copy is not served, because another controller may go on from that copy at any time.
    pub(super) fn may_serve_folder(&self) -> bool {
        self.settings.get().copy.is_none() && !self.folder.join(MOVED_FILE).exists()
    }

    /// Makes the first claim, if that falls to this controller now.
    pub(super) fn enter_store(&self, state: &State) -> io::Result<()> {
        if self.settings.get().store_location().is_none() {
            if self.depot().is_none() && self.may_serve_folder() {
                self.serve_folder();
            }
            return Ok(());
        }
        let may_go_on = self.may_go_on_without_folder(state);
        let has_folder = self.cluster.keeps_folder();
        if !has_folder && !may_go_on {
            return Ok(());
        }
        // Released versions created the copy's folder.
        if let Some(folder) = self.settings.get().copy.as_ref().filter(|copy| copy.starts_with('/')) {
            DirBuilder::new().recursive(true).mode(0o700).create(folder)?;
        }
        let objects = self.settings.get().open_store()?;
        let first = self.fill_store(&objects, state, has_folder).map_err(|error| {
            if self.depot().is_none() && self.may_serve_folder() {
                self.serve_folder();
            }
            explain(&objects, error)
        })?;
        self.close(Closed::Moving(0));
        self.claim(&objects, first).map_err(|error| explain(&objects, error))?;
        tracing::info!(folder = %self.folder.display(), "the depot no longer uses its folder");
        Ok(())
    }

    /// Returns true if the depot has a copy, and this controller has led for `node_down_s` without hearing its primary.
    fn may_go_on_without_folder(&self, state: &State) -> bool {
        let mut heard = self.primary_heard.lock();
        if !self.cluster.leads() || self.cluster.hears_primary() {
            *heard = Instant::now();
        }
        let has_copy = self.settings.get().copy.is_some() && state.depot_primary().is_some();
        let down_s = state.settings().node_down_s;
        has_copy && down_s > 0 && heard.elapsed().as_secs() >= down_s
    }

    /// Marks the store, and copies into it what the folder has and the copy lacks. Returns the first claim.
    fn fill_store(&self, objects: &Objects, state: &State, has_folder: bool) -> io::Result<StoreClaim> {
        let [moving_file, moved_file] = [MOVING_FILE, MOVED_FILE].map(|name| self.folder.join(name));
        let moved = read_number(&moved_file)?;
        let of_copy = state.depot_primary().map(|primary| primary.cluster);
        let cluster = moved.or(of_copy).or(read_number(&moving_file)?).unwrap_or_else(rand::random);
        let first = StoreClaim::after(None, self.cluster.own_number(), cluster, clock_now());
        // Only the store that has got the folder's files ever gets the mark.
        if moved.is_some() || is_to_be_adopted(objects)? {
            return Ok(first);
        }
        let mark = read_mark(objects)?;
        let copy = ReleasedCopy::open(objects, cluster)?;
        let lacks_copy = copy.is_none() && of_copy.is_some() && self.settings.get().copy.is_some();
        match mark {
            Some(mark) if mark != cluster || lacks_copy => return Err(is_in_use(objects)),
            None if lacks_copy => return Err(ReleasedCopy::missing(objects)),
            _ => {}
        }
        let note = |path| in_folder(path, || file::replace(path, cluster.to_string().as_bytes(), 0o600));
        note(&moving_file)?;
        write_mark(objects, cluster)?;
        let catalogs = Catalogs::load(objects.clone(), first, None, Loss::Accepted)?;
        if catalogs.were_served() {
            return Err(is_in_use(objects));
        }
        if copy.is_none() {
            self.wait_for_controllers(objects)?;
        }
        if has_folder {
            let pass = |count: &mut (dyn FnMut(u64) + Send)| {
                import::copy_folder(&self.folder, copy.as_ref(), &catalogs, count)?;
                self.check_wanted(objects)
            };
            self.copy_while_serving(&pass)?;
            self.close(Closed::Moving(0));
            self.run_pass(&pass)?;
            catalogs.close();
        }
        note(&moved_file).map(|()| first)
    }

    /// Moves the depot that is being served from `former_store` into `store`.
    pub(crate) fn change_store(&self, catalogs: &Catalogs) -> io::Result<()> {
        let (from, to) = (catalogs.objects(), self.settings.get().open_store()?);
        // The log's claim thus says which of the two has the depot.
        let cluster = catalogs.claim().cluster.wrapping_add(1);
        let pass = |count: &mut (dyn FnMut(u64) + Send)| {
            import::copy_objects(from, &to, &|| self.check_leading().and_then(|()| self.check_wanted(&to)), count)?;
            // A share that is not mounted has looked empty, or has left the objects on this machine's disk.
            catalogs.check_mark()?;
            if read_mark(&to)? == Some(cluster) {
                Ok(())
            } else {
                Err(io::Error::other(format!("{} has vanished", to.place_of(MARK))))
            }
        };
        let moving = || {
            if self.settings.get().former_store.as_ref() != Some(&from.location) {
                return Err(io::Error::other(format!(
                    "the depot is in {}: to move it, name that as `former_store` in [depot]; otherwise correct `store`",
                    from.location
                )));
            }
            if read_mark(&to)?.is_some_and(|mark| mark != cluster) {
                return Err(io::Error::other("it holds a depot already: choose another `store`, or empty this one"));
            }
            write_mark(&to, cluster)?;
            self.wait_for_controllers(&to)?;
            self.copy_while_serving(&pass)?;
            let _opening = self.opening.lock();
            self.close(Closed::Moving(0));
            // Without this claim, a commit that is under way could reach the log after the last pass.
            let last = self.next_claim(catalogs.claim(), catalogs.claim().cluster);
            self.put_into_log(last)?;
            self.run_pass(&pass)?;
            self.put_into_log(self.next_claim(last, cluster))
        };
        moving().map_err(|error| explain(from, explain(&to, error)))?;
        // A cluster that is restored from an earlier backup must not go on from these objects.
        let forwarding = format!("{MOVED_TO}{}\n", to.location);
        if from.put(MARK, forwarding.into()).is_err() {
            from.delete([MARK.to_owned()]).warn_err("cannot remove the mark from the depot's former store");
        }
        tracing::info!(from = from.location, to = to.location, "the depot has moved; its former store can be emptied");
        Ok(())
    }

    /// Shows in the store into which the depot may move that this controller reaches it.
    pub(super) fn vouch_for_store(&self) -> io::Result<()> {
        if self.cluster.state().store_claim().is_some() && self.settings.get().former_store.is_none() {
            return Ok(());
        }
        let (objects, key) = (self.settings.get().open_store()?, voucher(self.cluster.own_number()));
        if read_mark(&objects)?.is_some() && if_found(objects.get(&key))?.is_none() {
            objects.put(&key, Bytes::new())?;
        }
        Ok(())
    }

    /// Fails unless all other controllers have vouched. Without its share, a folder is on one machine's own disk.
    fn wait_for_controllers(&self, objects: &Objects) -> io::Result<()> {
        let begun = Instant::now();
        for number in self.cluster.other_controllers() {
            while if_found(objects.get(&voucher(number)))?.is_none() {
                if begun.elapsed() > VOUCH_TIMEOUT {
                    return Err(io::Error::other(format!(
                        "controller {number} has not reached it: give that the same settings and mounts, and run `gpun \
                         reload` there, or remove it if it is gone"
                    )));
                }
                thread::sleep(super::POLL_INTERVAL);
            }
        }
        Ok(())
    }

    fn check_wanted(&self, target: &Objects) -> io::Result<()> {
        let is_wanted = self.settings.get().store_location() == Some(target.location.as_str());
        if is_wanted { Ok(()) } else { Err(io::Error::other(NO_LONGER_WANTED)) }
    }

    fn check_leading(&self) -> io::Result<()> {
        if self.cluster.leads() { Ok(()) } else { Err(io::Error::other(super::ANOTHER_LEADS)) }
    }

    /// Runs passes until the next one is expected to be short.
    fn copy_while_serving(&self, pass: &Pass<'_>) -> io::Result<()> {
        let mut before = Duration::MAX;
        while self.depot().is_some()
            && let took = self.run_pass(pass)?
            && took > LAST_PASS_MAX
            && took < before / 2
        {
            before = took;
        }
        Ok(())
    }

    /// Shows how far a pass is, and returns how long it has taken.
    fn run_pass(&self, pass: &Pass<'_>) -> io::Result<Duration> {
        let (begun, mut bytes) = (Instant::now(), 0);
        let mut count = |size| {
            bytes += size;
            match &mut *self.current.lock() {
                Ok(depot) => self.show_move(depot, |shown| {
                    if bytes > shown.moved_bytes {
                        shown.moved_bytes = bytes;
                        shown.problem.clear();
                    }
                }),
                Err(closed) => *closed = Closed::Moving(bytes),
            }
        };
        count(0);
        pass(&mut count).map(|()| begun.elapsed())
    }

    /// Changes what `gpun status` shows of the move of a depot that serves.
    pub(super) fn show_move<T>(&self, depot: &crate::Depot, change: impl FnOnce(&mut DepotStoreState) -> T) -> T {
        let location = || self.settings.get().store_location().unwrap_or_default().to_owned();
        let begin = || DepotStoreState { location: location(), is_moving: true, ..DepotStoreState::default() };
        change(depot.moving.lock().get_or_insert_with(begin))
    }
}

/// Copies what the target lacks, and counts the bytes of each file that it has then.
type Pass<'a> = dyn Fn(&mut (dyn FnMut(u64) + Send)) -> io::Result<()> + 'a;

fn voucher(controller: u64) -> String {
    format!("controllers/{controller}")
}

/// Says what to do about a store that lacks the cluster's mark.
pub(super) fn explain_other_mark(objects: &Objects) -> io::Error {
    let mark = objects.get(MARK).unwrap_or_default();
    io::Error::other(match String::from_utf8_lossy(&mark).trim().strip_prefix(MOVED_TO) {
        Some(next) => format!("the depot has moved to {next}: set that as `store` there, and run `gpun reload`"),
        None => format!(
            "{} is missing or another cluster's: check `store` in [depot] of gpunion.toml there, and that a shared \
             folder is mounted. To move the depot, name its place as `former_store`. Only if the store is \
             lost, create the empty object {} to go on with what it has",
            objects.place_of(MARK),
            objects.place_of(ADOPT)
        ),
    })
}

fn read_number(path: &Path) -> io::Result<Option<u64>> {
    Ok(if_found(fs::read_to_string(path))?.map(|text| text.trim().parse().unwrap_or_default()))
}

fn is_in_use(objects: &Objects) -> io::Error {
    io::Error::other(format!(
        "it holds a depot already: give each cluster its own `store`. If this cluster was restored from a backup that \
         is older than that depot, create the empty object {} to use it in place of the folder",
        objects.place_of(ADOPT)
    ))
}
