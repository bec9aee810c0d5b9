//! The work with the depot that precedes a submission: pins the job's image, and uploads the folder of a sealed job.
//!
//! A sealed job (`--workspace=sync`) does not see the submitter's file system. It runs on a copy of its working folder,
//! its workspace.

use std::{
    io::{self, IsTerminal},
    path::{Path, PathBuf},
    thread,
    time::{Duration, Instant},
};

use gpun_compat::text::{mount::Mount, printable::printable};
use gpun_depot::{
    client::{Depot, patiently},
    list,
    name::Name,
    outgoing::{self, OutgoingFiles, StayReason},
    send, size,
    walk::{self, ListingPurpose},
};
use gpun_proto::{
    DEPOT_SOCKET,
    core::{
        Digest,
        depot::{PinnedImage, Workspace},
        spec::JobSpec,
    },
    decode,
    pb::{DepotPin, DepotProgress, FileList, depot_ask::Ask},
};

use super::{credentials, image_file, request::CONTROLLER_WAIT};
use crate::{cluster, out::complain};

/// How often the depot is asked about a download.
const DOWNLOAD_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The least time before the first line of progress, and between two such lines.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);

/// The most paths that one message lists.
const LISTED_PATHS_MAX: usize = 5;

/// The most links out of a workspace about which the user is warned.
const LINK_WARNINGS_MAX: usize = 10;

/// Returns the path of the socket through which this machine reaches the depot.
///
/// If several controllers share the cluster's folder, this is the socket of the first one that answers.
pub fn socket() -> PathBuf {
    let dir = cluster::dir();
    let other_controllers = gpun_proto::folders::other_controllers(&dir);
    let first = dir.join(DEPOT_SOCKET);
    if other_controllers.is_empty() || Depot::connect(&first).is_ok() {
        return first;
    }
    for (_, folder) in other_controllers {
        let socket = folder.join(DEPOT_SOCKET);
        if Depot::connect(&socket).is_ok() {
            return socket;
        }
    }
    first
}

/// Runs `action` on a new connection to the depot, and repeats it for a while if the depot may still be starting.
pub fn with_depot<T>(mut action: impl FnMut(&mut Depot) -> io::Result<T>) -> io::Result<T> {
    let timeout = if cluster::dir().exists() { CONTROLLER_WAIT } else { Duration::ZERO };
    patiently(timeout, || action(&mut Depot::connect(&socket())?))
}

/// Prints the progress of a long transfer, if standard error is a terminal.
struct ProgressPrinter<'a> {
    program: &'a str,
    last_printed: Instant,
}

impl<'a> ProgressPrinter<'a> {
    fn new(program: &'a str) -> Self {
        Self { program, last_printed: Instant::now() }
    }

    fn print_if_due(&mut self, text: impl FnOnce() -> String) {
        if self.last_printed.elapsed() >= PROGRESS_INTERVAL && io::stderr().is_terminal() {
            complain(&format!("{}: {}", self.program, text()));
            self.last_printed = Instant::now();
        }
    }
}

/// Returns whether an image is named by a path on this machine, rather than by its name in a registry.
fn is_local_image(image: &str) -> bool {
    image.starts_with(['/', '.']) || Path::new(image).is_file() || Path::new(image).join("index.json").is_file()
}

/// Resolves the name of the job's image to a digest, so that the job gets the same image whenever it starts.
///
/// A local image is only checked and given an absolute path, unless the job is sealed: then it is uploaded.
pub fn pin(program: &str, spec: &mut JobSpec) -> io::Result<()> {
    if spec.image.is_some() {
        return Ok(());
    }
    let is_sealed = spec.is_sealed();
    let Some(image) = &mut spec.container_image else { return Ok(()) };
    let pinned = if is_local_image(image) {
        if !image.starts_with('/') {
            *image = std::path::absolute(&image)?.to_string_lossy().into_owned();
        }
        image_file::check(Path::new(image)).map_err(|error| image_error(image, &error))?;
        if !is_sealed {
            return Ok(());
        }
        upload_image(program, Path::new(image))
    } else {
        pin_registry_image(program, &Name::parse(image).map_err(io::Error::other)?)
    };
    let mut pinned = pinned.map_err(|error| image_error(image, &error))?;
    // With this variable, NVIDIA's container runtime ignores the CUDA version that an image asks for.
    if std::env::var("NVIDIA_DISABLE_REQUIRE").is_ok_and(|value| value == "1" || value.eq_ignore_ascii_case("true")) {
        pinned.cuda = None;
    }
    spec.image = Some(Box::new(pinned));
    Ok(())
}

/// Warns if the job's image is a path that does not exist here. Call it after [`pin`].
pub(crate) fn warn_of_missing_image(program: &str, spec: &JobSpec) {
    if spec.image.is_none()
        && let Some(image) = &spec.container_image
        && matches!(Path::new(image).try_exists(), Ok(false))
    {
        complain(&format!(
            "{program}: warning: the image {image} does not exist here; the job fails unless its node has that file"
        ));
    }
}

fn image_error(image: &str, error: &io::Error) -> io::Error {
    io::Error::other(image_error_text(image, &error.to_string()))
}

/// Returns the message for an image that cannot be used. It names the image once, even if `reason` does too.
fn image_error_text(image: &str, reason: &str) -> String {
    let reason = reason.strip_prefix(&format!("{image}: ")).unwrap_or(reason);
    format!("the image {image}: {reason}")
}

fn upload_image(program: &str, path: &Path) -> io::Result<PinnedImage> {
    let files = walk::walk(path, ListingPurpose::Whole)?;
    let bytes = list::bytes(&files);
    let digest = upload(program, path, &files)?;
    Ok(PinnedImage { digest, bytes, architectures: Vec::new(), is_sent: true, is_there: true, cuda: None })
}

/// Has the depot resolve `name`, with the user's login to the registry if there is one.
fn pin_registry_image(program: &str, name: &Name) -> io::Result<PinnedImage> {
    let login = credentials::find(program, &name.registry, name.user.as_deref()).unwrap_or_default();
    let answer = with_depot(|depot| depot.ask(Ask::Pin(DepotPin { name: name.to_string(), ..login.clone() })))?;
    if !answer.warning.is_empty() {
        complain(&format!("{program}: warning: {}", answer.warning));
    }
    decode(&answer.pinned).map_err(io::Error::other)
}

/// Uploads `files`, whose paths are relative to `root`, and returns the digest of their list.
fn upload(program: &str, root: &Path, files: &FileList) -> io::Result<Digest> {
    let mut printer = ProgressPrinter::new(program);
    with_depot(|depot| {
        send::for_user(depot, root, files.clone(), &mut |sent, total| {
            printer.print_if_due(|| format!("sending {}: {} of {}", root.display(), size(sent), size(total)));
        })
    })
}

/// Asks the depot how much of an image it has downloaded.
pub fn progress(image: &PinnedImage) -> io::Result<DepotProgress> {
    let answer = with_depot(|depot| depot.ask(Ask::Progress(image.digest.0.to_vec())))?;
    Ok(answer.progress.unwrap_or_default())
}

/// Describes the progress of a download, and the problem that delays it if there is one.
pub fn progress_text(progress: &DepotProgress) -> String {
    let problem = if progress.problem.is_empty() { String::new() } else { format!("; {}", progress.problem) };
    format!("{} of {} are in the depot{problem}", size(progress.bytes), size(progress.of_bytes))
}

/// Calls [`pin`], and waits until the depot has the image. This is for commands that wait for their job anyway.
pub fn pin_and_wait(program: &str, spec: &mut JobSpec) -> io::Result<()> {
    pin(program, spec)?;
    let Some(image) = &mut spec.image else { return Ok(()) };
    let name = spec.container_image.as_deref().unwrap_or_default();
    let mut printer = ProgressPrinter::new(program);
    while !image.is_there {
        let progress = progress(image)?;
        if progress.failed {
            return Err(io::Error::other(format!("the image {name}: {}", progress.problem)));
        }
        printer.print_if_due(|| format!("fetching {name}: {}", progress_text(&progress)));
        image.is_there = progress.done;
        if !progress.done {
            thread::sleep(DOWNLOAD_POLL_INTERVAL);
        }
    }
    Ok(())
}

/// Lists which files of a workspace are sent and which stay behind. Refuses the user's home and any folder above it.
pub(crate) fn scan(folder: &Path) -> io::Result<OutgoingFiles> {
    let home = match std::env::var_os("HOME") {
        Some(home) => canonical_or_unchanged(home.as_ref()),
        None => PathBuf::from("/"),
    };
    if home.starts_with(canonical_or_unchanged(folder)) {
        let folder = folder.display();
        return Err(io::Error::other(format!(
            "{folder} is or contains your home folder, so it cannot be a workspace: give the job a folder of its own"
        )));
    }
    outgoing::scan(folder, &FileList::default())
}

fn canonical_or_unchanged(path: &Path) -> PathBuf {
    path.canonicalize().unwrap_or_else(|_| path.to_owned())
}

/// Tells a user at a terminal which files the job will lack, and which it gets although git ignores them.
fn report_surprising_files(program: &str, files: &OutgoingFiles) {
    if !io::stderr().is_terminal() {
        return;
    }
    let mut not_sent = Vec::new();
    for (path, reason) in &files.left_behind {
        let is_noise = path.ends_with("__pycache__") || matches!(reason, StayReason::Protected | StayReason::Generated);
        if !is_noise {
            not_sent.push(path.as_path());
        }
    }
    if !not_sent.is_empty() {
        complain(&format!("{program}: not sent: {} (`gpun workspace show` shows why)", list_first_paths(&not_sent)));
    }
    let despite_git: Vec<&Path> = files.sent_despite_git.iter().map(PathBuf::as_path).collect();
    if !despite_git.is_empty() {
        complain(&format!("{program}: sent although git ignores it: {}", list_first_paths(&despite_git)));
    }
}

fn list_first_paths(paths: &[&Path]) -> String {
    let listed: Vec<String> = paths.iter().take(LISTED_PATHS_MAX).map(|path| path.display().to_string()).collect();
    let listed = printable(&listed.join(", ")).to_string();
    if paths.len() > LISTED_PATHS_MAX {
        format!("{listed} and {} more", paths.len() - LISTED_PATHS_MAX)
    } else {
        listed
    }
}

fn warn_of_outward_links(program: &str, files: &FileList, folder: &Path) {
    for link in list::leading_out(files, folder).take(LINK_WARNINGS_MAX) {
        complain(&format!(
            "{program}: warning: {} is a link that points outside the workspace: the job will not find its target",
            link.display()
        ));
    }
}

/// Returns the name of the node on this machine whose daemon will deliver the job's results.
fn delivering_node() -> io::Result<String> {
    let local_nodes = cluster::local_nodes(&cluster::dir()).unwrap_or_default();
    local_nodes.into_iter().next().ok_or_else(|| {
        io::Error::other(
            "no node daemon is running on this machine, so results could not come back: start it with `gpun up`",
        )
    })
}

/// Checks that the job's mounts and its input file are inside its workspace, because nothing else is sent.
fn check_paths_in_workspace(spec: &JobSpec, folder: &Path) -> io::Result<()> {
    for mount in &spec.container_mounts {
        check_path_in_workspace("--container-mounts", &PathBuf::from(Mount::parse(mount).source), folder)?;
    }
    if let Some(input) = &spec.std_in
        && input != "/dev/null"
    {
        check_path_in_workspace("--input", &folder.join(input), folder)?;
    }
    Ok(())
}

fn check_path_in_workspace(option: &str, path: &Path, folder: &Path) -> io::Result<()> {
    if path.starts_with(folder) && !path.iter().any(|component| component == "..") {
        return Ok(());
    }
    Err(io::Error::other(format!(
        "{option} names {}, but a job with --workspace=sync can only use files in {}",
        path.display(),
        folder.display()
    )))
}

/// Turns `spec` into a sealed job: makes its working folder its workspace, pins its image, and uploads the folder.
///
/// The folder is not uploaded with `is_test`, or if the job has a dependency.
pub fn seal(program: &str, spec: &mut JobSpec, is_test: bool, quiet: bool) -> io::Result<()> {
    let folder = Path::new(&spec.work_dir)
        .canonicalize()
        .map_err(|error| io::Error::other(format!("{}: {error}", spec.work_dir)))?;
    check_paths_in_workspace(spec, &folder)?;
    let scanned = scan(&folder)?;
    let terms = with_depot(Depot::terms)?;
    walk::check_size(&folder, &scanned.list, &terms)?;
    if !quiet {
        report_surprising_files(program, &scanned);
        warn_of_outward_links(program, &scanned.list, &folder);
    }
    spec.work_dir = folder.to_string_lossy().into_owned();
    // A sealed job runs on one node, so several tasks must not spread it over more.
    spec.nodes_max.get_or_insert(1);
    spec.container_image.get_or_insert(terms.default_image);
    let mut workspace =
        Workspace { porter: delivering_node()?, list: None, bytes: list::bytes(&scanned.list), ..Workspace::default() };
    // `pin` must see that the job is sealed.
    spec.workspace = Some(Box::new(workspace.clone()));
    pin(program, spec)?;
    workspace.list = if is_test {
        // Nothing is uploaded for a test. The digest is a placeholder, because a job without one waits for its copy.
        Some(Digest([0; 32]))
    } else if spec.dependency.is_some() {
        // The folder is uploaded later, so that it includes the results of the jobs for which this one waits.
        None
    } else {
        Some(upload(program, &folder, &scanned.list)?)
    };
    spec.workspace = Some(Box::new(workspace));
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_names_the_image_once() {
        assert_eq!(image_error_text("/a.tar", "/a.tar: No such file"), "the image /a.tar: No such file");
        assert_eq!(image_error_text("/a", "/a/blobs: denied"), "the image /a: /a/blobs: denied");
    }
}
