//! The sftp subsystem, version 3. It runs in a process of its own, so a file server that hangs stops no other channel.

use std::collections::HashMap;
use std::fs::{self, DirBuilder, File, Metadata, OpenOptions, Permissions, ReadDir};
use std::io;
use std::os::fd::{AsFd, AsRawFd};
use std::os::unix::fs::{DirBuilderExt, FileExt, MetadataExt, OpenOptionsExt, PermissionsExt, chown, symlink};
use std::path::Path;

use russh_sftp::protocol::{
    self, Attrs, Data, FileAttributes, Handle, Name, OpenFlags, Packet, SftpHandle, Status, StatusCode, Version,
};
use russh_sftp::server::{Handler, StatusReply};
use rustix::fs::{AtFlags, CWD, Timespec, Timestamps};
use tokio::net::unix::pipe;
use tokio::sync::oneshot;

/// The most bytes in one answer to a read. With its header, it must fit OpenSSH's limit of 256 KiB for a message.
const READ_MAX: u32 = 255 << 10;

/// The most names in one answer to a listing.
const NAMES_MAX: usize = 100;

/// The extensions of OpenSSH that are supported.
const POSIX_RENAME: &str = "posix-rename@openssh.com";
const HARDLINK: &str = "hardlink@openssh.com";
const FSYNC: &str = "fsync@openssh.com";

/// Serves on the standard streams until the input ends.
pub(crate) async fn serve() -> io::Result<()> {
    let input = pipe::Receiver::from_owned_fd(io::stdin().as_fd().try_clone_to_owned()?)?;
    let output = pipe::Sender::from_owned_fd(io::stdout().as_fd().try_clone_to_owned()?)?;
    let (_serving, served) = oneshot::channel();
    russh_sftp::server::run(
        tokio::io::join(input, output),
        SftpHandler { open: HashMap::new(), handle_count: 0, _serving },
    )
    .await;
    // `run` only spawns the task that serves, and the process must not exit before that has ended.
    #[expect(clippy::let_underscore_must_use, reason = "the peer may have closed the connection")]
    let _ = served.await;
    Ok(())
}

enum OpenEntry {
    File(File),
    Folder(ReadDir),
}

struct SftpHandler {
    /// The open files and folders, by their handles.
    open: HashMap<SftpHandle, OpenEntry>,
    /// The number of handles given out so far.
    handle_count: u64,
    /// Dropping this tells [`serve`] that the library is done with the handler.
    _serving: oneshot::Sender<()>,
}

struct SftpError(StatusReply);

type SftpResult<T> = Result<T, SftpError>;

impl SftpError {
    /// Returns the status by which sftp reports that a file or a listing has been read to its end.
    fn end_of_file() -> Self {
        Self(StatusCode::Eof.with_message("unexpected end of file"))
    }
}

impl From<io::Error> for SftpError {
    fn from(error: io::Error) -> Self {
        let code = match error.kind() {
            io::ErrorKind::NotFound | io::ErrorKind::NotADirectory => StatusCode::NoSuchFile,
            io::ErrorKind::PermissionDenied => StatusCode::PermissionDenied,
            _ => StatusCode::Failure,
        };
        Self(code.with_message(error.to_string()))
    }
}

impl From<SftpError> for StatusReply {
    fn from(failure: SftpError) -> Self {
        failure.0
    }
}

/// Turns a result into the reply to request `id`.
fn status_reply(id: u32, result: io::Result<()>) -> SftpResult<Status> {
    result?;
    Ok(Status { id, status_code: StatusCode::Ok, error_message: "Success".into(), language_tag: String::new() })
}

/// Converts a file's metadata. The library's own conversion would report a symbolic link as a regular file.
fn to_attributes(metadata: &Metadata) -> FileAttributes {
    FileAttributes { permissions: Some(metadata.mode()), ..metadata.into() }
}

fn name_reply(id: u32, path: &Path) -> Name {
    Name { id, files: vec![protocol::File::dummy(path.to_string_lossy())] }
}

/// Sets those attributes of a file that the client has sent.
fn set_attributes(path: &str, attrs: &FileAttributes) -> io::Result<()> {
    if let Some(size) = attrs.size {
        OpenOptions::new().write(true).open(path)?.set_len(size)?;
    }
    if attrs.uid.is_some() || attrs.gid.is_some() {
        chown(path, attrs.uid, attrs.gid)?;
    }
    if let Some(mode) = attrs.permissions {
        fs::set_permissions(path, Permissions::from_mode(mode & 0o7777))?;
    }
    if let (Some(accessed), Some(modified)) = (attrs.atime, attrs.mtime) {
        let times = Timestamps {
            last_access: Timespec { tv_sec: accessed.into(), tv_nsec: 0 },
            last_modification: Timespec { tv_sec: modified.into(), tv_nsec: 0 },
        };
        rustix::fs::utimensat(CWD, path, &times, AtFlags::empty())?;
    }
    Ok(())
}

/// Parses the strings in an extension's request, each of which follows its length. Stops at one that is cut short.
fn parse_strings(mut data: &[u8]) -> Vec<String> {
    let mut strings = Vec::new();
    while let Some((length, after_length)) = data.split_first_chunk()
        && let Some((text, after_text)) = after_length.split_at_checked(u32::from_be_bytes(*length) as usize)
    {
        strings.push(String::from_utf8_lossy(text).into_owned());
        data = after_text;
    }
    strings
}

impl SftpHandler {
    fn add_handle(&mut self, id: u32, open: OpenEntry) -> Handle {
        self.handle_count += 1;
        let handle = SftpHandle::from(self.handle_count.to_string());
        self.open.insert(handle.clone(), open);
        Handle { id, handle }
    }

    fn file(&self, handle: &SftpHandle) -> io::Result<&File> {
        match self.open.get(handle) {
            Some(OpenEntry::File(file)) => Ok(file),
            _ => Err(io::Error::other("no such file is open")),
        }
    }
}

impl Handler for SftpHandler {
    type Error = SftpError;

    fn unimplemented(&self) -> SftpError {
        SftpError(StatusCode::OpUnsupported.into())
    }

    async fn init(&mut self, _: u32, _: HashMap<String, String>) -> SftpResult<Version> {
        let extensions = [POSIX_RENAME, HARDLINK, FSYNC].map(|name| (name.to_owned(), "1".to_owned())).into();
        Ok(Version { extensions, ..Version::new() })
    }

    async fn open(&mut self, id: u32, path: String, flags: OpenFlags, attrs: FileAttributes) -> SftpResult<Handle> {
        let mode = attrs.permissions.map_or(0o666, |mode| mode & 0o7777);
        Ok(self.add_handle(id, OpenEntry::File(OpenOptions::from(flags).mode(mode).open(path)?)))
    }

    async fn close(&mut self, id: u32, handle: SftpHandle) -> SftpResult<Status> {
        let closed = match self.open.remove(&handle) {
            // NFS may report a full disk or quota only now.
            Some(OpenEntry::File(file)) => nix::unistd::close(file).map_err(io::Error::from),
            Some(OpenEntry::Folder(_)) => Ok(()),
            None => Err(io::Error::other("it is not open")),
        };
        status_reply(id, closed)
    }

    async fn read(&mut self, id: u32, handle: SftpHandle, offset: u64, length: u32) -> SftpResult<Data> {
        let mut data = vec![0; length.min(READ_MAX) as usize];
        match self.file(&handle)?.read_at(&mut data, offset)? {
            0 => return Err(SftpError::end_of_file()),
            count => data.truncate(count),
        }
        Ok(Data { id, data })
    }

    async fn write(&mut self, id: u32, handle: SftpHandle, offset: u64, data: Vec<u8>) -> SftpResult<Status> {
        status_reply(id, self.file(&handle)?.write_all_at(&data, offset))
    }

    async fn stat(&mut self, id: u32, path: String) -> SftpResult<Attrs> {
        Ok(Attrs { id, attrs: to_attributes(&fs::metadata(path)?) })
    }

    async fn lstat(&mut self, id: u32, path: String) -> SftpResult<Attrs> {
        Ok(Attrs { id, attrs: to_attributes(&fs::symlink_metadata(path)?) })
    }

    async fn fstat(&mut self, id: u32, handle: SftpHandle) -> SftpResult<Attrs> {
        Ok(Attrs { id, attrs: to_attributes(&self.file(&handle)?.metadata()?) })
    }

    async fn setstat(&mut self, id: u32, path: String, attrs: FileAttributes) -> SftpResult<Status> {
        status_reply(id, set_attributes(&path, &attrs))
    }

    async fn fsetstat(&mut self, id: u32, handle: SftpHandle, mut attrs: FileAttributes) -> SftpResult<Status> {
        let file = self.file(&handle)?;
        // The size is set through the descriptor, because the file may be open for writing although its mode forbids
        // that.
        if let Some(size) = attrs.size.take() {
            file.set_len(size)?;
        }
        status_reply(id, set_attributes(&format!("/proc/self/fd/{}", file.as_raw_fd()), &attrs))
    }

    async fn opendir(&mut self, id: u32, path: String) -> SftpResult<Handle> {
        Ok(self.add_handle(id, OpenEntry::Folder(fs::read_dir(path)?)))
    }

    async fn readdir(&mut self, id: u32, handle: SftpHandle) -> SftpResult<Name> {
        let Some(OpenEntry::Folder(entries)) = self.open.get_mut(&handle) else {
            return Err(io::Error::other("no such folder is open").into());
        };
        let described = entries.flatten().filter_map(|entry| {
            Some(protocol::File::new(entry.file_name().to_string_lossy(), to_attributes(&entry.metadata().ok()?)))
        });
        let files: Vec<_> = described.take(NAMES_MAX).collect();
        if files.is_empty() { Err(SftpError::end_of_file()) } else { Ok(Name { id, files }) }
    }

    async fn remove(&mut self, id: u32, path: String) -> SftpResult<Status> {
        status_reply(id, fs::remove_file(path))
    }

    async fn mkdir(&mut self, id: u32, path: String, attrs: FileAttributes) -> SftpResult<Status> {
        status_reply(id, DirBuilder::new().mode(attrs.permissions.map_or(0o777, |mode| mode & 0o7777)).create(path))
    }

    async fn rmdir(&mut self, id: u32, path: String) -> SftpResult<Status> {
        status_reply(id, fs::remove_dir(path))
    }

    /// Resolves a path. As with OpenSSH, its last component need not exist: clients ask before they create a folder.
    async fn realpath(&mut self, id: u32, path: String) -> SftpResult<Name> {
        let path = Path::new(".").join(path);
        let real = fs::canonicalize(&path).or_else(|error| {
            let (folder, name) = path.parent().zip(path.file_name()).ok_or(error)?;
            fs::canonicalize(folder).map(|folder| folder.join(name))
        });
        Ok(name_reply(id, &real?))
    }

    /// Renames a file. In version 3 of the protocol this must not replace another, unlike [`POSIX_RENAME`].
    async fn rename(&mut self, id: u32, from: String, to: String) -> SftpResult<Status> {
        let is_taken = fs::symlink_metadata(&to).is_ok();
        if is_taken {
            return Err(io::Error::from(io::ErrorKind::AlreadyExists).into());
        }
        status_reply(id, fs::rename(from, to))
    }

    async fn readlink(&mut self, id: u32, path: String) -> SftpResult<Name> {
        Ok(name_reply(id, &fs::read_link(path)?))
    }

    /// Creates a symbolic link. Clients send the two paths in OpenSSH's order, which is not that of the specification.
    async fn symlink(&mut self, id: u32, target: String, link: String) -> SftpResult<Status> {
        status_reply(id, symlink(target, link))
    }

    async fn extended(&mut self, id: u32, request: String, data: Vec<u8>) -> SftpResult<Packet> {
        let result = match (request.as_str(), parse_strings(&data).as_slice()) {
            (POSIX_RENAME, [from, to]) => fs::rename(from, to),
            (HARDLINK, [from, to]) => fs::hard_link(from, to),
            (FSYNC, [handle]) => self.file(&handle.into())?.sync_all(),
            _ => return Err(self.unimplemented()),
        };
        status_reply(id, result).map(Packet::Status)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A descriptor that is already closed simulates a file server that refuses the data at `close`.
    #[test]
    fn a_failed_close_is_reported() {
        let mut files = SftpHandler { open: HashMap::new(), handle_count: 0, _serving: oneshot::channel().0 };
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        for fails in [false, true] {
            // No other test gets so high a number meanwhile.
            let file = File::from(rustix::io::fcntl_dupfd_cloexec(File::open("/dev/null").unwrap(), 900).unwrap());
            if fails {
                nix::unistd::close(file.as_raw_fd()).unwrap();
            }
            let handle = files.add_handle(1, OpenEntry::File(file)).handle;
            assert_eq!(runtime.block_on(files.close(2, handle)).is_err(), fails);
        }
    }
}
