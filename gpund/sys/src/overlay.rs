//! Mounts the layers of an image under a job's writable folder, with other owners than they have in the store.
//!
//! The layers are shared by all jobs, so their files never change. Each is bound with a map of ids instead. Where the
//! kernel cannot put an overlay on such mounts, as before Linux 5.19, a second overlay goes in between, in which the
//! owners are really changed. That copies the files' attributes, but not their contents.

use std::fs;
use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown, lchown, symlink};
use std::path::{Path, PathBuf};

use gpun_host::log::Discard as _;
use nix::mount::{MntFlags, MsFlags, umount2};

use super::Overlay;
use super::raw::{self, NetworkNamespace};
use super::slot::Extent;

/// The subfolder of a job's folder in which the layers of its image are prepared. Nothing in it is the job's writing.
pub const OWNED_LAYERS: &str = "layers";

/// The kernel's limit on the lower layers of one overlay.
pub const LAYERS_MAX: usize = 500;

/// The extended attribute of a file that has no contents of its own, but those of the same path in a lower layer.
pub const METACOPY: &str = "trusted.overlay.metacopy";

/// The name of a topmost layer whose files have [`METACOPY`].
pub const METACOPY_LAYER: &str = "attributes";

/// With these options the upper folder holds every changed file in full, whatever the kernel's defaults are.
const WHOLE_FILES: &str = "redirect_dir=off,metacopy=off,index=off";

/// With these options files may have [`METACOPY`], and a change of owner or name copies no contents.
const ATTRIBUTES_ONLY: &str = "metacopy=on,index=off";

fn options_of(overlay: &Overlay) -> &'static str {
    if overlay.lower.first().is_some_and(|layer| layer == METACOPY_LAYER) { ATTRIBUTES_ONLY } else { WHOLE_FILES }
}

/// Translates the owners of an image's files to the ids that they get on this machine.
struct OwnerMap {
    /// The maps of uids and of gids.
    maps: [Vec<Extent>; 2],
    /// The owner of `/`.
    top: (u32, u32),
}

impl OwnerMap {
    /// Returns `None` if all files keep their owners.
    fn of(overlay: &Overlay) -> Option<Self> {
        const SAME_IDS: Extent = (0, 0, u32::MAX);
        let ([users, groups], top) = match overlay.slot {
            Some(slot) => (slot.maps(), slot.outside(overlay.owner.unwrap_or((0, 0)))),
            None => ([vec![SAME_IDS], vec![SAME_IDS]], overlay.owner?),
        };
        let Some((uid, gid)) = overlay.owner else { return Some(Self { maps: [users, groups], top }) };
        let (image_uid, image_gid) = overlay.image_user;
        Some(Self { maps: [exchange(&users, image_uid, uid), exchange(&groups, image_gid, gid)], top })
    }

    /// Changes the owners of `root` and of all files below it. What has no id in the map goes to the owner of `/`.
    fn apply_to(&self, root: &Path) -> io::Result<()> {
        let [users, groups] = &self.maps;
        change_owners(root, |(uid, gid)| {
            (translate(users, uid).unwrap_or(self.top.0), translate(groups, gid).unwrap_or(self.top.1))
        })?;
        chown(root, Some(self.top.0), Some(self.top.1))
    }
}

fn translate(map: &[Extent], id: u32) -> Option<u32> {
    for &(inside, outside, count) in map {
        if id >= inside && id - inside < count {
            return Some(outside + (id - inside));
        }
    }
    None
}

/// Returns `map` with the translations of two ids exchanged. The kernel allows no map in which both have the same.
fn exchange(map: &[Extent], first: u32, second: u32) -> Vec<Extent> {
    if first == second {
        return map.to_vec();
    }
    let mut exchanged = without(&without(map, first), second);
    for (id, other) in [(first, second), (second, first)] {
        if let Some(outside) = translate(map, other) {
            exchanged.push((id, outside, 1));
        }
    }
    exchanged
}

fn without(map: &[Extent], id: u32) -> Vec<Extent> {
    let mut rest = Vec::new();
    for &(inside, outside, count) in map {
        match id.checked_sub(inside) {
            Some(below) if below < count => {
                rest.push((inside, outside, below));
                rest.push((id + 1, outside + below + 1, count - below - 1));
            }
            _ => rest.push((inside, outside, count)),
        }
    }
    rest.retain(|(.., count)| *count > 0);
    rest
}

/// Changes the owner of `root` and of each file below it to what `new_owner` returns for it. No link is followed.
pub(super) fn change_owners(root: &Path, new_owner: impl Fn((u32, u32)) -> (u32, u32)) -> io::Result<()> {
    // All owners are read first, because a file with two names must not be translated twice.
    let mut changes: Vec<(PathBuf, (u32, u32), Option<u32>)> = Vec::new();
    let mut pending = vec![root.to_owned()];
    while let Some(path) = pending.pop() {
        let meta = fs::symlink_metadata(&path)?;
        if meta.is_dir() {
            for entry in fs::read_dir(&path)? {
                pending.push(entry?.path());
            }
        }
        let owner = new_owner((meta.uid(), meta.gid()));
        if owner != (meta.uid(), meta.gid()) {
            // A change of owner clears the set-id bits, so such a mode has to be set again.
            let has_set_id = meta.is_file() && meta.mode() & (libc::S_ISUID | libc::S_ISGID) != 0;
            changes.push((path, owner, has_set_id.then_some(meta.mode())));
        }
    }
    for (path, (uid, gid), mode) in changes {
        lchown(&path, Some(uid), Some(gid))?;
        if let Some(mode) = mode {
            fs::set_permissions(&path, fs::Permissions::from_mode(mode))?;
        }
    }
    Ok(())
}

/// Changes the owners in a copy of the layers at the overlay's target to those that the overlay would have shown.
pub fn change_owners_of_copy(overlay: &Overlay) -> io::Result<()> {
    match OwnerMap::of(overlay) {
        Some(owners) => owners.apply_to(&overlay.target),
        None => Ok(()),
    }
}

/// See [`super::Sys::mount_overlay`].
pub(super) fn mount(overlay: &Overlay) -> io::Result<()> {
    let folder = overlay.work.with_file_name(OWNED_LAYERS);
    let Some(owners) = OwnerMap::of(overlay) else {
        let links = link_layers(overlay, &folder)?;
        return mount_layers(overlay, &links, options_of(overlay));
    };
    // The overlay's `/` has the owner of the upper folder.
    chown(&overlay.upper, Some(owners.top.0), Some(owners.top.1))?;
    mount_on_mapped_layers(overlay, &folder, &owners).or_else(|_| mount_on_changed_layers(overlay, &folder, &owners))
}

/// Makes a folder in `folder` with a link to each lower layer, for [`mount_layers`], and returns it.
fn link_layers(overlay: &Overlay, folder: &Path) -> io::Result<PathBuf> {
    let links = folder.join("links");
    fs::create_dir_all(&links)?;
    for (index, layer) in overlay.lower.iter().enumerate() {
        symlink(overlay.layers.join(layer), links.join(index.to_string()))?;
    }
    Ok(links)
}

fn mount_on_mapped_layers(overlay: &Overlay, folder: &Path, owners: &OwnerMap) -> io::Result<()> {
    let result =
        bind_mapped_layers(overlay, folder, owners).and_then(|()| mount_layers(overlay, folder, options_of(overlay)));
    // The overlay keeps its own references to the layers. Their mounts must go, because removing the job's folder would
    // remove the store's files through them.
    for index in 0..overlay.lower.len() {
        detach(&folder.join(index.to_string()));
    }
    result
}

fn bind_mapped_layers(overlay: &Overlay, folder: &Path, owners: &OwnerMap) -> io::Result<()> {
    let user_namespace = raw::new_namespaces(&owners.maps, NetworkNamespace::Inherited)?.user;
    for (index, layer) in overlay.lower.iter().enumerate() {
        let mount_point = folder.join(index.to_string());
        fs::create_dir_all(&mount_point)?;
        raw::mount_mapped(&overlay.layers.join(layer), &mount_point, &user_namespace)?;
    }
    Ok(())
}

/// Mounts the overlay on a second one, in which the owners of the layers' files have been changed.
fn mount_on_changed_layers(overlay: &Overlay, folder: &Path, owners: &OwnerMap) -> io::Result<()> {
    let changed = folder.join("changed");
    let inner = Overlay {
        upper: changed.join("upper"),
        work: changed.join("work"),
        target: changed.join("0"),
        ..overlay.clone()
    };
    for path in [&inner.upper, &inner.work, &inner.target] {
        fs::create_dir_all(path)?;
    }
    mount_layers(&inner, &link_layers(overlay, folder)?, ATTRIBUTES_ONLY)?;
    let outer = Overlay { lower: vec![String::new()], ..overlay.clone() };
    let result = owners.apply_to(&inner.target).and_then(|()| mount_layers(&outer, &changed, options_of(overlay)));
    detach(&inner.target);
    result
}

fn detach(mount_point: &Path) {
    // Nothing is mounted there if an earlier step has failed.
    umount2(mount_point, MntFlags::MNT_DETACH | MntFlags::UMOUNT_NOFOLLOW).log_err();
}

/// Mounts an overlay whose lower layers are in `folder` under the names 0, 1, 2 and so on. With such names, even
/// [`LAYERS_MAX`] layers fit into the one page that the kernel allows for the options.
fn mount_layers(overlay: &Overlay, folder: &Path, more_options: &str) -> io::Result<()> {
    let lower: Vec<String> = (0..overlay.lower.len()).map(|index| index.to_string()).collect();
    let upper = escape(&overlay.upper);
    let work = escape(&overlay.work);
    // With `xino`, all files have one device number although the layers are on several file systems.
    let options = format!("lowerdir={},upperdir={upper},workdir={work},xino=on,{more_options}", lower.join(":"));
    // The kernel resolves the relative names from the working directory.
    std::env::set_current_dir(folder)?;
    let result =
        nix::mount::mount(Some("overlay"), &overlay.target, Some("overlay"), MsFlags::empty(), Some(options.as_str()));
    std::env::set_current_dir("/")?;
    Ok(result?)
}

/// Mounts `folder` at `target` as the only files of an overlay, which lists them in the order of the layer `names`.
///
/// A folder in it can still be renamed. Nothing is flushed, not even the whole disk at the unmount.
pub fn mount_on_names(folder: &Path, names: &Path, target: &Path) -> io::Result<()> {
    let work = work_folder_beside(folder);
    fs::create_dir(&work)?;
    let [names, folder, work] = [names, folder, &work].map(escape);
    let options =
        format!("lowerdir={names},upperdir={folder},workdir={work},redirect_dir=on,index=off,xino=on,volatile");
    Ok(nix::mount::mount(Some("overlay"), target, Some("overlay"), MsFlags::empty(), Some(options.as_str()))?)
}

pub fn work_folder_beside(folder: &Path) -> PathBuf {
    folder.with_extension("work")
}

/// Escapes the characters that overlayfs takes for separators in its options.
pub(super) fn escape(path: &Path) -> String {
    let mut out = String::new();
    for character in path.to_string_lossy().chars() {
        if matches!(character, ',' | ':' | '\\') {
            out.push('\\');
        }
        out.push(character);
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::slot::Slot;
    use crate::{Linux, Sys};

    const FIRST: u32 = 1 << 30;

    fn overlay_in(folder: &Path, layers: usize) -> Overlay {
        Overlay {
            layers: folder.join("store"),
            lower: (0..layers).map(|index| format!("{index:032}")).collect(),
            upper: folder.join("job/upper"),
            work: folder.join("job/work"),
            target: folder.join("job/root"),
            owner: None,
            image_user: (0, 0),
            slot: None,
        }
    }

    fn make_folders(overlay: &Overlay) {
        for layer in &overlay.lower {
            fs::create_dir_all(overlay.layers.join(layer)).unwrap();
        }
        for folder in [&overlay.upper, &overlay.work, &overlay.target] {
            fs::create_dir_all(folder).unwrap();
        }
    }

    /// Runs `action` in a thread with its own mounts and working directory.
    fn with_own_mounts(action: impl FnOnce() + Send) {
        std::thread::scope(|scope| {
            scope.spawn(|| {
                Linux.private_mounts().unwrap();
                action();
            });
        });
    }

    #[test]
    fn the_images_user_and_the_jobs_change_places() {
        const LARGE: u32 = 1_500_000_000;
        // The job's uid, the image's, whether the job is sealed → the ids that 0, 33 and 1000 get on the machine.
        let rows = [
            (7001, 0, false, [7001, 33, 1000]),
            (1000, 0, false, [1000, 33, 0]),
            (1000, 1000, false, [0, 33, 1000]),
            (LARGE, 1000, false, [0, 33, LARGE]),
            (7001, 0, true, [FIRST + 7001, FIRST + 33, FIRST + 1000]),
            (33, 1000, true, [FIRST, FIRST + 1000, FIRST + 33]),
            (LARGE, 0, true, [FIRST + 65_535, FIRST + 33, FIRST + 1000]),
        ];
        for (uid, image_uid, is_sealed, expected) in rows {
            let overlay = Overlay {
                owner: Some((uid, 5)),
                image_user: (image_uid, 5),
                slot: is_sealed.then_some(Slot { first: FIRST, uid, gid: 5 }),
                ..overlay_in(Path::new("/"), 0)
            };
            let maps = OwnerMap::of(&overlay).unwrap().maps;
            assert_eq!([0, 33, 1000].map(|id| translate(&maps[0], id).unwrap()), expected, "{uid} {image_uid}");
            raw::new_namespaces(&maps, NetworkNamespace::Inherited).expect("the kernel accepts the maps");
        }
    }

    #[test]
    fn as_many_layers_as_the_kernel_allows_fit_into_the_options() {
        for owner in [None, Some((7001, 7001))] {
            let temp = tempfile::tempdir().unwrap();
            let overlay = Overlay { owner, ..overlay_in(temp.path(), LAYERS_MAX) };
            make_folders(&overlay);
            fs::write(overlay.layers.join(&overlay.lower[LAYERS_MAX - 1]).join("lowest"), "old").unwrap();
            with_own_mounts(|| {
                mount(&overlay).unwrap();
                assert_eq!(fs::read_to_string(overlay.target.join("lowest")).unwrap(), "old");
                fs::write(overlay.target.join("written"), "new").unwrap();
                detach(&overlay.target);
            });
            assert_eq!(fs::read_to_string(overlay.upper.join("written")).unwrap(), "new");
        }
    }

    #[test]
    fn without_mapped_mounts_owners_change_and_no_content_is_copied() {
        let temp = tempfile::tempdir().unwrap();
        let overlay = Overlay { owner: Some((7001, 7002)), ..overlay_in(temp.path(), 2) };
        make_folders(&overlay);
        let program = overlay.layers.join(&overlay.lower[1]).join("program");
        let content = vec![1; 1 << 20];
        fs::write(&program, &content).unwrap();
        fs::set_permissions(&program, fs::Permissions::from_mode(0o4700)).unwrap();
        fs::hard_link(&program, program.with_file_name("again")).unwrap();
        let stored = fs::metadata(&program).unwrap();

        let folder = overlay.upper.with_file_name(OWNED_LAYERS);
        with_own_mounts(|| {
            mount_on_changed_layers(&overlay, &folder, &OwnerMap::of(&overlay).unwrap()).unwrap();
            for name in ["program", "again"] {
                let seen = fs::metadata(overlay.target.join(name)).unwrap();
                assert_eq!((seen.uid(), seen.gid(), seen.mode()), (7001, 7002, stored.mode()));
                assert_eq!(seen.modified().unwrap(), stored.modified().unwrap());
            }
            fs::set_permissions(overlay.target.join("program"), fs::Permissions::from_mode(0o600)).unwrap();
            detach(&overlay.target);
        });

        assert!(fs::metadata(folder.join("changed/upper/program")).unwrap().blocks() < 64);
        assert!(fs::read(overlay.upper.join("program")).unwrap() == content, "a checkpoint needs the whole file");
        let after = fs::metadata(&program).unwrap();
        assert_eq!((after.uid(), after.mode()), (0, stored.mode()), "the shared layer has changed");
    }
}
