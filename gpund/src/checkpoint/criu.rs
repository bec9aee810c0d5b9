//! The `criu` that the runtime finds first in its `PATH`: the node's, with `gpun-preload` in it for the job's user.

use std::io;
use std::path::Path;

use crate::launch::folder::JobDir;
use crate::sys::Sys;
use crate::sys::identity::Identity;

static PRELOAD: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/libgpun_preload.so"));

/// CRIU has tar compress `/dev/shm` while the owner waits, at 5 to 30 MB/s; the vault compresses it anyway. What an earlier version
/// has compressed is still unpacked.
const GZIP: &str = "#!/bin/sh\n[ \"$1\" = -d ] && PATH=/usr/bin:/bin exec gzip -dcf\nexec cat\n";

/// Fills [`JobDir::programs`], which must not exist yet.
///
/// # Errors
/// The job's folder cannot be written.
pub fn provide(sys: &dyn Sys, dir: &JobDir, criu: &Path, who: &Identity) -> io::Result<()> {
    let folder = dir.programs();
    sys.make_dir(&folder, 0o700, None)?;
    sys.symlink(criu, &folder.join("criu-program"))?;
    sys.create(&folder.join("preload.so"), PRELOAD, 0o500, None)?;
    // CRIU's plugins for GPUs would thaw the job, and do again what `gpu::mover` has done.
    sys.make_dir(&folder.join("plugins"), 0o700, None)?;
    let ids: Vec<String> = [who.uid, who.gid].iter().chain(&who.groups).map(u32::to_string).collect();
    let script = format!(
        "#!/bin/sh\nexport GPUN_JOB_USER='{}' LD_PRELOAD=\"${{0%/*}}/preload.so\" CRIU_LIBS_DIR=\"${{0%/*}}/plugins\"\n\
         exec \"$0-program\" \"$@\"\n",
        ids.join(" ")
    );
    sys.create(&folder.join("gzip"), GZIP.as_bytes(), 0o500, None)?;
    sys.create(&folder.join("criu"), script.as_bytes(), 0o500, None)
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::{PermissionsExt, chown};
    use std::process::Command;

    use super::*;
    use crate::sys::Linux;

    /// Stands in for CRIU: Python calls the same functions for these.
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
        for (number, (uid, groups, right)) in rows.into_iter().enumerate() {
            let dir = JobDir::new(temp.path().join(number.to_string()));
            fs::create_dir_all(dir.programs().parent().unwrap()).unwrap();
            let who = Identity { uid, gid: uid, groups, ..crate::container::tests::spec().identity };
            provide(&Linux, &dir, Path::new("/usr/bin/python3"), &who).unwrap();
            // Without these capabilities root is refused here as by a file server.
            let mut squashed = Command::new("setpriv");
            squashed.args(["--clear-groups", "--bounding-set=-dac_override,-dac_read_search"]);
            let ran = squashed.arg(dir.programs().join("criu")).arg("swrk").current_dir(temp.path()).output().unwrap();
            assert_eq!(String::from_utf8_lossy(&ran.stdout), right, "{ran:?}");
            assert_eq!(fs::read(home.join("out")).unwrap().is_empty(), right.is_empty());
        }
    }

    #[test]
    fn shared_memory_is_not_compressed_and_unpacked_if_it_was() {
        let temp = tempfile::tempdir().unwrap();
        let dir = JobDir::new(temp.path());
        fs::create_dir_all(dir.programs().parent().unwrap()).unwrap();
        provide(&Linux, &dir, Path::new("/bin/true"), &crate::container::tests::spec().identity).unwrap();
        for line in ["echo data | \"$0\"", "echo data | \"$0\" -d", "echo data | gzip | \"$0\" -d"] {
            let ran = Command::new("sh").args(["-c", line]).arg(dir.programs().join("gzip")).output().unwrap();
            assert_eq!(ran.stdout, b"data\n", "{line}: {ran:?}");
        }
    }
}
