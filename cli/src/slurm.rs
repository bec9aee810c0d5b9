//! What Slurm's commands share: reading their surroundings, showing help and versions, naming clusters.

use std::time::{SystemTime, UNIX_EPOCH};

use gpun_compat::{
    format::json::Meta,
    option::{Command, Context, OptionError, Show, help},
};
use gpun_proto::quick::{CallError, Quick};
use jiff::tz::TimeZone;

use crate::{controller, out, people::People};

/// A variable of the environment as text.
pub fn variable(name: &str) -> Option<String> {
    std::env::var_os(name).map(|value| value.to_string_lossy().into_owned())
}

/// Seconds since 1970.
pub fn now_s() -> i64 {
    SystemTime::now().duration_since(UNIX_EPOCH).ok().and_then(|now| i64::try_from(now.as_secs()).ok()).unwrap_or(0)
}

/// What option values may depend on.
pub fn context(zone: &TimeZone) -> Context<'_> {
    Context { now_s: now_s(), zone, is_root: nix::unistd::Uid::effective().is_root() }
}

/// Says what is wrong with an option; gives the exit status.
pub fn refuse(error: &OptionError) -> u8 {
    out::complain(error.text.strip_suffix('\n').unwrap_or(&error.text));
    u8::try_from(error.status & 0xff).unwrap_or(1)
}

/// Prints help, usage or the version instead of doing something.
pub fn show<T>(show: Show, command: &Command<T>, synopsis: &str, operands: &str) -> u8 {
    let mut out = out::Out::default();
    match show {
        Show::Help => out.text(&help::help(command.program, synopsis, &command.flags())),
        Show::Usage => out.text(&help::usage(command.program, operands, &command.flags())),
        Show::Version => out.line(&slurm_version()),
    }
    out.finish(0)
}

/// Checks `--clusters`: only the cluster's own name, or `all`, means anything here.
///
/// # Errors
/// The lines for standard error, without the last line end; or nobody answers.
pub fn check_clusters(quick: &mut Quick, program: &str, clusters: Option<&str>) -> Result<(), String> {
    let Some(clusters) = clusters else { return Ok(()) };
    let own = match controller::show_cluster(quick) {
        Ok(cluster) => cluster.settings.cluster_name,
        Err(error) => return Err(format!("{program}: error: {}", controller::words(&error))),
    };
    match clusters.split(',').find(|name| *name != own && !name.eq_ignore_ascii_case("all")) {
        None => Ok(()),
        Some(other) => Err(format!(
            "{program}: error: No cluster '{other}' known by database.\n\
             {program}: error: '{other}' can't be reached now, or it is an invalid entry for --cluster.  Use 'sacctmgr list \
             clusters' to see available clusters."
        )),
    }
}

/// Prints a text; gives the exit status.
pub(crate) fn print(text: &str) -> u8 {
    let mut out = out::Out::default();
    out.text(text);
    out.finish(0)
}

/// Connects, checks `--clusters`, and lets `answer` ask and print; gives the exit status.
pub(crate) fn ask(
    program: &str,
    clusters: Option<&str>,
    answer: impl FnOnce(&mut Quick, &mut out::Out) -> Result<u8, CallError>,
) -> u8 {
    let mut out = out::Out::default();
    let status = controller::connect().and_then(|mut quick| match check_clusters(&mut quick, program, clusters) {
        Ok(()) => answer(&mut quick, &mut out),
        Err(wrong) => {
            out::complain(&wrong);
            Ok(1)
        }
    });
    match status {
        Ok(status) => out.finish(status),
        Err(error) => failed(&format!("{program}: error: "), &error),
    }
}

/// Says that a call failed: Slurm's line, and on a terminal what to do.
pub fn failed(prefix: &str, error: &CallError) -> u8 {
    out::complain(&format!("{prefix}{}", controller::words(error)));
    controller::hint(error);
    1
}

/// Who asks what, for a document.
pub fn meta(program: &str, cluster: &str) -> Meta {
    let command = std::env::args().enumerate().map(|(at, word)| if at == 0 { program.to_owned() } else { word });
    let mut people = People::default();
    Meta {
        command: command.collect(),
        user: people.name(nix::unistd::Uid::effective().as_raw()),
        group: nix::unistd::Gid::effective().to_string(),
        cluster: cluster.to_owned(),
        version: SLURM_SPOKEN.to_owned(),
    }
}

pub use gpun_compat::SLURM_SPOKEN;

/// The first line of Slurm's commands' `--version`; tools read its second word.
pub fn slurm_version() -> String {
    format!("slurm {SLURM_SPOKEN} (gpunion {})", env!("CARGO_PKG_VERSION"))
}
