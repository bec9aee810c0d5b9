//! The parameters of slurm.conf that stand for themselves, as keys of `gpunion.toml`.

use std::collections::BTreeMap;

use super::{
    Fate, Note,
    keys::{ANYWAY, Becomes, becomes},
    lines::Line,
    nodes::{DRAIN, Node},
    partitions::{Value, preempt_mode},
    setting::{self, REPLACED, Setting},
};
use crate::text::{count, license, time::Limit, weights};

/// Nodes show themselves every 5 seconds: a shorter silence says nothing.
const NODE_DOWN_MIN_S: u64 = 10;

/// The weights that are 0 in Slurm unless they are given.
const WEIGHTS: [&str; 6] =
    ["weight_age", "weight_association", "weight_fairshare", "weight_job_size", "weight_partition", "weight_qos"];

/// The table of `gpunion.toml` that has a key.
pub(super) fn table(key: &str) -> &'static str {
    match key {
        "enforce" => "accounting",
        "rest_slurm_user" => "controller",
        "program" | "domain" => "mail",
        "exclusive" | "max_mem_per_node" => "partition",
        "by" | "mode" | "exempt_time" => "preempt",
        "favor_small" | "half_life" | "max_age" | "billing" => "priority",
        _ if key.starts_with("weight_") => "priority",
        _ => "cluster",
    }
}

/// Where a key goes, as its note says.
pub(super) fn place(key: &str) -> String {
    if table(key) == "partition" {
        format!("{key} of each partition that has none")
    } else {
        format!("{}.{key}", table(key))
    }
}

/// Our keys with their values, in the order of the file.
pub(super) fn keys(conf: &[Line], nodes: &[(String, Node)], notes: &mut Vec<Note>) -> Vec<(&'static str, Value)> {
    let mut last: BTreeMap<&'static str, (usize, Setting<'_>)> = BTreeMap::new();
    let own = conf.iter().filter(|line| !["NodeName", "PartitionName", "NodeSet"].iter().any(|kind| line.is(kind)));
    let settings: Vec<Setting<'_>> = own.flat_map(setting::of).collect();
    let takes_tokens = settings.iter().any(enables_tokens);
    for (at, setting) in settings.into_iter().enumerate() {
        let mut fate = becomes(setting.key);
        if takes_tokens && setting.key.eq_ignore_ascii_case("SlurmUser") && !setting.says(&["root"]) {
            fate = Some(Becomes::Key("rest_slurm_user"));
        }
        let note = match fate {
            _ if setting.line.is("DownNodes") => Some(setting.note(Fate::NotCarried, DRAIN)),
            _ if setting.line.is("FrontendName") => Some(setting.note(Fate::NotCarried, "there are no front ends")),
            Some(Becomes::Key(ours)) => {
                last.insert(ours, (at, setting)).map(|(_, old)| old.note(Fate::NotNeeded, REPLACED))
            }
            Some(Becomes::NotNeeded(why)) => Some(setting.note(Fate::NotNeeded, why)),
            Some(Becomes::NotCarried(advice)) => Some(setting.left_out(advice)),
            None => Some(setting.note(Fate::Wrong, "there is no such parameter")),
        };
        notes.extend(note);
    }
    let says = |key, words: &[&str]| last.get(key).is_some_and(|(_, setting)| setting.says(words));
    let is_basic = says("weight_lent", &["priority/basic"]);
    let preempts = says("by", &["preempt/qos", "preempt/partition_prio"]);
    last.retain(|key, (_, setting)| {
        let is_idle = match table(key) {
            "priority" => is_basic && *key != "weight_lent",
            "preempt" => !preempts && *key != "by",
            _ => false,
        };
        notes.extend(is_idle.then(|| setting.note(Fate::NotNeeded, REPLACED)));
        !is_idle
    });
    let mut last: Vec<_> = last.into_iter().collect();
    last.sort_by_key(|(_, (at, _))| *at);
    let has_threads = nodes.iter().any(|(_, node)| node.threads > Some(1));
    let mut keys = Vec::new();
    for (ours, (_, setting)) in last {
        let mut differences = Vec::new();
        match value(ours, &setting, has_threads, &mut differences).transpose() {
            None if differences.is_empty() => notes.push(setting.note(Fate::NotNeeded, ANYWAY)),
            None => {}
            Some(value) => {
                keys.extend(setting.carry(&place(ours), value, notes).map(|value| (ours, value)));
            }
        }
        notes.extend(differences.into_iter().map(|text| setting.note(Fate::NotCarried, text)));
    }
    // Where a site has chosen its order, Slurm's defaults hold for the rest.
    if keys.iter().any(|(key, _)| key.starts_with("weight_")) {
        let missing: Vec<_> = WEIGHTS.into_iter().filter(|weight| keys.iter().all(|(key, _)| key != weight)).collect();
        keys.extend(missing.into_iter().map(|weight| (weight, Value::Count(0))));
        keys.push(("billing", Value::Text("cpu=1".to_owned())));
    }
    keys
}

/// Returns whether a setting makes Slurm accept tokens. Only then do portals rely on the rights of `SlurmUser`.
fn enables_tokens(setting: &Setting<'_>) -> bool {
    setting.key.eq_ignore_ascii_case("AuthAltTypes") && setting.value.to_lowercase().contains("jwt")
}

/// The value of our key, and what still differs with it. `None`: the key is not needed.
fn value(
    key: &str,
    setting: &Setting<'_>,
    has_threads: bool,
    differences: &mut Vec<&str>,
) -> Result<Option<Value>, String> {
    let text = || Some(Value::Text(setting.value.to_owned())).filter(|_| !setting.value.is_empty());
    Ok(match key {
        // As Slurm does.
        "name" => Some(Value::Text(setting.value.to_lowercase())),
        "program" | "domain" | "rest_slurm_user" => text(),
        "licenses" => license::parse_totals(setting.value).map(|_| text()).map_err(|error| error.to_string())?,
        "requeue_exit" | "requeue_exit_hold" => {
            count::exit_codes(setting.value).map(|_| text()).ok_or("it has to be exit codes, such as 1-9,18")?
        }
        "enforce" => Some(enforced(setting, differences)?),
        "def_mem_per_cpu" | "def_mem_per_node" | "def_mem_per_gpu" | "max_mem_per_node" => {
            setting.amount()?.map(|mib| Value::Text(format!("{mib}M")))
        }
        "def_cpus_per_gpu" | "first_job_id" => setting.amount()?.map(Value::Count),
        "requeue" => (!setting.flag()?).then_some(Value::Flag(false)),
        // Of PriorityType.
        "weight_lent" if setting.says(&["priority/basic"]) => Some(Value::Count(0)),
        "weight_lent" if setting.says(&["priority/multifactor"]) => None,
        "weight_lent" => return Err("it has to be priority/multifactor or priority/basic".to_owned()),
        "weight_tres" => weights::parse(setting.value).map(|_| text()).map_err(|error| error.to_string())?,
        "exempt_time" if setting.says(&["-1"]) => None,
        "half_life" | "max_age" | "exempt_time" => Limit::parse(setting.value)
            .ok()
            .and_then(Limit::seconds)
            .map(|_| text())
            .ok_or("it has to be a time, such as 7-0")?,
        "by" if setting.says(&["preempt/none"]) => None,
        "by" if setting.says(&["preempt/qos"]) => Some(Value::Text("qos".to_owned())),
        "by" if setting.says(&["preempt/partition_prio"]) => Some(Value::Text("partition".to_owned())),
        "by" => return Err("it has to be preempt/qos, preempt/partition_prio or preempt/none".to_owned()),
        "mode" => {
            let is_extra =
                |word: &&str| ["gang", "within", "priority"].iter().any(|extra| word.eq_ignore_ascii_case(extra));
            let (extras, modes): (Vec<&str>, Vec<&str>) = setting.list().partition(is_extra);
            differences.extend(
                (!extras.is_empty()).then_some("jobs of equal rank neither take turns on CPUs nor preempt each other"),
            );
            Some(preempt_mode(modes.first().unwrap_or(&"off"))?)
        }
        "append_output" | "favor_small" => setting.flag()?.then_some(Value::Flag(true)),
        "exclusive" => match () {
            () if setting.says(&["select/linear"]) => Some(Value::Flag(true)),
            () if setting.says(&["select/cons_tres", "select/cons_res"]) => None,
            () => return Err("it has to be select/cons_tres or select/linear".to_owned()),
        },
        "count_memory" => (!counts_memory(setting, has_threads, differences)).then_some(Value::Flag(false)),
        "node_down_s" => {
            let seconds = setting.amount()?.unwrap_or(0);
            let is_short = (1..NODE_DOWN_MIN_S).contains(&seconds);
            differences.extend(is_short.then_some("a node is down after 10 seconds of silence at the earliest"));
            Some(Value::Count(if is_short { NODE_DOWN_MIN_S } else { seconds }))
        }
        "min_job_age_s" if setting.number() == Ok(0) => {
            differences.push("ended jobs leave squeue after five minutes, and stay in sacct");
            None
        }
        _ => Some(Value::Count(setting.number()?)),
    })
}

/// Reads `SelectTypeParameters`.
fn counts_memory(setting: &Setting<'_>, has_threads: bool, differences: &mut Vec<&str>) -> bool {
    let mut counts = true;
    for word in setting.list().map(str::to_lowercase) {
        let unit = word.strip_suffix("_memory").unwrap_or(&word);
        if matches!(unit, "cr_cpu" | "cr_core" | "cr_socket") {
            counts = unit != word;
        }
        differences.extend(match unit {
            "cr_cpu" => None,
            "cr_core" if !has_threads => None,
            "cr_core" => Some("a job gets the threads that it asks for, not whole cores"),
            "cr_socket" => Some("a job gets the CPUs that it asks for, not whole sockets"),
            "cr" => Some("CPUs are not shared between jobs"),
            _ => Some("only the part that says whether memory is counted has an effect; nodes are taken by weight, fullest first"),
        });
    }
    counts
}

/// Reads `AccountingStorageEnforce`, with what its words imply.
fn enforced(setting: &Setting<'_>, differences: &mut Vec<&str>) -> Result<Value, String> {
    const SAFE: &str = "limits on minutes used (GrpTRESMins) are not enforced";
    const WCKEYS: &str = "a job needs no workload key";
    let mut kept = Vec::new();
    for word in setting.list() {
        let (holds, differs): (&[&str], &[&str]) = match word.to_lowercase().as_str() {
            "none" | "0" => (&[], &[]),
            "associations" | "1" => (&["associations"], &[]),
            "limits" | "2" => (&["associations", "limits"], &[]),
            "qos" => (&["associations", "qos"], &[]),
            "safe" => (&["associations", "limits"], &[SAFE]),
            "wckeys" => (&["associations"], &[WCKEYS]),
            "all" => (&["associations", "limits", "qos"], &[SAFE, WCKEYS]),
            "nojobs" | "nosteps" => (&[], &["all jobs and steps are recorded"]),
            _ => return Err(format!("`{word}` is not one of associations, limits, qos, safe, wckeys, all, none")),
        };
        kept.extend(holds.iter().map(|word| (*word).to_owned()));
        differences.extend(differs);
    }
    kept.sort_unstable();
    kept.dedup();
    Ok(Value::List(kept))
}
