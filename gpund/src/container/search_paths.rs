//! Warns a job's user of folders in `PATH` and similar variables that the job does not see. Its programs would
//! otherwise be found elsewhere without a message, such as the system's Python instead of a module's.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs::File;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use super::fetched_folder;
use super::hostroot::Bind;
use super::restrict::{Restrictions, is_empty_cover};
use super::target::ContainerView;
use crate::launch::folder::JobDir;
use crate::launch::spec::{LaunchSpec, Root};
use crate::sys::text::RawText;
use crate::sys::{Linux, Sys, raw};

/// The file in the run folder in which a dump lists the folders that the job saw. It has the form of an environment.
pub(crate) const SEEN_FILE: &str = "search-paths";

/// The file in the run folder with the warning that `gpun-init` prints in a job's first step.
const STEP_WARNING_FILE: &str = "unseen";

/// The variables that list folders in which programs, libraries or modules are looked for.
#[rustfmt::skip]
const VARIABLES: [&str; 15] = [
    "PATH", "LD_LIBRARY_PATH", "PYTHONPATH", "MODULEPATH", "R_LIBS", "R_LIBS_USER", "R_LIBS_SITE", "PERL5LIB",
    "CLASSPATH", "JULIA_DEPOT_PATH", "MATLABPATH", "CPATH", "LIBRARY_PATH", "PKG_CONFIG_PATH", "CMAKE_PREFIX_PATH",
];

/// At most this many folders of a job are checked.
const FOLDERS_MAX: usize = 1024;

/// A warning names at most this many folders, and counts the others.
const NAMES_MAX: usize = 5;

/// The absolute folders in a job's search paths, each with the first variable that lists it.
#[derive(Debug, Default)]
pub(crate) struct SearchPaths(pub BTreeMap<PathBuf, &'static str>);

impl SearchPaths {
    /// Adds the folders of an environment whose entries are `NAME=value`.
    pub(crate) fn add<'a>(&mut self, environment: impl Iterator<Item = &'a [u8]>) {
        for entry in environment {
            for variable in VARIABLES {
                if let Some(value) = entry.strip_prefix(variable.as_bytes()).and_then(|rest| rest.strip_prefix(b"=")) {
                    self.add_list(variable, value);
                }
            }
        }
    }

    fn add_list(&mut self, variable: &'static str, value: &[u8]) {
        for folder in value.split(|byte| *byte == b':') {
            if folder.starts_with(b"/") && folder.len() < libc::PATH_MAX as usize && self.0.len() < FOLDERS_MAX {
                self.0.entry(OsStr::from_bytes(folder).into()).or_insert(variable);
            }
        }
    }

    /// Returns the content of [`SEEN_FILE`].
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        for (folder, variable) in &self.0 {
            bytes.extend([variable.as_bytes(), b"=", folder.as_os_str().as_bytes(), b"\0"].concat());
        }
        bytes
    }
}

/// Returns a line for the job's user if the job lacks folders that the user has on this node, or that the job had
/// before it moved. `unreachable` are the mount points whose file systems do not answer.
pub(super) fn warning(
    view: &ContainerView<'_>,
    dir: &JobDir,
    spec: &LaunchSpec,
    binds: &[Bind],
    unreachable: &[PathBuf],
) -> Option<String> {
    let mut paths = SearchPaths::default();
    if spec.resume.is_some() {
        let seen = view.sys.read(&fetched_folder(dir).join("run").join(SEEN_FILE)).unwrap_or_default();
        paths.add(seen.split(|byte| *byte == 0));
    } else {
        paths.add(spec.env.iter().map(RawText::as_bytes));
    }
    let mut names = Vec::new();
    for (folder, variable) in &paths.0 {
        let hangs = unreachable.iter().any(|point| folder.starts_with(point));
        if hangs
            || (!is_seen(view, dir, binds, folder)
                && (spec.resume.is_some() || view.sys.reach(folder, &spec.identity).is_ok()))
        {
            names.push(format!("{} ({variable})", folder.display()));
        }
    }
    warning_line(spec, &names)
}

/// Leaves a warning for the first step of a job without a script, whose process 1 is `init_pid`. The launch of such a
/// job lacks the user's environment, which only a step brings.
pub(crate) fn warn_in_step(dir: &JobDir, spec: &LaunchSpec, init_pid: i32, environment: &[Vec<u8>]) -> io::Result<()> {
    if !spec.hold || !matches!(spec.root, Root::Host { .. }) {
        return Ok(());
    }
    let mut paths = SearchPaths::default();
    paths.add(environment.iter().map(Vec::as_slice));
    let root = File::open(format!("/proc/{init_pid}/root"))?;
    let restrictions = Restrictions::of(&Linux, dir, spec);
    let mut names = Vec::new();
    for (folder, variable) in &paths.0 {
        let Ok(real) = Linux.reach(folder, &spec.identity) else { continue };
        let is_missing = raw::open_inside(&root, folder).is_err_and(|error| error.kind() == io::ErrorKind::NotFound);
        if is_missing || restrictions.hiding(&real).is_some() {
            names.push(format!("{} ({variable})", folder.display()));
        }
    }
    match warning_line(spec, &names) {
        Some(line) => Linux.create(&dir.run().join(STEP_WARNING_FILE), line.as_bytes(), 0o644, None),
        None => Ok(()),
    }
}

fn warning_line(spec: &LaunchSpec, names: &[String]) -> Option<String> {
    if names.is_empty() {
        return None;
    }
    let list = short_list(names);
    Some(format!(
        "{}: warning: this job cannot see {list}, so it may run other programs than you expect; each job has its \
         own /tmp and /var/tmp, and the owner of {} can show other folders\n",
        spec.signature(),
        spec.node_name
    ))
}

/// Joins the first names for a warning, and counts the others.
pub(crate) fn short_list(names: &[String]) -> String {
    let first = names[..names.len().min(NAMES_MAX)].join(", ");
    if names.len() > NAMES_MAX { format!("{first} and {} more", names.len() - NAMES_MAX) } else { first }
}

fn is_seen(view: &ContainerView<'_>, dir: &JobDir, binds: &[Bind], folder: &Path) -> bool {
    let Ok(path) = view.resolve(binds, folder) else { return false };
    let Some(bind) = binds.iter().rfind(|bind| path.starts_with(&bind.target)) else { return false };
    // A file server may refuse root what it shows the user, so only a missing folder counts.
    let is_missing = view.kind(binds, &path).is_err_and(|error| error.kind() == io::ErrorKind::NotFound);
    !is_missing && !is_empty_cover(dir, bind)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sys::record::RecordingSys;

    #[test]
    fn a_folder_that_the_user_has_and_the_job_lacks_is_named() {
        // The job's variable, and the folders that it saw before a move → what the warning names.
        let rows = [
            ("PATH=/usr/bin:.:/no/such", None, None),
            ("PATH=/sw/bin:/usr/bin", None, Some("/sw/bin (PATH),")),
            ("PYTHONPATH=/usr/link/bin", None, Some("/usr/link/bin (PYTHONPATH),")),
            ("PATH=/usr/secret", None, Some("/usr/secret (PATH),")),
            ("MODULEPATH=/hangs/modules", None, Some("/hangs/modules (MODULEPATH),")),
            ("PATHS=/sw/bin", None, None),
            ("PATH=/sw/bin", Some("PATH=/usr/bin\0"), None),
            ("A=1", Some("PATH=/no/such\0PATH=/usr/bin\0"), Some("/no/such (PATH),")),
        ];
        let dir = JobDir::new("/job");
        let binds = [
            Bind::plain(Path::new("/usr"), Path::new("/usr"), true),
            Bind::plain(Path::new("/job/bundle/hidden/0"), Path::new("/usr/secret"), false),
        ];
        for (variable, seen, expected) in rows {
            let sys = RecordingSys::with(&[
                ("/usr/bin/x", ""),
                ("/usr/secret/x", ""),
                ("/usr/link/bin/x", ""),
                ("/sw/bin/x", ""),
                ("/job/checkpoint/from/run/search-paths", seen.unwrap_or_default()),
            ]);
            sys.links.borrow_mut().insert("/usr/link".into(), "/sw".into());
            let mut spec = crate::container::tests::spec();
            spec.env = vec![variable.into()];
            spec.resume = seen.map(|_| "manifest".to_owned());
            let view = ContainerView { sys: &sys, root: &|_| Err(io::ErrorKind::NotFound.into()), private: dir.path() };
            match (warning(&view, &dir, &spec, &binds, &["/hangs".into()]), expected) {
                (None, None) => {}
                (Some(line), Some(names)) => assert!(line.contains(&format!("cannot see {names} so")), "{line}"),
                (line, _) => panic!("{line:?} for {variable}"),
            }
        }
    }
}
