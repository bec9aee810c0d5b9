//! Installs the links through which this program is called by the names of Slurm's commands.

use std::{
    fs, io,
    os::unix::fs::{MetadataExt, PermissionsExt, chown, symlink},
    path::Path,
    process::Command,
};

use anyhow::{Context, bail, ensure};
use gpun_host::folders::{GPUN_COPY, KEY_GROUP, KEY_SHELL, earlier_gpun};

/// The programs that `gpun up` looks for in the folder of its own program.
const DAEMONS: [&str; 4] = ["gpunctld", "gpund", "gpund-shim", "gpun-gate"];

/// The folders of the host that every job's container shows.
const VISIBLE_IN_JOBS: [&str; 3] = ["/usr", "/bin", "/opt"];

/// Creates links to this program in `dir`, one for each of `names` and one named `gpun`. Returns the names of the links
/// that were missing or led to another `gpun`.
///
/// If other users cannot run this program, for example because it was built in a private home, it is copied to `dir`
/// and the links lead to the copy.
pub fn install(dir: &Path, names: &[&'static str]) -> anyhow::Result<Vec<&'static str>> {
    let program = std::env::current_exe().context("cannot find this program's executable")?;
    fs::create_dir_all(dir).with_context(|| format!("cannot create {}", dir.display()))?;
    install_from(&program, dir, names, is_runnable_by_all(&program))
}

/// Works like [`install`] for a cluster's own `bin` folder, which its jobs see too. The program is also copied if jobs
/// cannot see it.
pub(crate) fn install_for_jobs(dir: &Path, names: &[&'static str]) -> anyhow::Result<Vec<&'static str>> {
    let program = std::env::current_exe().context("cannot find this program's executable")?;
    fs::create_dir_all(dir).with_context(|| format!("cannot create {}", dir.display()))?;
    archive_replaced_version(&program, dir)?;
    let key_group = if nix::unistd::geteuid().is_root() { crate::people::gid_of(KEY_GROUP) } else { None };
    if let Err(error) = install_key_shell(&program, &dir.join(KEY_SHELL), key_group) {
        crate::out::complain(&format!("gpun: warning: logins with SSH keys may fail: {error:#}"));
    }
    let is_reachable = is_runnable_by_all(&program) && is_visible_in_jobs(&program);
    // A machine whose disk is full must still start.
    if is_reachable && let Err(error) = copy_program(&program, &dir.join(GPUN_COPY)) {
        crate::out::complain(&format!("gpun: warning: `ssh` between a job's nodes may fail in images: {error:#}"));
    }
    install_from(&program, dir, names, is_reachable)
}

/// Makes the login shell a copy that only `group` can run, because `packaging/apparmor-profile` grants user namespaces
/// to that path. On a machine without the group it is a link, which AppArmor takes for `gpun`.
fn install_key_shell(program: &Path, shell: &Path, group: Option<u32>) -> anyhow::Result<()> {
    // The directory that has the group may not answer yet at a boot.
    let earlier_group = fs::symlink_metadata(shell).ok().filter(fs::Metadata::is_file).map(|copy| copy.gid());
    let Some(group) = group.or(earlier_group) else { return ensure_link(shell, Path::new("gpun")).map(drop) };
    copy_with_mode(program, shell, 0o750)?;
    chown(shell, None, Some(group))?;
    label_as_shell(shell)
}

/// Gives a program the SELinux label of the system's shell. sshd may not run a file with the label of `/var/lib`.
fn label_as_shell(program: &Path) -> anyhow::Result<()> {
    if !Path::new("/sys/fs/selinux/enforce").exists() {
        return Ok(());
    }
    let output =
        Command::new("chcon").arg("--reference=/bin/sh").arg(program).output().context("cannot start chcon")?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr).trim());
    Ok(())
}

/// Keeps the `gpun` in `bin` if it is a copy of another version, which is about to be replaced. Versions are told apart
/// by their size.
///
/// A job that was saved while it ran the old program as `srun` needs that file to be restored.
fn archive_replaced_version(program: &Path, bin: &Path) -> anyhow::Result<()> {
    let installed = bin.join("gpun");
    let new_size = fs::metadata(program)?.len();
    let Ok(metadata) = fs::symlink_metadata(&installed) else { return Ok(()) };
    if !metadata.is_file() || metadata.len() == new_size {
        return Ok(());
    }
    let Some(cluster_dir) = bin.parent() else { return Ok(()) };
    let archived = earlier_gpun(cluster_dir, metadata.len());
    if let Some(folder) = archived.parent() {
        fs::create_dir_all(folder).with_context(|| format!("cannot create {}", archived.display()))?;
    }
    copy_program(&installed, &archived)
}

/// Installs `program` in `dir`: as a link if `is_reachable`, and as a copy otherwise.
fn install_from(
    program: &Path,
    dir: &Path,
    names: &[&'static str],
    is_reachable: bool,
) -> anyhow::Result<Vec<&'static str>> {
    let installed = dir.join("gpun");
    let mut created = Vec::new();
    // Links to a program in the same folder are relative, so that they work wherever the folder is mounted.
    let target = if program == installed {
        Path::new("gpun")
    } else if is_reachable {
        let is_copy = fs::symlink_metadata(&installed).is_ok_and(|metadata| metadata.is_file());
        if is_copy {
            fs::remove_file(&installed).with_context(|| format!("cannot replace {}", installed.display()))?;
        }
        if ensure_link(&installed, program)? {
            created.push("gpun");
        }
        program
    } else {
        copy_program(program, &installed)?;
        // The copy looks for the daemons in its own folder.
        for name in DAEMONS {
            let daemon = program.with_file_name(name);
            if daemon.is_file() {
                ensure_link(&dir.join(name), &daemon)?;
            }
        }
        Path::new("gpun")
    };
    for &name in names {
        if ensure_link(&dir.join(name), target)? {
            created.push(name);
        }
    }
    Ok(created)
}

/// Makes `link` lead to `target`, and returns whether that changed anything.
///
/// An existing link is only replaced if it leads to a file with the same name as `target`.
///
/// That keeps the links of another program, such as a real Slurm's `sbatch`, from being overwritten.
fn ensure_link(link: &Path, target: &Path) -> anyhow::Result<bool> {
    match fs::read_link(link) {
        Ok(current) if current == target => return Ok(false),
        Ok(current) if current.file_name() != target.file_name() => {
            bail!("{} links to {}, which is not gpun: move it away first", link.display(), current.display())
        }
        Ok(_) => fs::remove_file(link).with_context(|| format!("cannot replace {}", link.display()))?,
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        Err(_) => bail!("{} exists and is not a link to gpun: move it away first", link.display()),
    }
    symlink(target, link).with_context(|| format!("cannot create {}", link.display()))?;
    Ok(true)
}

/// Copies a program so that anyone may run it.
fn copy_program(program: &Path, destination: &Path) -> anyhow::Result<()> {
    copy_with_mode(program, destination, 0o755)
}

/// The copy is renamed into place, which does not disturb processes that are running the old file.
fn copy_with_mode(program: &Path, destination: &Path, mode: u32) -> anyhow::Result<()> {
    // A machine whose disk is full must still start.
    if is_copy_of(program, destination, mode) {
        return Ok(());
    }
    let temporary = destination.with_extension("new");
    fs::copy(program, &temporary)
        .and_then(|_| fs::File::open(&temporary)?.set_modified(fs::metadata(program)?.modified()?))
        .and_then(|()| fs::set_permissions(&temporary, fs::Permissions::from_mode(mode)))
        .and_then(|()| fs::rename(&temporary, destination))
        .with_context(|| format!("cannot copy {} to {}", program.display(), destination.display()))
}

fn is_copy_of(program: &Path, copy: &Path, mode: u32) -> bool {
    let (Ok(original), Ok(file)) = (fs::metadata(program), fs::symlink_metadata(copy)) else { return false };
    if !file.is_file() || file.mode() & 0o777 != mode || file.len() != original.len() {
        return false;
    }
    // A package manager may give each version of a program the same time, but not to the nanosecond.
    let has_same_time = (file.mtime(), file.mtime_nsec()) == (original.mtime(), original.mtime_nsec());
    (has_same_time && file.mtime_nsec() != 0)
        || matches!((fs::read(program), fs::read(copy)), (Ok(first), Ok(second)) if first == second)
}

fn is_visible_in_jobs(program: &Path) -> bool {
    VISIBLE_IN_JOBS.iter().any(|folder| program.starts_with(folder))
}

/// Returns whether every user may read and execute a program, and enter all folders above it.
fn is_runnable_by_all(program: &Path) -> bool {
    has_mode_bits(program, 0o005) && program.ancestors().skip(1).all(|folder| has_mode_bits(folder, 0o001))
}

fn has_mode_bits(path: &Path, bits: u32) -> bool {
    fs::metadata(path).is_ok_and(|metadata| metadata.permissions().mode() & bits == bits)
}

#[cfg(test)]
mod tests {
    use std::path::PathBuf;

    use super::*;
    use crate::command::SLURM_NAMES;

    /// Creates a program and its daemons in a folder with this mode, and an empty folder for the links.
    fn built(mode: u32) -> (tempfile::TempDir, PathBuf, PathBuf) {
        let temp = tempfile::tempdir().unwrap();
        let target = temp.path().join("target");
        fs::create_dir(&target).unwrap();
        for name in ["gpun", "gpunctld", "gpund"] {
            fs::write(target.join(name), name).unwrap();
            fs::set_permissions(target.join(name), fs::Permissions::from_mode(0o755)).unwrap();
        }
        fs::set_permissions(temp.path(), fs::Permissions::from_mode(0o755)).unwrap();
        fs::set_permissions(&target, fs::Permissions::from_mode(mode)).unwrap();
        let bin = temp.path().join("bin");
        fs::create_dir(&bin).unwrap();
        (temp, target.join("gpun"), bin)
    }

    #[test]
    fn a_reachable_program_is_linked() {
        let (_temp, program, bin) = built(0o755);
        assert!(is_runnable_by_all(&program));
        assert_eq!(install_from(&program, &bin, &SLURM_NAMES, true).unwrap().len(), SLURM_NAMES.len() + 1);
        for name in ["gpun", "sbatch"] {
            assert_eq!(fs::read_link(bin.join(name)).unwrap(), program);
        }
        assert!(!bin.join("gpund").exists());
        assert!(install_from(&program, &bin, &SLURM_NAMES, true).unwrap().is_empty(), "all is there");
    }

    #[test]
    fn a_hidden_program_is_copied_and_finds_its_daemons() {
        let (_temp, program, bin) = built(0o700);
        assert!(!is_runnable_by_all(&program));
        install_from(&program, &bin, &SLURM_NAMES, false).unwrap();
        let copy = bin.join("gpun");
        assert!(fs::symlink_metadata(&copy).unwrap().is_file() && is_runnable_by_all(&copy));
        assert_eq!(fs::read_link(bin.join("sbatch")).unwrap(), Path::new("gpun"));
        assert_eq!(fs::read_to_string(bin.join("gpund")).unwrap(), "gpund");
        // The copy may install itself. A new build replaces it, and a reachable program replaces it with a link.
        assert!(install_from(&copy, &bin, &SLURM_NAMES, true).unwrap().is_empty());
        fs::write(&program, "newer").unwrap();
        assert!(install_from(&program, &bin, &SLURM_NAMES, false).unwrap().is_empty());
        assert_eq!(fs::read_to_string(&copy).unwrap(), "newer");
        assert_eq!(install_from(&program, &bin, &SLURM_NAMES, true).unwrap().len(), SLURM_NAMES.len() + 1);
        assert_eq!(fs::read_link(&copy).unwrap(), program);
    }

    #[test]
    fn the_key_shell_is_a_file_only_for_its_group() {
        let (_temp, program, bin) = built(0o755);
        let shell = bin.join(KEY_SHELL);
        install_key_shell(&program, &shell, None).unwrap();
        assert!(shell.is_symlink());
        for (version, group) in [("first", Some(61_000)), ("second", None)] {
            fs::write(&program, version).unwrap();
            install_key_shell(&program, &shell, group).unwrap();
            let copy = shell.symlink_metadata().unwrap();
            assert_eq!((copy.mode() & 0o777, copy.gid()), (0o750, 61_000));
            assert_eq!(fs::read_to_string(&shell).unwrap(), version);
        }
    }

    #[test]
    fn what_is_not_ours_stays() {
        let (_temp, program, bin) = built(0o755);
        symlink("/usr/bin/true", bin.join("squeue")).unwrap();
        assert!(
            install_from(&program, &bin, &SLURM_NAMES, true).unwrap_err().to_string().contains("which is not gpun")
        );
        fs::remove_file(bin.join("squeue")).unwrap();
        fs::write(bin.join("squeue"), "").unwrap();
        assert!(
            install_from(&program, &bin, &SLURM_NAMES, true).unwrap_err().to_string().contains("is not a link to gpun")
        );
    }
}
