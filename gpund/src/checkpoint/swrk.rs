//! Has CRIU dump a container that the runtime does not know, with the request that runc sends for its own. runc restores the result.
//!
//! `criu swrk` takes its options as protobuf on a socket. Its command line could not name a mount with `:` in its path.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::fd::AsRawFd;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use nix::sys::socket::{AddressFamily, SockFlag, SockType, socketpair};

use super::images::Message;
use crate::container::{bundle, direct};
use crate::launch::folder::JobDir;
use crate::launch::spec::LaunchSpec;
use crate::sys::Linux;
use crate::sys::cgroup::Cgroups;
use crate::sys::device::Device;

/// Fields of `criu_opts`.
mod option {
    pub const IMAGES: u64 = 1;
    pub const PID: u64 = 2;
    pub const LEAVE_RUNNING: u64 = 3;
    pub const TCP_ESTABLISHED: u64 = 5;
    pub const FILE_LOCKS: u64 = 8;
    pub const LOG_LEVEL: u64 = 9;
    pub const LOG_FILE: u64 = 10;
    pub const ROOT: u64 = 13;
    pub const WORK: u64 = 17;
    pub const EXTERNAL_MOUNT: u64 = 23;
    pub const MANAGE_CGROUPS: u64 = 24;
    pub const EMPTY_NAMESPACES: u64 = 38;
    pub const FREEZE_CGROUP: u64 = 44;
    pub const ORPHAN_PTS_MASTER: u64 = 50;
    pub const CONFIG_FILE: u64 = 51;
}

/// The command that dumps a frozen job and exits with 0 if it did. The files have to stay open until it has ended.
pub fn dump(dir: &JobDir, spec: &LaunchSpec) -> io::Result<(Command, [File; 3])> {
    const DUMP: u64 = 1;
    let pid = dir.read_running()?.ok_or_else(|| io::Error::other("it does not run"))?.init_pid;
    let config = direct::read(dir)?;
    let (images, work) = (File::open(dir.images())?, File::open(dir.checkpoint().join("work"))?);
    // runc reads it at a restore, and looks for pipes.
    fs::write(dir.images().join("descriptors.json"), r#"["/dev/null","/dev/null","/dev/null"]"#)?;
    let mut options = Message::default();
    let numbers = [
        // CRIU opens them in the process at the socket's other end.
        (option::IMAGES, images.as_raw_fd() as u64),
        (option::WORK, work.as_raw_fd() as u64),
        (option::PID, pid as u64),
        (option::LOG_LEVEL, 4),
        (option::EMPTY_NAMESPACES, libc::CLONE_NEWNET as u64),
    ];
    let switches = [
        option::LEAVE_RUNNING,
        option::TCP_ESTABLISHED,
        option::FILE_LOCKS,
        option::MANAGE_CGROUPS,
        option::ORPHAN_PTS_MASTER,
    ];
    for (field, number) in numbers.into_iter().chain(switches.map(|field| (field, 1))) {
        options.set_numbers(field, [number]);
    }
    let freezer = Cgroups::detect(&Linux)?.folder("freezer", &spec.cgroup()).unwrap_or_default();
    for (field, path) in [
        (option::LOG_FILE, Path::new("dump.log")),
        (option::ROOT, &config.root.path),
        (option::FREEZE_CGROUP, &freezer),
        (option::CONFIG_FILE, &dir.bundle().join(bundle::CRIU_OPTIONS)),
    ] {
        options.set_bytes(field, path.as_os_str().as_bytes());
    }
    let binds = config.mounts.into_iter().filter(|mount| mount.kind == "bind").map(|mount| mount.destination);
    let own = binds.chain(Device::usual().map(|device| device.path)).map(|at| (at.clone(), at));
    let masked = config.linux.masked_paths.into_iter().filter(|path| path.is_file());
    for (at, name) in own.chain(masked.map(|at| (at, PathBuf::from("/dev/null")))) {
        let mut mount = Message::default();
        mount.set_bytes(1, at.as_os_str().as_bytes());
        mount.set_bytes(2, name.as_os_str().as_bytes());
        options.add_bytes(option::EXTERNAL_MOUNT, mount.encode());
    }
    let mut request = Message::default();
    request.set_numbers(1, [DUMP]);
    request.set_bytes(2, options.encode());
    let (ours, theirs) = socketpair(AddressFamily::Unix, SockType::SeqPacket, None, SockFlag::SOCK_CLOEXEC)?;
    let mut ours = File::from(ours);
    ours.write_all(&request.encode())?;
    let mut command = Command::new(dir.programs().join("criu"));
    command.args(["swrk", "0"]).stdin(theirs);
    Ok((command, [ours, images, work]))
}
