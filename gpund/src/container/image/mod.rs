//! Root file systems from images: the depot's, local OCI layouts and tar files, verified by digest, their layers unpacked once into a
//! store that all jobs of the node share, and put together with overlayfs.

pub mod collect;
pub mod compression;
pub mod manifest;
mod source;

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, BufReader, Read};
use std::path::{Path, PathBuf};

use sha2::{Digest, Sha256};

use self::compression::Compression;
use self::manifest::{Image, Layer};
use self::source::{Source, corrupt};
use super::hostroot::Bind;
use super::{accounts, hosts, sealed};
use crate::launch::error::{PrepareError, on_node};
use crate::launch::folder::JobDir;
use crate::launch::spec::{ImageRoot, LaunchSpec, Root, Stdio};
use crate::sys::budget::{BadImage, Budget};
use crate::sys::identity::Identity;
use crate::sys::text::{RawText, to_hex};
use crate::sys::{Kind, Overlay, Sys, behind_links, ensure_dir, ensure_dirs, gone_is_fine};

/// A root file system made from an image, mounted.
#[derive(Debug)]
pub struct ImageRooted {
    /// Its folder on the host.
    pub rootfs: PathBuf,
    /// What is bound into it.
    pub binds: Vec<Bind>,
    /// What stands before the script when the entrypoint is wanted.
    pub entrypoint: Vec<RawText>,
    /// The script's environment.
    pub env: Vec<RawText>,
    /// Where the script starts.
    pub work_dir: RawText,
    /// The standard streams as seen inside.
    pub stdio: Stdio,
}

/// The share of the disk's free room that an image may take, in percent, if gpund.toml does not say.
pub const IMAGE_PERCENT: u32 = 50;

/// Where unpacked images are kept, in the node's folder for what jobs share.
pub fn store(share: &Path) -> PathBuf {
    share.join("images")
}

/// Whether the image can be mounted as it is; else [`unpack_for`] has to run first.
pub fn is_unpacked(sys: &dyn Sys, dir: &JobDir, spec: &LaunchSpec, wanted: &ImageRoot) -> bool {
    matches!(Store::new(sys, spec).found(dir, wanted), Ok(Some(_)))
}

/// Finds a launch's image and unpacks what the store lacks of it. It may take long and read what a stranger made, so it has a
/// process of its own, which can be killed at any time: [`remove_remains`] removes what it left.
pub fn unpack_for(sys: &dyn Sys, dir: &JobDir, spec: &LaunchSpec) -> Result<(), PrepareError> {
    let Root::Image(wanted) = &spec.root else { return Ok(()) };
    let store = Store::new(sys, spec);
    for folder in [store.layers(), store.path.join("refs")] {
        ensure_dirs(sys, &folder).map_err(on_node("cannot make", &folder))?;
    }
    let percent = spec.limits.image_percent.unwrap_or(IMAGE_PERCENT);
    let budget = Budget::share_of(&store.path, percent).map_err(on_node("cannot look at the disk of", &store.path))?;
    let bundle = dir.bundle();
    ensure_dir(sys, &bundle, 0o755, None).map_err(on_node("cannot make", &bundle))?;
    let sent = sent_copy(dir);
    let image = store.find(wanted, &sent, &budget)?;
    sys.remove_tree(&sent).map_err(on_node("cannot remove", &sent))?;
    // This job has its image either way, and the next one tries again.
    let _ = spec.limits.image_cache.map(|most| collect::shrink(&store.path, most));
    let note = found_file(dir);
    let text = serde_json::to_vec(&image).unwrap_or_default();
    sys.create(&note, &text, 0o600, None).map_err(on_node("cannot write", &note))
}

/// Returns where a sent image is stored while it is unpacked. That is before its job starts.
pub(crate) fn sent_copy(dir: &JobDir) -> PathBuf {
    dir.bundle().join("sent")
}

/// Removes what [`unpack_for`] left half done.
pub fn remove_remains(sys: &dyn Sys, spec: &LaunchSpec) -> io::Result<()> {
    let store = Store::new(sys, spec);
    sys.remove_tree(&store.new_layer())?;
    gone_is_fine(sys.remove_file(&store.new_layer_used()))
}

/// Which image [`unpack_for`] found.
fn found_file(dir: &JobDir) -> PathBuf {
    dir.bundle().join("image.json")
}

/// Makes it: mounts the image, which is unpacked, and adds what a user needs to feel at home.
pub fn root(sys: &dyn Sys, dir: &JobDir, spec: &LaunchSpec, wanted: &ImageRoot) -> Result<ImageRooted, PrepareError> {
    let store = Store::new(sys, spec);
    let gone = || PrepareError::node(format!("the image {} was removed while the job started", wanted.path.display()));
    let image = store.found(dir, wanted)?.ok_or_else(gone)?;
    let who = &spec.identity;
    let owner = (wanted.remap_root && who.uid != 0).then_some((who.uid, who.gid));
    let rootfs = put_together(sys, dir, &store, &image, owner)?;
    let mut env = merge_env(&spec.env, &image.env, &wanted.env_override);
    let (binds, stdio) = match &spec.sealed {
        Some(own) => {
            sealed::announce(&mut env);
            (sealed::binds(sys, dir, spec, own, &rootfs)?, spec.stdio.clone())
        }
        None => {
            let home = wanted.mount_home.then(|| sys.reach(who.home.as_path(), who).ok()).flatten();
            let mut binds = Vec::from_iter(home.map(|home| Bind::of_user(&home, who.home.as_path(), false)));
            bind_network_files(sys, dir, spec, &mut binds)?;
            binds.extend(accounts::for_image(sys, dir, who, &rootfs)?);
            let stdio = bind_streams(sys, dir, spec, &mut binds)?;
            (binds, stdio)
        }
    };
    Ok(ImageRooted {
        rootfs,
        binds,
        entrypoint: if wanted.entrypoint { texts(&image.entrypoint) } else { Vec::new() },
        env,
        work_dir: wanted.work_dir.clone().unwrap_or_else(|| match image.work_dir.as_str() {
            "" => "/".into(),
            dir => dir.into(),
        }),
        stdio,
    })
}

fn texts(list: &[String]) -> Vec<RawText> {
    list.iter().map(|s| s.as_str().into()).collect()
}

/// As Pyxis does: the job's environment, but where both name a variable the image's value wins, except for the names in
/// `override_names`.
fn merge_env(job: &[RawText], image: &[String], override_names: &[String]) -> Vec<RawText> {
    let name = |text: &[u8]| text.split(|&b| b == b'=').next().unwrap_or_default().to_vec();
    let job_has = |n: &[u8]| job.iter().any(|v| name(v.as_bytes()) == n);
    let overrides = |n: &[u8]| override_names.iter().any(|o| o.as_bytes() == n) && job_has(n);
    let from_image: Vec<&String> = image.iter().filter(|v| !overrides(&name(v.as_bytes()))).collect();
    let image_has = |n: &[u8]| from_image.iter().any(|v| name(v.as_bytes()) == n);
    let mut env: Vec<RawText> = job.iter().filter(|v| !image_has(&name(v.as_bytes()))).cloned().collect();
    env.extend(from_image.into_iter().map(|v| v.as_str().into()));
    env
}

/// The overlay of all layers with the job's own folder on top; a copy where the kernel refuses overlays.
fn put_together(
    sys: &dyn Sys,
    dir: &JobDir,
    store: &Store<'_>,
    image: &Image,
    owner: Option<(u32, u32)>,
) -> Result<PathBuf, PrepareError> {
    let rootfs = dir.bundle().join("rootfs");
    let overlay = Overlay {
        layers: store.layers(),
        lower: topmost_first(image.layers.iter().map(|l| layer_name(&l.diff_id))),
        upper: dir.path().join("upper"),
        work: dir.path().join("work"),
        target: rootfs.clone(),
        owner,
        slot: store.spec.slot(),
    };
    for folder in [&overlay.target, &overlay.upper, &overlay.work] {
        ensure_dir(sys, folder, 0o755, None).map_err(on_node("cannot make", folder))?;
    }
    if let Err(error) = sys.mount_overlay(&overlay) {
        if overlay.slot.is_some() {
            return Err(on_node("cannot mount the image at", &rootfs)(error));
        }
        if owner.is_some() {
            let why = format!("the user can't be made root in this image: {error}: leave out --container-remap-root");
            return Err(PrepareError::request(why));
        }
        for layer in overlay.lower.iter().rev() {
            sys.copy_layer(&overlay.layers.join(layer), &rootfs)
                .map_err(on_node("cannot copy the image to", &rootfs))?;
        }
    }
    open_temporary_folders(sys, &rootfs).map_err(on_node("cannot make /tmp and /var/tmp in", &rootfs))?;
    Ok(rootfs)
}

/// Lets every user write to `/tmp` and `/var/tmp`, whatever the image has there. Links stay as they are, and are not followed: they
/// would lead to the node's files.
fn open_temporary_folders(sys: &dyn Sys, rootfs: &Path) -> io::Result<()> {
    let var = rootfs.join("var");
    if sys.kind(&var).is_err() {
        sys.make_dir(&var, 0o755, None)?;
    }
    let mut folders = vec![rootfs.join("tmp")];
    if sys.kind(&var)? == Kind::Dir {
        folders.push(var.join("tmp"));
    }
    for folder in folders {
        match sys.kind(&folder) {
            Ok(Kind::Dir) => sys.set_mode(&folder, 0o1777)?,
            Ok(Kind::Link(_) | Kind::File) => {}
            Err(_) => sys.make_dir(&folder, 0o1777, None)?,
        }
    }
    Ok(())
}

/// Names each layer once, at its topmost place: overlayfs refuses a folder that is named twice, and the lower copy is hidden.
fn topmost_first(layers: impl DoubleEndedIterator<Item = String>) -> Vec<String> {
    let mut seen = BTreeSet::new();
    layers.rev().filter(|name| seen.insert(name.clone())).collect()
}

/// Names resolve inside as on the node, and those of the job's nodes besides.
fn bind_network_files(
    sys: &dyn Sys,
    dir: &JobDir,
    spec: &LaunchSpec,
    binds: &mut Vec<Bind>,
) -> Result<(), PrepareError> {
    // resolv.conf is often a link; what it leads to is bound.
    let file = Path::new(hosts::RESOLVER);
    let real = behind_links(sys, file);
    if matches!(sys.kind(&real), Ok(Kind::File)) {
        binds.push(Bind::plain(&real, file, true));
    }
    binds.push(hosts::bind(sys, dir, spec)?);
    Ok(())
}

/// The streams' folders appear below `/.gpun`, so that nothing of the image is hidden by them.
fn bind_streams(sys: &dyn Sys, dir: &JobDir, spec: &LaunchSpec, binds: &mut Vec<Bind>) -> Result<Stdio, PrepareError> {
    let mut stdio = spec.stdio.clone();
    for (name, path) in [("in", &mut stdio.stdin), ("out", &mut stdio.stdout), ("err", &mut stdio.stderr)] {
        let named = path.as_path().to_owned();
        if !named.is_absolute() || named.starts_with("/dev") {
            continue;
        }
        // The nearest folder that is there; missing ones below it are made from inside.
        let parents = named.ancestors().skip(1);
        let found = parents.filter_map(|p| Some((p, sys.reach(p, &spec.identity).ok()?))).next();
        let Some((above, real)) = found.filter(|(_, real)| real.parent().is_some()) else { continue };
        let (Ok(below), at) = (named.strip_prefix(above), dir.run().join(name)) else { continue };
        ensure_dir(sys, &at, 0o755, None).map_err(on_node("cannot make", &at))?;
        let inside = Path::new(gpun_init::RUN_DIR).join(name);
        binds.push(Bind::of_user(&real, &inside, false));
        *path = inside.join(below).as_path().into();
    }
    if spec.stdio.stderr == spec.stdio.stdout {
        stdio.stderr = stdio.stdout.clone();
    }
    Ok(stdio)
}

/// A layer's name in the store: half of its digest, so that 100 of them fit into the kernel's one page of options.
fn layer_name(diff_id: &str) -> String {
    diff_id.trim_start_matches("sha256:").chars().take(32).collect()
}

/// The node's store: `layers/NAME` unpacked layers, `refs/KEY` what an archive was found to be.
struct Store<'a> {
    sys: &'a dyn Sys,
    spec: &'a LaunchSpec,
    path: PathBuf,
    /// Names what this launch unpacks until it is whole.
    launch: String,
}

impl<'a> Store<'a> {
    fn new(sys: &'a dyn Sys, spec: &'a LaunchSpec) -> Self {
        Self { sys, spec, path: store(&spec.share), launch: spec.container_id() }
    }

    /// Where this launch unpacks a layer.
    fn new_layer(&self) -> PathBuf {
        self.layers().join(format!(".{}.new", self.launch))
    }

    /// Held meanwhile, so that no collector takes it for a leftover.
    fn new_layer_used(&self) -> PathBuf {
        collect::use_file(&self.layers(), &self.launch)
    }

    fn layers(&self) -> PathBuf {
        self.path.join("layers")
    }

    /// The image, if it is known and all its layers are in the store; they are held then.
    fn found(&self, dir: &JobDir, wanted: &ImageRoot) -> Result<Option<Image>, PrepareError> {
        let found = found_file(dir);
        if self.sys.kind(&found).is_ok() {
            return self.known(&found);
        }
        self.note_of(wanted).ok().flatten().map_or(Ok(None), |note| self.known(&note))
    }

    /// Where it is noted what the image was found to be; none: it is a folder, which may change at any time.
    fn note_of(&self, wanted: &ImageRoot) -> io::Result<Option<PathBuf>> {
        let key = match wanted.in_depot {
            // For each user: whom the depot refuses an image cannot use what others unpacked from it.
            Some(image) => Some(format!("{}-{}", to_hex(&image.digest), self.spec.user().0)),
            None => {
                // As the user, for the same reason.
                let file = self.sys.open_as(&wanted.path, &self.spec.identity)?;
                file.metadata()?.is_file().then(|| key(&file, wanted)).transpose()?
            }
        };
        Ok(key.map(|key| self.path.join("refs").join(key)))
    }

    /// Finds the image and has all its layers in the store. One that was sent to the depot is put at `sent` meanwhile.
    fn find(&self, wanted: &ImageRoot, sent: &Path, budget: &Budget) -> Result<Image, PrepareError> {
        let say = |e: BadImage| PrepareError::request(format!("the image {}: {e}", wanted.path.display()));
        let unreadable = |e: io::Error| say(BadImage(e.to_string()));
        let known = self.note_of(wanted).map_err(unreadable)?;
        if let Some(image) = known.as_ref().map(|known| self.known(known)).transpose()?.flatten() {
            return Ok(image);
        }
        let root = Identity { uid: 0, ..self.spec.identity.clone() };
        let source = match wanted.in_depot {
            Some(image) if image.is_sent => source::fetch_sent(self.spec, image, sent)
                .and_then(|path| Source::open(self.sys, &root, &path, &self.path, budget)),
            Some(image) => Ok(Source::Depot { spec: self.spec, image, scratch: self.path.clone() }),
            None => Source::open(self.sys, &self.spec.identity, &wanted.path, &self.path, budget),
        };
        let source = source.map_err(unreadable)?;
        let image = source.image(wanted).map_err(say)?;
        for layer in &image.layers {
            self.hold(layer)?;
            self.ensure(&source, layer, wanted, budget)?;
        }
        if let Some(known) = known {
            let text = serde_json::to_vec(&image).unwrap_or_default();
            // Only a saving for the next job.
            let new = known.with_extension(std::process::id().to_string());
            let _ = self.sys.create(&new, &text, 0o600, None).and_then(|()| self.sys.rename(&new, &known));
        }
        Ok(image)
    }

    /// What an archive was found to be, if all its layers are still in the store; they are held then.
    fn known(&self, path: &Path) -> Result<Option<Image>, PrepareError> {
        let note = self.sys.read(path).ok().and_then(|text| serde_json::from_slice::<Image>(&text).ok());
        let Some(image) = note else { return Ok(None) };
        for layer in &image.layers {
            self.hold(layer)?;
        }
        Ok(image.layers.iter().all(|l| self.has(&l.diff_id)).then_some(image))
    }

    /// From here on, and until this process ends, nobody takes the layer away.
    fn hold(&self, layer: &Layer) -> Result<(), PrepareError> {
        let used = collect::use_file(&self.layers(), &layer_name(&layer.diff_id));
        self.sys.hold_layer(&used).map_err(on_node("cannot lock", &used))
    }

    fn has(&self, diff_id: &str) -> bool {
        matches!(self.sys.kind(&self.layers().join(layer_name(diff_id))), Ok(Kind::Dir))
    }

    /// Unpacks a layer that the store lacks. One job does it, others wait for it.
    fn ensure(
        &self,
        source: &Source<'_>,
        layer: &Layer,
        wanted: &ImageRoot,
        budget: &Budget,
    ) -> Result<(), PrepareError> {
        if self.has(&layer.diff_id) {
            return Ok(());
        }
        let name = layer_name(&layer.diff_id);
        let lock_path = self.layers().join(format!(".{name}.lock"));
        let _lock = self.sys.lock_file(&lock_path).map_err(on_node("cannot lock", &lock_path))?;
        if self.has(&layer.diff_id) {
            return Ok(());
        }
        let (new, used) = (self.new_layer(), self.new_layer_used());
        self.sys.hold_layer(&used).map_err(on_node("cannot lock", &used))?;
        let result = self.unpack(source, layer, &new, budget);
        let result = result.map_err(|e| match e.get_ref().and_then(|e| e.downcast_ref::<BadImage>()) {
            Some(bad) => PrepareError::request(format!("the image {}: {bad}", wanted.path.display())),
            None if matches!(e.raw_os_error(), Some(libc::ENOSPC | libc::EDQUOT | libc::EIO)) => {
                on_node("cannot unpack the image into", &new)(e)
            }
            None => {
                PrepareError::request(format!("the image {}: its layer {}: {e}", wanted.path.display(), layer.name))
            }
        });
        let moved = result.and_then(|()| {
            let to = self.layers().join(&name);
            self.sys.rename(&new, &to).map_err(on_node("cannot make", &to))
        });
        if moved.is_err() {
            let _ = self.sys.remove_tree(&new);
        }
        let _ = self.sys.remove_file(&used);
        let _ = self.sys.remove_file(&lock_path);
        moved
    }

    fn unpack(&self, source: &Source<'_>, layer: &Layer, new: &Path, budget: &Budget) -> io::Result<()> {
        self.sys.remove_tree(new)?;
        self.sys.make_dir(new, 0o755, None)?;
        let mut blob = Hashed::new(BufReader::with_capacity(1 << 16, source.blob(&layer.name)?));
        let compression = Compression::of(io::BufRead::fill_buf(&mut blob.inner)?);
        // Read to the end also after an error: a damaged blob is better told by its digest than by what it did to the tar.
        let plain = compression.decoder(BufReader::new(&mut blob))?;
        let (result, diff_id) = self.unpack_hashed(Hashed::new(plain), new, budget);
        // Not read to its end, which may be far.
        budget.check()?;
        io::copy(&mut blob, &mut io::sink())?;
        let mut digests = vec![(layer.blob.as_deref(), blob.digest())];
        if result.is_ok() || compression == Compression::None {
            digests.push((Some(&layer.diff_id), diff_id));
        }
        for (expected, found) in digests {
            if let Some(expected) = expected.filter(|e| *e != found) {
                return Err(io::Error::other(corrupt(&layer.name, expected, &found)));
            }
        }
        result.map_err(|e| broken_stream(e, &layer.name))
    }

    fn unpack_hashed(&self, mut plain: Hashed<impl Read>, new: &Path, budget: &Budget) -> (io::Result<()>, String) {
        let result = self.sys.unpack(&mut plain, new, budget);
        let rest = io::copy(&mut budget.reader(&mut plain), &mut io::sink()).map(drop);
        (result.and(rest), plain.digest())
    }
}

/// Without a digest of the blob itself, a broken stream is all there is to tell a broken file by.
fn broken_stream(e: io::Error, name: &str) -> io::Error {
    match e.kind() {
        io::ErrorKind::InvalidInput | io::ErrorKind::UnexpectedEof => {
            io::Error::other(BadImage(format!("{name} is corrupt: {e}; copy the image again")))
        }
        _ => e,
    }
}

/// Names what an archive was found to be: changes whenever the file or the wish does.
fn key(file: &File, wanted: &ImageRoot) -> io::Result<String> {
    use std::os::unix::fs::MetadataExt;
    let m = file.metadata()?;
    let id =
        (m.dev(), m.ino(), m.size(), m.mtime(), m.mtime_nsec(), m.ctime(), m.ctime_nsec(), &wanted.tag, &wanted.digest);
    Ok(to_hex(&Sha256::digest(format!("{id:?}"))))
}

/// Hashes what is read through it.
struct Hashed<R> {
    inner: R,
    hash: Sha256,
}

impl<R: Read> Hashed<R> {
    fn new(inner: R) -> Self {
        Self { inner, hash: Sha256::new() }
    }

    fn digest(self) -> String {
        format!("sha256:{}", to_hex(&self.hash.finalize()))
    }
}

impl<R: Read> Read for Hashed<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let n = self.inner.read(buffer)?;
        self.hash.update(&buffer[..n]);
        Ok(n)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_images_environment_wins_but_for_named_variables() {
        let job = ["PATH=/job", "A=job", "B=job", "LIST=a=b"].map(RawText::from);
        let image = ["PATH=/image", "A=image", "C=image"].map(str::to_owned);
        let merged = |names: &[&str]| {
            let names: Vec<String> = names.iter().map(|n| (*n).to_owned()).collect();
            let mut env: Vec<String> = merge_env(&job, &image, &names).iter().map(RawText::lossy).collect();
            env.sort();
            env.join(" ")
        };
        assert_eq!(merged(&[]), "A=image B=job C=image LIST=a=b PATH=/image");
        assert_eq!(merged(&["A", "C"]), "A=job B=job C=image LIST=a=b PATH=/image");
    }

    #[test]
    fn a_layer_that_comes_twice_is_mounted_once() {
        let layers = ["base", "empty", "app", "empty"].map(str::to_owned);
        assert_eq!(topmost_first(layers.into_iter()), ["empty", "app", "base"]);
    }
}
