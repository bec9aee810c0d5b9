//! Converts the cluster-wide parameters of slurm.conf into keys of `gpunion.toml`.

use std::collections::BTreeMap;

use gpun_core::settings::PrivateData;

use super::{
    ImportNote, ImportOutcome,
    keys::{ANYWAY, Conversion, NO_TOPOLOGY, SWITCHES, becomes},
    lines::Line,
    machine::MACHINE_KEYS,
    nodes::DRAIN,
    partitions::{Value, preempt_mode},
    setting::{self, REPLACED, Setting},
};
use crate::{
    step::srun::Mpi,
    text::{count, license, time::Limit, weights},
};

/// The shortest timeout for a silent node. Nodes report every 5 seconds, so a shorter silence proves nothing.
const NODE_DOWN_MIN_S: u64 = 10;

/// The weights that are 0 in Slurm unless they are given.
const WEIGHTS: [&str; 6] =
    ["weight_age", "weight_association", "weight_fairshare", "weight_job_size", "weight_partition", "weight_qos"];

/// Returns the table of `gpunion.toml` to which `key` belongs.
pub(super) fn table(key: &str) -> &'static str {
    match key {
        "enforce" => "accounting",
        "rest_slurm_user" => "controller",
        "program" | "domain" => "mail",
        "exclusive" | "max_mem_per_node" => "partition",
        "by" | "mode" | "exempt_time" => "preempt",
        "favor_small" | "half_life" | "max_age" | "billing" | "flags" | "usage_reset" => "priority",
        _ if key.starts_with("weight_") => "priority",
        _ => "cluster",
    }
}

/// Describes where `key` is written, for the note of the setting that became it.
pub(super) fn key_location(key: &str) -> String {
    if table(key) == "partition" {
        format!("{key} of each partition that has none")
    } else {
        format!("{}.{key}", table(key))
    }
}

/// The facts beside slurm.conf on which the meaning of its settings depends.
pub(super) struct SiteFacts<'a> {
    /// The folder that holds slurm.conf.
    pub folder: &'a str,
    /// Whether any node has more than one thread per core.
    pub has_threads: bool,
    /// Whether topology.conf has a valid switch.
    pub has_switches: bool,
}

/// Returns the keys of `gpunion.toml` with their values, in the order of slurm.conf.
pub(super) fn convert(conf: &[Line], site: &SiteFacts<'_>, notes: &mut Vec<ImportNote>) -> Vec<(&'static str, Value)> {
    let mut settings = last_settings(conf, notes);
    drop_inactive(&mut settings, notes);
    if let Some((_, plugin)) = settings.remove(SWITCHES) {
        notes.push(topology_note(&plugin, site));
    }
    let unit = cpu_unit(&settings, site);
    let mut settings: Vec<_> = settings.into_iter().collect();
    settings.sort_by_key(|(_, (position, _))| *position);

    let mut keys = Vec::new();
    for (key, (_, setting)) in settings {
        let mut differences = Vec::new();
        match convert_value(key, &setting, site.folder, &mut differences).transpose() {
            None if key == "count_memory" && unit.is_some() => {
                notes.push(setting.note(ImportOutcome::Carried, key_location("allocate")));
            }
            None if differences.is_empty() => notes.push(setting.note(ImportOutcome::NotNeeded, ANYWAY)),
            None => {}
            Some(converted) => {
                if let Some(value) = setting.carry(&key_location(key), converted, notes) {
                    keys.push((key, value));
                }
            }
        }
        notes.extend(differences.into_iter().map(|text| setting.note(ImportOutcome::NotCarried, text)));
    }
    keys.extend(unit.map(|unit| ("allocate", Value::Text(unit.to_owned()))));
    add_default_weights(&mut keys);
    keys
}

fn topology_note(plugin: &Setting<'_>, site: &SiteFacts<'_>) -> ImportNote {
    if plugin.says(&["topology/default", "topology/none", "topology/flat"]) {
        plugin.note(ImportOutcome::NotNeeded, ANYWAY)
    } else if site.has_switches {
        plugin.note(ImportOutcome::Carried, SWITCHES)
    } else if plugin.says(&["topology/tree"]) {
        plugin.note(ImportOutcome::NotCarried, "topology.conf was not found, or has no valid switch")
    } else {
        plugin.note(ImportOutcome::NotCarried, NO_TOPOLOGY)
    }
}

/// Returns the value of `allocate`, or `None` if jobs get single CPUs.
fn cpu_unit(settings: &SettingsByKey<'_>, site: &SiteFacts<'_>) -> Option<&'static str> {
    // `count_memory` holds `SelectTypeParameters`.
    let words = settings.get("count_memory").into_iter().flat_map(|(_, setting)| setting.list());
    for word in words.map(str::to_lowercase) {
        match word.strip_suffix("_memory").unwrap_or(&word) {
            "cr_cpu" => return None,
            "cr_core" => return Some("cores"),
            "cr_socket" => return Some("sockets"),
            _ => {}
        }
    }
    // Slurm's default is whole cores, which matters only where a core has several threads.
    site.has_threads.then_some("cores")
}

/// The setting that decides each key of `gpunion.toml`, with its position among the settings.
type SettingsByKey<'a> = BTreeMap<&'static str, (usize, Setting<'a>)>;

/// Finds the last setting for each key of `gpunion.toml`, and adds a note for every other cluster-wide setting.
fn last_settings<'a>(conf: &'a [Line], notes: &mut Vec<ImportNote>) -> SettingsByKey<'a> {
    let lines = conf.iter().filter(|line| !["NodeName", "PartitionName", "NodeSet"].iter().any(|kind| line.is(kind)));
    let settings: Vec<Setting<'_>> = lines.flat_map(setting::of).collect();
    let accepts_tokens = settings.iter().any(enables_tokens);
    let mut last = SettingsByKey::new();
    for (position, setting) in settings.into_iter().enumerate() {
        let mut conversion = becomes(setting.key);
        if accepts_tokens && setting.is("SlurmUser") && !setting.says(&["root"]) {
            conversion = Some(Conversion::Key("rest_slurm_user"));
        }
        match conversion {
            _ if setting.line.is("DownNodes") => notes.push(setting.note(ImportOutcome::NotCarried, DRAIN)),
            _ if setting.line.is("FrontendName") => {
                notes.push(setting.note(ImportOutcome::NotCarried, "there are no front ends"));
            }
            // `machine::convert` writes the note for these.
            Some(Conversion::Key(key)) if MACHINE_KEYS.contains(&key) => {}
            Some(Conversion::Key(key)) => {
                if let Some((_, replaced)) = last.insert(key, (position, setting)) {
                    notes.push(replaced.note(ImportOutcome::NotNeeded, REPLACED));
                }
            }
            Some(Conversion::NotNeeded(reason)) => notes.push(setting.note(ImportOutcome::NotNeeded, reason)),
            Some(Conversion::NotCarried(advice)) => notes.push(setting.left_out(advice)),
            None => notes.push(setting.note(ImportOutcome::Wrong, "there is no such parameter")),
        }
    }
    last
}

/// Removes the settings of priority and preemption that Slurm ignores because their plugin is off.
fn drop_inactive(settings: &mut SettingsByKey<'_>, notes: &mut Vec<ImportNote>) {
    // `weight_lent` holds `PriorityType`, and `by` holds `PreemptType`.
    let is_basic = settings.get("weight_lent").is_some_and(|(_, setting)| setting.says(&["priority/basic"]));
    let preempts =
        settings.get("by").is_some_and(|(_, setting)| setting.says(&["preempt/qos", "preempt/partition_prio"]));
    settings.retain(|key, (_, setting)| {
        let is_inactive = match table(key) {
            "priority" => is_basic && *key != "weight_lent",
            "preempt" => !preempts && *key != "by",
            _ => false,
        };
        if is_inactive {
            notes.push(setting.note(ImportOutcome::NotNeeded, REPLACED));
        }
        !is_inactive
    });
}

/// If the site sets any priority weight, writes Slurm's defaults for the other weights, so that gpunion's defaults do
/// not change the order of its queue. Slurm's default for billing is written then too, and where limits count it.
fn add_default_weights(keys: &mut Vec<(&'static str, Value)>) {
    let has_weights = keys.iter().any(|(key, _)| key.starts_with("weight_"));
    for weight in WEIGHTS {
        if has_weights && keys.iter().all(|(key, _)| *key != weight) {
            keys.push((weight, Value::Count(0)));
        }
    }
    let has_limits = keys.iter().any(|(key, value)| {
        *key == "enforce" && matches!(value, Value::List(rules) if rules.iter().any(|rule| rule == "limits"))
    });
    if has_weights || has_limits {
        keys.push(("billing", Value::Text("cpu=1".to_owned())));
    }
}

/// Returns whether a setting makes Slurm accept tokens. Only then do portals rely on the rights of `SlurmUser`.
fn enables_tokens(setting: &Setting<'_>) -> bool {
    setting.key.eq_ignore_ascii_case("AuthAltTypes") && setting.value.to_lowercase().contains("jwt")
}

/// Converts the value of `setting` for `key`. Returns `None` if the key need not be written. Each way in which gpunion
/// will behave differently is added to `differences`. `folder` holds slurm.conf.
fn convert_value(
    key: &str,
    setting: &Setting<'_>,
    folder: &str,
    differences: &mut Vec<&str>,
) -> Result<Option<Value>, String> {
    let unchanged = if setting.value.is_empty() { None } else { Some(Value::Text(setting.value.to_owned())) };
    Ok(match key {
        // Slurm converts the name to lower case too.
        "name" => Some(Value::Text(setting.value.to_lowercase())),
        "program" | "domain" | "rest_slurm_user" => unchanged,
        "licenses" => {
            license::parse_totals(setting.value).map_err(|error| error.to_string())?;
            unchanged
        }
        "requeue_exit" | "requeue_exit_hold" => {
            count::exit_codes(setting.value).ok_or("it has to be exit codes, such as 1-9,18")?;
            unchanged
        }
        "enforce" => Some(convert_enforce(setting, differences)?),
        "def_mem_per_cpu" | "def_mem_per_node" | "def_mem_per_gpu" | "max_mem_per_node" => {
            setting.amount()?.map(|mib| Value::Text(format!("{mib}M")))
        }
        "def_cpus_per_gpu" | "first_job_id" | "step_wait_s" => setting.amount()?.map(Value::Count),
        "requeue" => (!setting.flag()?).then_some(Value::Flag(false)),
        // This key holds `PriorityType`. Writing one weight makes `add_default_weights` set the others to 0, which
        // is how `priority/basic` is expressed.
        "weight_lent" if setting.says(&["priority/basic"]) => Some(Value::Count(0)),
        "weight_lent" if setting.says(&["priority/multifactor"]) => None,
        "weight_lent" => return Err("it has to be priority/multifactor or priority/basic".to_owned()),
        "weight_tres" => {
            weights::parse_exact(setting.value).map_err(|error| error.to_string())?;
            unchanged
        }
        "flags" => weights::import_flags(setting.value, differences)?.map(Value::Text),
        "usage_reset" => weights::import_reset_period(setting.value, differences)?.map(Value::Text),
        "exempt_time" if setting.says(&["-1"]) => None,
        "half_life" | "max_age" | "exempt_time" => {
            Limit::parse(setting.value).ok().and_then(Limit::seconds).ok_or("it has to be a time, such as 7-0")?;
            unchanged
        }
        "by" if setting.says(&["preempt/none"]) => None,
        "by" if setting.says(&["preempt/qos"]) => Some(Value::Text("qos".to_owned())),
        "by" if setting.says(&["preempt/partition_prio"]) => Some(Value::Text("partition".to_owned())),
        "by" => return Err("it has to be preempt/qos, preempt/partition_prio or preempt/none".to_owned()),
        "mode" => Some(convert_preempt_mode(setting, differences)?),
        "append_output" | "favor_small" | "kill_on_bad_exit" => setting.flag()?.then_some(Value::Flag(true)),
        "exclusive" if setting.says(&["select/linear"]) => Some(Value::Flag(true)),
        "exclusive" if setting.says(&["select/cons_tres", "select/cons_res"]) => None,
        "exclusive" => return Err("it has to be select/cons_tres or select/linear".to_owned()),
        "count_memory" => (!counts_memory(setting, differences)).then_some(Value::Flag(false)),
        "enforce_partition_limits" => convert_partition_check(setting)?,
        "return_to_service" => match setting.value {
            "0" => Some(Value::Text("never".to_owned())),
            "1" => Some(Value::Text("silent".to_owned())),
            "2" => None,
            _ => return Err("it has to be 0, 1 or 2".to_owned()),
        },
        "mpi" => convert_mpi(setting, differences),
        "private_data" => convert_private_data(setting, differences),
        "job_submit" => convert_submit_plugins(setting, folder, differences),
        "node_down_s" => {
            let mut seconds = setting.amount()?.unwrap_or(0);
            if (1..NODE_DOWN_MIN_S).contains(&seconds) {
                differences.push("a node is down after 10 seconds of silence at the earliest");
                seconds = NODE_DOWN_MIN_S;
            }
            Some(Value::Count(seconds))
        }
        // In Slurm, 0 keeps ended jobs in the queue for ever.
        "min_job_age_s" if setting.number() == Ok(0) => {
            differences.push("ended jobs leave squeue after five minutes, and stay in sacct");
            None
        }
        _ => Some(Value::Count(setting.number()?)),
    })
}

fn convert_partition_check(setting: &Setting<'_>) -> Result<Option<Value>, String> {
    if setting.says(&["ALL"]) {
        return Ok(Some(Value::Text("all".to_owned())));
    }
    // Slurm still reads the flag that this parameter once was.
    let is_on = setting.says(&["ANY"]) || setting.flag().map_err(|_| "it has to be ALL, ANY or NO")?;
    Ok(is_on.then(|| Value::Text("any".to_owned())))
}

fn convert_mpi(setting: &Setting<'_>, differences: &mut Vec<&str>) -> Option<Value> {
    let plugin = setting.value.to_lowercase();
    let plugin = plugin.strip_prefix("mpi/").unwrap_or(&plugin);
    let name = match Mpi::named(plugin) {
        Some(Mpi::Pmi2) => "pmi2",
        Some(Mpi::Pmix) => "pmix",
        None if plugin.is_empty() || plugin == "none" => return None,
        None => {
            differences.push("srun has only pmix and pmi2");
            return None;
        }
    };
    differences.push(
        "srun uses it, and a job cannot be saved while any such step runs, even one without MPI; for more jobs to \
         move, remove `mpi` from [cluster] and set SLURM_MPI_TYPE in the modules of your MPI libraries",
    );
    Some(Value::Text(name.to_owned()))
}

/// Converts `PrivateData`. An unknown word does not drop the others, which would make their data public.
pub(super) fn convert_private_data(setting: &Setting<'_>, differences: &mut Vec<&str>) -> Option<Value> {
    let mut kinds = Vec::new();
    for word in setting.list().map(str::to_lowercase) {
        // Slurm reads the singular too.
        match PrivateData::named(&word).or_else(|| PrivateData::named(&format!("{word}s"))) {
            Some(kind) => kinds.push(kind),
            None if word == "all" => kinds.extend(PrivateData::ALL),
            // No events are kept, and there are no cloud nodes.
            None if matches!(word.as_str(), "none" | "cloud" | "event" | "events") => {}
            None => differences
                .push("a word of it is not one of accounts, jobs, nodes, partitions, reservations, usage, users"),
        }
    }
    kinds.sort_unstable();
    kinds.dedup();
    let names: Vec<String> = kinds.into_iter().map(|kind| kind.name().to_owned()).collect();
    if names.is_empty() { None } else { Some(Value::List(names)) }
}

/// Converts `JobSubmitPlugins`. Slurm looks for the script of its plugin `lua` beside slurm.conf.
fn convert_submit_plugins(setting: &Setting<'_>, folder: &str, differences: &mut Vec<&str>) -> Option<Value> {
    let (lua, others): (Vec<&str>, Vec<&str>) =
        setting.list().partition(|plugin| matches!(*plugin, "lua" | "job_submit/lua"));
    if !others.is_empty() {
        differences.push("only the plugin lua exists here");
    }
    if lua.is_empty() {
        return None;
    }
    Some(Value::Text(format!("{}/job_submit.lua", folder.trim_end_matches('/'))))
}

/// Converts `PreemptMode`, without the modifiers that gpunion lacks.
fn convert_preempt_mode(setting: &Setting<'_>, differences: &mut Vec<&str>) -> Result<Value, String> {
    const MODIFIERS: [&str; 3] = ["gang", "within", "priority"];
    let (modifiers, modes): (Vec<&str>, Vec<&str>) =
        setting.list().partition(|word| MODIFIERS.iter().any(|modifier| word.eq_ignore_ascii_case(modifier)));
    if !modifiers.is_empty() {
        differences.push("jobs of equal rank neither take turns on CPUs nor preempt each other");
    }
    preempt_mode(modes.first().unwrap_or(&"off"))
}

/// Returns whether `SelectTypeParameters` makes memory a consumable resource.
fn counts_memory(setting: &Setting<'_>, differences: &mut Vec<&str>) -> bool {
    let mut counts = true;
    for word in setting.list().map(str::to_lowercase) {
        let unit = word.strip_suffix("_memory").unwrap_or(&word);
        if matches!(unit, "cr_cpu" | "cr_core" | "cr_socket") {
            counts = unit != word;
        }
        differences.extend(match unit {
            "cr_cpu" | "cr_core" | "cr_socket" => None,
            "cr" => Some("CPUs are not shared between jobs"),
            _ => Some(
                "only the part that says what a job gets and whether memory is counted has an effect; \
                 nodes are taken by weight, fullest first",
            ),
        });
    }
    counts
}

/// Converts `AccountingStorageEnforce`, and adds the words that its words imply.
fn convert_enforce(setting: &Setting<'_>, differences: &mut Vec<&str>) -> Result<Value, String> {
    const WCKEYS: &str = "a job needs no workload key";
    let mut enforced = Vec::new();
    for word in setting.list() {
        let (implied, unsupported): (&[&str], &[&str]) = match word.to_lowercase().as_str() {
            "none" | "0" => (&[], &[]),
            "associations" | "1" => (&["associations"], &[]),
            "limits" | "2" => (&["associations", "limits"], &[]),
            "qos" => (&["associations", "qos"], &[]),
            "safe" => (&["associations", "limits", "safe"], &[]),
            "wckeys" => (&["associations"], &[WCKEYS]),
            "all" => (&["associations", "limits", "qos", "safe"], &[WCKEYS]),
            "nojobs" | "nosteps" => (&[], &["all jobs and steps are recorded"]),
            _ => return Err(format!("`{word}` is not one of associations, limits, qos, safe, wckeys, all, none")),
        };
        enforced.extend(implied.iter().map(|word| (*word).to_owned()));
        differences.extend(unsupported);
    }
    enforced.sort_unstable();
    enforced.dedup();
    Ok(Value::List(enforced))
}
