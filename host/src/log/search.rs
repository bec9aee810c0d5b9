//! Finds the lines about one job in a daemon's log files, for `gpun logs`.
//!
//! A line is about the job in its first field named `job`, which may be that of a span. The value is a job's id, or
//! `ID.ATTEMPT`.

use std::{
    collections::VecDeque,
    fs::{self, File},
    io::{self, BufRead as _, BufReader, ErrorKind},
    path::{Path, PathBuf},
};

/// Of each log, an answer has this many of the latest lines.
const LINES_MAX: usize = 500;
const LINE_BYTES_MAX: usize = 2000;

#[derive(Default)]
pub struct FoundLines {
    pub lines: Vec<String>,
    /// The number of earlier lines that did not fit.
    pub left_out: u64,
}

/// Searches this process's log and `other_log`, with the files that rotation has set aside.
pub fn lines_about(job: u32, other_log: Option<PathBuf>) -> io::Result<FoundLines> {
    let own = fs::read_link("/proc/self/fd/2")?;
    if !own.is_file() {
        return Err(io::Error::other(format!("it logs to {}, which is not a file", own.display())));
    }
    let mut found = FoundLines::default();
    for log in [own].into_iter().chain(other_log) {
        search(&log, job, &mut found)?;
    }
    Ok(found)
}

fn search(log: &Path, job: u32, found: &mut FoundLines) -> io::Result<()> {
    let mut latest = VecDeque::new();
    for path in [log.with_added_extension("2"), log.with_added_extension("1"), log.to_owned()] {
        let file = match File::open(path) {
            Err(error) if error.kind() == ErrorKind::NotFound => continue,
            opened => opened?,
        };
        for line in BufReader::new(file).split(b'\n') {
            let line = line?;
            let line = String::from_utf8_lossy(&line);
            if job_of(&line) == Some(job) {
                latest.push_back(line[..line.floor_char_boundary(LINE_BYTES_MAX)].to_owned());
            }
            if latest.len() > LINES_MAX {
                latest.pop_front();
                found.left_out += 1;
            }
        }
    }
    found.lines.extend(latest);
    Ok(())
}

fn job_of(line: &str) -> Option<u32> {
    let (_, value) = line.split_once(if line.starts_with('{') { "\"job\":" } else { "job=" })?;
    value.trim_start_matches('"').split(|c: char| !c.is_ascii_digit()).next()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_belongs_to_the_job_in_its_first_field() {
        for (line, job) in [
            ("T INFO attempt{job=7.2}: gpund: started", Some(7)),
            ("T WARN gpund: not started job=71 reason=\"job=7\"", Some(71)),
            (r#"{"fields":{"reason":"\"job\":8"},"span":{"job":"7.1"}}"#, Some(7)),
            ("T INFO gpunctld: leading jobs=7", None),
        ] {
            assert_eq!(job_of(line), job, "{line}");
        }
    }

    #[test]
    fn the_latest_lines_are_found_across_rotations_and_damage() {
        let folder = tempfile::tempdir().unwrap();
        fs::write(folder.path().join("d.log.1"), "old job=7\n".repeat(LINES_MAX)).unwrap();
        fs::write(folder.path().join("d.log"), b"\xff job=8\nnew job=7").unwrap();
        let mut found = FoundLines::default();
        search(&folder.path().join("d.log"), 7, &mut found).unwrap();
        assert_eq!(found.left_out, 1);
        assert_eq!(found.lines[LINES_MAX - 2..], ["old job=7", "new job=7"]);
    }
}
