//! The names of the preemption modes, such as `REQUEUE`, `SUSPEND,GANG` and `checkpoint`.

use gpun_core::accounting::PreemptMode;

/// The text is not a valid preemption mode.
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

/// Parses a mode, in any case. `GANG`, which Slurm requires beside `SUSPEND`, is ignored.
pub fn parse(text: &str) -> Result<PreemptMode, BadMode> {
    let words: Vec<&str> = text.split(',').map(str::trim).filter(|word| !word.eq_ignore_ascii_case("gang")).collect();
    let mode = MODES.iter().find(|(name, _)| matches!(words[..], [word] if word.eq_ignore_ascii_case(name)));
    mode.map(|(_, mode)| *mode).ok_or_else(|| BadMode(text.to_owned()))
}

/// Returns the name that `scontrol` and `sinfo` show. `None` is shown as `OFF`.
pub fn show(mode: Option<PreemptMode>) -> &'static str {
    MODES.iter().find(|(_, named)| Some(*named) == mode).map_or("OFF", |(name, _)| name)
}
