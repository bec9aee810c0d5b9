//! Helpers for the commands that imitate Slurm's: they read the environment, print help and errors, and check
//! `--clusters`.

use std::{
    thread,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

pub use gpun_compat::SLURM_SPOKEN;
use gpun_compat::{
    format::{CommandOutput, json::Meta},
    option::{Command, Context, OptionError, Show, help},
    text::moment,
};
use gpun_proto::quick::{BlockingClient, CallError};
use jiff::tz::TimeZone;

use crate::{controller, out, people::People};

/// Returns an environment variable. Bytes that are not UTF-8 are replaced.
pub fn variable(name: &str) -> Option<String> {
    std::env::var_os(name).map(|value| value.to_string_lossy().into_owned())
}

/// Returns the time in seconds since 1970.
pub fn now_s() -> i64 {
    let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    i64::try_from(since_epoch.as_secs()).unwrap_or(0)
}

/// Returns the time in milliseconds since 1970, rounded down to a whole second.
pub(crate) fn now_ms() -> u64 {
    u64::try_from(now_s()).unwrap_or(0).saturating_mul(1000)
}

/// Returns the facts on which the parsing of options depends: the time, the zone, and whether the caller is root.
pub fn context(zone: &TimeZone) -> Context<'_> {
    Context { now_s: now_s(), zone, is_root: nix::unistd::Uid::effective().is_root() }
}

/// Prints an error in the options, and returns its exit status.
pub(crate) fn refuse(error: &OptionError) -> u8 {
    out::complain(error.text.strip_suffix('\n').unwrap_or(&error.text));
    u8::try_from(error.status & 0xff).unwrap_or(1)
}

/// Prints the help, the usage or the version of a command, and returns the exit status.
pub fn show<T>(show: Show, command: &Command<T>, synopsis: &str, operands: &str) -> u8 {
    let mut out = out::Out::default();
    match show {
        Show::Help => out.text(&help::help(command.program, synopsis, &command.flags())),
        Show::Usage => out.text(&help::usage(command.program, operands, &command.flags())),
        Show::Version => out.line(&slurm_version()),
    }
    out.finish(0)
}

/// Checks that `--clusters` names only this cluster or `all`. The error is the text for standard error, without a final
/// newline.
pub(crate) fn check_clusters(client: &mut BlockingClient, program: &str, clusters: Option<&str>) -> Result<(), String> {
    let Some(clusters) = clusters else { return Ok(()) };
    let own_name = match controller::show_cluster(client) {
        Ok(cluster) => cluster.settings.cluster_name,
        Err(error) => return Err(format!("{program}: error: {}", controller::error_message(&error))),
    };
    match clusters.split(',').find(|name| *name != own_name && !name.eq_ignore_ascii_case("all")) {
        None => Ok(()),
        Some(other) => Err(format!(
            "{program}: error: No cluster '{other}' known by database.\n\
             {program}: error: '{other}' can't be reached now, or it is an invalid entry for --cluster.  Use 'sacctmgr list \
             clusters' to see available clusters."
        )),
    }
}

/// Prints `text` to standard output, and returns the exit status.
pub(crate) fn print(text: &str) -> u8 {
    let mut out = out::Out::default();
    out.text(text);
    out.finish(0)
}

/// Prints both streams of a finished report, and returns its exit status.
pub(crate) fn print_report(report: &CommandOutput, out: &mut out::Out) -> u8 {
    if !report.stderr.is_empty() {
        out::complain(report.stderr.trim_end_matches('\n'));
    }
    out.text(&report.stdout);
    u8::try_from(report.status).unwrap_or(1)
}

/// Calls `print` once, or with `--iterate` every `interval_s` seconds below a line with the time. Returns the exit
/// status when `print` fails or the reader of the output has gone.
pub(crate) fn iterate(interval_s: Option<u32>, zone: &TimeZone, mut print: impl FnMut(&mut out::Out) -> u8) -> u8 {
    let mut out = out::Out::default();
    let Some(interval_s) = interval_s else {
        let status = print(&mut out);
        return out.finish(status);
    };
    loop {
        out.line(&moment::headline(now_s(), zone));
        let status = print(&mut out);
        if status != 0 {
            return out.finish(status);
        }
        out.line("");
        out.flush();
        if out.is_gone() {
            return out.finish(status);
        }
        thread::sleep(Duration::from_secs(u64::from(interval_s)));
    }
}

/// Runs a query command: connects to the controller, checks `--clusters`, and calls `answer` to query and print.
/// Returns the exit status.
pub(crate) fn ask(
    program: &str,
    clusters: Option<&str>,
    answer: impl FnOnce(&mut BlockingClient, &mut out::Out) -> Result<u8, CallError>,
) -> u8 {
    let mut out = out::Out::default();
    let status = controller::connect().and_then(|mut client| match check_clusters(&mut client, program, clusters) {
        Ok(()) => answer(&mut client, &mut out),
        Err(text) => {
            out::complain(&text);
            Ok(1)
        }
    });
    match status {
        Ok(status) => out.finish(status),
        Err(error) => failed(&format!("{program}: error: "), &error),
    }
}

/// Prints Slurm's line for a failed call after `prefix`, and a hint on a terminal. Returns the exit status.
pub fn failed(prefix: &str, error: &CallError) -> u8 {
    out::complain(&format!("{prefix}{}", controller::error_message(error)));
    controller::hint(error);
    1
}

/// Returns the header of `--json` and `--yaml` output, which says who ran which command.
pub(crate) fn meta(program: &str, cluster: &str) -> Meta {
    let mut command: Vec<String> = std::env::args().collect();
    if let Some(first) = command.first_mut() {
        *first = program.to_owned();
    }
    let mut people = People::default();
    Meta {
        command,
        user: people.name(nix::unistd::Uid::effective().as_raw()),
        group: nix::unistd::Gid::effective().to_string(),
        cluster: cluster.to_owned(),
        version: SLURM_SPOKEN.to_owned(),
    }
}

/// Returns the first line of `--version` for Slurm's commands. Tools read its second word.
pub(crate) fn slurm_version() -> String {
    format!("slurm {SLURM_SPOKEN} (gpunion {})", gpun_host::VERSION)
}
