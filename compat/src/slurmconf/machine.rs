//! Converts the parameters of slurm.conf that become keys of each machine's `gpund.toml`.
//!
//! Programs that run on a node are named only there, so that no controller can make a machine run one.

use super::{
    ImportNote, ImportOutcome,
    keys::{BOTH_TIMEOUTS, Conversion, becomes},
    lines::Line,
    partitions::Value,
    setting::{self, REPLACED, Setting},
};
use crate::text::rlimits;

/// The keys that take several lines of slurm.conf.
const PROGRAM_LISTS: [&str; 2] = ["prolog", "epilog"];

/// The targets in [`super::keys::KEYS`] that belong to `gpund.toml`.
pub(super) const MACHINE_KEYS: &[&str] = &[
    "epilog",
    "epilog_timeout_s",
    "health_check",
    "health_check_interval_s",
    "health_check_states",
    "prolog",
    "prolog_timeout_s",
    BOTH_TIMEOUTS,
    "propagate_limits",
    "reboot_program",
    "scratch",
    "task_epilog",
    "task_prolog",
];

const NODE_STATES: [&str; 5] = ["any", "alloc", "idle", "mixed", "nondrained_idle"];

/// Keys of `gpund.toml` with their values.
type MachineKeys = Vec<(&'static str, Value)>;

/// Returns the keys of `gpund.toml`. `folder` holds slurm.conf.
pub(super) fn convert(conf: &[Line], folder: &str, notes: &mut Vec<ImportNote>) -> MachineKeys {
    let lines = conf.iter().filter(|line| !["NodeName", "PartitionName", "NodeSet"].iter().any(|kind| line.is(kind)));
    let mut settings = Vec::new();
    for setting in lines.flat_map(setting::of) {
        if let Some(Conversion::Key(key)) = becomes(setting.key)
            && MACHINE_KEYS.contains(&key)
        {
            settings.push((key, setting));
        }
    }
    let mut keys = MachineKeys::new();
    for (position, (key, setting)) in settings.iter().enumerate() {
        let is_replaced = settings[position + 1..].iter().any(|(later, _)| later == key);
        let is_unused = *key == BOTH_TIMEOUTS && !needs_common_timeout(&settings);
        if is_unused || (is_replaced && !PROGRAM_LISTS.contains(key)) {
            notes.push(setting.note(ImportOutcome::NotNeeded, REPLACED));
            continue;
        }
        let Some(converted) = convert_value(key, setting, folder).transpose() else {
            notes.push(setting.note(ImportOutcome::NotNeeded, "gpund.toml needs no key for this value"));
            continue;
        };
        let Some(value) = setting.carry(&format!("{key} in gpund.toml"), converted, notes) else { continue };
        match (keys.iter_mut().find(|(earlier, _)| earlier == key), value) {
            (Some((_, Value::List(programs))), Value::List(more)) => programs.extend(more),
            (_, value) => keys.push((*key, value)),
        }
    }
    add_slurms_defaults(&mut keys);
    keys
}

/// Returns true if a prolog or an epilog is named that has no timeout of its own.
fn needs_common_timeout(settings: &[(&str, Setting<'_>)]) -> bool {
    [("prolog", "prolog_timeout_s"), ("epilog", "epilog_timeout_s")]
        .into_iter()
        .any(|(program, timeout)| has_key(settings, program) && !has_key(settings, timeout))
}

/// Converts the value of `setting` for `key`. Returns `None` if the key need not be written.
fn convert_value(key: &str, setting: &Setting<'_>, folder: &str) -> Result<Option<Value>, String> {
    let text = setting.value;
    let is_absolute = text.starts_with('/');
    Ok(match key {
        _ if text.is_empty() => None,
        "prolog" | "epilog" if text.contains(':') => return Err("its path must not contain a colon".to_owned()),
        "prolog" | "epilog" if is_absolute => Some(Value::List(vec![text.to_owned()])),
        "prolog" | "epilog" => Some(Value::List(vec![format!("{folder}/{text}")])),
        "task_prolog" | "task_epilog" | "health_check" | "reboot_program" if is_absolute => {
            Some(Value::Text(text.to_owned()))
        }
        "task_prolog" | "task_epilog" | "health_check" | "reboot_program" => {
            return Err("it has to be an absolute path".to_owned());
        }
        "scratch" => convert_scratch(text)?,
        "health_check_states" => convert_node_states(setting)?,
        "propagate_limits" => {
            let named = rlimits::parse(text).map_err(|word| format!("`{word}` is not a resource limit"))?;
            let set = if setting.is("PropagateResourceLimitsExcept") { rlimits::ALL & !named } else { named };
            (set != rlimits::ALL).then(|| Value::List(rlimits::names(set)))
        }
        _ => Some(Value::Count(setting.amount()?.unwrap_or(0))),
    })
}

/// Converts `TmpFS`.
fn convert_scratch(path: &str) -> Result<Option<Value>, String> {
    let parts: Vec<&str> = path.split('/').filter(|part| !part.is_empty()).collect();
    if !path.starts_with('/') || path.contains('%') || parts.contains(&"..") {
        return Err("it has to be an absolute path without % and ..".to_owned());
    }
    match parts.as_slice() {
        // Every job has these folders to itself anyway.
        ["tmp"] | ["var", "tmp"] | ["dev", "shm"] => Ok(None),
        [] | ["dev" | "proc" | "sys", ..] => Err("it has to be a folder on a local disk".to_owned()),
        _ => Ok(Some(Value::Text(path.to_owned()))),
    }
}

/// Converts `HealthCheckNodeState`. `CYCLE` is left out, because each node keeps its own time.
fn convert_node_states(setting: &Setting<'_>) -> Result<Option<Value>, String> {
    let states: Vec<String> = setting.list().map(str::to_lowercase).filter(|state| state != "cycle").collect();
    if let Some(unknown) = states.iter().find(|state| !NODE_STATES.contains(&state.as_str())) {
        return Err(format!("`{unknown}` is not one of {}, cycle", NODE_STATES.join(", ")));
    }
    Ok((!states.is_empty()).then_some(Value::List(states)))
}

/// Writes out Slurm's defaults where gpunion's differ: no time limits, and a health check only at the daemon's start.
fn add_slurms_defaults(keys: &mut MachineKeys) {
    let position = keys.iter().position(|(key, _)| *key == BOTH_TIMEOUTS);
    let timeout = position.map_or(Value::Count(0), |position| keys.remove(position).1);
    let defaults = [
        ("prolog", "prolog_timeout_s", timeout.clone()),
        ("epilog", "epilog_timeout_s", timeout),
        ("health_check", "health_check_interval_s", Value::Count(0)),
    ];
    for (program, key, value) in defaults {
        if has_key(keys, program) && !has_key(keys, key) {
            keys.push((key, value));
        }
    }
}

fn has_key<T>(keys: &[(&str, T)], wanted: &str) -> bool {
    keys.iter().any(|(key, _)| *key == wanted)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::slurmconf::read;

    /// Returns the keys as `KEY=VALUE` separated by spaces, and the texts of the notes on wrong settings.
    fn convert_text(conf: &str) -> (String, Vec<String>) {
        let lines = read("slurm.conf", conf, &mut |_| Err("none".to_owned())).unwrap();
        let mut notes = Vec::new();
        let mut shown = Vec::new();
        for (key, value) in convert(&lines, "/etc/slurm", &mut notes) {
            shown.push(match value {
                Value::Text(text) => format!("{key}={text}"),
                Value::List(items) => format!("{key}=[{}]", items.join(",")),
                Value::Count(count) => format!("{key}={count}"),
                Value::Flag(flag) => format!("{key}={flag}"),
            });
        }
        assert_eq!(notes.len(), lines.iter().map(|line| line.pairs.len()).sum::<usize>(), "each setting has a note");
        notes.retain(|note| note.fate == ImportOutcome::Wrong);
        (shown.join(" "), notes.into_iter().map(|note| note.text).collect())
    }

    #[test]
    fn the_sites_programs_and_limits_become_keys_of_the_machine() {
        let rows = [
            ("Prolog=/a/*\nprolog=b", "prolog=[/a/*,/etc/slurm/b] prolog_timeout_s=0"),
            ("Epilog=/e PrologEpilogTimeout=90", "epilog=[/e] epilog_timeout_s=90"),
            ("Epilog=/e EpilogTimeout=5 PrologEpilogTimeout=90", "epilog=[/e] epilog_timeout_s=5"),
            ("TaskProlog=/old TaskProlog=/p TaskEpilog=/e", "task_prolog=/p task_epilog=/e"),
            ("HealthCheckProgram=/nhc", "health_check=/nhc health_check_interval_s=0"),
            (
                "HealthCheckProgram=/nhc HealthCheckInterval=300 HealthCheckNodeState=IDLE,CYCLE",
                "health_check=/nhc health_check_interval_s=300 health_check_states=[idle]",
            ),
            ("PropagateResourceLimits=NONE", "propagate_limits=[]"),
            (
                "PropagateResourceLimitsExcept=MEMLOCK",
                "propagate_limits=[CPU,FSIZE,DATA,STACK,CORE,RSS,NPROC,NOFILE,AS]",
            ),
            ("RebootProgram=\"/sbin/shutdown -r now\"", "reboot_program=/sbin/shutdown -r now"),
            ("TmpFS=/local", "scratch=/local"),
            ("TmpFS=/tmp PropagateResourceLimits=ALL HealthCheckNodeState=CYCLE PrologEpilogTimeout=9", ""),
        ];
        for (conf, expected) in rows {
            assert_eq!(convert_text(conf), (expected.to_owned(), Vec::new()), "{conf}");
        }
    }

    #[test]
    fn a_value_that_the_node_would_refuse_is_not_carried() {
        let rows = [
            ("TaskProlog=tp", "absolute path"),
            ("Prolog=/a:b", "colon"),
            ("TmpFS=/local/%n", "without %"),
            ("TmpFS=/", "local disk"),
            ("HealthCheckNodeState=BUSY", "`busy` is not"),
            ("HealthCheckInterval=soon", "number"),
            ("PropagateResourceLimits=memlock", "`memlock` is not"),
        ];
        for (conf, words) in rows {
            let (keys, wrong) = convert_text(conf);
            assert!(keys.is_empty() && wrong[0].contains(words), "{conf}: {keys} {wrong:?}");
        }
    }
}
