//! The folder of one attempt: the names in it, how the daemon fills it, and how it starts the supervisor (the *shim*)
//! on it.

use std::ffi::OsString;
use std::fs::{self, DirBuilder, File, OpenOptions, TryLockError};
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::os::fd::OwnedFd;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt, PermissionsExt};
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use gpun_host::file;
use gpun_node::phase::{ExitRecord, Running};
use gpund_sys::volume;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::shim_client::socket_path;
use super::spec::LaunchSpec;
use crate::entry::JobEntry;

/// The subfolder of a node's folder for what its jobs share.
pub const SHARE: &str = "share";

/// The folder of one `(job, attempt)` on a node. Only root can enter it. [`JobEntry`] names its contents.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JobDir {
    path: PathBuf,
}

impl JobDir {
    /// Refers to the folder at `path`, which need not exist.
    pub fn new(path: impl Into<PathBuf>) -> Self {
        Self { path: path.into() }
    }

    /// Creates the folder with the script and, last, `launch.json`. Each file appears by a rename. It is harmless to
    /// repeat this until the supervisor has been started.
    pub fn prepare(path: impl Into<PathBuf>, spec: &LaunchSpec, script: &[u8]) -> io::Result<Self> {
        let dir = Self::new(path);
        DirBuilder::new().recursive(true).mode(0o700).create(&dir.path)?;
        DirBuilder::new().recursive(true).mode(0o755).create(dir.run())?;
        // The job must be able to enter this folder, whatever the daemon's umask is.
        fs::set_permissions(dir.run(), fs::Permissions::from_mode(0o755))?;
        file::replace_unsynced(&dir.script(), script, 0o500)?;
        write_json(&dir.launch(), spec, false)?;
        Ok(dir)
    }

    /// Returns the command that starts the supervisor. The lock and the socket are created here and inherited, so right
    /// after `spawn` the supervisor counts as alive and can be connected to. It starts a session of its own, but the
    /// caller still has to wait for it like for any child (`tokio::process::Command::from` does).
    ///
    /// # Errors
    /// Fails with `WouldBlock` if a supervisor of this folder is alive.
    pub fn shim_command(&self, shim: &Path) -> io::Result<Command> {
        let mut command = self.locked_command(shim)?;
        file::ignore_not_found(fs::remove_file(self.entry(JobEntry::Socket)))?;
        let dir = File::open(&self.path)?;
        let socket: OwnedFd = UnixListener::bind(socket_path(&dir))?.into();
        command.arg(&self.path).stdout(Stdio::from(socket));
        Ok(command)
    }

    /// Returns a command that holds the supervisor's lock, and writes to its log. Fails like [`JobDir::shim_command`].
    pub fn locked_command(&self, shim: &Path) -> io::Result<Command> {
        let lock = self.lock()?.ok_or(io::ErrorKind::WouldBlock)?;
        let log = OpenOptions::new().create(true).append(true).mode(0o600).open(self.entry(JobEntry::Log))?;
        let mut command = Command::new(shim);
        command.env_clear().env("PATH", self.search_path()).current_dir("/");
        command.stdin(Stdio::from(lock)).stdout(Stdio::null()).stderr(Stdio::from(log));
        Ok(command)
    }

    /// Returns whether a supervisor of this folder is alive.
    pub fn shim_alive(&self) -> io::Result<bool> {
        Ok(self.lock()?.is_none())
    }

    /// Takes the supervisor's lock, so that none can start. Returns `None` if one is alive.
    pub fn lock(&self) -> io::Result<Option<File>> {
        let lock = self.open_lock()?;
        match lock.try_lock() {
            Ok(()) => Ok(Some(lock)),
            Err(TryLockError::WouldBlock) => Ok(None),
            Err(TryLockError::Error(error)) => Err(error),
        }
    }

    fn open_lock(&self) -> io::Result<File> {
        OpenOptions::new().create(true).truncate(false).write(true).mode(0o600).open(self.entry(JobEntry::Lock))
    }

    /// Reads `launch.json`. A file that a power cut left empty fails with `InvalidData`.
    pub fn read_launch(&self) -> io::Result<LaunchSpec> {
        read_json(&self.launch())
    }

    /// Reads `launch.json` without the script's arguments and environment, which would take megabytes for each job that
    /// a caller keeps in memory.
    pub fn read_launch_outline(&self) -> io::Result<LaunchSpec> {
        Ok(LaunchSpec { args: Vec::new(), env: Vec::new(), ..self.read_launch()? })
    }

    /// Checks that process 1 of the container understands this version's orders for steps. One that does not was
    /// started by a version that wrote no `hold` into `launch.json`.
    pub fn check_takes_steps(&self) -> io::Result<()> {
        let launch: serde_json::Map<_, _> = read_json(&self.launch())?;
        let why = "its job was started by an older version of gpunion, and cannot start steps since the upgrade; \
            restart the job with `scontrol requeue`";
        if launch.contains_key("hold") { Ok(()) } else { Err(io::Error::other(why)) }
    }

    /// Reads `phase.json`. Returns `None` if it is missing or damaged.
    pub fn read_running(&self) -> io::Result<Option<Running>> {
        none_if_missing_or_torn(read_json(&self.running()))
    }

    /// Reads `exit.json`. Returns `None` if it is missing or damaged.
    pub fn read_exit(&self) -> io::Result<Option<ExitRecord>> {
        none_if_missing_or_torn(read_json(&self.exit()))
    }

    /// Returns the file that holds the attempt's end from the time when only its epilog is left.
    pub fn before_epilog(&self) -> PathBuf {
        self.entry(JobEntry::BeforeEpilog)
    }

    /// Returns the tail of `shim.log`, beginning no earlier than the offset `start`. It is empty if the log cannot be
    /// read.
    pub fn log_from(&self, start: u64) -> String {
        self.read_log_tail(start).unwrap_or_default()
    }

    fn read_log_tail(&self, start: u64) -> io::Result<String> {
        let mut file = File::open(self.entry(JobEntry::Log))?;
        let tail_start = file.metadata()?.len().saturating_sub(LOG_TAIL_BYTES);
        file.seek(SeekFrom::Start(start.max(tail_start)))?;
        let mut bytes = Vec::new();
        file.take(LOG_TAIL_BYTES).read_to_end(&mut bytes)?;
        Ok(String::from_utf8_lossy(&bytes).into_owned())
    }

    /// Reserves disk space for `exit.json`, before the job can fill the disk.
    pub fn reserve_exit(&self) -> io::Result<()> {
        let mut file =
            OpenOptions::new().create(true).truncate(true).write(true).mode(0o600).open(self.reserved_exit_file())?;
        file.write_all(&[b' '; EXIT_RESERVED_BYTES])
    }

    /// Writes `exit.json` into the reserved space. It is on disk when this returns.
    pub fn write_exit(&self, exit: &ExitRecord) -> io::Result<()> {
        let json = serde_json::to_vec(exit)?;
        let new = self.reserved_exit_file();
        // Truncating would free the reserved space, which a full disk may not give back.
        let mut file = OpenOptions::new().create(true).truncate(false).write(true).mode(0o600).open(&new)?;
        file.write_all(&json)?;
        file.set_len(json.len() as u64)?;
        file.sync_all()?;
        fs::rename(&new, self.exit())?;
        File::open(&self.path)?.sync_all()
    }

    /// Returns whether a supervisor has ever begun its work here. Its first act is [`JobDir::reserve_exit`].
    pub fn is_begun(&self) -> bool {
        self.reserved_exit_file().exists() || self.exit().exists()
    }

    fn reserved_exit_file(&self) -> PathBuf {
        self.entry(JobEntry::ReservedExit)
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    pub fn entry(&self, entry: JobEntry) -> PathBuf {
        self.path.join(entry.name())
    }

    /// Returns the path of `launch.json`.
    pub fn launch(&self) -> PathBuf {
        self.entry(JobEntry::Launch)
    }

    /// Returns the path of `phase.json`.
    pub fn running(&self) -> PathBuf {
        self.entry(JobEntry::Running)
    }

    /// Returns the path of `exit.json`.
    pub fn exit(&self) -> PathBuf {
        self.entry(JobEntry::Exit)
    }

    /// Returns the folder of the OCI bundle.
    pub fn bundle(&self) -> PathBuf {
        self.entry(JobEntry::Bundle)
    }

    /// Returns the file into which the runtime writes the container's pid.
    pub fn pid_file(&self) -> PathBuf {
        self.bundle().join("pid")
    }

    /// Returns the folder of the checkpoint that is being taken or restored.
    pub fn checkpoint(&self) -> PathBuf {
        self.entry(JobEntry::Checkpoint)
    }

    /// Returns the folder with CRIU's images and the saved state of the steps.
    pub fn images(&self) -> PathBuf {
        self.checkpoint().join("img")
    }

    /// Returns the run folder, which the job sees as `/.gpun`.
    pub fn run(&self) -> PathBuf {
        self.entry(JobEntry::Run)
    }

    /// Returns the folder with the folders in which the job writes: its volume, or else this one.
    pub fn files(&self) -> PathBuf {
        volume::files_of(&self.path)
    }

    /// Returns the path of one of the folders that a checkpoint holds.
    pub fn private_folder(&self, name: &str) -> PathBuf {
        volume::parent_of(&self.path, name).join(name)
    }

    /// Returns whether the folder has a volume or a workspace, even if that is not mounted for the caller.
    pub fn has_own_files(&self) -> bool {
        volume::Volume::of(&self.path).is_some() || self.workspace().exists()
    }

    /// Returns a sealed job's copy of its working folder.
    pub fn workspace(&self) -> PathBuf {
        self.files().join(WORKSPACE)
    }

    /// Returns the files that hold a sealed job's standard output and error.
    pub fn streams(&self) -> [PathBuf; 2] {
        STREAMS.map(|name| self.run().join(name))
    }

    /// Returns the folder with commands and sockets that a sealed job gets in place of the cluster's folder.
    pub fn socket_dir(&self) -> PathBuf {
        self.entry(JobEntry::CommandsAndSockets)
    }

    /// Returns the file whose text process 1 writes to the job's standard error: at its start, and when it is ordered
    /// to.
    pub fn notice(&self) -> PathBuf {
        self.run().join(NOTICE)
    }

    /// Returns the file that exists once the job was told to end because the machine's owner is waiting.
    pub fn sent_away(&self) -> PathBuf {
        self.entry(JobEntry::SentAway)
    }

    /// Returns the folder with the `criu` that the runtime must find in its `PATH`. Some versions of runc have no
    /// option to name it.
    pub fn criu_wrapper_dir(&self) -> PathBuf {
        self.checkpoint().join("bin")
    }

    /// Returns the `PATH` of the supervisor and of the runtime.
    fn search_path(&self) -> OsString {
        [self.criu_wrapper_dir().as_os_str(), SYSTEM_PATH.as_ref()].join(":".as_ref())
    }

    /// Returns the copy of the batch script.
    pub fn script(&self) -> PathBuf {
        self.run().join("script")
    }
}

/// The name of [`JobDir::workspace`].
pub const WORKSPACE: &str = JobEntry::Workspace.name();
/// The name of [`JobDir::checkpoint`].
pub const CHECKPOINT: &str = JobEntry::Checkpoint.name();
/// The folder of a periodic dump that a drain has set aside.
pub const FALLBACK: &str = JobEntry::Fallback.name();
/// The file with the secret salt of the names of the job's chunks.
pub const SALT: &str = JobEntry::Salt.name();

/// The subfolder with the sockets, and for a sealed job the commands, that the node gives to the job.
pub const COMMANDS_AND_SOCKETS: &str = JobEntry::CommandsAndSockets.name();

/// The name of [`JobDir::notice`].
pub const NOTICE: &str = "notice";

/// The names of [`JobDir::streams`].
pub const STREAMS: [&str; 2] = ["stdout", "stderr"];

/// The folders in which the runtime's helpers look for programs.
const SYSTEM_PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// The log that all supervisors of a node and their helpers share, in the node's folder.
pub const SUPERVISORS_LOG: &str = "supervisors.log";

/// The most bytes that are read from the end of `shim.log`.
const LOG_TAIL_BYTES: u64 = 64 << 10;

/// The disk space that is reserved for `exit.json`.
const EXIT_RESERVED_BYTES: usize = 8192;

/// Replaces a file by a value as JSON, atomically. With `durable`, the file is on disk when this returns.
pub fn write_json<T: Serialize>(path: &Path, value: &T, durable: bool) -> io::Result<()> {
    let replace = if durable { file::replace } else { file::replace_unsynced };
    replace(path, &serde_json::to_vec(value)?, 0o600)
}

/// A file of JSON that does not parse.
#[derive(Debug, thiserror::Error)]
#[error("{}: {cause}", path.display())]
struct TornJson {
    path: PathBuf,
    cause: serde_json::Error,
}

/// Reads a file of JSON. See [`is_missing_or_torn`] for its errors.
pub fn read_json<T: DeserializeOwned>(path: &Path) -> io::Result<T> {
    serde_json::from_slice(&fs::read(path)?)
        .map_err(|cause| io::Error::new(io::ErrorKind::InvalidData, TornJson { path: path.to_owned(), cause }))
}

/// Returns whether [`read_json`] failed because the file is missing or does not parse, as after a power cut.
pub fn is_missing_or_torn(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::NotFound || error.get_ref().is_some_and(|cause| cause.is::<TornJson>())
}

/// Turns a missing file into `None`, and also one that a power cut left empty or torn.
fn none_if_missing_or_torn<T>(read: io::Result<T>) -> io::Result<Option<T>> {
    match read {
        Ok(value) => Ok(Some(value)),
        Err(error) if is_missing_or_torn(&error) => Ok(None),
        Err(error) => Err(error),
    }
}
