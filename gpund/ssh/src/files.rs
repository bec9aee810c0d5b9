//! The sftp subsystem, version 3. It is a process of its own, so a file server that hangs stops no other channel.

use std::collections::HashMap;
use std::fs::{self, DirBuilder, File, Metadata, OpenOptions, Permissions, ReadDir};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{DirBuilderExt, FileExt, MetadataExt, OpenOptionsExt, PermissionsExt, chown, symlink};
use std::path::Path;

use russh_sftp::protocol::{
    self, Attrs, Data, FileAttributes, Handle, Name, OpenFlags, Packet, Status, StatusCode, Version,
};
use russh_sftp::server::{Handler, StatusReply};
use rustix::fs::{AtFlags, CWD, Timespec, Timestamps};
use tokio::net::unix::pipe;
use tokio::sync::oneshot;

/// Most bytes of one answer to a read, and most names of one to a listing.
const READ_MAX: u32 = 255 << 10;
const NAMES_MAX: usize = 100;

/// OpenSSH's extensions that are served.
const RENAME: &str = "posix-rename@openssh.com";
const LINK: &str = "hardlink@openssh.com";
const SYNC: &str = "fsync@openssh.com";

/// Serves on the standard streams until the input ends.
pub async fn serve() -> io::Result<()> {
    let own = |stream: &dyn std::os::fd::AsFd| stream.as_fd().try_clone_to_owned();
    let input = pipe::Receiver::from_owned_fd(own(&io::stdin())?)?;
    let output = pipe::Sender::from_owned_fd(own(&io::stdout())?)?;
    let (_serving, served) = oneshot::channel();
    russh_sftp::server::run(tokio::io::join(input, output), Files { open: HashMap::new(), handles: 0, _serving }).await;
    let _ = served.await;
    Ok(())
}

enum Open {
    File(File),
    Folder(ReadDir),
}

struct Files {
    open: HashMap<String, Open>,
    handles: u64,
    _serving: oneshot::Sender<()>,
}

struct Failure(StatusReply);

type Answer<T> = Result<T, Failure>;

impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Self {
        let code = match error.kind() {
            io::ErrorKind::NotFound | io::ErrorKind::NotADirectory => StatusCode::NoSuchFile,
            io::ErrorKind::PermissionDenied => StatusCode::PermissionDenied,
            io::ErrorKind::UnexpectedEof => StatusCode::Eof,
            _ => StatusCode::Failure,
        };
        Self(code.with_message(error.to_string()))
    }
}

impl From<Failure> for StatusReply {
    fn from(failure: Failure) -> Self {
        failure.0
    }
}

fn done(id: u32, result: io::Result<()>) -> Answer<Status> {
    result?;
    Ok(Status { id, status_code: StatusCode::Ok, error_message: "Success".into(), language_tag: String::new() })
}

/// The library's own conversion takes a link for a plain file.
fn attributes(meta: &Metadata) -> FileAttributes {
    FileAttributes { permissions: Some(meta.mode()), ..meta.into() }
}

fn one_name(id: u32, path: &Path) -> Name {
    Name { id, files: vec![protocol::File::dummy(path.to_string_lossy())] }
}

fn change(path: &str, to: &FileAttributes) -> io::Result<()> {
    to.size.map_or(Ok(()), |size| OpenOptions::new().write(true).open(path)?.set_len(size))?;
    if to.uid.is_some() || to.gid.is_some() {
        chown(path, to.uid, to.gid)?;
    }
    to.permissions.map_or(Ok(()), |mode| fs::set_permissions(path, Permissions::from_mode(mode & 0o7777)))?;
    let Some((read, written)) = to.atime.zip(to.mtime) else { return Ok(()) };
    let [last_access, last_modification] = [read, written].map(|at| Timespec { tv_sec: at.into(), tv_nsec: 0 });
    Ok(rustix::fs::utimensat(CWD, path, &Timestamps { last_access, last_modification }, AtFlags::empty())?)
}

/// The strings of an extension's request.
fn strings(mut data: &[u8]) -> Vec<String> {
    let next = || {
        let (length, rest) = data.split_first_chunk()?;
        let text;
        (text, data) = rest.split_at_checked(u32::from_be_bytes(*length) as usize)?;
        Some(String::from_utf8_lossy(text).into_owned())
    };
    std::iter::from_fn(next).collect()
}

impl Files {
    fn keep(&mut self, id: u32, open: Open) -> Handle {
        self.handles += 1;
        self.open.insert(self.handles.to_string(), open);
        Handle { id, handle: self.handles.to_string() }
    }

    fn file(&self, handle: &str) -> io::Result<&File> {
        match self.open.get(handle) {
            Some(Open::File(file)) => Ok(file),
            _ => Err(io::Error::other("no such file is open")),
        }
    }
}

impl Handler for Files {
    type Error = Failure;

    fn unimplemented(&self) -> Failure {
        Failure(StatusCode::OpUnsupported.into())
    }

    async fn init(&mut self, _: u32, _: HashMap<String, String>) -> Answer<Version> {
        let extensions = [RENAME, LINK, SYNC].map(|name| (name.to_owned(), "1".to_owned())).into();
        Ok(Version { extensions, ..Version::new() })
    }

    async fn open(&mut self, id: u32, path: String, flags: OpenFlags, attrs: FileAttributes) -> Answer<Handle> {
        let mode = attrs.permissions.map_or(0o666, |mode| mode & 0o7777);
        Ok(self.keep(id, Open::File(OpenOptions::from(flags).mode(mode).open(path)?)))
    }

    async fn close(&mut self, id: u32, handle: String) -> Answer<Status> {
        let closed = match self.open.remove(&handle) {
            // NFS may report a full disk or quota only now.
            Some(Open::File(file)) => nix::unistd::close(file).map_err(io::Error::from),
            Some(Open::Folder(_)) => Ok(()),
            None => Err(io::Error::other("it is not open")),
        };
        done(id, closed)
    }

    async fn read(&mut self, id: u32, handle: String, offset: u64, most: u32) -> Answer<Data> {
        let mut data = vec![0; most.min(READ_MAX) as usize];
        match self.file(&handle)?.read_at(&mut data, offset)? {
            0 => return Err(io::Error::from(io::ErrorKind::UnexpectedEof).into()),
            count => data.truncate(count),
        }
        Ok(Data { id, data })
    }

    async fn write(&mut self, id: u32, handle: String, offset: u64, data: Vec<u8>) -> Answer<Status> {
        done(id, self.file(&handle)?.write_all_at(&data, offset))
    }

    async fn stat(&mut self, id: u32, path: String) -> Answer<Attrs> {
        Ok(Attrs { id, attrs: attributes(&fs::metadata(path)?) })
    }

    async fn lstat(&mut self, id: u32, path: String) -> Answer<Attrs> {
        Ok(Attrs { id, attrs: attributes(&fs::symlink_metadata(path)?) })
    }

    async fn fstat(&mut self, id: u32, handle: String) -> Answer<Attrs> {
        Ok(Attrs { id, attrs: attributes(&self.file(&handle)?.metadata()?) })
    }

    async fn setstat(&mut self, id: u32, path: String, attrs: FileAttributes) -> Answer<Status> {
        done(id, change(&path, &attrs))
    }

    async fn fsetstat(&mut self, id: u32, handle: String, mut attrs: FileAttributes) -> Answer<Status> {
        let file = self.file(&handle)?;
        // It may be open for writing though its mode allows none.
        attrs.size.take().map_or(Ok(()), |size| file.set_len(size))?;
        done(id, change(&format!("/proc/self/fd/{}", file.as_raw_fd()), &attrs))
    }

    async fn opendir(&mut self, id: u32, path: String) -> Answer<Handle> {
        Ok(self.keep(id, Open::Folder(fs::read_dir(path)?)))
    }

    async fn readdir(&mut self, id: u32, handle: String) -> Answer<Name> {
        let Some(Open::Folder(entries)) = self.open.get_mut(&handle) else {
            return Err(io::Error::other("no such folder is open").into());
        };
        let described = entries.flatten().filter_map(|entry| {
            Some(protocol::File::new(entry.file_name().to_string_lossy(), attributes(&entry.metadata().ok()?)))
        });
        let files: Vec<_> = described.take(NAMES_MAX).collect();
        if files.is_empty() {
            Err(io::Error::from(io::ErrorKind::UnexpectedEof).into())
        } else {
            Ok(Name { id, files })
        }
    }

    async fn remove(&mut self, id: u32, path: String) -> Answer<Status> {
        done(id, fs::remove_file(path))
    }

    async fn mkdir(&mut self, id: u32, path: String, attrs: FileAttributes) -> Answer<Status> {
        done(id, DirBuilder::new().mode(attrs.permissions.map_or(0o777, |mode| mode & 0o7777)).create(path))
    }

    async fn rmdir(&mut self, id: u32, path: String) -> Answer<Status> {
        done(id, fs::remove_dir(path))
    }

    /// As with OpenSSH, the last part need not exist: clients ask before they make a folder.
    async fn realpath(&mut self, id: u32, path: String) -> Answer<Name> {
        let path = Path::new(".").join(path);
        let real = fs::canonicalize(&path).or_else(|error| {
            let (folder, name) = path.parent().zip(path.file_name()).ok_or(error)?;
            fs::canonicalize(folder).map(|folder| folder.join(name))
        });
        Ok(one_name(id, &real?))
    }

    async fn rename(&mut self, id: u32, from: String, to: String) -> Answer<Status> {
        let is_taken = fs::symlink_metadata(&to).is_ok();
        done(id, if is_taken { Err(io::ErrorKind::AlreadyExists.into()) } else { fs::rename(from, to) })
    }

    async fn readlink(&mut self, id: u32, path: String) -> Answer<Name> {
        Ok(one_name(id, &fs::read_link(path)?))
    }

    /// Clients send the two in OpenSSH's order, which is not that of the specification.
    async fn symlink(&mut self, id: u32, target: String, link: String) -> Answer<Status> {
        done(id, symlink(target, link))
    }

    async fn extended(&mut self, id: u32, request: String, data: Vec<u8>) -> Answer<Packet> {
        let result = match (request.as_str(), strings(&data).as_slice()) {
            (RENAME, [from, to]) => fs::rename(from, to),
            (LINK, [from, to]) => fs::hard_link(from, to),
            (SYNC, [handle]) => self.file(handle)?.sync_all(),
            _ => return Err(self.unimplemented()),
        };
        done(id, result).map(Packet::Status)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A descriptor that is already closed simulates a file server that refuses the data at `close`.
    #[test]
    fn a_failed_close_is_reported() {
        let mut files = Files { open: HashMap::new(), handles: 0, _serving: oneshot::channel().0 };
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        for fails in [false, true] {
            // No other test gets so high a number meanwhile.
            let file = File::from(rustix::io::fcntl_dupfd_cloexec(File::open("/dev/null").unwrap(), 900).unwrap());
            if fails {
                nix::unistd::close(file.as_raw_fd()).unwrap();
            }
            let handle = files.keep(1, Open::File(file)).handle;
            assert_eq!(runtime.block_on(files.close(2, handle)).is_err(), fails);
        }
    }
}
