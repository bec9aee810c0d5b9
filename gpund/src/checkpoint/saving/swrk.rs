//! Has CRIU dump a container that the OCI runtime did not start. The request is the one that runc sends for its own
//! containers, so runc can restore the result.
//!
//! `criu swrk` takes its options as protobuf on a socket. CRIU's command line could not name a mount with `:` in its
//! path.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::fd::AsRawFd;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::process::Command;

use nix::sys::socket::{AddressFamily, SockFlag, SockType, socketpair};

use crate::checkpoint::criu;
use crate::checkpoint::images::Message;
use crate::container::{bundle, direct};
use crate::launch::folder::JobDir;
use crate::launch::spec::LaunchSpec;
use crate::sys::Linux;
use crate::sys::cgroup::Cgroups;
use crate::sys::device::Device;

/// Fields of `criu_opts`.
mod option {
    pub(crate) const IMAGES: u64 = 1;
    pub(crate) const PID: u64 = 2;
    pub(crate) const LEAVE_RUNNING: u64 = 3;
    pub(crate) const TCP_ESTABLISHED: u64 = 5;
    pub(crate) const FILE_LOCKS: u64 = 8;
    pub(crate) const LOG_LEVEL: u64 = 9;
    pub(crate) const LOG_FILE: u64 = 10;
    pub(crate) const ROOT: u64 = 13;
    pub(crate) const WORK: u64 = 17;
    pub(crate) const EXTERNAL_MOUNT: u64 = 23;
    pub(crate) const MANAGE_CGROUPS: u64 = 24;
    pub(crate) const EMPTY_NAMESPACES: u64 = 38;
    pub(crate) const FREEZE_CGROUP: u64 = 44;
    pub(crate) const ORPHAN_PTS_MASTER: u64 = 50;
    pub(crate) const CONFIG_FILE: u64 = 51;
}

/// Fields of `criu_req`.
mod request {
    pub(crate) const KIND: u64 = 1;
    pub(crate) const OPTIONS: u64 = 2;
    /// The value of [`KIND`] that asks for a dump.
    pub(crate) const KIND_DUMP: u64 = 1;
}

/// The boolean options that are switched on.
const ENABLED_OPTIONS: [u64; 5] = [
    option::LEAVE_RUNNING,
    option::TCP_ESTABLISHED,
    option::FILE_LOCKS,
    option::MANAGE_CGROUPS,
    option::ORPHAN_PTS_MASTER,
];

/// Returns the command that dumps a frozen job and exits with 0 on success, and files that must stay open until then.
pub(crate) fn dump_command(dir: &JobDir, spec: &LaunchSpec) -> io::Result<(Command, [File; 3])> {
    let init_pid = dir.read_running()?.ok_or_else(|| io::Error::other("it is not running"))?.init_pid;
    let config = direct::read(dir)?;
    let images = File::open(dir.images())?;
    let work = File::open(dir.checkpoint().join("work"))?;
    // runc reads this file at a restore, and looks for pipes in it.
    fs::write(dir.images().join("descriptors.json"), r#"["/dev/null","/dev/null","/dev/null"]"#)?;

    let mut options = Message::default();
    // CRIU looks these descriptors up in the process at the socket's other end.
    options.set_numbers(option::IMAGES, [images.as_raw_fd() as u64]);
    options.set_numbers(option::WORK, [work.as_raw_fd() as u64]);
    options.set_numbers(option::PID, [init_pid as u64]);
    // runc's level. `unsavable` reads from the detailed log which process CRIU failed on.
    options.set_numbers(option::LOG_LEVEL, [4]);
    options.set_numbers(option::EMPTY_NAMESPACES, [libc::CLONE_NEWNET as u64]);
    for field in ENABLED_OPTIONS {
        options.set_numbers(field, [1]);
    }
    let freezer = Cgroups::detect(&Linux)?.folder("freezer", &spec.cgroup()).unwrap_or_default();
    options.set_bytes(option::LOG_FILE, criu::DUMP_LOG);
    options.set_bytes(option::ROOT, config.root.path.as_os_str().as_bytes());
    options.set_bytes(option::FREEZE_CGROUP, freezer.as_os_str().as_bytes());
    options.set_bytes(option::CONFIG_FILE, dir.bundle().join(bundle::CRIU_OPTIONS).as_os_str().as_bytes());
    for mount in config.mounts.iter().filter(|mount| mount.kind == "bind") {
        add_external_mount(&mut options, &mount.destination, &mount.destination);
    }
    for device in Device::usual() {
        add_external_mount(&mut options, &device.path, &device.path);
    }
    for masked in config.linux.masked_paths.iter().filter(|path| path.is_file()) {
        add_external_mount(&mut options, masked, Path::new("/dev/null"));
    }

    let mut message = Message::default();
    message.set_numbers(request::KIND, [request::KIND_DUMP]);
    message.set_bytes(request::OPTIONS, options.encode());
    let (ours, theirs) = socketpair(AddressFamily::Unix, SockType::SeqPacket, None, SockFlag::SOCK_CLOEXEC)?;
    let mut ours = File::from(ours);
    // The request waits in the socket until CRIU has started. The caller judges by the exit status, not by the answer.
    ours.write_all(&message.encode())?;
    let mut command = Command::new(dir.criu_wrapper_dir().join("criu"));
    command.args(["swrk", "0"]).stdin(theirs);
    Ok((command, [ours, images, work]))
}

/// Tells CRIU that a mount comes from outside the container, and under which name the restore will supply it.
fn add_external_mount(options: &mut Message, mount_point: &Path, name: &Path) {
    let mut mount = Message::default();
    mount.set_bytes(1, mount_point.as_os_str().as_bytes());
    mount.set_bytes(2, name.as_os_str().as_bytes());
    options.add_bytes(option::EXTERNAL_MOUNT, mount.encode());
}
