//! Reads a part of a job's output for the dashboard. The path is the user's choice, so a child process reads it as that user,
//! and only if it is a regular file of that user.

use std::ffi::OsStr;
use std::fs::OpenOptions;
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use gpun_core::job::Owner;
use gpun_proto::pb::{OutputPart, ReadOutput};
use tokio::io::AsyncReadExt;
use tokio::process::Command;
use tokio::time::timeout;

use crate::launch::shim_mode::ShimMode;
use crate::porters::{become_user, user_words};

/// Most bytes of one answer.
const PART_MAX: u64 = 64 << 10;

/// How long the child may take. Its user can stop it.
const PATIENCE: Duration = Duration::from_secs(4);

/// Starts the child, and waits for its answer.
///
/// # Errors
/// Why the file cannot be read.
pub async fn read(shim: &Path, asked: &ReadOutput) -> io::Result<OutputPart> {
    let owner: Owner = gpun_proto::decode(&asked.owner).map_err(io::Error::other)?;
    let mut command = Command::new(shim);
    command.args([ShimMode::Output.word(), asked.path.clone(), asked.from.unwrap_or(u64::MAX).to_string()]);
    command.args(user_words(&owner)).env_clear().current_dir("/").kill_on_drop(true);
    let mut child = command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::null()).spawn()?;
    let mut answer = child.stdout.take().ok_or(io::ErrorKind::BrokenPipe)?.take(8 + PART_MAX);
    let mut bytes = Vec::new();
    let ended = timeout(PATIENCE, async { answer.read_to_end(&mut bytes).await.and(child.wait().await) }).await;
    let ended = ended.map_err(|_| io::Error::other("the file system does not answer"))??;
    match bytes.split_first_chunk() {
        Some((from, rest)) if ended.success() => Ok(OutputPart { from: u64::from_be_bytes(*from), bytes: rest.into() }),
        _ => Err(io::Error::other(String::from_utf8_lossy(&bytes))),
    }
}

/// The child: prints the position in 8 bytes and then the part, or why it fails.
///
/// # Errors
/// It has failed.
pub fn run(path: &OsStr, from: u64, name: &str, ids: &[u32]) -> io::Result<()> {
    let read = become_user(name, ids).and_then(|()| part(path.as_ref(), from, nix::unistd::getuid().as_raw()));
    let mut out = io::stdout().lock();
    match &read {
        Ok(part) => out.write_all(&[&part.from.to_be_bytes(), &part.bytes[..]].concat())?,
        Err(error) => write!(out, "{error}")?,
    }
    out.flush().and(read.map(drop))
}

/// The bytes from that position; the last ones if the file is shorter.
fn part(path: &Path, from: u64, uid: u32) -> io::Result<OutputPart> {
    let check = |about: std::fs::Metadata| match about.is_file() && about.uid() == uid {
        true => Ok(about.len()),
        false => Err(io::Error::other("it is not a regular file of the job's user")),
    };
    // To open a device can have effects.
    check(path.metadata()?)?;
    let mut file = OpenOptions::new().read(true).custom_flags(libc::O_NONBLOCK | libc::O_NOCTTY).open(path)?;
    let length = check(file.metadata()?)?;
    let from = if from > length { length.saturating_sub(PART_MAX) } else { from };
    let mut bytes = Vec::new();
    file.seek(SeekFrom::Start(from))?;
    file.take(PART_MAX).read_to_end(&mut bytes)?;
    Ok(OutputPart { from, bytes })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bounded_part_is_read_of_the_users_own_regular_file_only() {
        let (dir, uid) = (tempfile::tempdir().unwrap(), nix::unistd::getuid().as_raw());
        let (file, pipe) = (dir.path().join("out"), dir.path().join("pipe"));
        std::fs::write(&file, vec![b'x'; 100_000]).unwrap();
        nix::unistd::mkfifo(&pipe, nix::sys::stat::Mode::S_IRWXU).unwrap();
        for (asked, from, length) in
            [(0, 0, 65_536), (99_990, 99_990, 10), (100_000, 100_000, 0), (u64::MAX, 34_464, 65_536)]
        {
            let part = part(&file, asked, uid).unwrap();
            assert_eq!((part.from, part.bytes.len()), (from, length));
        }
        for (path, uid) in [(&*file, uid + 1), (&pipe, uid), (dir.path(), uid), ("/dev/zero".as_ref(), 0)] {
            assert!(part(path, 0, uid).unwrap_err().to_string().contains("not a regular file"), "{path:?}");
        }
    }
}
