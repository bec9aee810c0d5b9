//! `sbcast`: copies a file to the nodes of a job.
//!
//! A task on each node writes the copy, inside of the job's container and with its user's rights.

use std::{fs::File, io, os::unix::fs::MetadataExt};

use gpun_compat::step::sbcast::{self, COMMAND};
use jiff::tz::TimeZone;
use nix::errno::Errno;

use crate::{job::named, out::complain, slurm, step::program};

/// Slurm's exit status where the file can't be sent at all.
const NOT_SENT: u8 = 255;

/// Writes standard input to a file beside DEST, and renames it when it is whole. Its exit status is the error's number, as Slurm's.
const WRITE: &str = r#"
dest=$1 force=$2 mode=$3 time=$4 size=$5
fail() { echo "sbcast: error: REQUEST_FILE_BCAST($SLURMD_NODENAME): $2" >&2; exit "$1"; }
case $dest in
    */*) folder=${dest%/*}/ ;;
    *) folder=./ ;;
esac
[ -d "$folder" ] || fail 2 'No such file or directory'
if [ -d "$dest" ] || { [ -z "$force" ] && [ -e "$dest" ]; }; then fail 17 'File exists'; fi
[ -w "$folder" ] || fail 13 'Permission denied'
part=$dest.sbcast-$$
umask 077
why=$(cat 2>&1 >"$part") || { rm -f "$part"; fail 5 "${why##*: }"; }
[ "$(($(wc -c <"$part")))" = "$size" ] || { rm -f "$part"; fail 5 'Input/output error'; }
[ -z "$time" ] || touch -d "@$time" "$part"
chmod "$mode" "$part" && mv -f "$part" "$dest" || { rm -f "$part"; fail 5 'Input/output error'; }
"#;

/// Runs the command; gives the exit status.
pub fn run(args: &[String]) -> u8 {
    let utc = TimeZone::UTC;
    let asked = match sbcast::parse(args, &slurm::variable, &slurm::context(&utc)) {
        Ok(asked) => asked,
        Err(error) => return slurm::refuse(&error),
    };
    if let Some(show) = asked.show {
        return slurm::show(show, &COMMAND, "[OPTIONS...] SOURCE DEST", "SOURCE DEST");
    }
    let Some(job) = asked.job else {
        complain(
            "sbcast: error: Need a job id to run this command.  Run from within a Slurm job or use the --jobid option.",
        );
        return 1;
    };
    let job = match asked.job_part.as_ref().map_or(Ok(job), named::number) {
        Ok(job) => job,
        Err(words) => {
            complain(&format!("sbcast: error: Slurm JobId={job} lookup error: {words}"));
            return 1;
        }
    };
    let opened = File::open(&asked.source).and_then(|file| Ok((file.metadata()?, file)));
    let (about, file) = match opened {
        Ok(opened) => opened,
        Err(error) => {
            complain(&format!("sbcast: error: Can't open `{}`: {}", asked.source, words(&error)));
            return NOT_SENT;
        }
    };
    if !about.is_file() {
        complain(&format!("sbcast: error: Can't mmap file `{}`, No such device.", asked.source));
        return NOT_SENT;
    }
    if about.len() == 0 {
        complain(&format!("sbcast: warning: file `{}` is empty.", asked.source));
    }
    if let Err(error) = nix::unistd::dup2_stdin(&file) {
        complain(&format!("sbcast: error: Can't read `{}`: {}", asked.source, error.desc()));
        return NOT_SENT;
    }
    let force = if asked.force { "1" } else { "" };
    let mode = format!("{:o}", about.mode() & 0o777);
    let time = if asked.preserve { about.mtime().to_string() } else { String::new() };
    let size = about.len().to_string();
    program::on_each_node(
        "sbcast",
        job,
        asked.nodes.as_deref(),
        &["/bin/sh", "-c", WRITE, "sbcast", &asked.dest, force, &mode, &time, &size],
    )
}

/// What the system calls an error, without its number.
fn words(error: &io::Error) -> String {
    error.raw_os_error().map_or_else(|| error.to_string(), |number| Errno::from_raw(number).desc().to_owned())
}
