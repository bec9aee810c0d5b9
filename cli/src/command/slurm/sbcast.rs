//! `sbcast`: copies a file to the nodes of a job.
//!
//! A task on each node writes the copy, inside the job's container and with the rights of the job's user.

use std::{fs::File, io, os::unix::fs::MetadataExt};

use gpun_compat::step::sbcast::{self, COMMAND};
use jiff::tz::TimeZone;
use nix::errno::Errno;

use crate::{job::named, out::complain, slurm, step::program};

/// Slurm's exit status when the source cannot be read.
const NOT_SENT_STATUS: u8 = 255;

/// The script that each node runs. It writes its standard input to a file beside DEST, and renames that file once it is
/// complete. As in Slurm, its exit status is the error's number.
const RECEIVER_SCRIPT: &str = r#"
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

/// Runs the command and returns its exit status.
pub fn run(args: &[String]) -> u8 {
    let utc = TimeZone::UTC;
    let options = match sbcast::parse(args, &slurm::variable, &slurm::context(&utc)) {
        Ok(options) => options,
        Err(error) => return slurm::refuse(&error),
    };
    if let Some(show) = options.show {
        return slurm::show(show, &COMMAND, "[OPTIONS...] SOURCE DEST", "SOURCE DEST");
    }
    let Some(job) = options.job else {
        complain(
            "sbcast: error: Need a job id to run this command.  Run from within a Slurm job or use the --jobid option.",
        );
        return 1;
    };
    let job = match options.job_part.as_ref().map_or(Ok(job), named::id_of_part) {
        Ok(job) => job,
        Err(reason) => {
            complain(&format!("sbcast: error: Slurm JobId={job} lookup error: {reason}"));
            return 1;
        }
    };
    let opened = File::open(&options.source).and_then(|file| Ok((file.metadata()?, file)));
    let (metadata, file) = match opened {
        Ok(opened) => opened,
        Err(error) => {
            complain(&format!("sbcast: error: Can't open `{}`: {}", options.source, error_text(&error)));
            return NOT_SENT_STATUS;
        }
    };
    // The receiver compares what arrives with the size, which only a regular file has in advance.
    if !metadata.is_file() {
        complain(&format!("sbcast: error: Can't mmap file `{}`, No such device.", options.source));
        return NOT_SENT_STATUS;
    }
    if metadata.len() == 0 {
        complain(&format!("sbcast: warning: file `{}` is empty.", options.source));
    }
    // The tasks read this process's standard input, so the file takes its place.
    if let Err(error) = nix::unistd::dup2_stdin(&file) {
        complain(&format!("sbcast: error: Can't read `{}`: {}", options.source, error.desc()));
        return NOT_SENT_STATUS;
    }
    let force = if options.force { "1" } else { "" };
    let mode = format!("{:o}", metadata.mode() & 0o777);
    let mtime = if options.preserve { metadata.mtime().to_string() } else { String::new() };
    let size = metadata.len().to_string();
    program::on_each_node(
        "sbcast",
        job,
        options.nodes.as_deref(),
        &["/bin/sh", "-c", RECEIVER_SCRIPT, "sbcast", &options.dest, force, &mode, &mtime, &size],
    )
}

/// Returns the system's description of an error, without the error's number.
fn error_text(error: &io::Error) -> String {
    error.raw_os_error().map_or_else(|| error.to_string(), |number| Errno::from_raw(number).desc().to_owned())
}
