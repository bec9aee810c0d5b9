//! Writes the node's notices, such as the reason for a cancellation, to a job's standard error.

use std::fs::OpenOptions;
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;

use crate::launch::spec::LaunchSpec;
use crate::sys::as_user;

/// Replaces `{time}` in a text by the local time and `{brace}` by `{`, and makes sure that it ends in a line feed.
pub fn expand(text: &str) -> String {
    line_at(text, &jiff::ZonedDateTime::now())
}

fn line_at(text: &str, now: &jiff::ZonedDateTime) -> String {
    let mut line = text.replace("{time}", &now.strftime("%Y-%m-%dT%H:%M:%S").to_string()).replace("{brace}", "{");
    if !line.ends_with('\n') {
        line.push('\n');
    }
    line
}

/// Appends a text to the job's standard error from outside its container, which may have exited.
///
/// The file is opened as the job's user, so that a link cannot lead to anything that the user may not write. It must be
/// an existing regular file.
///
/// A sealed job gets nothing here. Its paths are not this machine's, and its supervisor writes why it has ended.
pub fn append(spec: &LaunchSpec, text: &str) -> io::Result<()> {
    if spec.sealed.is_some() {
        return Ok(());
    }
    let user = &spec.identity;
    as_user(user.uid, user.gid, &user.groups, || {
        let mut options = OpenOptions::new();
        // Without `O_NONBLOCK`, opening a named pipe would wait for a reader.
        options.append(true).custom_flags(libc::O_NOFOLLOW | libc::O_NONBLOCK | libc::O_NOCTTY);
        let mut file = options.open(spec.stdio.stderr.as_path())?;
        if !file.metadata()?.is_file() {
            return Err(io::Error::other("not a regular file"));
        }
        file.write_all(expand(text).as_bytes())
    })
}

/// Calls [`append`] in a thread of its own, since the user's file may be on a server that hangs.
pub(crate) fn append_in_background(spec: &LaunchSpec, text: String) {
    let spec = spec.clone();
    let started = std::thread::Builder::new().name("gpun-notice".into()).spawn(move || {
        if let Err(error) = append(&spec, &text) {
            tracing::info!(job = spec.job_id, %error, "cannot append to the job's standard error");
        }
    });
    if let Err(error) = started {
        tracing::warn!(%error, "cannot start a thread to tell a job's user why the job ended");
    }
}

#[cfg(test)]
mod tests {
    use jiff::civil::date;
    use jiff::tz::TimeZone;

    use super::*;

    #[test]
    fn the_time_is_local_and_the_line_ends_once() {
        let zone = TimeZone::fixed(jiff::tz::offset(2));
        let now = date(2026, 12, 1).at(9, 8, 7, 600_000_000).to_zoned_datetime(zone).unwrap();
        for (text, line) in [
            ("*** CANCELLED AT {time} ***", "*** CANCELLED AT 2026-12-01T09:08:07 ***\n"),
            ("plain\n", "plain\n"),
            ("{brace}time} {brace}brace}", "{time} {brace}\n"),
            ("{time}{time}", "2026-12-01T09:08:072026-12-01T09:08:07\n"),
        ] {
            assert_eq!(line_at(text, &now), line);
        }
    }
}
