//! The work with the depot that precedes a submission: pins the job's image, and uploads folders.

use std::{
    fs,
    io::{self, IsTerminal},
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    thread,
    time::{Duration, Instant},
};

use gpun_depot::{
    client::{Depot, is_passing, patiently},
    list,
    name::Name,
    outgoing::{self, OutgoingFiles},
    returned, send, size,
    walk::{self, ListingPurpose},
};
use gpun_proto::{
    DEPOT_SOCKET,
    core::{Digest, depot::PinnedImage, job::Job, spec::JobSpec},
    decode,
    pb::{DepotJobStatus, DepotJobStatuses, DepotPin, DepotProgress, FileList, depot_ask::Ask},
};

use super::{
    architecture, credentials, image_file,
    request::CONTROLLER_WAIT,
    sending::{Amount, SendingLine},
};
use crate::{
    cluster,
    out::{complain, hint},
};

/// How often the depot is asked about a download.
const DOWNLOAD_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The least time before the first line of progress, and between two such lines.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);

/// Returns the path of the socket through which this machine reaches the depot.
///
/// If several controllers share the cluster's folder, this is the socket of the first one that answers.
pub(crate) fn socket() -> PathBuf {
    let dir = cluster::dir();
    let other_controllers = gpun_host::folders::other_controllers(&dir);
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
pub(crate) fn with_depot<T>(mut action: impl FnMut(&mut Depot) -> io::Result<T>) -> io::Result<T> {
    let timeout = if cluster::dir().exists() { CONTROLLER_WAIT } else { Duration::ZERO };
    let mut hint_due = Some(Instant::now() + PROGRESS_INTERVAL);
    patiently(timeout, || {
        Depot::connect(&socket()).and_then(|mut depot| action(&mut depot)).inspect_err(|error| {
            if is_passing(error) && hint_due.take_if(|due| *due <= Instant::now()).is_some() {
                hint(&format!("{error}; retrying"));
            }
        })
    })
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

/// Returns the path of an image on this machine, or `None` for a name in a registry.
pub(super) fn local_image(image: &str) -> Option<PathBuf> {
    // No shell expands the tilde in `--container-image=~/x`, or in a directive.
    if let Some(below) = image.strip_prefix("~/") {
        return Some(std::env::home_dir()?.join(below));
    }
    let path = PathBuf::from(image);
    (image.starts_with(['/', '.']) || path.is_file() || path.join("index.json").is_file()).then_some(path)
}

/// Lists the files of the job's image, if that is on this machine, can be used, and is still to be uploaded.
pub(super) fn list_local_image(spec: &JobSpec) -> Option<(PathBuf, FileList)> {
    let path = local_image(spec.container_image.as_ref().filter(|_| spec.image.is_none())?)?;
    image_file::check(&path).ok()?;
    let files = walk::walk(&path, ListingPurpose::Whole).ok()?;
    Some((path, files))
}

/// Resolves the name of the job's image to a digest, so that the job gets the same image whenever it starts.
///
/// A local image is only checked and given an absolute path, unless the job is sealed: then it is uploaded.
pub(crate) fn pin(program: &str, spec: &mut JobSpec) -> io::Result<()> {
    if spec.image.is_none() {
        resolve_image(program, spec)?;
    }
    architecture::restrict_image(spec).map_err(io::Error::other)
}

fn resolve_image(program: &str, spec: &mut JobSpec) -> io::Result<()> {
    let is_sealed = spec.is_sealed();
    let Some(image) = &mut spec.container_image else { return Ok(()) };
    let pinned = if let Some(path) = local_image(image) {
        if !image.starts_with('/') {
            *image = std::path::absolute(path)?.to_string_lossy().into_owned();
        }
        image_file::check(Path::new(image)).map_err(|error| image_error(image, &error))?;
        if !is_sealed {
            return Ok(());
        }
        upload_image(Path::new(image))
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

fn upload_image(path: &Path) -> io::Result<PinnedImage> {
    let files = walk::walk(path, ListingPurpose::Whole)?;
    let bytes = list::bytes(&files);
    let digest = upload(path, &files, &mut SendingLine::new(false))?;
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
pub(super) fn upload(root: &Path, files: &FileList, line: &mut SendingLine) -> io::Result<Digest> {
    let mut has_read = false;
    let name = with_depot(|depot| {
        send::for_user(depot, root, files.clone(), &mut |done_bytes, total_bytes| {
            has_read = true;
            line.update("sending", root, Amount { done_bytes, total_bytes, files: None });
        })
    })?;
    if has_read && let Some(path) = first_rewritten(root, files) {
        complain(&format!(
            "gpun: warning: {path:?} was rewritten while it was being sent, so the job may get a mixture of its \
             versions; if the job needs it, submit again when nothing writes to it"
        ));
    }
    Ok(name)
}

/// Returns a file that has changed since it was listed. One that has grown is taken for a log, whose beginning is sound.
fn first_rewritten(root: &Path, files: &FileList) -> Option<PathBuf> {
    let is_one_file = root.is_file();
    list::files(files).find_map(|listed| {
        let path = if is_one_file { root.to_owned() } else { root.join(list::path(listed)) };
        let now = fs::metadata(&path).ok()?;
        let modified_ns = now.mtime().saturating_mul(1_000_000_000).saturating_add(now.mtime_nsec());
        (modified_ns != listed.modified_ns && now.len() <= listed.size).then_some(path)
    })
}

/// Asks the depot how much of an image it has downloaded.
pub(crate) fn progress(image: &PinnedImage) -> io::Result<DepotProgress> {
    let answer = with_depot(|depot| depot.ask(Ask::Progress(image.digest.0.to_vec())))?;
    Ok(answer.progress.unwrap_or_default())
}

/// Describes the progress of a download, and the problem that delays it if there is one.
pub(crate) fn progress_text(progress: &DepotProgress) -> String {
    let problem = if progress.problem.is_empty() { String::new() } else { format!("; {}", progress.problem) };
    format!("{} of {} are in the depot{problem}", size(progress.bytes), size(progress.of_bytes))
}

/// Has the depot fetch the image that was [pinned](pin), and waits for that. This is for commands that wait for their
/// job anyway, once they know that it is admitted.
pub(crate) fn wait_for_image(program: &str, spec: &JobSpec) -> io::Result<()> {
    let Some(image) = spec.image.as_ref().filter(|image| !image.is_there) else { return Ok(()) };
    let name = spec.container_image.as_deref().unwrap_or_default();
    let mut printer = ProgressPrinter::new(program);
    loop {
        let progress = progress(image)?;
        if progress.failed {
            return Err(io::Error::other(format!("the image {name}: {}", progress.problem)));
        }
        printer.print_if_due(|| format!("fetching {name}: {}", progress_text(&progress)));
        if progress.done {
            return Ok(());
        }
        thread::sleep(DOWNLOAD_POLL_INTERVAL);
    }
}

/// Lists which files of a workspace are sent and which stay behind. Refuses the user's home and any folder above it.
pub(crate) fn scan(folder: &Path, returned: &FileList) -> io::Result<OutgoingFiles> {
    refuse_home(folder)?;
    outgoing::scan(folder, returned)
}

/// Returns the paths that jobs have returned to a folder.
pub(crate) fn returned_to(folder: &Path) -> io::Result<FileList> {
    with_depot(|depot| returned::of_folder(depot, &canonical_or_unchanged(folder)))
}

pub(super) fn refuse_home(folder: &Path) -> io::Result<()> {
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
    Ok(())
}

fn canonical_or_unchanged(path: &Path) -> PathBuf {
    path.canonicalize().unwrap_or_else(|_| path.to_owned())
}

/// Returns what the depot has of a job, or `None` if it does not answer, as for another user's job.
pub(crate) fn statuses(job: &Job) -> Option<Vec<DepotJobStatus>> {
    let found: DepotJobStatuses = Depot::connect(&socket()).ok()?.call(Ask::Jobs(job.id.to_string())).ok()?;
    Some(found.jobs)
}

/// Returns whether the depot has removed the checkpoint before a job's last, to make room.
pub(crate) fn lacks_older_checkpoint(job: &Job) -> bool {
    let is_lacking = |status: &DepotJobStatus| status.job_id == job.id.0 && status.lacks_older_checkpoint;
    job.spec.is_sealed() && statuses(job).is_some_and(|statuses| statuses.iter().any(is_lacking))
}

/// Says how far one of a job's transfers is.
pub(crate) fn transfer_line(transfer: &gpun_proto::pb::DepotTransfer) -> String {
    let subject = if transfer.is_download {
        "Its saved state is on the way to its next node"
    } else if transfer.is_dump {
        "Its checkpoint is on the way to the depot"
    } else {
        "Its files are on the way to the depot"
    };
    format!("{subject}: {}.", gpun_depot::turn::describe(transfer))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rewritten_file_is_noticed_and_a_growing_one_is_not() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("file");
        fs::write(&path, "old").unwrap();
        fs::File::open(&path).unwrap().set_modified(std::time::UNIX_EPOCH).unwrap();
        let files = walk::walk(folder.path(), ListingPurpose::Whole).unwrap();
        assert_eq!(first_rewritten(folder.path(), &files), None);
        for (text, is_noticed) in [("new", true), ("", true), ("old and more", false)] {
            fs::write(&path, text).unwrap();
            assert_eq!(first_rewritten(folder.path(), &files).is_some(), is_noticed, "{text}");
        }
    }

    #[test]
    fn an_error_names_the_image_once() {
        assert_eq!(image_error_text("/a.tar", "/a.tar: No such file"), "the image /a.tar: No such file");
        assert_eq!(image_error_text("/a", "/a/blobs: denied"), "the image /a: /a/blobs: denied");
    }
}
