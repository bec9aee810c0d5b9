//! Finds the files that a running job has open for writing. Such a file may be half written, and what the job writes
//! to it after it has been replaced is lost.

use std::{
    collections::HashSet,
    fs::{self, File},
    io::{BufRead, BufReader},
    os::unix::fs::MetadataExt,
    path::Path,
};

use crate::folder::stamp;

/// Returns the pids that a job has at the moment of the call.
pub type JobProcesses<'a> = dyn Fn() -> Vec<i32> + 'a;

/// The files that were open for writing at one moment, by their stamps. One that is written later has another stamp.
#[derive(Default)]
pub(crate) struct WrittenFiles(HashSet<u64>);

impl WrittenFiles {
    /// Reads the descriptors and the shared mappings of these processes. One that exits meanwhile has none.
    pub(crate) fn of(pids: &[i32]) -> Self {
        let mut found = Self::default();
        for pid in pids {
            let process = Path::new("/proc").join(pid.to_string());
            for descriptor in fs::read_dir(process.join("fd")).into_iter().flatten().flatten() {
                // The mode of the link itself says how the file was opened.
                if descriptor.metadata().is_ok_and(|link| link.mode() & 0o200 != 0) {
                    found.add(&descriptor.path());
                }
            }
            let Ok(maps) = File::open(process.join("maps")) else { continue };
            for line in BufReader::new(maps).split(b'\n').map_while(Result::ok) {
                if let Some(range) = shared_writable_range(&String::from_utf8_lossy(&line)) {
                    found.add(&process.join("map_files").join(range));
                }
            }
        }
        found
    }

    fn add(&mut self, link: &Path) {
        if let Ok(metadata) = fs::metadata(link)
            && metadata.is_file()
        {
            self.0.insert(stamp(&metadata));
        }
    }

    pub(crate) fn has(&self, file_stamp: u64) -> bool {
        self.0.contains(&file_stamp)
    }
}

/// Returns the name in `map_files` of a line of `maps`, if writes to that mapping reach its file.
fn shared_writable_range(line: &str) -> Option<String> {
    let mut fields = line.split(' ');
    let (start, end) = fields.next()?.split_once('-')?;
    let rights = fields.next()?;
    if !(rights.contains('w') && rights.ends_with('s')) {
        return None;
    }
    // Only `maps` pads the addresses with zeros.
    Some(format!("{}-{}", start.trim_start_matches('0'), end.trim_start_matches('0')))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_shared_writable_mapping_changes_its_file() {
        let rows = [
            ("7f10-7f20 rw-s 00000000 08:01 12 /w/a", Some("7f10-7f20")),
            ("00400000-00401000 rwxs 00000000 08:01 12 /w/a", Some("400000-401000")),
            ("7f10-7f20 rw-p 00000000 08:01 12 /w/a", None),
            ("7f10-7f20 r--s 00000000 08:01 12 /w/a", None),
            ("", None),
        ];
        for (line, right) in rows {
            assert_eq!(shared_writable_range(line).as_deref(), right, "{line}");
        }
    }
}
