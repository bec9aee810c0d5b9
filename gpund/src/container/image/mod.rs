//! Builds root file systems from images: the depot's, local OCI layouts, and tar, SquashFS and SIF files.
//!
//! The work has two phases. [`unpack_for`] brings the layers into the node's cache, [`gpund_store::image`]. [`root`]
//! then mounts them with overlayfs, under a writable folder of the job.
//!
//! An image is made for root or for its `USER`, and a job runs as its own user. So the mount shows the files of the
//! image's user as the job's. The job gains nothing on the machine by that: what it changes is copied to its own
//! folder, which no user can enter, and no program in a container can gain rights from a file.

mod first_image;

use std::collections::BTreeSet;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use gpun_core::cuda::CudaVersion;
use gpun_core::savable::WHY_REMAPPED_ROOT;
use gpund_store::image::layer_store::{LayerStore, layer_name};
use gpund_store::image::order::ImageOrder;
pub use gpund_store::image::{IMAGE_PERCENT, collect, compression, environment, fetch, manifest, squashfs, store};

pub(crate) use self::first_image::may_outlive_its_path;
use self::manifest::Image;
use super::home::SPARE_HOME;
use super::hostroot::Bind;
use super::{accounts, data, hosts, image_files, order, sealed};
use crate::launch::error::{PrepareError, on_node};
use crate::launch::folder::JobDir;
use crate::launch::gpus::GpuKind;
use crate::launch::spec::{ImageRoot, LaunchSpec, Root, Stdio};
use crate::sys::identity::Identity;
use crate::sys::layer::is_disk_fault;
use crate::sys::overlay::{LAYERS_MAX, change_owners_of_copy};
use crate::sys::text::RawText;
use crate::sys::{FileKind, Overlay, Sys, behind_links, ensure_dir, ignore_not_found};

/// An image that is mounted as a job's root file system, with the settings of the job that depend on it.
#[derive(Debug)]
pub struct MountedImage {
    /// The mount point on the host.
    pub rootfs: PathBuf,
    /// The binds that have yet to be mounted in it.
    pub binds: Vec<Bind>,
    /// The arguments that precede the script. Empty unless the job asks for the image's entrypoint.
    pub entrypoint: Vec<RawText>,
    pub env: Vec<RawText>,
    pub work_dir: RawText,
    /// The standard streams, by their paths in the container.
    pub stdio: Stdio,
}

/// Returns true if the image can be mounted now. Otherwise [`unpack_for`] has to run first.
pub(crate) fn is_unpacked(sys: &dyn Sys, dir: &JobDir, spec: &LaunchSpec, wanted: &ImageRoot) -> bool {
    let found = LayerStore::new(sys, spec).find_unpacked(&job_record(dir), wanted);
    matches!(found, Ok(Some(image)) if ImageOrder::of(&spec.share, &image).hold(sys))
}

/// Resolves a launch's image, and fetches the layers and the data folders that the store lacks.
///
/// This may take long and reads untrusted data, so it runs in a process of its own. That process may be killed at any
/// time: [`remove_remains`] cleans up after it.
pub fn unpack_for(sys: &dyn Sys, dir: &JobDir, spec: &LaunchSpec) -> Result<(), PrepareError> {
    let Root::Image(wanted) = &spec.root else { return Ok(()) };
    let image = fetch::fetch_for_job(spec, wanted)?;
    let bundle = dir.bundle();
    ensure_dir(sys, &bundle, 0o755, None).map_err(on_node("cannot create", &bundle))?;
    let record = job_record(dir);
    let text = serde_json::to_vec(&image).unwrap_or_default();
    sys.create(&record, &text, 0o600, None).map_err(on_node("cannot write", &record))?;
    match ImageOrder::of(&spec.share, &image).provide() {
        Err(error) if !is_disk_fault(&error) => {
            order::note_failure(sys, dir, &format!("cannot sort the image's names ({error})"))
        }
        provided => provided,
    }
    .map_err(on_node("cannot sort the names of", &wanted.path))?;
    gpund_store::data::fetch_for_job(spec)
}

/// Removes the unfinished layer that an interrupted [`unpack_for`] has left.
pub(crate) fn remove_remains(sys: &dyn Sys, spec: &LaunchSpec) -> io::Result<()> {
    let store = LayerStore::new(sys, spec);
    sys.remove_tree(&store.unfinished_layer())?;
    ignore_not_found(sys.remove_file(&store.unfinished_use_file()))
}

/// Returns the file in which [`unpack_for`] records the job's [`Image`].
fn job_record(dir: &JobDir) -> PathBuf {
    dir.bundle().join("image.json")
}

/// Returns the file in which [`root`] records the [`Image`] for steps. The store's record may change while a job runs.
fn mounted_record(dir: &JobDir) -> PathBuf {
    dir.bundle().join("mounted-image.json")
}

/// Returns the file that says that the job runs in a copy of its image instead of an overlay.
fn copy_mark(dir: &JobDir) -> PathBuf {
    dir.bundle().join("image-is-copy")
}

/// Returns true if the job's script and tasks are root only in a user namespace of their own.
pub(crate) fn remaps_root(spec: &LaunchSpec) -> bool {
    matches!(&spec.root, Root::Image(image) if image.remap_root) && spec.user().0 != 0
}

/// Returns the reason if the way in which a job uses its image rules out a checkpoint.
pub(crate) fn why_unsavable(dir: &JobDir, spec: &LaunchSpec) -> Option<&'static str> {
    if matches!(&spec.root, Root::Image(image) if image.remap_root) {
        Some(WHY_REMAPPED_ROOT)
    } else if copy_mark(dir).exists() {
        Some("this node could not mount its image with overlayfs, so its own files cannot be told from the image's")
    } else {
        None
    }
}

/// Mounts an image that is unpacked, and lists the binds for the user's home, names and streams.
pub fn root(sys: &dyn Sys, dir: &JobDir, spec: &LaunchSpec, wanted: &ImageRoot) -> Result<MountedImage, PrepareError> {
    let store = LayerStore::new(sys, spec);
    let image = first_image::choose(sys, dir, spec, wanted, store.find_unpacked(&job_record(dir), wanted)?)?;
    if let Some(driver) = driver_to_check(spec, wanted) {
        check_driver(&image.env, &spec.env, driver)?;
    }
    let user = &spec.identity;
    let rootfs = mount_layers(sys, dir, spec, wanted, &store, &image)?;
    let record = mounted_record(dir);
    let text = serde_json::to_vec(&image).unwrap_or_default();
    sys.create(&record, &text, 0o600, None).map_err(on_node("cannot write", &record))?;
    let mut mounted = MountedImage {
        rootfs,
        binds: Vec::new(),
        entrypoint: Vec::new(),
        env: merge_env(&spec.env, &image.env, &wanted.env_override),
        work_dir: work_dir(wanted, &image),
        stdio: spec.stdio.clone(),
    };
    if wanted.entrypoint {
        mounted.entrypoint = image.entrypoint.iter().map(|argument| argument.as_str().into()).collect();
    }
    if remaps_root(spec) {
        let_apt_stay_root(spec, &mounted.rootfs).map_err(on_node("cannot write in", &mounted.rootfs))?;
    }
    if let Some(sealed) = &spec.sealed {
        sealed::add_commands_to_path(&mut mounted.env);
        data::environment::activate(spec, &mut mounted.env);
        mounted.binds = sealed::binds(sys, dir, spec, sealed, &mounted.rootfs)?;
        return Ok(mounted);
    }
    if wanted.read_only {
        let home = dir.files().join("home");
        ensure_dir(sys, &home, 0o755, Some((user.uid, user.gid))).map_err(on_node("cannot create", &home))?;
        mounted.binds.push(Bind::plain(&home, Path::new(SPARE_HOME), false));
    }
    if wanted.mount_home
        && let Ok(home) = sys.reach(user.home.as_path(), user)
    {
        mounted.binds.push(Bind::of_user(&home, user.home.as_path(), false));
    }
    mounted.binds.extend(bind_resolver(sys));
    if wanted.remap_root {
        // Such a job never moves, so no later node has to replace the file.
        image_files::add_file(spec, &mounted.rootfs, hosts::HOSTS, hosts::text(sys, spec).as_bytes())?;
    } else {
        mounted.binds.push(hosts::bind(sys, dir, spec)?);
    }
    mounted.binds.extend(accounts::for_image(sys, dir, spec, &mounted.rootfs)?);
    bind_streams(sys, dir, user, &mut mounted.stdio, &mut mounted.binds)?;
    Ok(mounted)
}

/// Merges a step's environment with that of the job's image, as [`root`] does for the script. Returns `None` if the job
/// has no image, or was started by a version that did not record it.
pub(crate) fn step_environment(
    sys: &dyn Sys,
    dir: &JobDir,
    spec: &LaunchSpec,
    of_step: &[RawText],
    override_names: &[String],
) -> Option<Vec<RawText>> {
    let mut image: Image = serde_json::from_slice(&sys.read(&mounted_record(dir)).ok()?).ok()?;
    if !image.env_script.is_empty() {
        let known: Vec<String> = of_step.iter().map(RawText::lossy).collect();
        image.env = environment::evaluate(&image.env_script, &known);
    }
    let mut env = merge_env(of_step, &image.env, override_names);
    if spec.sealed.is_some() {
        sealed::add_commands_to_path(&mut env);
        data::environment::activate(spec, &mut env);
    }
    Some(env)
}

/// Returns the CUDA version of the job's driver, if only the node can tell whether it suits the image. The scheduler
/// knows what a job's image from a registry needs, but not a step's. A restored job has run with this driver before.
fn driver_to_check(spec: &LaunchSpec, wanted: &ImageRoot) -> Option<CudaVersion> {
    let is_from_registry = wanted.in_depot.is_some_and(|image| !image.is_sent);
    let is_of_step = spec.part.is_some();
    if (is_from_registry && !is_of_step) || spec.resume.is_some() {
        return None;
    }
    let found = &spec.gpus.as_ref()?.found;
    if found.units.iter().all(|unit| unit.sort == GpuKind::Amd) { None } else { found.cuda_version() }
}

/// Fails if the driver is too old for the image, unless the job turns that check off. The error is a shortage, so that
/// the job tries its other nodes.
fn check_driver(image_env: &[String], job_env: &[RawText], driver: CudaVersion) -> Result<(), PrepareError> {
    let mut env = image_env.to_vec();
    env.extend(job_env.iter().map(RawText::lossy).filter(|entry| entry.starts_with("NVIDIA_DISABLE_REQUIRE=")));
    match CudaVersion::required_by(&env) {
        Some(required) if driver < required.oldest_driver() => Err(PrepareError::shortage(format!(
            "the image needs CUDA {required}, but the driver supports only {driver}; choose another image, or export \
             NVIDIA_DISABLE_REQUIRE=1 to the job to run it anyway"
        ))),
        _ => Ok(()),
    }
}

fn work_dir(wanted: &ImageRoot, image: &Image) -> RawText {
    match &wanted.work_dir {
        Some(requested) => requested.clone(),
        None => Path::new("/").join(&image.work_dir).as_path().into(),
    }
}

/// Merges two environments as Pyxis does. If both set a variable, the image's value wins, unless the variable is in
/// `override_names`.
fn merge_env(job: &[RawText], image: &[String], override_names: &[String]) -> Vec<RawText> {
    let mut from_image: Vec<RawText> = Vec::new();
    for entry in image {
        let name = variable_name(entry.as_bytes());
        let is_overridden = override_names.iter().any(|listed| listed.as_bytes() == name) && sets_variable(job, name);
        if !is_overridden {
            from_image.push(entry.as_str().into());
        }
    }
    let mut env: Vec<RawText> =
        job.iter().filter(|entry| !sets_variable(&from_image, variable_name(entry.as_bytes()))).cloned().collect();
    env.extend(from_image);
    env
}

fn variable_name(entry: &[u8]) -> &[u8] {
    entry.split(|&byte| byte == b'=').next().unwrap_or_default()
}

fn sets_variable(env: &[RawText], name: &[u8]) -> bool {
    env.iter().any(|entry| variable_name(entry.as_bytes()) == name)
}

/// Mounts an overlay of all layers with the job's own folder on top, and returns its path. If the kernel refuses, a
/// plain job that starts from its beginning gets a copy of the layers instead.
fn mount_layers(
    sys: &dyn Sys,
    dir: &JobDir,
    spec: &LaunchSpec,
    wanted: &ImageRoot,
    store: &LayerStore<'_>,
    image: &Image,
) -> Result<PathBuf, PrepareError> {
    let rootfs = dir.bundle().join("rootfs");
    let upper = dir.files().join(gpun_depot::attempt::IMAGE_LAYER);
    let layers = store.layers_folder();
    let lower = topmost_first(image.layers.iter().map(|layer| layer_name(&layer.diff_id)));
    if lower.len() > LAYERS_MAX && spec.sealed.is_some() {
        let why = format!("the image has {} layers, and Linux allows {LAYERS_MAX}; build it with fewer", lower.len());
        return Err(PrepareError::request(why));
    }
    let setting = if wanted.remap_root { "" } else { image.user.as_deref().unwrap_or_default() };
    let image_user = accounts::image_user_ids(setting, |file| {
        lower.iter().find_map(|layer| sys.read_in_root(&layers.join(layer), file).ok()).unwrap_or_default()
    });
    let overlay = Overlay {
        layers,
        lower,
        owner: owns_image(spec, &upper).then(|| spec.user()),
        image_user,
        upper,
        work: dir.files().join("work"),
        target: rootfs.clone(),
        slot: spec.slot(),
    };
    for folder in [&overlay.target, &overlay.upper, &overlay.work] {
        ensure_dir(sys, folder, 0o755, None).map_err(on_node("cannot create", folder))?;
    }
    if let Err(error) = mount_in_order(sys, dir, overlay.clone(), &ImageOrder::of(&spec.share, image)) {
        // A copy would lack the files that a restored job has brought in its upper folder.
        if spec.sealed.is_some() || spec.resume.is_some() {
            return Err(on_node("cannot mount the image at", &rootfs)(error));
        }
        copy_layers(sys, dir, &overlay).map_err(on_node("cannot copy the image to", &rootfs))?;
    }
    open_temporary_folders(sys, &rootfs).map_err(on_node("cannot create /tmp and /var/tmp in", &rootfs))?;
    Ok(rootfs)
}

fn mount_in_order(sys: &dyn Sys, dir: &JobDir, mut overlay: Overlay, order: &ImageOrder) -> io::Result<()> {
    if !order.hold(sys) {
        order::note_failure(sys, dir, "has no sorted names for the image")?;
        return sys.mount_overlay(&overlay);
    }
    if let Some(merged) = order.merged_layer() {
        overlay.lower = vec![merged.to_string_lossy().into_owned()];
    }
    order::mount_sorted(sys, dir, overlay, &order.names())
}

/// Returns true if the job's user gets the files of the image's user. Root needs none. A job that an earlier version
/// has saved keeps the owners that it had, and is recognised by an upper folder that is not its user's.
fn owns_image(spec: &LaunchSpec, upper: &Path) -> bool {
    if spec.user().0 == 0 {
        return false;
    }
    spec.resume.is_none() || upper.metadata().is_ok_and(|upper| upper.uid() == spec.identity.uid)
}

fn copy_layers(sys: &dyn Sys, dir: &JobDir, overlay: &Overlay) -> io::Result<()> {
    sys.create(&copy_mark(dir), b"", 0o600, None)?;
    for layer in overlay.lower.iter().rev() {
        sys.copy_layer(&overlay.layers.join(layer), &overlay.target)?;
    }
    change_owners_of_copy(overlay)
}

/// Lets every user write to `/tmp` and `/var/tmp`, whatever their mode in the image. Links are left alone, because
/// they would lead to the node's files here.
fn open_temporary_folders(sys: &dyn Sys, rootfs: &Path) -> io::Result<()> {
    let var = rootfs.join("var");
    if sys.kind(&var).is_err() {
        sys.make_dir(&var, 0o755, None)?;
    }
    let mut folders = vec![rootfs.join("tmp")];
    if sys.kind(&var)? == FileKind::Dir {
        folders.push(var.join("tmp"));
    }
    for folder in folders {
        match sys.kind(&folder) {
            Ok(FileKind::Dir) => sys.set_mode(&folder, 0o1777)?,
            Ok(FileKind::Link(_) | FileKind::File) => {}
            Err(_) => sys.make_dir(&folder, 0o1777, None)?,
        }
    }
    Ok(())
}

/// Reverses the layers and keeps each only at its topmost position. overlayfs refuses a folder that is named twice, and
/// the lower copy would be hidden anyway.
fn topmost_first(layers: impl DoubleEndedIterator<Item = String>) -> Vec<String> {
    let mut seen = BTreeSet::new();
    layers.rev().filter(|name| seen.insert(name.clone())).collect()
}

/// Returns the bind with which the job uses the node's name servers.
fn bind_resolver(sys: &dyn Sys) -> Option<Bind> {
    // resolv.conf is often a link, so its destination is bound.
    let resolver = Path::new(hosts::RESOLVER);
    let real = behind_links(sys, resolver);
    matches!(sys.kind(&real), Ok(FileKind::File)).then(|| Bind::plain(&real, resolver, true))
}

/// Keeps the image's apt from changing to a user of its own for downloads. It would notice that it is still root.
fn let_apt_stay_root(spec: &LaunchSpec, rootfs: &Path) -> io::Result<()> {
    let files = image_files::ImageFiles::open(rootfs, (spec.identity.uid, spec.identity.gid))?;
    for downloads in ["/var/lib/apt/lists/partial", "/var/cache/apt/archives/partial"] {
        files.hand_over(Path::new(downloads))?;
    }
    let settings = Path::new("/etc/apt/apt.conf.d");
    if files.has_folder(settings) {
        files.put_file(&settings.join("99gpunion"), b"APT::Sandbox::User \"root\";\n")?;
    }
    Ok(())
}

/// Binds the folders of the standard streams below `/.gpun`, where they hide nothing of the image, and changes `stdio`
/// to the paths in the container.
fn bind_streams(
    sys: &dyn Sys,
    dir: &JobDir,
    user: &Identity,
    stdio: &mut Stdio,
    binds: &mut Vec<Bind>,
) -> Result<(), PrepareError> {
    let has_one_output = stdio.stderr == stdio.stdout;
    for (name, stream) in [("in", &mut stdio.stdin), ("out", &mut stdio.stdout), ("err", &mut stdio.stderr)] {
        let named = stream.as_path();
        if !named.is_absolute() || named.starts_with("/dev") {
            continue;
        }
        // The nearest folder that exists is bound, unless it is `/`. Missing ones below it are made from inside.
        let nearest = named.ancestors().skip(1).find_map(|folder| Some((folder, sys.reach(folder, user).ok()?)));
        let Some((folder, real_folder)) = nearest else { continue };
        if real_folder.parent().is_none() {
            continue;
        }
        let Ok(relative) = named.strip_prefix(folder) else { continue };
        let mount_point = dir.run().join(name);
        ensure_dir(sys, &mount_point, 0o755, None).map_err(on_node("cannot create", &mount_point))?;
        let target = Path::new(gpun_init::RUN_DIR).join(name);
        binds.push(Bind::of_user(&real_folder, &target, false));
        *stream = target.join(relative).as_path().into();
    }
    // Process 1 opens the file only once if both paths are equal. Two opens would overwrite each other's output.
    if has_one_output {
        stdio.stderr = stdio.stdout.clone();
    }
    Ok(())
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
    fn a_driver_that_is_too_old_for_the_image_is_a_shortage() {
        // The image's need, and a variable of the job → whether it starts with a driver for CUDA 12.4.
        let rows = [
            ("cuda>=13.0", "A=1", false),
            ("cuda>=13.0", "NVIDIA_DISABLE_REQUIRE=1", true),
            ("cuda>=12.8", "A=1", true),
            ("", "NVIDIA_REQUIRE_CUDA=cuda>=13.0", true),
        ];
        for (need, of_job, starts) in rows {
            let image_env = [format!("NVIDIA_REQUIRE_CUDA={need}")];
            let checked = check_driver(&image_env, &[of_job.into()], CudaVersion::from_driver_number(12_040));
            assert_eq!(checked.is_ok(), starts, "{need} {of_job}");
            assert!(checked.err().is_none_or(|error| error.kind == gpun_node::phase::ExitKind::Shortage));
        }
    }

    #[test]
    fn a_restored_job_keeps_the_owners_that_it_had() {
        // The job's uid, and the owner of the upper folder that it has brought → whether it gets the image's files.
        let rows = [(7001, None, true), (7001, Some(7001), true), (7001, Some(0), false), (0, None, false)];
        for (uid, restored_owner, expected) in rows {
            let upper = tempfile::tempdir().unwrap();
            std::os::unix::fs::chown(upper.path(), restored_owner, None).unwrap();
            let mut spec = crate::container::tests::spec();
            spec.identity.uid = uid;
            spec.resume = restored_owner.map(|_| String::new());
            assert_eq!(owns_image(&spec, upper.path()), expected, "{uid} {restored_owner:?}");
        }
    }

    #[test]
    fn a_job_in_a_copy_of_its_image_is_never_saved() {
        let temp = tempfile::tempdir().unwrap();
        let dir = JobDir::new(temp.path());
        let spec = crate::container::tests::spec();
        let overlay = Overlay {
            layers: temp.path().to_owned(),
            lower: vec!["layer".to_owned()],
            upper: PathBuf::new(),
            work: PathBuf::new(),
            target: dir.bundle().join("rootfs"),
            owner: Some((7001, 7001)),
            image_user: (0, 0),
            slot: None,
        };
        std::fs::create_dir_all(&overlay.target).unwrap();
        std::fs::create_dir_all(temp.path().join("layer/opt")).unwrap();
        assert_eq!(why_unsavable(&dir, &spec), None);

        copy_layers(&crate::sys::Linux, &dir, &overlay).unwrap();
        assert_eq!(overlay.target.join("opt").metadata().unwrap().uid(), 7001);
        assert!(why_unsavable(&dir, &spec).unwrap().contains("overlayfs"));
    }

    #[test]
    fn a_layer_that_comes_twice_is_mounted_once() {
        let layers = ["base", "empty", "app", "empty"].map(str::to_owned);
        assert_eq!(topmost_first(layers.into_iter()), ["empty", "app", "base"]);
    }
}
