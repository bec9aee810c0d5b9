//! Carries the values that a script has written to `job_desc` into a request.
//!
//! No write passes in silence. An invalid value, or one for a field in [`UNSUPPORTED`], refuses the job. A write to any
//! other field that has no meaning here is reported as [`Effect::None`].

use gpun_compat::text::{array, constraint, dependency, gres, hostlist::Hostlist, license, memory, time};
use gpun_core::{
    MemoryMib, TimeLimit, TimeMs,
    spec::{ArrayRequest, GresRequest, JobSpec, MemoryRequest},
};

use super::{constants::*, shown, wire::Datum};

/// The fields whose loss would make a job run otherwise than the site demands.
const UNSUPPORTED: [&str; 9] = [
    "burst_buffer",
    "clusters",
    "container",
    "core_spec",
    "mcs_label",
    "network",
    "ntasks_per_board",
    "reboot",
    "selinux_context",
];

/// The reason why a value cannot be used.
pub(super) type Invalid = String;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Effect {
    Applied,
    None,
}

/// Returns the place of a field in the order of writing. `tres_per_task` may name CPUs too, and `min_cpus` depends on
/// all other counts.
pub(super) fn rank(name: &str) -> u8 {
    match name {
        "tres_per_task" => 0,
        "min_cpus" => 2,
        _ => 1,
    }
}

/// Returns a value as a string. Nil is the empty one.
pub(super) fn text(value: &Datum) -> Result<String, Invalid> {
    match value {
        Datum::Nil => Ok(String::new()),
        Datum::Number(number) => Ok(number.to_string()),
        Datum::Text(bytes) if !bytes.contains(&0) => String::from_utf8(bytes.clone()).map_err(reason),
        _ => Err("it is not a text".to_owned()),
    }
}

/// Returns a value as a whole number. Nil, `unset`, and Slurm's wider constants for unset fields are `None`.
pub(super) fn number(value: &Datum, unset: u64) -> Result<Option<u64>, Invalid> {
    let number: f64 = match value {
        Datum::Nil => return Ok(None),
        Datum::Boolean(value) => return Ok(Some(u64::from(*value))),
        Datum::Number(number) => *number,
        _ => text(value)?.trim().parse().map_err(|_| "it is not a number")?,
    };
    if number.is_nan() || number < 0.0 {
        return Err("it must be 0 or more".to_owned());
    }
    let number = number as u64;
    Ok((number != unset && number != NO_VAL && number < NO_VAL64).then_some(number))
}

fn reason(error: impl ToString) -> Invalid {
    error.to_string()
}

fn optional_text(value: &Datum) -> Result<Option<String>, Invalid> {
    Ok(Some(text(value)?).filter(|text| !text.is_empty()))
}

fn names(value: &Datum, separators: &[char]) -> Result<Vec<String>, Invalid> {
    Ok(text(value)?.split(separators).filter(|name| !name.is_empty()).map(str::to_owned).collect())
}

fn features(value: &Datum) -> Result<constraint::Constraint, Invalid> {
    let parsed = optional_text(value)?.map(|text| constraint::parse(&text)).transpose().map_err(reason)?;
    Ok(parsed.unwrap_or_default())
}

/// Returns the features of a field that allows no alternatives here.
fn required_features(value: &Datum) -> Result<Vec<String>, Invalid> {
    let parsed = features(value)?;
    if parsed.any.is_empty() { Ok(parsed.all) } else { Err("alternatives are not supported there".to_owned()) }
}

fn hosts(value: &Datum) -> Result<Vec<String>, Invalid> {
    let mut hosts = Hostlist::parse(&text(value)?).map_err(reason)?;
    hosts.sort_unique();
    Ok(hosts.iter().collect())
}

/// Returns a number of nodes, tasks or CPUs. No job can have 0 of them, so that means unset too.
pub(super) fn count(value: &Datum, unset: u64) -> Result<Option<u32>, Invalid> {
    let count = number(value, unset)?.filter(|count| *count != 0 && *count != INFINITE);
    count.map(u32::try_from).transpose().map_err(reason)
}

fn switch(value: &Datum) -> Result<Option<bool>, Invalid> {
    Ok(number(value, NO_VAL16)?.map(|number| number != 0))
}

fn time_limit(value: &Datum) -> Result<Option<TimeLimit>, Invalid> {
    Ok(number(value, NO_VAL)?.map(|minutes| match minutes.saturating_mul(60) {
        seconds @ 1..=time::MAX_LIMIT_S => TimeLimit::Seconds(seconds),
        _ => TimeLimit::Infinite,
    }))
}

pub(super) fn moment(value: &Datum) -> Result<Option<TimeMs>, Invalid> {
    Ok(number(value, 0)?.map(|seconds| TimeMs(0).plus_s(seconds)))
}

fn amount_of_memory(mib: u64) -> Result<MemoryMib, Invalid> {
    if mib > memory::MAX_MIB { Err("it is too large".to_owned()) } else { Ok(MemoryMib(mib)) }
}

/// Parses generic resources. Versions of Slurm write them as `gpu:1`, `gres:gpu:1` or `gres/gpu:1`.
fn resources(items: &[String]) -> Result<Vec<GresRequest>, Invalid> {
    let mut requests = Vec::new();
    for item in items {
        for parsed in gres::parse(item.strip_prefix("gres:").unwrap_or(item)).map_err(reason)? {
            let count = u32::try_from(parsed.count).map_err(reason)?;
            requests.push(GresRequest { name: parsed.name, kind: parsed.kind, count, bare: parsed.bare });
        }
    }
    Ok(requests)
}

/// Returns the amount in a value such as `gres/gpu:4`.
fn for_each_gpu(value: &Datum) -> Result<Option<u32>, Invalid> {
    match resources(&names(value, &[','])?)?.as_slice() {
        [] => Ok(None),
        [only] if only.name == "gpu" && only.kind.is_none() => Ok(Some(only.count)),
        _ => Err("only the form gres/gpu:N is supported".to_owned()),
    }
}

/// Writes one field of `job_desc`.
pub(super) fn write(spec: &mut JobSpec, name: &str, value: &Datum) -> Result<Effect, Invalid> {
    match name {
        "account" => spec.account = optional_text(value)?,
        "admin_comment" => spec.admin_comment = optional_text(value)?,
        "array_inx" => write_array(spec, value)?,
        "batch_features" => spec.batch_features = required_features(value)?,
        "begin_time" => spec.begin = moment(value)?,
        "bitflags" => return write_flags(spec, value),
        "comment" => spec.comment = optional_text(value)?,
        "contiguous" => spec.contiguous = switch(value)?.unwrap_or(false),
        "cores_per_socket" => spec.layout.cores_per_socket = count(value, NO_VAL16)?,
        "cpus_per_task" => spec.cpus_per_task = count(value, NO_VAL16)?,
        "cpus_per_tres" => spec.cpus_per_gpu = for_each_gpu(value)?.filter(|cpus| *cpus > 0),
        "dependency" => {
            spec.dependency = optional_text(value)?.map(|text| dependency::parse(&text)).transpose().map_err(reason)?;
        }
        "exc_nodes" => spec.exclude = hosts(value)?,
        "extra" => spec.extra = optional_text(value)?,
        "features" => write_features(spec, value)?,
        "licenses" => spec.licenses = license::parse(&text(value)?).map_err(reason)?,
        "mail_type" => write_mail_type(spec, value)?,
        "mail_user" => spec.mail.get_or_insert_default().to = optional_text(value)?,
        "max_nodes" => spec.nodes_max = count(value, NO_VAL)?,
        "mem_per_tres" => write_memory_per_gpu(spec, value)?,
        "min_cpus" => write_total_cpus(spec, value)?,
        "min_mem_per_cpu" | "min_mem_per_node" | "pn_min_memory" => write_memory(spec, name, value)?,
        "min_nodes" => spec.nodes_min = count(value, NO_VAL)?,
        "name" => spec.name = text(value)?,
        "nice" => {
            let shifted = number(value, NO_VAL)?.map(u32::try_from).transpose().map_err(reason)?;
            spec.nice = shifted.map_or(0, |shifted| (i64::from(shifted) - NICE_OFFSET) as i32);
        }
        "ntasks_per_core" => spec.layout.ntasks_per_core = count(value, NO_VAL16)?,
        "ntasks_per_gpu" => spec.ntasks_per_gpu = count(value, NO_VAL16)?,
        "ntasks_per_node" => spec.ntasks_per_node = count(value, NO_VAL16)?,
        "ntasks_per_socket" => spec.layout.ntasks_per_socket = count(value, NO_VAL16)?,
        "num_tasks" => spec.ntasks = count(value, NO_VAL)?,
        "partition" => spec.partitions = names(value, &[','])?,
        "pn_min_cpus" => spec.mincpus = count(value, NO_VAL16)?,
        "pn_min_tmp_disk" => spec.tmp_disk = number(value, NO_VAL)?.map(amount_of_memory).transpose()?,
        "prefer" => spec.prefer = required_features(value)?,
        "priority" => {
            // As in Slurm, this hold counts as the user's own. `slurm_job_modify` can refuse its release.
            spec.hold = number(value, NO_VAL)? == Some(0);
            spec.priority = count(value, NO_VAL)?;
        }
        "qos" => spec.qos = optional_text(value)?,
        "req_nodes" => spec.node_list = hosts(value)?,
        "requeue" => spec.requeue = switch(value)?,
        "reservation" => spec.reservation = optional_text(value)?,
        "shared" => write_sharing(spec, value)?,
        "sockets_per_node" => spec.layout.sockets_per_node = count(value, NO_VAL16)?,
        "std_err" => spec.std_err = optional_text(value)?,
        "std_in" => spec.std_in = optional_text(value)?,
        "std_out" => spec.std_out = optional_text(value)?,
        "threads_per_core" => spec.layout.threads_per_core = count(value, NO_VAL16)?,
        "time_limit" => spec.time_limit = time_limit(value)?,
        "time_min" => spec.time_min = time_limit(value)?.filter(|limit| *limit != TimeLimit::Infinite),
        "tres_bind" => spec.tres_bind = optional_text(value)?,
        "tres_per_job" => spec.gres_total = resources(&names(value, &[','])?)?,
        "tres_per_node" => spec.gres = resources(&names(value, &[','])?)?,
        "tres_per_socket" => spec.gres_per_socket = resources(&names(value, &[','])?)?,
        "tres_per_task" => write_per_task(spec, value)?,
        "wckey" => spec.wckey = optional_text(value)?,
        "work_dir" => write_work_dir(spec, value)?,
        _ if UNSUPPORTED.contains(&name) => refuse_unless_cleared(value)?,
        _ => return Ok(Effect::None),
    }
    Ok(Effect::Applied)
}

fn refuse_unless_cleared(value: &Datum) -> Result<(), Invalid> {
    if matches!(number(value, NO_VAL16), Ok(None | Some(0))) || *value == Datum::Text(Vec::new()) {
        return Ok(());
    }
    Err("gpunion does not support this field".to_owned())
}

fn write_array(spec: &mut JobSpec, value: &Datum) -> Result<(), Invalid> {
    let parsed = optional_text(value)?.map(|text| array::parse(&text)).transpose().map_err(reason)?;
    if parsed.is_some() && spec.client.is_some() {
        return Err("only a batch job can be an array".to_owned());
    }
    spec.array = parsed.map(|parsed| ArrayRequest { tasks: parsed.tasks, max_running: parsed.max_running });
    Ok(())
}

/// Returns which of two opposite bits is set, or `None` if neither is.
fn choice(flags: u64, yes: u64, no: u64) -> Option<bool> {
    (flags & (yes | no) != 0).then_some(flags & yes != 0)
}

fn write_flags(spec: &mut JobSpec, value: &Datum) -> Result<Effect, Invalid> {
    let flags = number(value, NO_VAL64)?.unwrap_or(0);
    spec.kill_on_invalid_dep = choice(flags, KILL_INV_DEP, NO_KILL_INV_DEP);
    spec.gres_binding = choice(flags, GRES_ENFORCE_BIND, GRES_DISABLE_BIND);
    spec.spread = flags & SPREAD_JOB != 0;
    Ok(if shown::bitflags(spec) == flags { Effect::Applied } else { Effect::None })
}

fn write_features(spec: &mut JobSpec, value: &Datum) -> Result<(), Invalid> {
    let parsed = features(value)?;
    spec.features = parsed.all;
    spec.feature_sets = parsed.any;
    spec.features_text = parsed.text;
    spec.features_same = parsed.same;
    Ok(())
}

fn write_mail_type(spec: &mut JobSpec, value: &Datum) -> Result<(), Invalid> {
    let bits = number(value, NO_VAL16)?.unwrap_or(0);
    let mail = spec.mail.get_or_insert_default();
    mail.on = MAIL_EVENTS.iter().filter(|(bit, _)| bits & bit != 0).map(|(_, event)| *event).collect();
    mail.each_task = bits & MAIL_ARRAY_TASKS != 0;
    mail.is_off = bits == 0;
    Ok(())
}

fn write_memory(spec: &mut JobSpec, name: &str, value: &Datum) -> Result<(), Invalid> {
    let Some(number) = number(value, NO_VAL64)? else {
        // The amount for each GPU is a field of its own.
        if !matches!(spec.memory, MemoryRequest::PerGpu(_)) {
            spec.memory = MemoryRequest::Default;
        }
        return Ok(());
    };
    let amount = amount_of_memory(number & !MEM_PER_CPU)?;
    let is_per_cpu = name == "min_mem_per_cpu" || number & MEM_PER_CPU != 0;
    // As with `--mem-per-cpu=0`, an amount of 0 asks for all of a node's memory.
    spec.memory =
        if is_per_cpu && amount.0 > 0 { MemoryRequest::PerCpu(amount) } else { MemoryRequest::PerNode(amount) };
    Ok(())
}

fn write_memory_per_gpu(spec: &mut JobSpec, value: &Datum) -> Result<(), Invalid> {
    match for_each_gpu(value)? {
        Some(mib) => spec.memory = MemoryRequest::PerGpu(MemoryMib(mib.into())),
        None if matches!(spec.memory, MemoryRequest::PerGpu(_)) => spec.memory = MemoryRequest::Default,
        None => {}
    }
    Ok(())
}

/// A request has no total of CPUs, so CPUs beyond those of its tasks are asked of each node.
fn write_total_cpus(spec: &mut JobSpec, value: &Datum) -> Result<(), Invalid> {
    if let Some(total) = count(value, NO_VAL)?
        && u64::from(total) > spec.cpus_of_job()
    {
        spec.mincpus = spec.mincpus.max(Some(total.div_ceil(spec.nodes_min())));
    }
    Ok(())
}

fn write_sharing(spec: &mut JobSpec, value: &Datum) -> Result<(), Invalid> {
    let sharing = number(value, NO_VAL16)?;
    if sharing > Some(SHARED_WITH_USER) {
        return Err("nodes cannot be kept for a label or a switch; 0 gives the job whole nodes".to_owned());
    }
    spec.exclusive_user = sharing == Some(SHARED_WITH_USER);
    spec.exclusive = sharing == Some(0);
    spec.oversubscribe = (sharing == Some(1)).then_some(true);
    Ok(())
}

fn write_per_task(spec: &mut JobSpec, value: &Datum) -> Result<(), Invalid> {
    let mut others = Vec::new();
    for item in names(value, &[','])? {
        match item.split_once(['=', ':']) {
            Some(("cpu", cpus)) => spec.cpus_per_task = count(&Datum::text(cpus), NO_VAL16)?,
            _ => others.push(item.clone()),
        }
    }
    spec.gres_per_task = resources(&others)?;
    Ok(())
}

fn write_work_dir(spec: &mut JobSpec, value: &Datum) -> Result<(), Invalid> {
    let path = text(value)?;
    if spec.is_sealed() {
        return Err("the job is sealed, and its folder has already been sent".to_owned());
    }
    if !path.starts_with('/') {
        return Err("it must be an absolute path".to_owned());
    }
    spec.change_work_dir(path);
    Ok(())
}

/// Sets a variable among those that are each terminated by a NUL, or removes it if the value is nil.
pub(super) fn write_variable(environment: &mut Vec<u8>, name: &str, value: &Datum) -> Result<(), Invalid> {
    if name.is_empty() || name.contains(['=', '\0']) {
        return Err("that is not the name of a variable".to_owned());
    }
    let prefix = format!("{name}=");
    let mut others = Vec::with_capacity(environment.len());
    // Each entry is terminated anew, because a client may have left out the last NUL to swallow the new variable.
    for entry in environment.split(|byte| *byte == 0) {
        if !entry.is_empty() && !entry.starts_with(prefix.as_bytes()) {
            others.extend_from_slice(entry);
            others.push(0);
        }
    }
    *environment = others;
    if *value != Datum::Nil {
        environment.extend_from_slice(format!("{prefix}{}\0", text(value)?).as_bytes());
    }
    Ok(())
}
