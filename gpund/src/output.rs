//! Reads a part of a job's output for the dashboard. The path is the user's choice, so a child process reads it as that
//! user, and only if it is a regular file of that user.

use std::ffi::OsStr;
use std::fs::{Metadata, OpenOptions};
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use gpun_core::job::Owner;
use gpun_depot::location;
use gpun_depot::sandbox::Sandbox;
use gpun_proto::pb::{DepotLocation, OutputPart, ReadOutput};
use tokio::io::AsyncReadExt;
use tokio::process::Command;
use tokio::time::timeout;

use crate::as_user::{become_user, pass_user};
use crate::launch::shim_mode::ShimMode;

/// The most bytes of output in one answer.
const PART_MAX: u64 = 64 << 10;

/// How long the child may take. It needs a limit because its user can stop it.
const CHILD_TIMEOUT: Duration = Duration::from_secs(4);

/// Gives the child the paths and the digest of a location that it must verify first.
const LOCATION_VARIABLE: &str = "GPUN_LOCATION";

/// Starts a child that calls [`run`], and returns its answer. Errors are worded for the user.
pub async fn read(shim: &Path, request: &ReadOutput) -> io::Result<OutputPart> {
    let owner: Owner = gpun_proto::decode(&request.owner).map_err(io::Error::other)?;
    let mut command = Command::new(shim);
    let path = if request.location.is_some() { &request.path_at_location } else { &request.path };
    command.args([ShimMode::Output.word(), path.clone(), request.from.unwrap_or(u64::MAX).to_string()]);
    pass_user(command.kill_on_drop(true), &owner);
    if let Some(DepotLocation { paths, digest, .. }) = &request.location {
        command.env(LOCATION_VARIABLE, serde_json::to_string(&(paths, digest))?);
    }
    let mut child = command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::null()).spawn()?;
    let mut answer = child.stdout.take().ok_or(io::ErrorKind::BrokenPipe)?.take(8 + PART_MAX);
    let mut bytes = Vec::new();
    let status = timeout(CHILD_TIMEOUT, async { answer.read_to_end(&mut bytes).await.and(child.wait().await) }).await;
    let status = status.map_err(|_| io::Error::other("the file system is not responding"))??;
    match bytes.split_first_chunk() {
        Some((from, rest)) if status.success() => {
            Ok(OutputPart { from: u64::from_be_bytes(*from), bytes: rest.into() })
        }
        _ => Err(io::Error::other(String::from_utf8_lossy(&bytes))),
    }
}

/// Runs the child: becomes the user, and prints the part's offset in 8 bytes, followed by the part. If that fails, it
/// prints the reason instead. Without a path, the part is the reason why the user lacks the location, if she does.
pub fn run(path: &OsStr, from: u64, name: &str, ids: &[u32]) -> io::Result<()> {
    let as_user = become_user(name, ids, || Ok(Sandbox::for_home()));
    let read = if path.is_empty() {
        let problem = as_user.and_then(|()| verify_location(name, location::verify_storage)).err();
        Ok(OutputPart { from: 0, bytes: problem.map(|error| error.to_string().into_bytes()).unwrap_or_default() })
    } else {
        as_user
            .and_then(|()| verify_location(name, location::verify))
            .and_then(|()| read_part(path.as_ref(), from, nix::unistd::getuid().as_raw()))
    };
    let mut out = io::stdout().lock();
    match &read {
        Ok(part) => out.write_all(&[&part.from.to_be_bytes(), &part.bytes[..]].concat())?,
        Err(error) => write!(out, "{error}")?,
    }
    out.flush()?;
    read?;
    Ok(())
}

fn verify_location(user: &str, verify: fn(&DepotLocation) -> io::Result<()>) -> io::Result<()> {
    let Ok(text) = std::env::var(LOCATION_VARIABLE) else { return Ok(()) };
    let (paths, digest) = serde_json::from_str(&text)?;
    verify(&DepotLocation { user: user.to_owned(), paths, digest })
}

/// Reads a part that begins at offset `from`, or the last part if the file is shorter than that.
fn read_part(path: &Path, from: u64, uid: u32) -> io::Result<OutputPart> {
    // The file is checked before it is opened too, because opening a device can have effects.
    check_file(&path.metadata()?, uid)?;
    let mut file = OpenOptions::new().read(true).custom_flags(libc::O_NONBLOCK | libc::O_NOCTTY).open(path)?;
    // The path may have been replaced since the first check.
    let metadata = file.metadata()?;
    check_file(&metadata, uid)?;
    let from = if from > metadata.len() { metadata.len().saturating_sub(PART_MAX) } else { from };
    let mut bytes = Vec::new();
    file.seek(SeekFrom::Start(from))?;
    file.take(PART_MAX).read_to_end(&mut bytes)?;
    Ok(OutputPart { from, bytes })
}

fn check_file(metadata: &Metadata, uid: u32) -> io::Result<()> {
    if !metadata.is_file() || metadata.uid() != uid {
        return Err(io::Error::other("it is not a regular file owned by the job's user"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bounded_part_is_read_of_the_users_own_regular_file_only() {
        let dir = tempfile::tempdir().unwrap();
        let uid = nix::unistd::getuid().as_raw();
        let file = dir.path().join("out");
        let pipe = dir.path().join("pipe");
        std::fs::write(&file, vec![b'x'; 100_000]).unwrap();
        nix::unistd::mkfifo(&pipe, nix::sys::stat::Mode::S_IRWXU).unwrap();
        for (request, from, length) in
            [(0, 0, 65_536), (99_990, 99_990, 10), (100_000, 100_000, 0), (u64::MAX, 34_464, 65_536)]
        {
            let part = read_part(&file, request, uid).unwrap();
            assert_eq!((part.from, part.bytes.len()), (from, length));
        }
        for (path, uid) in [(&*file, uid + 1), (&pipe, uid), (dir.path(), uid), ("/dev/zero".as_ref(), 0)] {
            assert!(read_part(path, 0, uid).unwrap_err().to_string().contains("not a regular file"), "{path:?}");
        }
    }
}
