//! `scontrol setdebug` and `scontrol update SlurmctldDebug=`, which change what the leading controller logs.
//!
//! Other controllers and the nodes keep their levels. `scontrol show config` does not show the level.

use gpun_compat::scontrol::options::message;
use gpun_proto::{
    pb::{self, LogLevel},
    quick::Code,
};

use super::fail;
use crate::{controller, slurm};

/// Slurm's levels in the order of their numbers, each with gpunion's. Slurm logs warnings at its level `error`.
const LEVELS: [(&str, LogLevel); 10] = [
    ("quiet", LogLevel::Off),
    ("fatal", LogLevel::Error),
    ("error", LogLevel::Warn),
    ("info", LogLevel::Info),
    ("verbose", LogLevel::Debug),
    ("debug", LogLevel::Debug),
    ("debug2", LogLevel::Trace),
    ("debug3", LogLevel::Trace),
    ("debug4", LogLevel::Trace),
    ("debug5", LogLevel::Trace),
];

/// Runs `scontrol setdebug`.
pub(super) fn set(words: &[String]) -> u8 {
    match words {
        [] => fail(&message::too_few("setdebug")),
        [level] => request(level, "slurm_set_debug_level error: "),
        [_, nodes] if value_of(nodes, "nodes").is_some() => {
            fail("scontrol: error: cannot change the log level of nodes: restart their gpund with GPUN_LOG set")
        }
        _ => fail(&message::too_many("setdebug")),
    }
}

/// Runs `scontrol update` if its first word sets `SlurmctldDebug`, and otherwise returns `None`.
pub(super) fn update(words: &[String]) -> Option<u8> {
    let level = value_of(words.first()?, "SlurmctldDebug")?;
    Some(if words.len() == 1 { request(level, "slurm_update error: ") } else { fail(&message::too_many("update")) })
}

/// Returns the value of `word` if it assigns one to `key`.
fn value_of<'a>(word: &'a str, key: &str) -> Option<&'a str> {
    let (named, value) = word.split_once('=')?;
    named.eq_ignore_ascii_case(key).then_some(value)
}

fn request(word: &str, error_prefix: &str) -> u8 {
    let Some(level) = parse_level(word) else { return fail(&format!("invalid debug level: {word}")) };
    let request = pb::SetLogLevelRequest { level: level.into() };
    match controller::connect().and_then(|mut client| client.set_log_level(&request)) {
        Ok(_) => 0,
        Err(error) if matches!(error.code(), Some(Code::PermissionDenied)) => {
            fail(&format!("{error_prefix}Permission denied"))
        }
        Err(error) => slurm::failed(error_prefix, &error),
    }
}

/// Reads a level's name or number.
fn parse_level(word: &str) -> Option<LogLevel> {
    let (_, level) = match word.parse::<usize>() {
        Ok(number) => LEVELS.get(number)?,
        Err(_) => LEVELS.iter().find(|(name, _)| name.eq_ignore_ascii_case(word))?,
    };
    Some(*level)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_level_is_a_name_or_a_number() {
        let rows = [
            ("quiet", Some(LogLevel::Off)),
            ("Verbose", Some(LogLevel::Debug)),
            ("3", Some(LogLevel::Info)),
            ("9", Some(LogLevel::Trace)),
            ("10", None),
            ("verb", None),
            ("", None),
        ];
        for (word, expected) in rows {
            assert_eq!(parse_level(word), expected, "{word}");
        }
    }
}
