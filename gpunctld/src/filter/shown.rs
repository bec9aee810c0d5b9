//! Shows requests, jobs, partitions and reservations with the fields and the unset values that a script has in Slurm.
//!
//! Unlike in Slurm, `job_rec` lacks `tres_*_str`, and a reservation lacks `assoc_list`.
//!
//! `bitflags` has only the bits of `--kill-on-invalid-dep`, `--gres-flags` and `--spread-job`.

use gpun_compat::text::{array, constraint, dependency, hostlist, license};
use gpun_core::{
    JobId, MemoryMib, QosId, Refusal, State, TimeLimit, TimeMs,
    job::{ArrayRole, Hold, Job, Owner},
    partition::{MemoryLimit, Partition, PartitionState},
    reservation::{Reservation, ReservationFlag},
    spec::{GresRequest, JobSpec, MemoryRequest},
};

use super::{
    constants::*,
    wire::{Datum, Fields},
};

/// The most jobs in one answer to a script that walks through `slurm.jobs`.
const JOBS_PER_PAGE: usize = 200;

/// The fields of `job_desc` for which a job has no option here. They always have Slurm's value for "not asked for".
const NEVER_SET: [(&str, u64); 15] = [
    ("boards_per_node", 0),
    ("cpu_freq_gov", NO_VAL),
    ("cpu_freq_max", NO_VAL),
    ("cpu_freq_min", NO_VAL),
    ("delay_boot", NO_VAL),
    ("end_time", 0),
    ("het_job_offset", NO_VAL),
    ("max_cpus", NO_VAL),
    ("ntasks_per_board", 0),
    ("reboot", NO_VAL16),
    ("req_switch", NO_VAL),
    ("site_factor", NO_VAL),
    ("sockets_per_board", 0),
    ("spank_job_env_size", 0),
    ("wait4switch", NO_VAL),
];

/// Sets a field, which may be in the list already.
pub(crate) fn replace(fields: &mut Fields, name: &'static str, value: Datum) {
    fields.retain(|(other, _)| *other != name);
    fields.push((name, value));
}

pub(crate) fn number_or(value: Option<impl Into<u64>>, unset: u64) -> Datum {
    Datum::number(value.map_or(unset, Into::into))
}

fn optional_text(text: &Option<String>) -> Datum {
    Datum::text(text.as_deref().unwrap_or_default())
}

fn list(names: &[String]) -> Datum {
    Datum::text(&names.join(","))
}

fn hosts(names: &[String]) -> Datum {
    Datum::text(&hostlist::compress(names))
}

fn minutes(limit: Option<TimeLimit>, unset: u64) -> Datum {
    number_or(limit.map(|limit| limit.seconds().map_or(INFINITE, |seconds| seconds.div_ceil(60))), unset)
}

pub(crate) fn moment(time: Option<TimeMs>) -> Datum {
    number_or(time.map(TimeMs::as_s), 0)
}

fn mib(memory: Option<MemoryMib>) -> Option<u64> {
    memory.map(|memory| memory.0)
}

pub(crate) fn nice(nice: i32) -> Datum {
    Datum::Number((NICE_OFFSET + i64::from(nice)) as f64)
}

/// Returns each request as `gres/gpu:a100:2`, with `separator` before the count.
fn tres(requests: &[GresRequest], separator: char) -> Vec<String> {
    let mut items = Vec::new();
    for GresRequest { name, kind, count, bare } in requests {
        let kind = kind.as_ref().map(|kind| format!(":{kind}")).unwrap_or_default();
        let count = if *bare && *count == 1 { String::new() } else { format!("{separator}{count}") };
        items.push(format!("gres/{name}{kind}{count}"));
    }
    items
}

fn for_each_gpu(amount: Option<u64>) -> Datum {
    amount.map_or(Datum::Nil, |amount| Datum::text(&format!("gres/gpu:{amount}")))
}

fn file(spec: &JobSpec, pattern: &Option<String>) -> Datum {
    match pattern {
        Some(pattern) if !pattern.starts_with('/') && !spec.work_dir.is_empty() => {
            Datum::text(&format!("{}/{pattern}", spec.work_dir.trim_end_matches('/')))
        }
        _ => optional_text(pattern),
    }
}

pub(crate) fn bitflags(spec: &JobSpec) -> u64 {
    sum_of_bits(&[
        (KILL_INV_DEP, spec.kill_on_invalid_dep == Some(true)),
        (NO_KILL_INV_DEP, spec.kill_on_invalid_dep == Some(false)),
        (GRES_ENFORCE_BIND, spec.gres_binding == Some(true)),
        (GRES_DISABLE_BIND, spec.gres_binding == Some(false)),
        (SPREAD_JOB, spec.spread),
    ])
}

fn sum_of_bits(bits: &[(u64, bool)]) -> u64 {
    bits.iter().filter(|(_, is_set)| *is_set).map(|(bit, _)| bit).sum()
}

fn mail_type(spec: &JobSpec) -> u64 {
    let Some(mail) = &spec.mail else { return 0 };
    let events = MAIL_EVENTS.map(|(bit, event)| (bit, mail.on.contains(&event)));
    sum_of_bits(&events) + sum_of_bits(&[(MAIL_ARRAY_TASKS, mail.each_task)])
}

fn array_indexes(spec: &JobSpec) -> Datum {
    let Some(request) = &spec.array else { return Datum::Nil };
    let throttle = request.max_running.map(|most| format!("%{most}")).unwrap_or_default();
    Datum::text(&format!("{}{throttle}", array::show(&request.tasks)))
}

fn memory_fields(memory: MemoryRequest) -> Fields {
    let unset = ("pn_min_memory", Datum::number(NO_VAL64));
    match memory {
        MemoryRequest::Default => vec![unset],
        MemoryRequest::PerGpu(each) => vec![unset, ("mem_per_tres", for_each_gpu(Some(each.0)))],
        MemoryRequest::PerNode(all) => {
            vec![("pn_min_memory", Datum::number(all.0)), ("min_mem_per_node", Datum::number(all.0))]
        }
        MemoryRequest::PerCpu(each) => {
            vec![("pn_min_memory", Datum::number(MEM_PER_CPU | each.0)), ("min_mem_per_cpu", Datum::number(each.0))]
        }
    }
}

/// Refuses a constraint whose text, which a script sees, differs from its lists, by which the job is placed. The client
/// supplies both.
pub(crate) fn check_constraint(text: Option<&str>, all: &[String], any: &[Vec<String>]) -> Result<(), Refusal> {
    let is_consistent = match text {
        Some(text) => constraint::parse(text).is_ok_and(|parsed| parsed.all == all && parsed.any == any),
        None => any.is_empty(),
    };
    if is_consistent { Ok(()) } else { Err(Refusal::Invalid { what: "the constraint".to_owned() }) }
}

/// Returns the fields that `job_desc` and `job_rec` share.
fn common_fields(spec: &JobSpec, owner: &Owner) -> Fields {
    let features = spec.features_text.clone().unwrap_or_else(|| spec.features.join("&"));
    let mut per_task = Vec::from_iter(spec.cpus_per_task.map(|cpus| format!("cpu={cpus}")));
    per_task.extend(tres(&spec.gres_per_task, '='));
    let mut fields = vec![
        ("account", optional_text(&spec.account)),
        ("admin_comment", optional_text(&spec.admin_comment)),
        ("alloc_node", optional_text(&spec.submit_host)),
        ("batch_features", Datum::text(&spec.batch_features.join("&"))),
        ("comment", optional_text(&spec.comment)),
        ("cpus_per_tres", for_each_gpu(spec.cpus_per_gpu.map(u64::from))),
        ("extra", optional_text(&spec.extra)),
        ("features", Datum::text(&features)),
        ("group_id", Datum::number(owner.gid)),
        ("licenses", Datum::text(&license::text(&spec.licenses))),
        ("min_cpus", Datum::number(spec.cpus_of_job())),
        ("name", Datum::text(&spec.name)),
        ("qos", optional_text(&spec.qos)),
        ("std_err", file(spec, &spec.std_err)),
        ("std_in", file(spec, &spec.std_in)),
        ("std_out", file(spec, &spec.std_out)),
        ("tres_bind", optional_text(&spec.tres_bind)),
        ("tres_per_job", list(&tres(&spec.gres_total, ':'))),
        ("tres_per_node", list(&tres(&spec.gres, ':'))),
        ("tres_per_socket", list(&tres(&spec.gres_per_socket, ':'))),
        ("tres_per_task", list(&per_task)),
        ("user_id", Datum::number(owner.uid)),
        ("user_name", Datum::text(&owner.user)),
        ("wckey", optional_text(&spec.wckey)),
        ("work_dir", Datum::text(&spec.work_dir)),
    ];
    fields.extend(memory_fields(spec.memory));
    fields
}

/// Returns the fields of `job_desc`, without the batch script.
pub(crate) fn request(state: &State, owner: &Owner, spec: &JobSpec) -> Fields {
    let layout = &spec.layout;
    let shared = match (spec.exclusive, spec.exclusive_user) {
        (true, _) => Some(0),
        (false, true) => Some(SHARED_WITH_USER),
        (false, false) => spec.oversubscribe.map(u64::from),
    };
    let arguments: Vec<(Datum, Datum)> = (0u32..)
        .zip(spec.command.iter().chain(&spec.args))
        .map(|(index, word)| (Datum::number(index), Datum::Text(word.clone().into_bytes())))
        .collect();
    let mut fields = common_fields(spec, owner);
    fields.extend([
        ("argc", Datum::number(arguments.len() as u64)),
        ("argv", if arguments.is_empty() { Datum::Nil } else { Datum::Table(arguments) }),
        ("array_inx", array_indexes(spec)),
        ("begin_time", moment(spec.begin)),
        ("bitflags", Datum::number(bitflags(spec))),
        ("contiguous", Datum::number(spec.contiguous)),
        ("cores_per_socket", number_or(layout.cores_per_socket, NO_VAL16)),
        ("cpus_per_task", number_or(spec.cpus_per_task, NO_VAL16)),
        ("cron_job", Datum::Boolean(false)),
        ("dependency", optional_text(&spec.dependency.as_ref().map(dependency::text))),
        ("exc_nodes", hosts(&spec.exclude)),
        ("immediate", Datum::number(spec.immediate)),
        ("mail_type", Datum::number(mail_type(spec))),
        ("mail_user", optional_text(&spec.mail.as_ref().and_then(|mail| mail.to.clone()))),
        ("max_nodes", number_or(spec.nodes_max, NO_VAL)),
        ("min_nodes", number_or(spec.nodes_min, NO_VAL)),
        ("nice", if spec.nice == 0 { Datum::number(NO_VAL) } else { nice(spec.nice) }),
        ("ntasks_per_core", number_or(layout.ntasks_per_core, NO_VAL16)),
        ("ntasks_per_gpu", number_or(spec.ntasks_per_gpu, NO_VAL16)),
        ("ntasks_per_node", number_or(spec.ntasks_per_node, NO_VAL16)),
        ("ntasks_per_socket", number_or(layout.ntasks_per_socket, NO_VAL16)),
        ("num_tasks", number_or(spec.ntasks, NO_VAL)),
        ("partition", list(&spec.partitions)),
        ("pn_min_cpus", number_or(spec.mincpus.max(spec.cpus_per_task), NO_VAL16)),
        ("pn_min_tmp_disk", number_or(mib(spec.tmp_disk), NO_VAL)),
        ("prefer", Datum::text(&spec.prefer.join("&"))),
        ("priority", number_or(if spec.hold { Some(0) } else { spec.priority }, NO_VAL)),
        ("req_nodes", hosts(&spec.node_list)),
        ("requeue", number_or(spec.requeue, NO_VAL16)),
        ("reservation", optional_text(&spec.reservation)),
        ("shared", number_or(shared, NO_VAL16)),
        ("sockets_per_node", number_or(layout.sockets_per_node, NO_VAL16)),
        ("threads_per_core", number_or(layout.threads_per_core, NO_VAL16)),
        ("time_limit", minutes(spec.time_limit, NO_VAL)),
        ("time_min", minutes(spec.time_min, NO_VAL)),
    ]);
    fields.extend(NEVER_SET.map(|(name, value)| (name, Datum::number(value))));
    fields.extend(association_fields(state, owner, spec));
    fields
}

/// Returns the user's default account, and the qualities of service of the association that the request would use.
fn association_fields(state: &State, owner: &Owner, spec: &JobSpec) -> Fields {
    let book = state.book();
    let Some(user) = book.user(&owner.user.to_lowercase()) else { return Vec::new() };
    let mut fields = vec![("default_account", optional_text(&user.default_account))];
    let account = spec.account.as_ref().or(user.default_account.as_ref()).map(|name| name.to_lowercase());
    let partition = spec.partitions.first().map(String::as_str);
    let Some(association) = account.and_then(|account| book.charged(&account, &user.name, partition)) else {
        return fields;
    };
    let mut allowed: Vec<String> = book.qos_of(association).into_iter().filter_map(|id| qos_name(state, id)).collect();
    allowed.sort();
    fields.push(("assoc_qos", list(&allowed)));
    fields.push(("default_qos", optional_text(&book.default_qos_of(association).and_then(|id| qos_name(state, id)))));
    fields
}

fn qos_name(state: &State, id: QosId) -> Option<String> {
    state.book().qos(id).map(|qos| qos.name.clone())
}

/// Returns a `job_rec`, without the batch script.
pub(crate) fn job(state: &State, job: &Job) -> Datum {
    let spec: &JobSpec = &job.spec;
    let run = job.run.as_ref();
    let allocs = run.map_or(&[][..], |run| &run.allocs[..]);
    let nodes: Vec<String> = allocs.iter().filter_map(|alloc| Some(state.node(alloc.node)?.name.clone())).collect();
    let partitions: Vec<String> = match run {
        Some(run) => vec![run.partition.clone()],
        None => state.partitions_of(job).map(|partition| partition.name.clone()).collect(),
    };
    let waiting_tasks = match &job.array {
        Some(ArrayRole::Waiting { tasks }) => Datum::number(tasks.len()),
        _ => Datum::Nil,
    };
    let mut fields = common_fields(spec, &job.owner);
    fields.extend([
        ("array_job_id", number_or(job.array_id().map(|id| id.0), 0)),
        ("array_task_cnt", waiting_tasks),
        ("array_task_id", number_or(job.array_task(), NO_VAL)),
        ("batch_host", optional_text(&nodes.first().cloned())),
        ("direct_set_prio", Datum::number(job.fixed_priority().is_some())),
        ("end_time", moment(job.ended.or(job.limit_end()))),
        ("exit_code", Datum::number((u32::from(job.exit.code) << 8) | u32::from(job.exit.signal))),
        ("gres", list(&tres(&spec.gres, ':'))),
        ("het_job_id", number_or(job.het.map(|het| het.leader.0), 0)),
        ("het_job_offset", number_or(job.het.map(|het| het.offset), 0)),
        ("job_id", Datum::number(job.id.0)),
        ("job_state", Datum::number(job.state.number())),
        ("max_cpus", Datum::number(NO_VAL)),
        ("max_nodes", number_or(spec.nodes_max, 0)),
        ("min_nodes", Datum::number(spec.nodes_min())),
        ("nice", nice(spec.nice)),
        ("nodes", hosts(&nodes)),
        ("partition", list(&partitions)),
        ("pn_min_cpus", Datum::number(spec.cpus_per_task().max(spec.mincpus.unwrap_or(0)))),
        ("priority", Datum::number(if job.hold == Hold::None { job.priority.max(1) } else { 0 })),
        ("restart_cnt", Datum::number(job.restarts)),
        ("resv_name", optional_text(&spec.reservation)),
        ("start_time", moment(run.map(|run| run.placed))),
        ("submit_time", moment(Some(job.submitted))),
        ("time_limit", minutes(Some(job.time_limit), NO_VAL)),
        ("time_min", minutes(spec.time_min, 0)),
        ("total_cpus", Datum::number(allocs.iter().map(|alloc| alloc.cpus.len()).sum::<u64>())),
        ("total_nodes", Datum::number(allocs.len() as u64)),
    ]);
    let zeroes = ["delay_boot", "reboot", "req_switch", "resizing", "site_factor", "wait4switch"];
    fields.extend(zeroes.map(|name| (name, Datum::Number(0.0))));
    Datum::record(&fields)
}

/// Returns the names in a caller's `part_list`. As in Slurm, only `RootOnly` and `AllowGroups` keep a partition out.
pub(crate) fn partition_names(state: &State, user: &Owner) -> Vec<String> {
    let usable = state
        .partitions()
        .filter(|partition| user.uid == 0 || (!partition.root_only && partition.takes_groups(user.gid, &user.groups)));
    usable.map(|partition| partition.name.clone()).collect()
}

fn partition(partition: &Partition) -> Datum {
    let groups: Vec<String> = partition.allow_groups.iter().map(|(name, _)| name.clone()).collect();
    let default_memory = match (partition.def_mem_per_node, partition.def_mem_per_cpu) {
        (None, Some(each)) => ("def_mem_per_cpu", Datum::number(each.0)),
        (per_node, _) => ("def_mem_per_node", number_or(mib(per_node), 0)),
    };
    let memory_limit = match partition.max_mem {
        Some(MemoryLimit::PerCpu(each)) => ("max_mem_per_cpu", Datum::number(each.0)),
        per_node => ("max_mem_per_node", number_or(mib(per_node.map(MemoryLimit::memory)), 0)),
    };
    let flags = [
        (1, partition.is_default),
        (2, partition.hidden),
        (4, partition.no_root),
        (8, partition.root_only),
        (16, partition.needs_reservation),
    ];
    let state_up: u32 = match partition.state {
        PartitionState::Inactive => 0,
        PartitionState::Down => 1,
        PartitionState::Drain => 2,
        PartitionState::Up => 3,
    };
    Datum::record(&[
        default_memory,
        memory_limit,
        ("allow_accounts", list(&partition.allow_accounts)),
        ("allow_groups", list(&groups)),
        ("allow_qos", list(&partition.allow_qos)),
        ("default_time", minutes(partition.default_time, NO_VAL)),
        ("deny_accounts", list(&partition.deny_accounts)),
        ("deny_qos", list(&partition.deny_qos)),
        ("flag_default", Datum::number(partition.is_default)),
        ("flags", Datum::number(sum_of_bits(&flags))),
        ("max_cpus_per_node", number_or(partition.max_cpus_per_node, INFINITE)),
        ("max_cpus_per_socket", Datum::number(INFINITE)),
        ("max_nodes", number_or(partition.max_nodes, INFINITE)),
        ("max_nodes_orig", number_or(partition.max_nodes, INFINITE)),
        ("max_oversubscribe", Datum::number(!partition.exclusive)),
        ("max_share", Datum::number(!partition.exclusive)),
        ("max_time", minutes(Some(partition.max_time), NO_VAL)),
        ("min_nodes", number_or(partition.min_nodes, 0)),
        ("min_nodes_orig", number_or(partition.min_nodes, 0)),
        ("priority_job_factor", number_or(partition.priority_job_factor, 1)),
        ("priority_tier", Datum::number(partition.tier())),
        ("qos", optional_text(&partition.qos)),
        ("state_up", Datum::number(state_up)),
    ])
}

/// Returns the fields of a partition that take a visit to each of its nodes.
fn partition_nodes(state: &State, partition: &Partition) -> Datum {
    let names: Vec<String> = state.nodes_of(partition).map(|node| node.name.clone()).collect();
    let cpus: u64 = state.nodes_of(partition).map(|node| u64::from(node.inventory.cpus)).sum();
    Datum::record(&[
        ("nodes", hosts(&names)),
        ("total_nodes", Datum::number(names.len() as u64)),
        ("total_cpus", Datum::number(cpus)),
    ])
}

fn reservation_bit(flag: ReservationFlag) -> u64 {
    match flag {
        ReservationFlag::Maint => 1,
        ReservationFlag::Daily => 1 << 2,
        ReservationFlag::Weekly => 1 << 4,
        ReservationFlag::IgnoreJobs => 1 << 6,
        ReservationFlag::Overlap => 1 << 14,
        ReservationFlag::SpecNodes => 1 << 15,
        ReservationFlag::AllNodes => 1 << 19,
        ReservationFlag::Flex => 1 << 25,
    }
}

pub(crate) fn reservation(reservation: &Reservation) -> Datum {
    let flags: u64 = reservation.flags.iter().fold(0, |bits, flag| bits | reservation_bit(*flag));
    Datum::record(&[
        ("accounts", list(&reservation.accounts)),
        ("duration", Datum::number(reservation.end.since_s(reservation.start) / 60)),
        ("end_time", moment(Some(reservation.end))),
        ("flags", Datum::number(flags)),
        ("flags_set_node", Datum::Boolean(false)),
        ("full_nodes", Datum::Boolean(true)),
        ("node_cnt", Datum::number(reservation.nodes.len() as u64)),
        ("node_list", hosts(&reservation.nodes)),
        ("partition", optional_text(&reservation.partition)),
        ("start_time", moment(Some(reservation.start))),
        ("users", list(&reservation.users)),
    ])
}

/// Returns `job_desc.environment` for variables that are each terminated by a NUL.
pub(crate) fn environment(bytes: &[u8]) -> Datum {
    let mut variables = Vec::new();
    for entry in bytes.split(|byte| *byte == 0) {
        if let Some(equals) = entry.iter().position(|byte| *byte == b'=') {
            variables.push((Datum::Text(entry[..equals].to_vec()), Datum::Text(entry[equals + 1..].to_vec())));
        }
    }
    Datum::Table(variables)
}

/// Answers those questions of `prelude.lua` that concern the state. The answer is nil if the key names nothing.
pub(crate) fn answer(state: &State, topic: &str, key: &str) -> Datum {
    let id = key.parse().ok().map(JobId);
    let found = match topic {
        "job" => id.and_then(|id| state.job(id)).map(|found| job(state, found)),
        "jobs_after" => {
            let page = state.jobs().skip_while(|found| Some(found.id) <= id).take(JOBS_PER_PAGE);
            let entries = (1u32..).zip(page).map(|(index, found)| (Datum::number(index), job(state, found)));
            Some(Datum::Table(entries.collect()))
        }
        "partitions" => {
            Some(Datum::Table(state.partitions().map(|found| (Datum::text(&found.name), partition(found))).collect()))
        }
        "partition_nodes" => state.partition(key).map(|found| partition_nodes(state, found)),
        "reservations" => {
            let entries = state.reservations().map(|found| (Datum::text(&found.name), reservation(found)));
            Some(Datum::Table(entries.collect()))
        }
        "qos_priority" => state.book().qos_named(&key.to_lowercase()).map(|qos| Datum::number(qos.priority)),
        _ => None,
    };
    found.unwrap_or(Datum::Nil)
}
