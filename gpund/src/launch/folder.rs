//! The folder of one launch: names in it, how gpund fills it and starts the supervisor on it.

use std::ffi::OsString;
use std::fs::{self, DirBuilder, File, OpenOptions, TryLockError};
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::os::fd::OwnedFd;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt, PermissionsExt};
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use gpun_node::phase::{ExitRecord, Running};
use gpun_proto::file;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::shim_client::{SOCKET, socket_path};
use super::spec::LaunchSpec;

/// The folder of one `(job, attempt)` on a node. Only root can enter it.
///
/// | name | what |
/// | --- | --- |
/// | `launch.json` | [`LaunchSpec`], written by gpund |
/// | `shim.lock` | locked for as long as the shim lives |
/// | `shim.sock` | see [`gpun_node::shimlink`] |
/// | `shim.log` | what the shim and the runtime had to say; mostly empty |
/// | `bundle/` | the OCI bundle |
/// | `run/` | `/.gpun` of the container: `init`, `script`, `task`, `exit` |
/// | `tmp/`, `vartmp/` | the container's `/tmp` and `/var/tmp` |
/// | `editors/` | a session's own folders of editors |
/// | `workspace/`, `home/`, `doors/` | a sealed job's folders, and its commands and sockets |
/// | `checkpoint/`, `dump.room` | a dump, and the disk space that is reserved for it |
/// | `parcel/` | see [`super::parcel`] |
/// | `phase.json` | [`Running`] |
/// | `exit.json` | [`ExitRecord`] |
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JobDir {
    path: PathBuf,
}

impl JobDir {
    /// The folder at that path, there or not.
    pub fn new(path: impl Into<PathBuf>) -> Self {
        Self { path: path.into() }
    }

    /// Makes the folder with the script and, last, `launch.json`, each by a rename. Repeating it is harmless until the
    /// shim was started.
    pub fn prepare(path: impl Into<PathBuf>, spec: &LaunchSpec, script: &[u8]) -> io::Result<Self> {
        let dir = Self::new(path);
        DirBuilder::new().recursive(true).mode(0o700).create(&dir.path)?;
        DirBuilder::new().recursive(true).mode(0o755).create(dir.run())?;
        // Whatever gpund's umask is, the job must be able to look in.
        fs::set_permissions(dir.run(), fs::Permissions::from_mode(0o755))?;
        file::replace_unsynced(&dir.script(), script, 0o500)?;
        write_json(&dir.launch(), spec, false)?;
        Ok(dir)
    }

    /// The command that starts the supervisor: its lock and its socket are made here, so that right after `spawn` the
    /// shim can be connected to and counts as alive. It makes a session of its own. Whoever spawns it has to wait for
    /// the child as for any other (`tokio::process::Command::from` does).
    ///
    /// Fails with `WouldBlock` when a shim of this folder lives.
    pub fn shim_command(&self, shim: &Path) -> io::Result<Command> {
        let lock = self.open_lock()?;
        lock.try_lock().map_err(|e| match e {
            TryLockError::Error(e) => e,
            TryLockError::WouldBlock => io::ErrorKind::WouldBlock.into(),
        })?;
        let log = OpenOptions::new().create(true).append(true).mode(0o600).open(self.path.join("shim.log"))?;
        match fs::remove_file(self.path.join(SOCKET)) {
            Err(e) if e.kind() != io::ErrorKind::NotFound => return Err(e),
            _ => {}
        }
        let dir = File::open(&self.path)?;
        let socket: OwnedFd = UnixListener::bind(socket_path(&dir))?.into();
        let mut command = Command::new(shim);
        command.arg(&self.path).env_clear().env("PATH", self.search_path()).current_dir("/");
        command.stdin(Stdio::from(lock)).stdout(Stdio::from(socket)).stderr(Stdio::from(log));
        Ok(command)
    }

    /// Whether a shim of this folder lives.
    pub fn shim_alive(&self) -> io::Result<bool> {
        match self.open_lock()?.try_lock() {
            Ok(()) => Ok(false),
            Err(TryLockError::WouldBlock) => Ok(true),
            Err(TryLockError::Error(e)) => Err(e),
        }
    }

    /// Takes the shim's lock, so that none can start. None: one lives.
    pub fn lock(&self) -> io::Result<Option<File>> {
        let lock = self.open_lock()?;
        match lock.try_lock() {
            Ok(()) => Ok(Some(lock)),
            Err(TryLockError::WouldBlock) => Ok(None),
            Err(TryLockError::Error(e)) => Err(e),
        }
    }

    fn open_lock(&self) -> io::Result<File> {
        OpenOptions::new().create(true).truncate(false).write(true).mode(0o600).open(self.path.join("shim.lock"))
    }

    /// `launch.json`, read. One that a power cut left empty is `InvalidData`.
    pub fn read_launch(&self) -> io::Result<LaunchSpec> {
        read_json(&self.launch())
    }

    /// Reads `launch.json` without the script's arguments and environment, which take megabytes for each job that a caller keeps.
    pub(crate) fn read_launch_outline(&self) -> io::Result<LaunchSpec> {
        Ok(LaunchSpec { args: Vec::new(), env: Vec::new(), ..self.read_launch()? })
    }

    /// Checks that process 1 of the container understands this version's orders for steps.
    ///
    /// # Errors
    /// It was started before these were fixed, by a version that wrote no `hold` into `launch.json`.
    pub(crate) fn check_takes_steps(&self) -> io::Result<()> {
        let launch: serde_json::Map<_, _> = read_json(&self.launch())?;
        let why = "its job was started by an older version of gpunion, and can start no steps since the upgrade; \
                   `scontrol requeue` starts the job again";
        if launch.contains_key("hold") { Ok(()) } else { Err(io::Error::other(why)) }
    }

    /// `phase.json`, read; none: not there, or damaged.
    pub fn read_running(&self) -> io::Result<Option<Running>> {
        optional(read_json(&self.running()))
    }

    /// `exit.json`, read; none: not there, or damaged.
    pub fn read_exit(&self) -> io::Result<Option<ExitRecord>> {
        optional(read_json(&self.exit()))
    }

    /// The end of `shim.log`, from this offset at the earliest.
    pub(crate) fn log_from(&self, start: u64) -> String {
        let read = || -> io::Result<String> {
            let mut file = File::open(self.path.join("shim.log"))?;
            file.seek(SeekFrom::Start(start.max(file.metadata()?.len().saturating_sub(LOG_END))))?;
            let mut bytes = Vec::new();
            file.take(LOG_END).read_to_end(&mut bytes)?;
            Ok(String::from_utf8_lossy(&bytes).into_owned())
        };
        read().unwrap_or_default()
    }

    /// Makes room for `exit.json` before the job can fill the disk.
    pub fn reserve_exit(&self) -> io::Result<()> {
        let mut file = OpenOptions::new().create(true).truncate(true).write(true).mode(0o600).open(self.exit_new())?;
        file.write_all(&[b' '; EXIT_ROOM])
    }

    /// Writes `exit.json` into the room kept for it; it is on disk when this returns.
    pub fn write_exit(&self, exit: &ExitRecord) -> io::Result<()> {
        let json = serde_json::to_vec(exit)?;
        let new = self.exit_new();
        let mut file = OpenOptions::new().create(true).truncate(false).write(true).mode(0o600).open(&new)?;
        file.write_all(&json)?;
        file.set_len(json.len() as u64)?;
        file.sync_all()?;
        fs::rename(&new, self.exit())?;
        File::open(&self.path)?.sync_all()
    }

    /// Whether a supervisor ever began its work here: it first reserves `exit.json`, and that stays until it is written.
    pub fn is_begun(&self) -> bool {
        self.exit_new().exists() || self.exit().exists()
    }

    fn exit_new(&self) -> PathBuf {
        self.path.join("exit.json.new")
    }

    /// The folder.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// `launch.json`.
    pub fn launch(&self) -> PathBuf {
        self.path.join("launch.json")
    }

    /// `phase.json`.
    pub fn running(&self) -> PathBuf {
        self.path.join("phase.json")
    }

    /// `exit.json`.
    pub fn exit(&self) -> PathBuf {
        self.path.join("exit.json")
    }

    /// The OCI bundle.
    pub fn bundle(&self) -> PathBuf {
        self.path.join("bundle")
    }

    /// Where the runtime leaves the container's pid.
    pub fn pid_file(&self) -> PathBuf {
        self.bundle().join("pid")
    }

    /// The checkpoint that is being made or restored.
    pub(crate) fn checkpoint(&self) -> PathBuf {
        self.path.join(CHECKPOINT)
    }

    /// CRIU's images, and the saved state of the steps.
    pub fn images(&self) -> PathBuf {
        self.checkpoint().join("img")
    }

    /// What is bound at `/.gpun`.
    pub fn run(&self) -> PathBuf {
        self.path.join("run")
    }

    /// A sealed job's copy of its working folder.
    pub(crate) fn workspace(&self) -> PathBuf {
        self.path.join("workspace")
    }

    /// The files of a sealed job's output and errors.
    pub(crate) fn streams(&self) -> [PathBuf; 2] {
        STREAMS.map(|name| self.run().join(name))
    }

    /// What a sealed job has in the place of the cluster's folder.
    pub(crate) fn doors(&self) -> PathBuf {
        self.path.join("doors")
    }

    /// What process 1 writes to the job's standard error at its start, and when it is told to.
    pub(crate) fn notice(&self) -> PathBuf {
        self.run().join(NOTICE)
    }

    /// Exists once the job was told to end because the machine's owner waits.
    pub(crate) fn sent_away(&self) -> PathBuf {
        self.path.join("sent-away")
    }

    /// The folder with the `criu` that the runtime is to find. Some versions of runc take no option for it.
    pub(crate) fn programs(&self) -> PathBuf {
        self.checkpoint().join("bin")
    }

    /// `PATH` of the supervisor and of the runtime.
    fn search_path(&self) -> OsString {
        [self.programs().as_os_str(), PROGRAMS.as_ref()].join(":".as_ref())
    }

    /// The batch script's copy.
    pub fn script(&self) -> PathBuf {
        self.path.join("run/script")
    }
}

/// The name of [`JobDir::checkpoint`].
pub(crate) const CHECKPOINT: &str = "checkpoint";

/// The name of [`JobDir::notice`].
pub(crate) const NOTICE: &str = "notice";

/// The names of [`JobDir::streams`].
pub(crate) const STREAMS: [&str; 2] = ["stdout", "stderr"];

/// Where the runtime's helpers look for programs.
const PROGRAMS: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// How much of `shim.log` is read, in bytes.
const LOG_END: u64 = 64 << 10;

/// How much room is kept for `exit.json`, in bytes.
const EXIT_ROOM: usize = 4096;

/// Writes a value as JSON by way of a rename. `durable`: it is on disk when this returns.
pub fn write_json<T: Serialize>(path: &Path, value: &T, durable: bool) -> io::Result<()> {
    let replace = if durable { file::replace } else { file::replace_unsynced };
    replace(path, &serde_json::to_vec(value)?, 0o600)
}

pub(crate) fn read_json<T: DeserializeOwned>(path: &Path) -> io::Result<T> {
    serde_json::from_slice(&fs::read(path)?)
        .map_err(|e| io::Error::new(io::ErrorKind::InvalidData, format!("{}: {e}", path.display())))
}

/// What a power cut left empty or torn is as good as not there.
fn optional<T>(read: io::Result<T>) -> io::Result<Option<T>> {
    match read {
        Ok(value) => Ok(Some(value)),
        Err(e) if matches!(e.kind(), io::ErrorKind::NotFound | io::ErrorKind::InvalidData) => Ok(None),
        Err(e) => Err(e),
    }
}
