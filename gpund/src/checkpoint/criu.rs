//! Prepares runs of CRIU, and reads its log.
//!
//! The OCI runtime runs the first `criu` in its `PATH`. That is a wrapper script in the job's folder, which starts the
//! node's CRIU with `gpun-preload`, so that files which are closed to root are opened as the job's user.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::Path;

use nix::fcntl::{FallocateFlags, fallocate};

use crate::container::bundle::CRIU_OPTIONS;
use crate::container::runtime_error;
use crate::launch::folder::JobDir;
use crate::sys::Sys;
use crate::sys::identity::Identity;

pub(crate) const DUMP_LOG: &str = "dump.log";
pub(crate) const RESTORE_LOG: &str = "restore.log";

static PRELOAD_LIBRARY: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/libgpun_preload.so"));

/// CRIU saves `/dev/shm` with tar, whose default format keeps only the whole seconds of a file's time.
///
/// The same files must give the same archive, so it holds no time of access or change. Nor does it hold tar's pid, which
/// is in the default names of extended headers and of sparse files.
const TAR_OPTIONS: &str =
    "--format=posix --sparse-version=0.0 --pax-option=delete=atime,delete=ctime,exthdr.name=%d/PaxHeaders/%f";

/// Creates [`JobDir::criu_wrapper_dir`] with the wrapper around `criu` and its helpers. The folder must not exist yet.
pub(crate) fn install_wrapper(sys: &dyn Sys, dir: &JobDir, criu: &Path, user: &Identity) -> io::Result<()> {
    let folder = dir.criu_wrapper_dir();
    sys.make_dir(&folder, 0o700, None)?;
    sys.symlink(criu, &folder.join("criu-program"))?;
    sys.create(&folder.join("preload.so"), PRELOAD_LIBRARY, 0o500, None)?;
    // This folder stays empty. CRIU's plugins for GPUs would thaw the job, and repeat what `gpu` has done.
    sys.make_dir(&folder.join("plugins"), 0o700, None)?;
    let ids: Vec<String> = [user.uid, user.gid].iter().chain(&user.groups).map(u32::to_string).collect();
    let script = format!(
        "#!/bin/sh\nexport GPUN_JOB_USER='{}' LD_PRELOAD=\"${{0%/*}}/preload.so\" CRIU_LIBS_DIR=\"${{0%/*}}/plugins\"\n\
         export TAR_OPTIONS='{TAR_OPTIONS}'\n\
         exec \"$0-program\" \"$@\"\n",
        ids.join(" ")
    );
    sys.create(&folder.join("criu"), script.as_bytes(), 0o500, None)
}

/// Returns the arguments that tell the OCI runtime where CRIU's images and logs are.
pub(crate) fn folder_arguments(dir: &JobDir) -> [String; 4] {
    [
        "--image-path".to_owned(),
        dir.checkpoint().join("img").to_string_lossy().into_owned(),
        "--work-path".to_owned(),
        dir.checkpoint().join("work").to_string_lossy().into_owned(),
    ]
}

/// Has the next restore punch holes into the images where it has read them, so that the job is not in memory twice. The
/// images then serve for one try only. On a file system without holes nothing changes, because CRIU would fail there.
pub(crate) fn free_pages_while_restoring(dir: &JobDir) -> io::Result<()> {
    if can_punch_holes(&dir.checkpoint()) { add_options(dir, "auto-dedup\n") } else { Ok(()) }
}

pub(super) fn can_punch_holes(folder: &Path) -> bool {
    let flags = FallocateFlags::FALLOC_FL_PUNCH_HOLE | FallocateFlags::FALLOC_FL_KEEP_SIZE;
    File::create(folder.join("hole.trial")).is_ok_and(|trial| fallocate(&trial, flags, 0, 4096).is_ok())
}

/// Adds lines to the bundle's options, which alone override those that the runtime sends. Each dump writes them anew.
pub(super) fn add_options(dir: &JobDir, lines: &str) -> io::Result<()> {
    File::options().append(true).open(dir.bundle().join(CRIU_OPTIONS))?.write_all(lines.as_bytes())
}

/// Returns the text of [`DUMP_LOG`] or [`RESTORE_LOG`], which is empty if CRIU wrote none.
pub(crate) fn read_log(dir: &JobDir, log_name: &str) -> String {
    let bytes = fs::read(dir.checkpoint().join("work").join(log_name)).unwrap_or_default();
    String::from_utf8_lossy(&bytes).into_owned()
}

/// Returns why a dump or a restore failed, for the job's user. CRIU's first error is the cause of the others. If it
/// logged none, the runtime failed before or after CRIU.
pub(crate) fn explain_failure(dir: &JobDir, log_name: &str) -> String {
    let log = read_log(dir, log_name);
    if let Some(message) = first_error(&log) {
        let is_automounted = message.contains("has unreachable sharing");
        let cause = if is_automounted { "it can see an automounted folder; " } else { "" };
        let words: Vec<&str> = message.split_whitespace().collect();
        return format!("{cause}CRIU says `{}`", words.join(" "));
    }
    let message = runtime_error::message(&dir.log_from(0));
    if message.is_empty() {
        return "neither the OCI runtime nor CRIU gave a reason".to_owned();
    }
    format!("the OCI runtime says `{message}`")
}

/// Returns the message of the first line of the form `Error (FILE:LINE): MESSAGE`.
fn first_error(log: &str) -> Option<&str> {
    let line = log.lines().find(|line| is_error_line(line))?;
    let (_, location_and_message) = line.split_once("Error (")?;
    let (_, message) = location_and_message.split_once("): ")?;
    Some(message)
}

pub(crate) fn is_error_line(line: &str) -> bool {
    // CRIU complains about resource limits even when all goes well.
    line.contains("Error (") && !line.contains("rlimit: Can't setup")
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::{PermissionsExt, chown};
    use std::process::Command;

    use super::*;
    use crate::sys::Linux;

    /// A Python script that imitates CRIU. It calls the same functions of the C library.
    const SWRK: &str = "import os\nhere = os.open('.', os.O_PATH)\nhome = os.open('home', os.O_RDONLY, dir_fd=here)\n\
                        os.stat('out', dir_fd=home)\nos.write(os.open('out', os.O_WRONLY, dir_fd=home), b'on')\nos.fchdir(home)\n\
                        print(os.getgroups(), os.access('out', os.R_OK), os.environ.get('LD_PRELOAD'))\n";

    #[test]
    fn what_is_closed_to_root_is_opened_as_the_jobs_user() {
        let temp = tempfile::tempdir().unwrap();
        let home = temp.path().join("home");
        fs::create_dir(&home).unwrap();
        fs::write(home.join("out"), "").unwrap();
        fs::write(temp.path().join("swrk"), SWRK).unwrap();
        for (path, mode) in [(home.join("out"), 0o660), (home.clone(), 0o770)] {
            chown(&path, Some(61002), Some(61100)).unwrap();
            fs::set_permissions(&path, fs::Permissions::from_mode(mode)).unwrap();
        }
        fs::set_permissions(temp.path(), fs::Permissions::from_mode(0o755)).unwrap();
        let rows = [(61003, vec![], ""), (61002, vec![], "[] False None\n"), (61003, vec![61100], "[] False None\n")];
        for (number, (uid, groups, expected)) in rows.into_iter().enumerate() {
            let dir = JobDir::new(temp.path().join(number.to_string()));
            fs::create_dir_all(dir.criu_wrapper_dir().parent().unwrap()).unwrap();
            let who = Identity { uid, gid: uid, groups, ..crate::container::tests::spec().identity };
            install_wrapper(&Linux, &dir, Path::new("/usr/bin/python3"), &who).unwrap();
            // Without these capabilities, root is refused here as it would be by a file server.
            let mut squashed = Command::new("setpriv");
            squashed.args(["--clear-groups", "--bounding-set=-dac_override,-dac_read_search"]);
            let ran = squashed
                .arg(dir.criu_wrapper_dir().join("criu"))
                .arg("swrk")
                .current_dir(temp.path())
                .output()
                .unwrap();
            assert_eq!(String::from_utf8_lossy(&ran.stdout), expected, "{ran:?}");
            assert_eq!(fs::read(home.join("out")).unwrap().is_empty(), expected.is_empty());
        }
    }

    #[test]
    fn tar_keeps_the_nanoseconds_of_shared_memory() {
        let temp = tempfile::tempdir().unwrap();
        let dir = JobDir::new(temp.path());
        fs::create_dir_all(dir.criu_wrapper_dir().parent().unwrap()).unwrap();
        install_wrapper(&Linux, &dir, Path::new("/bin/sh"), &crate::container::tests::spec().identity).unwrap();
        let line = "touch -d @1.123456789 f && mkdir to && tar -cf - f | tar -xf - -C to && stat -c %.9Y to/f";
        let mut criu = Command::new(dir.criu_wrapper_dir().join("criu"));
        let ran = criu.args(["-c", line]).current_dir(temp.path()).env("LC_ALL", "C").output().unwrap();
        assert_eq!(ran.stdout, b"1.123456789\n", "{ran:?}");
    }

    #[test]
    fn unchanged_shared_memory_gives_the_same_archive() {
        let temp = tempfile::tempdir().unwrap();
        let dir = JobDir::new(temp.path());
        fs::create_dir_all(dir.criu_wrapper_dir().parent().unwrap()).unwrap();
        install_wrapper(&Linux, &dir, Path::new("/bin/sh"), &crate::container::tests::spec().identity).unwrap();
        let line = "truncate -s 1M f && echo end >>f && tar -cSf a f && touch -a -d @1 f && tar -cSf b f && cmp a b";
        let mut criu = Command::new(dir.criu_wrapper_dir().join("criu"));
        let ran = criu.args(["-c", line]).current_dir(temp.path()).output().unwrap();
        assert!(ran.status.success(), "{ran:?}");
    }

    #[test]
    fn shared_memory_is_not_compressed_and_unpacked_if_it_was() {
        let temp = tempfile::tempdir().unwrap();
        let dir = JobDir::new(temp.path());
        fs::create_dir_all(dir.criu_wrapper_dir().parent().unwrap()).unwrap();
        install_wrapper(&Linux, &dir, Path::new("/bin/sh"), &crate::container::tests::spec().identity).unwrap();
        // `env` starts tar as CRIU does, and the shell does not.
        let line = "echo data >f && env tar --create --gzip f >plain && tar --create --gzip f >compressed && \
                    grep -c data plain && for a in plain compressed; do env tar --extract --gzip -O <$a; done";
        let mut criu = Command::new(dir.criu_wrapper_dir().join("criu"));
        let ran = criu.args(["-c", line]).current_dir(temp.path()).output().unwrap();
        assert_eq!(ran.stdout, b"1\ndata\ndata\n", "{ran:?}");
    }
}
