//! Says what becomes of each line of cgroup.conf. None becomes a key, because every job is confined in the same way.
//!
//! Source: cgroup.conf(5) of Slurm 24.11.

use super::{
    ImportNote, ImportOutcome,
    keys::ANYWAY,
    lines::Line,
    setting::{self, Setting, look_up},
};

/// How a parameter compares with what gpunion does.
enum Rule {
    /// gpunion always does what `YES` asks for. The text is the advice for `NO`.
    AlwaysOn(&'static str),
    /// gpunion does what this number asks for. The text is the advice for any other value.
    Fixed(u32, &'static str),
    NotNeeded(&'static str),
    NotCarried(&'static str),
}

use Rule::{AlwaysOn, Fixed, NotCarried, NotNeeded};

const OWN_GROUPS: &str = "gpund finds the control groups by itself";
const EXACT_MEMORY: &str = "a job is held to exactly the memory that it was given";
const NO_SWAP: &str = "swap counts against a job's memory";
const REMOVED: &str = "Slurm itself no longer uses it";

const RULES: &[(&str, Rule)] = &[
    ("AllowedDevicesFile", NotNeeded(REMOVED)),
    ("AllowedKmemSpace", NotNeeded(REMOVED)),
    ("AllowedRAMSpace", Fixed(100, EXACT_MEMORY)),
    ("AllowedSwapSpace", Fixed(0, NO_SWAP)),
    ("CgroupAutomount", NotNeeded(OWN_GROUPS)),
    ("CgroupMountpoint", NotNeeded(OWN_GROUPS)),
    ("CgroupPlugin", NotNeeded(OWN_GROUPS)),
    ("CgroupReleaseAgentDir", NotNeeded(REMOVED)),
    ("ConstrainCores", AlwaysOn("a job is always held to its CPUs")),
    ("ConstrainDeviceMemory", NotCarried("set limit_gpu_memory in [cluster] instead")),
    ("ConstrainDevices", AlwaysOn("a job can only open the GPUs that it was given")),
    ("ConstrainKmemSpace", NotNeeded(REMOVED)),
    ("ConstrainRAMSpace", AlwaysOn("a job that uses more memory than it was given is ended")),
    ("ConstrainSwapSpace", AlwaysOn(NO_SWAP)),
    ("EnableControllers", NotNeeded(OWN_GROUPS)),
    ("IgnoreSystemd", NotNeeded(OWN_GROUPS)),
    ("IgnoreSystemdOnFailure", NotNeeded(OWN_GROUPS)),
    ("MaxKmemPercent", NotNeeded(REMOVED)),
    ("MaxRAMPercent", Fixed(100, "state less memory for the node instead")),
    ("MaxSwapPercent", Fixed(100, NO_SWAP)),
    ("MemorySwappiness", NotCarried("jobs swap as the machine's other processes do")),
    ("MinKmemSpace", NotNeeded(REMOVED)),
    ("MinRAMSpace", NotCarried(EXACT_MEMORY)),
    ("SignalChildrenProcesses", NotCarried("scancel --full signals the children of a script too")),
    ("SystemdTimeout", NotNeeded(OWN_GROUPS)),
    ("TaskAffinity", NotNeeded(REMOVED)),
];

/// The limits that Slurm leaves off unless cgroup.conf names them, and that are always on here.
const OFF_BY_DEFAULT: [&str; 3] = ["ConstrainCores", "ConstrainDevices", "ConstrainRAMSpace"];

/// Adds a note for each setting of cgroup.conf, and for each limit that the file leaves off by not naming it.
pub(super) fn note_all(lines: &[Line], notes: &mut Vec<ImportNote>) {
    notes.extend(lines.iter().flat_map(setting::of).map(|setting| note(&setting)));
    let Some(last) = lines.last() else { return };
    for key in OFF_BY_DEFAULT {
        if lines.iter().all(|line| line.get(key).is_none()) {
            let implied = note(&Setting { line: last, key, value: "no" });
            notes.push(ImportNote { setting: format!("{key} is not set"), ..implied });
        }
    }
}

fn note(setting: &Setting<'_>) -> ImportNote {
    match look_up(RULES, setting) {
        Some(AlwaysOn(advice)) => match setting.flag() {
            Ok(true) => setting.note(ImportOutcome::NotNeeded, ANYWAY),
            Ok(false) => setting.note(ImportOutcome::NotCarried, *advice),
            Err(reason) => setting.note(ImportOutcome::Wrong, reason),
        },
        Some(Fixed(usual, _)) if setting.value.parse::<f64>() == Ok(f64::from(*usual)) => {
            setting.note(ImportOutcome::NotNeeded, ANYWAY)
        }
        Some(Fixed(_, advice) | NotCarried(advice)) => setting.note(ImportOutcome::NotCarried, *advice),
        Some(NotNeeded(reason)) => setting.note(ImportOutcome::NotNeeded, *reason),
        None => setting.note(ImportOutcome::Wrong, "cgroup.conf has no such parameter"),
    }
}
