//! Keeps the private folders of a job that is frozen for a periodic checkpoint, so that it can run on while they are stored.
//!
//! A large folder is *captured* as memory is: its chunks are hashed, and only those that the last checkpoint lacks are
//! written. An empty folder stands for it in the copy. The other folders are copied as files.

use std::fs::{self, DirBuilder, File};
use std::io::{self, Read};
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use gpun_depot::attempt::IMAGE_LAYER;
use gpun_disk::Claim;
use gpun_host::log::Discard as _;

use super::salt::salt_of_frozen_job;
use super::save::{has_to_leave, previous_manifest, private_folders_in};
use super::sizes;
use crate::checkpoint::vault::Vault;
use crate::checkpoint::vault::received::{ChunkIntake, KnownChunks};
use crate::launch::folder::JobDir;
use crate::launch::pending_upload::running_attempt;
use crate::launch::spec::LaunchSpec;

/// The node reads or changes the files in the copies of these folders.
const NEEDED_AS_FILES: [&str; 3] = ["workspace", "home", "run"];

/// A smaller copy is not worth asking the vault for its chunks.
const CAPTURED_FROM_BYTES: u64 = 16 << 20;

/// How much of the complaints of `cp` is passed on.
const COPY_MESSAGE_BYTES_MAX: u64 = 4096;

pub(super) struct FolderCopy<'a> {
    dir: &'a JobDir,
    spec: &'a LaunchSpec,
    captured: Vec<&'static str>,
    known: KnownChunks,
}

impl<'a> FolderCopy<'a> {
    /// Call it while the job still runs, because it may wait for the vault.
    pub(super) fn prepare(dir: &'a JobDir, spec: &'a LaunchSpec) -> Self {
        let has_results = spec.sealed.is_some() && running_attempt(dir, spec, dir.path()).files.has_results_in_image();
        let is_needed = |name: &&str| NEEDED_AS_FILES.contains(name) || (*name == IMAGE_LAYER && has_results);
        let candidates = private_folders_in(dir.path()).filter(|name| !is_needed(name));
        let large = sizes::copy_sizes(dir, candidates).filter(|(_, bytes)| *bytes >= CAPTURED_FROM_BYTES);
        let captured: Vec<_> = large.map(|(name, _)| name).collect();
        let known = KnownChunks::default();
        if !captured.is_empty()
            && let Some(manifest) = previous_manifest(dir, spec)
        {
            // A chunk that is not found is merely written again.
            Vault::open(&spec.means.vault).and_then(|vault| vault.find_chunks(&manifest, &known)).log_err();
        }
        Self { dir, spec, captured, known }
    }

    /// Creates and fills the folder `copy`. Fails at the `deadline`, and as soon as the job has to leave.
    pub(super) fn take(&self, copy: &Path, claim: &Claim, deadline: Instant) -> io::Result<()> {
        DirBuilder::new().mode(0o700).create(copy)?;
        for name in &self.captured {
            fs::create_dir(copy.join(name))?;
        }
        if !self.captured.is_empty() {
            let (intake, _) = ChunkIntake::create(copy, salt_of_frozen_job(self.dir)?, self.known.clone())?;
            let slot = self.spec.means.vault.slot;
            intake.capture(self.dir.path(), &self.captured, slot, Some(claim), &|| self.check_time(deadline))?;
        }
        self.copy_files(copy, deadline)
    }

    fn check_time(&self, deadline: Instant) -> io::Result<()> {
        if has_to_leave(self.dir) || Instant::now() >= deadline {
            return Err(io::Error::other("copying its /tmp and its other private folders would pause it for too long"));
        }
        Ok(())
    }

    fn copy_files(&self, copy: &Path, deadline: Instant) -> io::Result<()> {
        let names = private_folders_in(self.dir.path()).filter(|name| !self.captured.contains(name));
        let sources = names.map(|name| self.dir.private_folder(name));
        // A pipe that nobody reads during the wait could fill up.
        let log_path = self.dir.checkpoint().join("work/copy.log");
        let mut command = Command::new("cp");
        command.args(["--archive", "--reflink=auto", "--"]).args(sources).arg(copy);
        let mut child = command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(File::create(&log_path)?).spawn()?;
        let status = loop {
            if let Some(status) = child.try_wait()? {
                break status;
            }
            if let Err(error) = self.check_time(deadline) {
                child.kill()?;
                child.wait()?;
                return Err(error);
            }
            std::thread::sleep(Duration::from_millis(2));
        };
        if status.success() {
            return Ok(());
        }
        let mut message = Vec::new();
        File::open(log_path)?.take(COPY_MESSAGE_BYTES_MAX).read_to_end(&mut message)?;
        Err(io::Error::other(format!("cannot copy its files: {}", String::from_utf8_lossy(&message).trim())))
    }
}
