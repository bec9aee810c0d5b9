//! Changes how CRIU writes the images that hold a job's files: the tar archive of `/dev/shm`, and deleted files.

use std::ffi::{CStr, c_char, c_int};
use std::fs::File;
use std::io::Write;
use std::os::fd::{AsRawFd, IntoRawFd};
use std::os::unix::fs::OpenOptionsExt;
use std::os::unix::net::UnixStream;
use std::ptr;

const IMAGE_PREFIXES: [&[u8]; 2] = [b"tmpfs-dev-", b"ghost-file-"];

/// The socket of gpund's `image_server`, in the folder of the images.
const SOCKET_NAME: &str = "images.sock";

/// How far CRIU may be ahead of the dumper.
const SOCKET_BUFFER_BYTES: c_int = 2 << 20;

const GZIP_MAGIC: [u8; 2] = [0x1f, 0x8b];

unsafe extern "C" {
    static environ: *const *const c_char;
}

/// Returns a connection to the dumper in place of such an image, if CRIU creates one and the dumper listens.
pub(crate) fn divert(folder: c_int, name: &CStr, flags: c_int) -> Option<c_int> {
    let name = name.to_bytes();
    if flags & libc::O_CREAT == 0 || !IMAGE_PREFIXES.iter().any(|prefix| name.starts_with(prefix)) {
        return None;
    }
    // CRIU may be among the job's mounts, where no path leads to the folder. It has only one thread.
    let previous = File::options().read(true).custom_flags(libc::O_PATH).open(".").ok()?;
    if crate::fchdir(folder) < 0 {
        return None;
    }
    let connected = UnixStream::connect(SOCKET_NAME);
    crate::fchdir(previous.as_raw_fd());
    let mut connection = connected.ok()?;
    connection.write_all(&[name, b"\n"].concat()).ok()?;
    let socket = connection.into_raw_fd();
    let bytes = SOCKET_BUFFER_BYTES;
    let length = size_of::<c_int>() as libc::socklen_t;
    // SAFETY: the pointer and the length are those of a live integer. A failure only costs time.
    unsafe { libc::setsockopt(socket, libc::SOL_SOCKET, libc::SO_SNDBUFFORCE, (&raw const bytes).cast(), length) };
    Some(socket)
}

/// Replaces `execvp(3)`, and starts tar without `--gzip` unless it reads an archive that is compressed.
///
/// gzip would work at 5 to 30 MB/s while the machine's owner waits, and no chunk of its output would recur.
///
/// # Safety
/// As for the C function.
#[unsafe(no_mangle)]
pub(crate) unsafe extern "C" fn execvp(program: *const c_char, arguments: *const *const c_char) -> c_int {
    // SAFETY: `program` is a C string, and `arguments` is a list of such that ends with a null pointer.
    unsafe {
        let all = (0..).map(|index| *arguments.add(index)).take_while(|argument| !argument.is_null());
        let mut kept: Vec<_> = all.collect();
        if CStr::from_ptr(program) == c"tar" {
            if !is_input_compressed() {
                kept.retain(|argument| CStr::from_ptr(*argument) != c"--gzip");
            }
            let words: Vec<&CStr> = kept.iter().map(|argument| CStr::from_ptr(*argument)).collect();
            crate::tmpfs_order::follow_extraction(&words);
        }
        kept.push(ptr::null());
        libc::execvpe(program, kept.as_ptr(), environ)
    }
}

/// tar's input is the archive at a restore, and the folder at a dump.
fn is_input_compressed() -> bool {
    let mut start = [0; GZIP_MAGIC.len()];
    // SAFETY: the pointer and the length are those of a live array, which stays zero after a failure.
    unsafe { libc::pread(libc::STDIN_FILENO, start.as_mut_ptr().cast(), start.len(), 0) };
    start == GZIP_MAGIC
}
