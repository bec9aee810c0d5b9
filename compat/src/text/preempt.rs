//! How a job gives way: `REQUEUE`, `SUSPEND,GANG`, `checkpoint`.

use gpun_core::accounting::PreemptMode;

/// It can't be read.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("`{0}` is not checkpoint, requeue, cancel, suspend or off")]
pub struct BadMode(pub String);

const MODES: [(&str, PreemptMode); 5] = [
    ("OFF", PreemptMode::Off),
    ("CANCEL", PreemptMode::Cancel),
    ("REQUEUE", PreemptMode::Requeue),
    ("SUSPEND", PreemptMode::Suspend),
    ("CHECKPOINT", PreemptMode::Checkpoint),
];

/// Reads a mode. Slurm needs `GANG` beside `SUSPEND`; it is passed over.
///
/// # Errors
/// [`BadMode`].
pub fn parse(text: &str) -> Result<PreemptMode, BadMode> {
    let words: Vec<&str> = text.split(',').map(str::trim).filter(|word| !word.eq_ignore_ascii_case("gang")).collect();
    let mode = MODES.iter().find(|(name, _)| matches!(words[..], [word] if word.eq_ignore_ascii_case(name)));
    mode.map(|(_, mode)| *mode).ok_or_else(|| BadMode(text.to_owned()))
}

/// As `scontrol` and `sinfo` show it.
pub fn show(mode: Option<PreemptMode>) -> &'static str {
    MODES.iter().find(|(_, one)| Some(*one) == mode).map_or("OFF", |(name, _)| name)
}
