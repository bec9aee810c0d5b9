//! Serves the messages that change a daemon's log level, and that ask for its lines about a job.

use std::{io, path::PathBuf};

use gpun_host::log::{FoundLines, LevelError, lines_about, set_filter};
use tracing::level_filters::LevelFilter;

use crate::pb::{JobLog, LogLevel};

/// Returns the lines about a job in this process's log and in `other_log`.
pub async fn job_log(job: u32, other_log: Option<PathBuf>) -> io::Result<JobLog> {
    let FoundLines { lines, left_out } = tokio::task::spawn_blocking(move || lines_about(job, other_log)).await??;
    Ok(JobLog { lines, left_out })
}

/// Logs at `level` from now on, whatever `GPUN_LOG` has selected.
pub fn set_level(level: LogLevel) -> Result<(), LevelError> {
    set_filter(&directives(level).ok_or(LevelError::UnknownLevel)?)
}

/// Returns the filter for a level. Only gpunion's own crates, whose names begin with `gpun`, log more than by default,
/// because libraries would log every frame of every connection.
fn directives(level: LogLevel) -> Option<String> {
    let own = match level {
        LogLevel::Unspecified => return None,
        LogLevel::Off => LevelFilter::OFF,
        LogLevel::Error => LevelFilter::ERROR,
        LogLevel::Warn => LevelFilter::WARN,
        LogLevel::Info => LevelFilter::INFO,
        LogLevel::Debug => LevelFilter::DEBUG,
        LogLevel::Trace => LevelFilter::TRACE,
    };
    Some(format!("{},openraft={},gpun={own}", own.min(LevelFilter::INFO), own.min(LevelFilter::ERROR)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn libraries_never_log_more_than_by_default() {
        let rows = [
            (LogLevel::Unspecified, None),
            (LogLevel::Off, Some("off,openraft=off,gpun=off")),
            (LogLevel::Warn, Some("warn,openraft=error,gpun=warn")),
            (LogLevel::Trace, Some("info,openraft=error,gpun=trace")),
        ];
        for (level, expected) in rows {
            assert_eq!(directives(level).as_deref(), expected, "{level:?}");
        }
    }
}
