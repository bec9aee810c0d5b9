//! Moves a sealed job's files and output between its node and the depot. Each public function runs in a process of its
//! own.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::fd::AsRawFd;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use gpun_depot::KEPT_FOR;
use gpun_depot::attempt::{DepositOutcome, SealedAttempt, TrainingFolder};
use gpun_depot::client::{is_passing, patiently, patiently_since_progress};
use gpun_depot::error::DepotError;
use gpun_depot::training::TRAINING_FOLDER;
use gpun_depot::turn::last_answer;
use gpun_host::log::Discard as _;
use gpun_node::phase::ExitRecord;
use gpun_proto::pb::DepotOccasion;
use gpund_store::data::Cache;

use super::round_pause::PausableJob;
use super::transfers::Transfers;
pub(crate) use super::transfers::was_killed;
use crate::checkpoint::{self, JobContents, saving::handover};
use crate::container::helpers::HelperGroup;
use crate::container::{data, order};
use crate::launch::attempts::read_record;
use crate::launch::error::Shortage;
use crate::launch::folder::JobDir;
use crate::launch::pending_upload::{PendingUpload, UploadMark, running_attempt};
use crate::launch::shim_mode::ShimMode;
use crate::launch::spec::{LaunchSpec, UNREACHABLE_TIMEOUT};
use crate::sys::cgroup::Cgroups;
use crate::sys::{Linux, ignore_not_found, tree, volume};

/// The exit code of `gpund-shim send` when it has sent only a part of the pending upload.
pub(crate) const SENT_PART: u8 = 75;

/// The exit code of `gpund-shim send` when the depot has postponed the whole pending upload.
pub(crate) const SENT_NOTHING: u8 = 76;

/// Why a round has ended with one of those two codes.
pub(crate) const NO_ROOM: &str = "the depot has no room for all of them";

const OUTPUT_INTERVAL: Duration = Duration::from_secs(1);

/// How long the end of a job that has not started waits for the depot to take its output.
const EARLY_OUTPUT_WAIT: Duration = Duration::from_secs(5);

/// How long a training's save waits for a depot that is away. It is enough for a controller's restart.
const TRAINING_DEPOT_WAIT: Duration = Duration::from_secs(15);

/// A pending upload that takes longer to send is flushed to the node's disk meanwhile.
const FLUSH_AFTER: Duration = Duration::from_secs(1);

pub(super) fn attempt_in(dir: &JobDir) -> io::Result<SealedAttempt> {
    Ok(running_attempt(dir, &dir.read_launch()?, dir.path()))
}

/// Provides what a job needs before its container is made: its volume, and its checkpoint or a sealed job's files.
pub fn fetch(dir: &JobDir) -> io::Result<()> {
    fetch_and_begin_attempt(dir).map_err(full_depot_as_shortage)
}

/// Lets a job wait for a depot that has no room to record its attempt. Any other failure counts against its checkpoint.
fn full_depot_as_shortage(error: io::Error) -> io::Error {
    match DepotError::from(error) {
        DepotError::NoRoom(why) => Shortage(format!("the depot has no room: {why}")).into(),
        other => other.into(),
    }
}

fn fetch_and_begin_attempt(dir: &JobDir) -> io::Result<()> {
    let spec = dir.read_launch()?;
    if spec.sealed.is_some() && PendingUpload::is_user_over_limit(spec.node_dir(), spec.user().0) {
        let why = "its disk holds too many results of the user's earlier jobs, which the depot has not taken yet; \
                   `gpun workspace list` shows them";
        return Err(Shortage(why.to_owned()).into());
    }
    if order::needs_volume(&spec) {
        order::create_volume(dir, &spec)?;
    }
    checkpoint::fetch(dir)?;
    let Some(slot) = spec.slot() else { return Ok(()) };
    if !spec.has_depot() {
        return fs::create_dir_all(dir.workspace());
    }
    PendingUpload::prepare(dir, &spec)?;
    let attempt = attempt_in(dir)?;
    let substitutes = data::substitutes::of_environment(&spec.env);
    let substitutes =
        substitutes.keys().map(|path| path.as_path()).filter(|path| !path.starts_with(spec.work_dir.as_path()));
    let data: Vec<&Path> =
        spec.data_folders().iter().map(|folder| folder.path.as_path()).chain(substitutes.clone()).collect();
    attempt.files.note_mount_points(&data, spec.work_dir.as_path(), spec.identity.home.as_path())?;
    let mut no_results = data::named_caches(&spec.env);
    no_results.extend(spec.mounts.iter().map(|mount| mount.target.as_path()));
    no_results.extend(substitutes);
    attempt.files.note_no_results(&no_results)?;
    if let Some(training) = &spec.training {
        attempt.files.note_training(training.state.as_path(), spec.work_dir.as_path(), spec.identity.home.as_path())?;
    }
    let cache = JobContents::of_workspace(&spec);
    patiently(UNREACHABLE_TIMEOUT, || {
        if spec.resume.is_some() {
            return Ok(attempt.resume_with_cache(checkpoint::stream_lengths(dir), Some(&cache))?);
        }
        // An earlier try may have left a part of the files.
        tree::remove(&attempt.files.workspace)?;
        tree::remove(&attempt.files.home)?;
        tree::remove(&attempt.files.image_layer())?;
        Ok(attempt.start_with_cache(slot.user(), Some(&cache))?)
    })
}

/// Sends the job's output while it runs, and starts the transfers of its files. Runs until it is killed.
pub fn run_uploader(dir: &JobDir, log: impl Fn(&str)) -> io::Result<()> {
    HelperGroup::Small.join(dir)?;
    let attempt = attempt_in(dir)?;
    let mut transfers = Transfers::new(dir);
    let mut last_error = String::new();
    loop {
        let Err(error) = send_output(&attempt, &mut transfers);
        if error.to_string() != last_error {
            last_error = error.to_string();
            log(&last_error);
        }
        std::thread::sleep(OUTPUT_INTERVAL);
    }
}

/// Sends output until an error occurs.
fn send_output(attempt: &SealedAttempt, transfers: &mut Transfers<'_>) -> io::Result<std::convert::Infallible> {
    let mut uploader = attempt.open_output()?;
    loop {
        // A transfer that ends after the depot's answer may have done what that asks for, so it is collected before.
        transfers.collect()?;
        transfers.start_due(uploader.send_and_ask()?)?;
        std::thread::sleep(OUTPUT_INTERVAL);
    }
}

/// Returns the command that runs [`send_upload`] in one of the node's groups for helpers.
pub(crate) fn send_command(
    shim: &Path,
    upload: &PendingUpload,
    patience: Duration,
    cgroup_parent: &str,
    group: HelperGroup,
) -> io::Result<Command> {
    let mut command = Command::new(shim);
    command.arg(ShimMode::Send.word()).arg(upload.path()).arg(patience.as_secs().to_string());
    command.env_clear().current_dir("/").stdin(Stdio::null());
    group.place(&mut command, cgroup_parent)?;
    Ok(command)
}

/// Sends a running job's files and output as they are now.
pub fn give_back(dir: &JobDir) -> io::Result<()> {
    attempt_in(dir)?.deposit(DepotOccasion::Requested)?;
    Ok(())
}

/// Sends a periodic snapshot of a running job's files.
pub fn send_round(dir: &JobDir) -> io::Result<()> {
    attempt_in(dir)?.deposit_instant(&PausableJob::new(dir, &dir.read_launch()?)?)?;
    Ok(())
}

/// Finds a sealed job's `GPUN_TRAINING_STATE` among its files. Fails if it is outside workspace and home.
fn locate_training(spec: &LaunchSpec, state: &Path) -> io::Result<TrainingFolder> {
    Ok(TrainingFolder::locate(state, spec.work_dir.as_path(), spec.identity.home.as_path())?)
}

/// Checks that the pending upload of an attempt that has ended will have the state folder of its training.
pub(super) fn check_training_is_carried(dir: &JobDir, spec: &LaunchSpec, state: &Path) -> io::Result<()> {
    let folder = locate_training(spec, state)?;
    volume::check(dir.path())?;
    Ok(running_attempt(dir, spec, dir.path()).check_training_is_carried(&folder)?)
}

/// Removes the default state folder of a completed job's training from its workspace.
pub(super) fn remove_training(dir: &JobDir, state: &Path) -> io::Result<()> {
    let Some(name) = state.file_name() else { return Ok(()) };
    // The job may have made the folder above it a link to one of the machine's.
    let flags = libc::O_DIRECTORY | libc::O_NOFOLLOW;
    let parent = File::options().read(true).custom_flags(flags).open(dir.workspace().join(TRAINING_FOLDER));
    ignore_not_found(
        parent.and_then(|parent| {
            tree::remove(&Path::new("/proc/self/fd").join(parent.as_raw_fd().to_string()).join(name))
        }),
    )
}

/// Sends a running job's files after a save of its training. `state` is the state folder as the job sees it.
///
/// Succeeds only if all of the save is in the depot. The text of an error says why it does not count.
pub fn send_training(dir: &JobDir, state: &Path) -> io::Result<()> {
    HelperGroup::Large.join(dir)?;
    let spec = dir.read_launch()?;
    let folder = locate_training(&spec, state)?;
    let attempt = running_attempt(dir, &spec, dir.path());
    let job = PausableJob::new(dir, &spec)?;
    let progress = || last_answer(&attempt.files.notes);
    // Only the job's first save has its frozen weights, which a return to this node would otherwise download.
    let is_first = attempt.training_save_count() == 0 && spec.training.as_ref().is_some_and(|known| !known.has_saves);
    let keep = keep_in(is_first.then(|| cache_for_return(&spec, &attempt)).flatten());
    let deposit = || Ok(attempt.deposit_save(&folder, &job, Some(&keep))?);
    match patiently_since_progress(TRAINING_DEPOT_WAIT, progress, deposit) {
        Err(error) if is_passing(&error) => Err(io::Error::other(format!("it has not reached the depot: {error}"))),
        sent => sent,
    }
}

/// Merges the changes that a running job's user has pushed.
pub fn take_push(dir: &JobDir) -> io::Result<()> {
    let spec = dir.read_launch()?;
    let Some(slot) = spec.slot() else { return Ok(()) };
    let cgroups = Cgroups::detect(&Linux)?;
    let group = spec.cgroup();
    Ok(attempt_in(dir)?
        .take_push(slot.user(), &|| cgroups.processes(&Linux, &group), &|| handover::is_under_way(dir))?)
}

/// Sends one round of a pending upload, and removes the pending upload if nothing is left. Waits at most `patience` for
/// the depot. Returns the process's exit code.
pub fn send_upload(path: &Path, patience: Duration, log: fn(&str)) -> io::Result<u8> {
    let upload = PendingUpload::at(path.to_owned());
    let mounted = volume::enter(path);
    if upload.age() > KEPT_FOR {
        // The depot may miss this, but the last lines of the job's output have named the time limit already.
        upload.attempt().map(|attempt| attempt.deposit(DepotOccasion::Abandoned)).log_err();
        log("gpund-shim: its files were discarded");
        return upload.remove().map(|()| 0);
    }
    let outcome = while_flushing(&upload, || {
        let attempt = upload.attempt()?;
        if mounted.is_ok() && upload.occasion()? == DepotOccasion::Rescued && !attempt.files.workspace.exists() {
            // A power cut just after the job's start has left its volume empty.
            fs::create_dir(&attempt.files.workspace)?;
        }
        let has_left = upload.occasion()? == DepotOccasion::Evicted;
        let spec = upload.attempt_folder().filter(|_| has_left).and_then(|dir| dir.read_launch().ok());
        let keep = keep_in(spec.and_then(|spec| cache_for_return(&spec, &attempt)));
        let deposit = || Ok(attempt.deposit_keeping_packs(upload.occasion()?, Some(&keep))?);
        // Without its volume, the job's output is still sent, and the depot may want no files.
        patiently_since_progress(patience, || last_answer(path), deposit)
            .map_err(|error| mounted.err().unwrap_or(error))
    });
    let code = match outcome {
        Ok(DepositOutcome::Complete) => upload.remove().map(|()| 0),
        Ok(DepositOutcome::Partial) => Ok(SENT_PART),
        Ok(DepositOutcome::Postponed) => Ok(SENT_NOTHING),
        Err(error) => Err(error),
    };
    // The supervisor and the daemon may both be sending it, and the other has finished.
    if !path.exists() {
        return Ok(0);
    }
    // The pending upload stays on this node, as the only copy of what was not sent.
    upload.sync()?;
    let refusal = match &code {
        Ok(_) => Some(NO_ROOM.to_owned()),
        Err(error) => (!is_passing(error)).then(|| error.to_string()),
    };
    upload.note_refusal(refusal.as_deref()).warn_err("cannot note why the job's files wait");
    upload.set_mark(UploadMark::Waits)?;
    code
}

/// Returns the cache if it has room for a training's save, which the job then need not download if it returns.
fn cache_for_return(spec: &LaunchSpec, attempt: &SealedAttempt) -> Option<Cache> {
    spec.training.as_ref()?;
    let bytes = tree::bytes_below(&attempt.files.workspace.join(TRAINING_FOLDER));
    JobContents::of_workspace(spec).has_room(bytes, 0).then(|| Cache::of_job(spec))
}

fn keep_in(cache: Option<Cache>) -> impl Fn(&[u8]) + Sync {
    move |pack| cache.as_ref().map(|cache| cache.keep(pack)).transpose().log_err()
}

/// Runs `send`, and flushes the pending upload meanwhile if that takes long. The job is reported as ended by then, so
/// its results must outlast a power cut.
fn while_flushing<T>(upload: &PendingUpload, send: impl FnOnce() -> T) -> T {
    let (sending, sent) = mpsc::channel::<()>();
    let upload = upload.clone();
    // A thread that cannot be started, or fails, leaves the flush for the end of the round.
    std::thread::Builder::new()
        .spawn(move || {
            if sent.recv_timeout(FLUSH_AFTER) == Err(RecvTimeoutError::Timeout) {
                upload.sync().warn_err("cannot flush the job's files");
            }
        })
        .log_err();
    let outcome = send();
    drop(sending);
    outcome
}

/// Appends an error message from the node to the job's standard error, once no process of the job is left.
pub(super) fn append_error(dir: &JobDir, spec: &LaunchSpec, text: &str) {
    append_line(dir, spec, &format!("{}: error: {text}", spec.signature()));
}

/// Appends Slurm's `CANCELLED` line if the job was ended without one. The depot adds the other lines about a job's end.
pub(super) fn append_cancel_notice(dir: &JobDir, spec: &LaunchSpec, exit: &ExitRecord) {
    if let Some(text) = read_record(dir).as_ref().and_then(|record| record.cancel_notice(exit)) {
        append_line(dir, spec, crate::notice::expand(text).trim_end());
    }
}

/// Ends a job's standard error with the names of the files that it has written in vain.
pub(super) fn append_dropped_files(dir: &JobDir, spec: &LaunchSpec) {
    for text in data::describe_dropped_files(dir, spec) {
        append_line(dir, spec, &format!("gpun: job {}: {text}", spec.job_id));
    }
}

fn append_line(dir: &JobDir, spec: &LaunchSpec, line: &str) {
    let stderr_name = spec.stdio.stderr.as_path().file_name();
    if let Some(stream) = dir.streams().iter().find(|stream| stream.file_name() == stderr_name) {
        // A job that was ended before it started may have neither the file nor its folder.
        stream.parent().map(fs::create_dir_all).transpose().log_err();
        let opened = File::options().append(true).create(true).mode(0o600).open(stream);
        opened
            .and_then(|mut file| file.write_all(format!("{line}\n").as_bytes()))
            .warn_err("cannot add a line to the job's output");
    }
}

/// Sends the output of an attempt that has not started, because its pending upload has none. The depot takes that only
/// before the attempt's end is reported. A thread that hangs is left behind.
pub(super) fn send_early_output(attempt: SealedAttempt) -> io::Result<()> {
    let (sender, outcome) = mpsc::channel();
    std::thread::Builder::new().spawn(move || {
        sender
            .send(attempt.open_output().and_then(|mut uploader| uploader.send()).map_err(io::Error::from))
            .ignore_closed();
    })?;
    outcome.recv_timeout(EARLY_OUTPUT_WAIT).map_err(io::Error::other)??;
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;
    use crate::launch::error::is_shortage;
    use crate::launch::testing;

    #[test]
    fn a_full_depot_does_not_count_against_a_checkpoint() {
        let rows = [
            (DepotError::NoRoom("No space left on device".to_owned()), true),
            (DepotError::Io(io::ErrorKind::StorageFull.into()), true),
            (DepotError::Missing("it is missing".to_owned()), false),
            (DepotError::Invalid("it is damaged".to_owned()), false),
        ];
        for (error, expected) in rows {
            let error = full_depot_as_shortage(error.into());
            assert_eq!(is_shortage(&error), expected, "{error}");
        }
    }

    #[test]
    fn a_job_that_was_ended_before_its_start_gets_its_line() {
        let node = tempfile::tempdir().unwrap();
        let dir = JobDir::new(node.path().join("7.1"));
        fs::create_dir(dir.path()).unwrap();
        let [stdout, stderr] = dir.streams();
        let mut spec = testing::spec();
        spec.stdio.stderr = Path::new(gpun_init::RUN_DIR).join(stderr.file_name().unwrap()).as_path().into();
        assert!(!stderr.parent().unwrap().exists());

        append_line(&dir, &spec, "first");
        append_line(&dir, &spec, "second");
        assert_eq!(fs::read_to_string(stderr).unwrap(), "first\nsecond\n");
        assert!(!stdout.exists());
    }

    #[test]
    fn only_the_jobs_own_training_is_removed_and_no_link_is_followed() {
        let node = tempfile::tempdir().unwrap();
        let dir = JobDir::new(node.path().join("7.1"));
        let state = Path::new("/w/.gpun-training/7");
        let trainings = dir.workspace().join(TRAINING_FOLDER);
        remove_training(&dir, state).unwrap();
        for job in ["6", "7"] {
            fs::create_dir_all(trainings.join(job).join("fit")).unwrap();
        }
        remove_training(&dir, state).unwrap();
        assert!(trainings.join("6").exists() && !trainings.join("7").exists());

        let outside = node.path().join("outside");
        fs::create_dir_all(outside.join("7")).unwrap();
        fs::remove_dir_all(&trainings).unwrap();
        symlink(&outside, &trainings).unwrap();
        remove_training(&dir, state).unwrap_err();
        assert!(outside.join("7").exists());
    }
}
