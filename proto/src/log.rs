//! Sets up the daemons' log.

use std::{
    error::Error,
    io::{IsTerminal, stderr},
};

use tracing_subscriber::EnvFilter;

/// Sends the log to standard error, as text or as lines of JSON. The variable `GPUN_LOG` selects what is logged.
pub fn start(json: bool) {
    let filter = EnvFilter::try_from_env("GPUN_LOG").unwrap_or_else(|_| EnvFilter::new("info,openraft=error"));
    let log = tracing_subscriber::fmt().with_env_filter(filter).with_writer(stderr);
    if json { log.json().init() } else { log.with_ansi(stderr().is_terminal()).init() }
}

/// Formats an error and its causes on one line.
pub fn with_causes(error: &dyn Error) -> String {
    let causes = std::iter::successors(error.source(), |cause| (*cause).source());
    causes.fold(error.to_string(), |text, cause| format!("{text}: {cause}"))
}
