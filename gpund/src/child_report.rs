//! Carries a [`ChildFailure`] from a `gpund-shim` to the process that has started it.
//!
//! The report is a file in the parent's memory, so it needs no room on a disk, and no other child writes to it. The
//! child opens it by a path, because a descriptor would be inherited by the OCI runtime and by the job.

use std::ffi::OsString;
use std::fs::{File, OpenOptions};
use std::io;
use std::os::fd::AsRawFd;
use std::path::PathBuf;

use gpun_node::supervisor::{ChildExit, ChildFailure};
use nix::sys::memfd::{MFdFlags, memfd_create};

/// A child's last argument begins with this if its parent wants a report.
const OPTION: &str = "--report=";

/// The parent's side.
pub(crate) struct ChildReport(File);

impl ChildReport {
    pub(crate) fn new() -> io::Result<Self> {
        Ok(Self(memfd_create("gpund-report", MFdFlags::MFD_CLOEXEC)?.into()))
    }

    /// Returns the child's last argument.
    pub(crate) fn argument(&self) -> String {
        format!("{OPTION}/proc/{}/fd/{}", std::process::id(), self.0.as_raw_fd())
    }

    /// Returns how the child has ended. A child that has written no whole report has only its exit status.
    pub(crate) fn into_exit(self, code_signal: (i32, i32)) -> ChildExit {
        ChildExit::new(code_signal, self.into_failure())
    }

    pub(crate) fn into_failure(self) -> Option<ChildFailure> {
        serde_json::from_reader(io::BufReader::new(self.0)).ok()
    }
}

/// The child's side.
#[derive(Clone, Debug)]
pub struct ReportPath(PathBuf);

impl ReportPath {
    /// Removes the last argument if it asks for a report.
    pub fn take_from(arguments: &mut Vec<OsString>) -> Option<Self> {
        let path = arguments.last()?.to_str()?.strip_prefix(OPTION)?.into();
        arguments.pop();
        Some(Self(path))
    }

    pub fn write(&self, failure: &ChildFailure) -> io::Result<()> {
        let file = OpenOptions::new().write(true).open(&self.0)?;
        Ok(serde_json::to_writer(file, failure)?)
    }
}

#[cfg(test)]
mod tests {
    use gpun_node::supervisor::FailureKind;

    use super::*;

    #[test]
    fn a_report_counts_only_for_a_child_that_has_exited_with_an_error() {
        let failure = ChildFailure::new(FailureKind::Shortage, "no \"room\"\nat all\n");
        assert_eq!(failure.message, "no \"room\" at all");
        let rows = [
            (true, (1, 0), ChildExit::Failed(failure.clone())),
            (false, (101, 0), ChildExit::Code(101)),
            (true, (0, 9), ChildExit::Signal(9)),
            (false, (0, 0), ChildExit::Succeeded),
        ];
        for (is_written, code_signal, expected) in rows {
            let report = ChildReport::new().unwrap();
            let mut arguments = vec!["dump".into(), report.argument().into()];
            let path = ReportPath::take_from(&mut arguments).unwrap();
            assert!(ReportPath::take_from(&mut arguments).is_none() && arguments == ["dump"]);
            if is_written {
                path.write(&failure).unwrap();
            }
            assert_eq!(report.into_exit(code_signal), expected);
        }
    }
}
