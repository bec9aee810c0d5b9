//! What goes to the depot before a job is submitted: its image is pinned, and a sealed job's folder is copied.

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
    walk::{self, Way},
};
use gpun_proto::{
    DEPOT_SOCKET,
    core::{
        Digest,
        depot::{Pinned, Workspace},
        spec::JobSpec,
    },
    decode,
    pb::{DepotPin, DepotProgress, FileList, depot_ask::Ask},
};

use super::{credentials, request::PATIENCE};
use crate::{cluster, out::complain};

/// Between two looks at a download.
const LOOK_EVERY: Duration = Duration::from_millis(100);

/// Between two lines of progress.
const TELL_EVERY: Duration = Duration::from_secs(2);

/// The way to the depot from this machine.
pub fn socket() -> PathBuf {
    let dir = cluster::dir();
    let others = gpun_proto::folders::other_controllers(&dir).into_iter().map(|(_, folder)| folder);
    let answers = |path: &PathBuf| Depot::connect(path).is_ok();
    let first = dir.join(DEPOT_SOCKET);
    // Where several controllers share the folder, the first may be down.
    let mut others = others.map(|folder| folder.join(DEPOT_SOCKET)).peekable();
    if others.peek().is_none() || answers(&first) { first } else { others.find(answers).unwrap_or(first) }
}

/// Does something with the depot, which may be starting.
pub fn with_depot<T>(mut act: impl FnMut(&mut Depot) -> io::Result<T>) -> io::Result<T> {
    patiently(if cluster::dir().exists() { PATIENCE } else { Duration::ZERO }, || act(&mut Depot::connect(&socket())?))
}

/// Tells a person how long work goes on.
struct Teller<'a> {
    program: &'a str,
    last: Instant,
}

impl<'a> Teller<'a> {
    fn new(program: &'a str) -> Self {
        Self { program, last: Instant::now() }
    }

    fn tell(&mut self, text: impl FnOnce() -> String) {
        if self.last.elapsed() >= TELL_EVERY && io::stderr().is_terminal() {
            complain(&format!("{}: {}", self.program, text()));
            self.last = Instant::now();
        }
    }
}

/// Makes the name of an image that is a file absolute. False: it is a registry's.
fn is_path(image: &mut String) -> io::Result<bool> {
    let is_path =
        image.starts_with(['/', '.']) || Path::new(image).is_file() || Path::new(image).join("index.json").is_file();
    if is_path && !image.starts_with('/') {
        *image = std::path::absolute(&image)?.to_string_lossy().into_owned();
    }
    Ok(is_path)
}

/// Fixes which image the job's name stands for. A path stays one, unless the job is sealed: then it is sent.
///
/// # Errors
/// There is no such image, or not for this user.
pub fn pin(program: &str, spec: &mut JobSpec) -> io::Result<()> {
    let is_sealed = spec.is_sealed();
    let Some(image) = spec.container_image.as_mut().filter(|_| spec.image.is_none()) else { return Ok(()) };
    let pinned = match (is_path(image)?, is_sealed) {
        (true, false) => return Ok(()),
        (true, true) => walk::walk(Path::new(image), Way::Whole).and_then(|found| {
            let (bytes, digest) = (list::bytes(&found), sent(program, Path::new(image), &found)?);
            Ok(Pinned { digest, bytes, architectures: Vec::new(), is_sent: true, is_there: true })
        }),
        (false, _) => {
            let name = Name::parse(image).map_err(io::Error::other)?;
            let login = credentials::find(&name.registry, name.user.as_deref()).unwrap_or_default();
            let answer = with_depot(|depot| depot.ask(Ask::Pin(DepotPin { name: name.to_string(), ..login.clone() })));
            answer.and_then(|answer| decode(&answer.pinned).map_err(io::Error::other))
        }
    };
    spec.image = Some(Box::new(pinned.map_err(|error| io::Error::other(format!("the image {image}: {error}")))?));
    Ok(())
}

fn sent(program: &str, root: &Path, found: &FileList) -> io::Result<Digest> {
    let mut teller = Teller::new(program);
    let mut tell = |gone, all| teller.tell(|| format!("sending {}: {} of {}", root.display(), size(gone), size(all)));
    with_depot(|depot| send::for_user(depot, root, found.clone(), &mut tell))
}

/// How far the depot is with an image.
///
/// # Errors
/// It does not answer.
pub fn progress(image: &Pinned) -> io::Result<DepotProgress> {
    Ok(with_depot(|depot| depot.ask(Ask::Progress(image.digest.0.to_vec())))?.progress.unwrap_or_default())
}

/// The same, in words.
pub fn progress_text(progress: &DepotProgress) -> String {
    let problem = if progress.problem.is_empty() { String::new() } else { format!("; {}", progress.problem) };
    format!("{} of {} are in the depot{problem}", size(progress.bytes), size(progress.of_bytes))
}

/// Pins the image of a command that waits for its job anyway, and waits until the depot has it.
///
/// # Errors
/// As [`pin`], or it cannot be fetched.
pub fn pin_and_wait(program: &str, spec: &mut JobSpec) -> io::Result<()> {
    pin(program, spec)?;
    let (mut teller, name) = (Teller::new(program), spec.container_image.as_deref().unwrap_or_default());
    while let Some(image) = spec.image.as_mut().filter(|image| !image.is_there) {
        let progress = progress(image)?;
        if progress.failed {
            return Err(io::Error::other(format!("the image {name}: {}", progress.problem)));
        }
        teller.tell(|| format!("fetching {name}: {}", progress_text(&progress)));
        image.is_there = progress.done;
        thread::sleep(if progress.done { Duration::ZERO } else { LOOK_EVERY });
    }
    Ok(())
}

/// Lists what is sent of a workspace, and what stays behind. A home, or a folder above one, is refused.
pub(crate) fn scan(folder: &Path) -> io::Result<OutgoingFiles> {
    let real = |path: &Path| path.canonicalize().unwrap_or_else(|_| path.to_owned());
    let home = std::env::var_os("HOME").map_or_else(|| "/".into(), |home| real(home.as_ref()));
    if home.starts_with(real(folder)) {
        let folder = folder.display();
        return Err(io::Error::other(format!(
            "{folder} is your home or holds it, and is no workspace: use a folder of the job's own"
        )));
    }
    outgoing::scan(folder, &FileList::default())
}

/// Tells a person at a terminal what the job will lack, and what it gets although git ignores it.
fn tell_what_stays(program: &str, found: &OutgoingFiles) {
    if !io::stderr().is_terminal() {
        return;
    }
    let mut missed = Vec::new();
    for (path, reason) in &found.left_behind {
        let is_noise = path.ends_with("__pycache__") || matches!(reason, StayReason::Protected | StayReason::Generated);
        if !is_noise {
            missed.push(path.as_path());
        }
    }
    if !missed.is_empty() {
        complain(&format!("{program}: not sent: {} (`gpun workspace show` says why)", first_paths(&missed)));
    }
    let despite_git: Vec<&Path> = found.sent_despite_git.iter().map(PathBuf::as_path).collect();
    if !despite_git.is_empty() {
        complain(&format!("{program}: sent although git ignores it: {}", first_paths(&despite_git)));
    }
}

fn first_paths(paths: &[&Path]) -> String {
    const NAMED_MAX: usize = 5;
    let named: Vec<String> = paths.iter().take(NAMED_MAX).map(|path| path.display().to_string()).collect();
    let named = printable(&named.join(", ")).to_string();
    if paths.len() > NAMED_MAX { format!("{named} and {} more", paths.len() - NAMED_MAX) } else { named }
}

/// The node of this machine, which brings a job's files here.
fn porter() -> io::Result<String> {
    cluster::local_nodes(&cluster::dir()).unwrap_or_default().into_iter().next().ok_or_else(|| {
        io::Error::other("no node daemon runs on this machine, and results could not come back: `gpun up` starts it")
    })
}

/// Makes a request that of a sealed job, and sends its folder unless `is_test`.
///
/// # Errors
/// What of it does not go with a workspace, or what the depot says.
pub fn seal(program: &str, spec: &mut JobSpec, is_test: bool, quiet: bool) -> io::Result<()> {
    let folder = PathBuf::from(&spec.work_dir)
        .canonicalize()
        .map_err(|error| io::Error::other(format!("{}: {error}", spec.work_dir)))?;
    let mounts =
        spec.container_mounts.iter().map(|text| ("--container-mounts", PathBuf::from(Mount::parse(text).source)));
    let input = spec.std_in.iter().filter(|path| *path != "/dev/null").map(|path| ("--input", folder.join(path)));
    if let Some((option, path)) =
        mounts.chain(input).find(|(_, path)| !path.starts_with(&folder) || path.iter().any(|part| part == ".."))
    {
        let (path, folder) = (path.display(), folder.display());
        return Err(io::Error::other(format!(
            "{option} names {path}, and a job with --workspace=sync has only what is in {folder}"
        )));
    }
    let scanned = scan(&folder)?;
    let terms = with_depot(Depot::terms)?;
    walk::check_size(&folder, &scanned.list, &terms)?;
    if !quiet {
        tell_what_stays(program, &scanned);
    }
    let found = scanned.list;
    for link in list::leading_out(&found, &folder).filter(|_| !quiet).take(10) {
        complain(&format!(
            "{program}: warning: {} is a link out of the workspace: the job will not find what it leads to",
            link.display()
        ));
    }
    (spec.work_dir, spec.nodes_max) = (folder.to_string_lossy().into_owned(), spec.nodes_max.or(Some(1)));
    spec.container_image.get_or_insert(terms.default_image);
    let mut workspace = Workspace { porter: porter()?, list: None, bytes: list::bytes(&found) };
    spec.workspace = Some(Box::new(workspace.clone()));
    pin(program, spec)?;
    // A job that waits for others is to find what they bring home.
    workspace.list = match () {
        () if is_test => Some(Digest([0; 32])),
        () if spec.dependency.is_some() => None,
        () => Some(sent(program, &folder, &found)?),
    };
    spec.workspace = Some(Box::new(workspace));
    Ok(())
}
