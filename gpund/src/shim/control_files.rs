//! Reads and writes the files of a training job's control directory, and removes the job's saves when it has completed.
//!
//! The job controls everything in `reports`. So no link is followed there, only regular files are opened, and their
//! number and size are limited.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, Read};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use gpun_host::log::Discard as _;
use gpun_node::training::{FitReport, REPORT_BYTES_MAX, Request, is_report_file};

use crate::launch::entry::JobEntry;
use crate::launch::folder::JobDir;
use crate::launch::training::{CONTROL_DIR, REPORTS, REQUEST};
use crate::sys::identity::Identity;
use crate::sys::{as_user, ignore_not_found, raw, tree};

/// The most entries of `reports` that are looked at. Each rank on a node has one or two.
const ENTRIES_MAX: usize = 1024;

/// The reports that were in the control directory at one moment.
#[derive(Debug, Default)]
pub(super) struct Reading {
    pub reports: Vec<FitReport>,
    /// Says why there may be further reports.
    pub gap: Option<String>,
}

/// The control directory of one attempt on the node's disk.
pub(super) struct ControlFiles {
    dir: JobDir,
    /// The pid in each report of the last reading, by the file's name.
    last_read: BTreeMap<String, u32>,
}

impl ControlFiles {
    pub(super) fn new(dir: &JobDir) -> Self {
        Self { dir: dir.clone(), last_read: BTreeMap::new() }
    }

    /// Writes or removes the file `request`.
    pub(super) fn show(&self, request: Option<Request>) -> io::Result<()> {
        let control_dir = self.open(Path::new(CONTROL_DIR))?;
        let file = raw::descriptor_path(&control_dir).join(REQUEST);
        let Some(request) = request else { return ignore_not_found(fs::remove_file(file)) };
        // The new file is made outside the run folder, which a checkpoint may be copying.
        let new = self.dir.entry(JobEntry::NewTrainingRequest);
        gpun_host::file::replace_unsynced(&new, request.line().as_bytes(), 0o644)?;
        fs::rename(new, file)
    }

    fn open(&self, folder: &Path) -> io::Result<File> {
        raw::open_below(&File::open(self.dir.run())?, folder, libc::O_DIRECTORY)
    }

    fn open_reports(&self) -> io::Result<File> {
        self.open(&Path::new(CONTROL_DIR).join(REPORTS))
    }

    /// Reads the reports. Files that do not follow the protocol are skipped.
    pub(super) fn read(&mut self) -> Reading {
        self.try_read().unwrap_or_else(|error| Reading {
            reports: Vec::new(),
            gap: Some(format!("its node cannot read the reports of its ranks: {error}")),
        })
    }

    fn try_read(&mut self) -> io::Result<Reading> {
        let folder = self.open_reports()?;
        let mut entries = fs::read_dir(raw::descriptor_path(&folder))?;
        // A listing may miss a file that is replaced meanwhile, which would make its fit seem to have ended.
        let mut names: BTreeSet<String> = std::mem::take(&mut self.last_read).into_keys().take(ENTRIES_MAX).collect();
        for entry in entries.by_ref().take(ENTRIES_MAX) {
            names.extend(entry?.file_name().into_string().ok().filter(|name| is_report_file(name)));
        }
        let mut reading = Reading::default();
        if entries.next().is_some() {
            reading.gap = Some(format!("its folder of reports has more than {ENTRIES_MAX} entries"));
        }
        for name in names {
            if let Some(report) = read_report(&folder, &name) {
                self.last_read.insert(name, report.pid);
                reading.reports.push(report);
            }
        }
        Ok(reading)
    }

    /// Removes the reports of the last reading whose processes have exited, so that a script may run any number of
    /// programs.
    pub(super) fn remove_dead(&self, live_pids: &BTreeSet<u32>) {
        for (name, pid) in &self.last_read {
            if !live_pids.contains(pid)
                && let Ok(folder) = self.open_reports()
            {
                // The job may have removed the file itself.
                fs::remove_file(raw::descriptor_path(&folder).join(name)).log_err();
            }
        }
    }
}

fn read_report(folder: &File, name: &str) -> Option<FitReport> {
    // The type is checked before the file is opened, because opening a pipe or a device could block.
    let pinned = raw::open_below(folder, Path::new(name), 0).ok()?;
    if !pinned.metadata().ok()?.is_file() {
        return None;
    }
    // A job that holds a lease on its file would make a blocking open wait.
    let mut options = File::options();
    let file = options.read(true).custom_flags(libc::O_NONBLOCK).open(raw::descriptor_path(&pinned)).ok()?;
    let mut bytes = Vec::new();
    file.take(REPORT_BYTES_MAX as u64 + 1).read_to_end(&mut bytes).ok()?;
    if bytes.len() > REPORT_BYTES_MAX {
        return None;
    }
    serde_json::from_slice::<FitReport>(&bytes).ok()?.checked()
}

/// The ids that a job's processes have in their own namespaces, by their ids on the machine.
#[derive(Default)]
pub(super) struct InnerPids(BTreeMap<i32, u32>);

impl InnerPids {
    /// Returns the inner ids of these processes. Only those that are new since the last call are looked up.
    pub(super) fn of(&mut self, pids: &[i32]) -> BTreeSet<u32> {
        let known = std::mem::take(&mut self.0);
        for &pid in pids {
            if let Some(inner) = known.get(&pid).copied().or_else(|| read_inner_pid(pid)) {
                self.0.insert(pid, inner);
            }
        }
        self.0.values().copied().collect()
    }
}

fn read_inner_pid(pid: i32) -> Option<u32> {
    let status = fs::read(format!("/proc/{pid}/status")).ok()?;
    let status = String::from_utf8_lossy(&status);
    status.lines().find_map(|line| line.strip_prefix("NSpid:"))?.split_whitespace().next_back()?.parse().ok()
}

/// Removes a job's default state folder with its user's rights, and the folder above it if that is then empty. Neither
/// may be a link.
pub(super) fn remove_state(state: &Path, user: &Identity) -> io::Result<()> {
    let Some((all_jobs, job_name)) = state.parent().zip(state.file_name()) else { return Ok(()) };
    let Some((work_dir, name)) = all_jobs.parent().zip(all_jobs.file_name()) else { return Ok(()) };
    let removed = as_user(user.uid, user.gid, &user.groups, || {
        let work_dir = File::options().read(true).custom_flags(libc::O_PATH | libc::O_DIRECTORY).open(work_dir)?;
        let all_jobs = raw::open_below(&work_dir, Path::new(name), libc::O_DIRECTORY)?;
        tree::remove(&raw::descriptor_path(&all_jobs).join(job_name))?;
        // This fails while other jobs have saves there.
        fs::remove_dir(raw::descriptor_path(&work_dir).join(name)).log_err();
        Ok(())
    });
    ignore_not_found(removed)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{PermissionsExt, chown, symlink};

    use gpun_node::training::{FitState, RequestKind};
    use nix::sys::stat::Mode;

    use super::*;

    const REPORT: &str = r#"{"protocol": 1, "pid": 5, "fit": "a", "state": "training", "rank": 0, "new": [1]}"#;

    fn control_dir(temp: &tempfile::TempDir) -> (ControlFiles, std::path::PathBuf) {
        let dir = JobDir::new(temp.path());
        let reports = dir.run().join(CONTROL_DIR).join(REPORTS);
        fs::create_dir_all(&reports).unwrap();
        (ControlFiles::new(&dir), reports)
    }

    #[test]
    fn only_small_regular_files_that_follow_the_protocol_are_reports() {
        let temp = tempfile::tempdir().unwrap();
        let (mut control_dir, reports) = control_dir(&temp);
        let files = [
            ("good.json", REPORT.to_owned()),
            ("unfinished.tmp", REPORT.to_owned()),
            ("large.json", format!("{REPORT}{}", " ".repeat(REPORT_BYTES_MAX))),
            ("torn.json", REPORT[..20].to_owned()),
            ("later.json", REPORT.replace("\"protocol\": 1", "\"protocol\": 2")),
        ];
        for (name, text) in files {
            fs::write(reports.join(name), text).unwrap();
        }
        symlink("good.json", reports.join("link.json")).unwrap();
        nix::unistd::mkfifo(&reports.join("pipe.json"), Mode::S_IRWXU).unwrap();
        fs::create_dir(reports.join("folder.json")).unwrap();
        let reading = control_dir.read();
        assert_eq!((reading.reports, reading.gap), (vec![FitReport::new(5, "a", FitState::Training)], None));

        control_dir.remove_dead(&[5].into());
        assert!(reports.join("good.json").exists());
        control_dir.remove_dead(&[6].into());
        assert!(!reports.join("good.json").exists());

        for number in 0..ENTRIES_MAX {
            fs::write(reports.join(number.to_string()), "").unwrap();
        }
        assert!(control_dir.read().gap.is_some_and(|why| why.contains("more than 1024")));
    }

    #[test]
    fn a_request_is_one_line_until_it_is_withdrawn() {
        let temp = tempfile::tempdir().unwrap();
        let (control_dir, reports) = control_dir(&temp);
        let file = reports.with_file_name(REQUEST);
        control_dir.show(Some(Request { number: 12, kind: RequestKind::Leave, saves: 0 })).unwrap();
        assert_eq!(fs::read_to_string(&file).unwrap(), "12 leave\n");
        control_dir.show(None).unwrap();
        control_dir.show(None).unwrap();
        assert!(!file.exists());
    }

    #[test]
    fn a_process_is_known_by_its_own_pid() {
        let own = std::process::id();
        assert_eq!(InnerPids::default().of(&[own as i32, i32::MAX]), BTreeSet::from([own]));
    }

    #[test]
    fn the_state_is_removed_as_the_user_and_through_no_link() {
        let temp = tempfile::tempdir().unwrap();
        fs::set_permissions(temp.path(), fs::Permissions::from_mode(0o755)).unwrap();
        let user = crate::launch::testing::spec().identity;
        let at = |path: &str| temp.path().join(path);
        for folder in ["w", "w/all", "w/all/7", "w/all/7/fit", "w/all/8"] {
            fs::create_dir(at(folder)).unwrap();
            chown(at(folder), Some(user.uid), Some(user.gid)).unwrap();
        }
        fs::create_dir_all(at("of-root/all/7")).unwrap();
        symlink("all", at("w/link")).unwrap();

        assert!(remove_state(&at("w/link/7"), &user).is_err() && at("w/all/7/fit").exists());
        assert!(remove_state(&at("of-root/all/7"), &user).is_err() && at("of-root/all/7").exists());
        remove_state(&at("w/all/7"), &user).unwrap();
        assert!(!at("w/all/7").exists() && at("w/all/8").exists());
        remove_state(&at("w/all/8"), &user).unwrap();
        remove_state(&at("w/all/8"), &user).unwrap();
        assert!(!at("w/all").exists());
    }
}
