//! Gives this process a root folder with only the user's home, one program, and what that program needs.
//!
//! A path or a link to anything else leads nowhere. What can be written cannot be executed, and there is no shell. So
//! no option or configuration file can start a program of hers. The namespaces need no privileges.

use std::{
    env,
    fs::{self, File},
    os::{
        fd::AsRawFd,
        unix::fs::{MetadataExt, OpenOptionsExt, symlink},
    },
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context, ensure};
use gpun_host::mountinfo;
use nix::{
    libc,
    mount::{MntFlags, MsFlags, mount, umount2},
    sched::{CloneFlags, unshare},
    sys::{
        prctl,
        statvfs::{FsFlags, statvfs},
    },
    unistd::{getgid, getuid, pivot_root},
};

use super::{Account, SYSTEM_PATH, request::Program};
use crate::{confined::MARKER_FILE, people::Person};

/// The shell that the account appears to have. It does not exist in the sandbox.
pub(super) const SHELL_IN_JOBS: &str = "/bin/bash";

const SFTP_SERVER_PATH: &str = "/usr/lib/openssh:/usr/libexec/openssh:/usr/libexec/ssh:/usr/lib/ssh";
const FILES_OF_ALL: [&str; 5] = ["/dev/null", "/dev/random", "/dev/urandom", "/etc/ld.so.cache", "/etc/localtime"];
/// The program keeps this process's id, so `self` stays right.
const FILES_OF_GPUN: [&str; 8] = [
    "/dev/tty",
    "/etc/hosts",
    "/etc/resolv.conf",
    "/proc/self/fd",
    "/proc/self/fdinfo",
    "/proc/self/mountinfo",
    "/proc/self/status",
    "/proc/sys/kernel/random/boot_id",
];
/// Where the new root is put together. Any folder would do, because the sources are opened before it is covered.
const STAGE: &str = "/tmp";

const NONE: Option<&str> = None;

/// Enters the sandbox, and returns the program's path. The `exec` of that drops the rights to change the mounts.
pub(super) fn enter(account: &Account, program: Program) -> anyhow::Result<PathBuf> {
    let home = Path::new(&account.person.home);
    let is_own = fs::metadata(home).is_ok_and(|folder| folder.uid() == getuid().as_raw());
    ensure!(is_own, "the home {} is missing on this machine, or is not yours: ask an operator", home.display());

    let mut namespaces = CloneFlags::CLONE_NEWUSER | CloneFlags::CLONE_NEWNS;
    let mut data_folders = vec![home.to_owned()];
    let mut files: Vec<PathBuf> = FILES_OF_ALL.map(PathBuf::from).into();
    let path = match program {
        Program::Transfer(name) => {
            let path = find_program(name).with_context(|| format!("{name} is not installed here: ask an operator"))?;
            namespaces |= CloneFlags::CLONE_NEWNET;
            files.extend(with_libraries(&path)?);
            path
        }
        Program::Gpun => {
            let path = env::current_exe()?;
            data_folders.push(account.cluster_dir.clone());
            files.extend(FILES_OF_GPUN.map(PathBuf::from));
            files.push(path.clone());
            // `sbatch` asks it which files of a workspace are tracked.
            if let Some(git) = find_program("git") {
                files.extend(with_libraries(&git)?);
            }
            path
        }
    };
    files.retain(|file| file.exists());
    enter_namespaces(namespaces).context(
        "cannot confine the command: an operator must allow user namespaces on this machine (see \"SSH keys\" in the \
         operators' manual)",
    )?;
    change_root(&account.person, &data_folders, &files, &path).context("cannot confine the command")?;
    Ok(path)
}

fn find_program(name: &str) -> Option<PathBuf> {
    let folders = env::split_paths(SYSTEM_PATH).chain(env::split_paths(SFTP_SERVER_PATH));
    folders.map(|folder| folder.join(name)).find(|path| path.is_file())
}

/// Returns a program, its loader and its libraries. It asks the loader for them, as `ldd` does.
fn with_libraries(program: &Path) -> anyhow::Result<Vec<PathBuf>> {
    let listed = Command::new(program).env("LD_TRACE_LOADED_OBJECTS", "1").current_dir("/").output()?.stdout;
    let listed = String::from_utf8_lossy(&listed);
    let paths = listed.lines().filter_map(|line| line.split_once(" (0x")?.0.split_whitespace().last());
    Ok(paths.map(PathBuf::from).filter(|path| path.is_absolute()).chain([program.to_owned()]).collect())
}

fn enter_namespaces(namespaces: CloneFlags) -> anyhow::Result<()> {
    let (uid, gid) = (getuid(), getgid());
    prctl::set_no_new_privs()?;
    unshare(namespaces)?;
    fs::write("/proc/self/setgroups", "deny")?;
    fs::write("/proc/self/uid_map", format!("{uid} {uid} 1"))?;
    fs::write("/proc/self/gid_map", format!("{gid} {gid} 1"))?;
    // A session must not keep alive what the machine unmounts.
    Ok(mount(NONE, "/", NONE, MsFlags::MS_REC | MsFlags::MS_SLAVE, NONE)?)
}

fn change_root(person: &Person, data_folders: &[PathBuf], files: &[PathBuf], program: &Path) -> anyhow::Result<()> {
    let mut sources = Vec::new();
    for path in data_folders.iter().chain(files) {
        sources.push((path, File::options().read(true).custom_flags(libc::O_PATH).open(path)?));
    }
    mount(Some("tmpfs"), STAGE, Some("tmpfs"), MsFlags::empty(), Some("mode=755"))?;
    env::set_current_dir(STAGE)?;
    for (path, source) in sources {
        let target = path.strip_prefix("/")?;
        bind(&source, target).with_context(|| format!("cannot mount {}", path.display()))?;
        if data_folders.contains(path) {
            forbid_programs(target, MsFlags::empty())?;
        }
    }
    let Person { name, home, .. } = person;
    // A remount does not reach the mounts below its own.
    let staged_home = env::current_dir()?.join(home.trim_start_matches('/'));
    for below in mountinfo::parse(&String::from_utf8_lossy(&fs::read(mountinfo::PATH)?)) {
        if below.point().starts_with(&staged_home) {
            forbid_programs(&below.point(), MsFlags::empty())?;
        }
    }
    fs::create_dir_all("etc")?;
    fs::write("etc/passwd", format!("{name}:x:{}:{}::{home}:{SHELL_IN_JOBS}\n", getuid(), getgid()))?;
    fs::create_dir_all("proc/self")?;
    symlink(program, "proc/self/exe")?;
    pivot_root(".", ".")?;
    umount2(".", MntFlags::MNT_DETACH)?;
    File::create_new(MARKER_FILE)?;
    Ok(forbid_programs(Path::new("/"), MsFlags::MS_RDONLY)?)
}

fn bind(source: &File, target: &Path) -> anyhow::Result<()> {
    if source.metadata()?.is_dir() {
        fs::create_dir_all(target)?;
    } else if !target.exists() {
        fs::create_dir_all(target.parent().unwrap_or(target))?;
        File::create_new(target)?;
    }
    let source = format!("/proc/self/fd/{}", source.as_raw_fd());
    Ok(mount(Some(source.as_str()), target, NONE, MsFlags::MS_BIND | MsFlags::MS_REC, NONE)?)
}

fn forbid_programs(mount_point: &Path, mut flags: MsFlags) -> nix::Result<()> {
    flags |= MsFlags::MS_NOEXEC | MsFlags::MS_NOSUID | MsFlags::MS_NODEV;
    // The kernel refuses a remount that would make the machine's mount writable.
    if statvfs(mount_point)?.flags().contains(FsFlags::ST_RDONLY) {
        flags |= MsFlags::MS_RDONLY;
    }
    mount(NONE, mount_point, NONE, MsFlags::MS_REMOUNT | MsFlags::MS_BIND | flags, NONE)
}
