//! Shows the change of a job to `slurm_job_modify`, and carries what it writes into that change.
//!
//! Slurm describes a change with the same `job_desc` as a submission. So a change is turned into a request that has
//! only the changed fields, and [`shown`] and [`written`] work on that.
//!
//! An update of a whole array is refused if the script changes its tasks in different ways.

use gpun_core::{
    State,
    command::JobChange,
    job::Owner,
    spec::{JobSpec, MemoryRequest},
};

use super::{
    constants::{NO_VAL, NO_VAL16},
    shown::{self, number_or, replace},
    wire::{Datum, Fields},
    written::{self, Effect, Invalid},
};

/// Returns the fields of `job_desc` for a change that `user` asks for.
pub(crate) fn fields(state: &State, user: &Owner, change: &JobChange) -> Fields {
    let mut fields = shown::request(state, user, &as_request(change.clone()));
    replace(&mut fields, "contiguous", number_or(change.contiguous, NO_VAL16));
    replace(&mut fields, "end_time", shown::moment(change.end_time));
    replace(&mut fields, "mail_type", Datum::number(NO_VAL16));
    replace(&mut fields, "min_cpus", number_or(change.cpus, NO_VAL));
    replace(&mut fields, "nice", change.nice.map_or(Datum::number(NO_VAL), shown::nice));
    // A change that empties a field differs from one that leaves it alone.
    let emptied = [
        ("account", change.account.as_ref().is_some_and(String::is_empty)),
        ("comment", change.comment.as_ref().is_some_and(String::is_empty)),
        ("exc_nodes", change.exclude.as_ref().is_some_and(Vec::is_empty)),
        ("features", change.features.as_ref().is_some_and(Vec::is_empty) && change.features_text.is_none()),
        ("licenses", change.licenses.as_ref().is_some_and(Vec::is_empty)),
        ("partition", change.partitions.as_ref().is_some_and(Vec::is_empty)),
        ("qos", change.qos.as_ref().is_some_and(String::is_empty)),
        ("req_nodes", change.node_list.as_ref().is_some_and(Vec::is_empty)),
        ("reservation", change.reservation.as_ref().is_some_and(String::is_empty)),
        ("tres_per_node", change.gres.as_ref().is_some_and(Vec::is_empty)),
        ("wckey", change.wckey.as_ref().is_some_and(String::is_empty)),
    ];
    for (name, is_emptied) in emptied {
        if is_emptied {
            replace(&mut fields, name, Datum::Text(Vec::new()));
        }
    }
    fields
}

fn as_request(change: JobChange) -> JobSpec {
    let memory = match (change.memory_per_cpu, change.memory_per_node) {
        (Some(each), _) => MemoryRequest::PerCpu(each),
        (None, Some(all)) => MemoryRequest::PerNode(all),
        (None, None) => MemoryRequest::Default,
    };
    JobSpec {
        account: change.account,
        admin_comment: change.admin_comment,
        begin: change.begin,
        comment: change.comment,
        cpus_per_task: change.cpus_per_task,
        dependency: change.dependency,
        exclude: change.exclude.unwrap_or_default(),
        extra: change.extra,
        features: change.features.unwrap_or_default(),
        features_text: change.features_text,
        gres: change.gres.unwrap_or_default(),
        gres_per_task: change.gres_per_task.unwrap_or_default(),
        licenses: change.licenses.unwrap_or_default(),
        memory,
        mincpus: change.mincpus,
        name: change.name.unwrap_or_default(),
        node_list: change.node_list.unwrap_or_default(),
        nodes_max: change.nodes_max,
        nodes_min: change.nodes_min,
        ntasks: change.ntasks,
        ntasks_per_node: change.ntasks_per_node,
        oversubscribe: change.oversubscribe,
        partitions: change.partitions.unwrap_or_default(),
        prefer: change.prefer.unwrap_or_default(),
        priority: change.priority,
        qos: change.qos,
        requeue: change.requeue,
        reservation: change.reservation,
        std_err: change.std_err,
        std_in: change.std_in,
        std_out: change.std_out,
        time_limit: change.time_limit,
        time_min: change.time_min,
        tmp_disk: change.tmp_disk,
        wckey: change.wckey,
        work_dir: change.work_dir.unwrap_or_default(),
        ..JobSpec::default()
    }
}

/// Writes one field of `job_desc`. Nil or an unset number takes the field out of the change.
pub(crate) fn write(change: &mut JobChange, name: &str, value: &Datum) -> Result<Effect, Invalid> {
    let is_set = *value != Datum::Nil;
    let mut spec = JobSpec::default();
    if is_set {
        written::write(&mut spec, name, value)?;
    }
    match name {
        "account" => change.account = is_set.then_some(spec.account.unwrap_or_default()),
        "admin_comment" => change.admin_comment = is_set.then_some(spec.admin_comment.unwrap_or_default()),
        "begin_time" => change.begin = spec.begin,
        "comment" => change.comment = is_set.then_some(spec.comment.unwrap_or_default()),
        "contiguous" => change.contiguous = written::number(value, NO_VAL16)?.map(|number| number != 0),
        "cpus_per_task" => change.cpus_per_task = spec.cpus_per_task,
        "dependency" => change.dependency = is_set.then_some(spec.dependency.unwrap_or_default()),
        "end_time" => change.end_time = written::moment(value)?,
        "exc_nodes" => change.exclude = is_set.then_some(spec.exclude),
        "extra" => change.extra = is_set.then_some(spec.extra.unwrap_or_default()),
        "features" if spec.features_same => return Err("an update cannot ask for alternatives in brackets".to_owned()),
        "features" => {
            change.features = is_set.then_some(spec.features);
            change.feature_sets = is_set.then_some(spec.feature_sets);
            change.features_text = spec.features_text;
        }
        "licenses" => change.licenses = is_set.then_some(spec.licenses),
        "max_nodes" => change.nodes_max = spec.nodes_max,
        "min_cpus" => change.cpus = written::count(value, NO_VAL)?,
        "min_mem_per_cpu" | "min_mem_per_node" | "pn_min_memory" => write_memory(change, spec.memory),
        "min_nodes" => change.nodes_min = spec.nodes_min,
        "name" => change.name = is_set.then_some(spec.name),
        "nice" => change.nice = written::number(value, NO_VAL)?.and(Some(spec.nice)),
        "ntasks_per_node" => change.ntasks_per_node = spec.ntasks_per_node,
        "num_tasks" => change.ntasks = spec.ntasks,
        "partition" => change.partitions = is_set.then_some(spec.partitions),
        "pn_min_cpus" => change.mincpus = spec.mincpus,
        "pn_min_tmp_disk" => change.tmp_disk = spec.tmp_disk,
        "prefer" => change.prefer = is_set.then_some(spec.prefer),
        "priority" => change.priority = if spec.hold { Some(0) } else { spec.priority },
        "qos" => change.qos = is_set.then_some(spec.qos.unwrap_or_default()),
        "req_nodes" => change.node_list = is_set.then_some(spec.node_list),
        "requeue" => change.requeue = spec.requeue,
        "reservation" => change.reservation = is_set.then_some(spec.reservation.unwrap_or_default()),
        "shared" if spec.exclusive => return Err("an update cannot give a job whole nodes".to_owned()),
        "shared" if spec.exclusive_user => return Err("an update cannot keep a job's nodes for its user".to_owned()),
        "shared" => change.oversubscribe = spec.oversubscribe,
        "std_err" => change.std_err = spec.std_err,
        "std_in" => change.std_in = spec.std_in,
        "std_out" => change.std_out = spec.std_out,
        "time_limit" => change.time_limit = spec.time_limit,
        "time_min" => change.time_min = spec.time_min,
        "tres_per_node" => change.gres = is_set.then_some(spec.gres),
        "tres_per_task" => {
            change.gres_per_task = is_set.then_some(spec.gres_per_task);
            change.cpus_per_task = spec.cpus_per_task.or(change.cpus_per_task);
        }
        "wckey" => change.wckey = is_set.then_some(spec.wckey.unwrap_or_default()),
        "work_dir" => change.work_dir = is_set.then_some(spec.work_dir),
        _ => return Ok(Effect::None),
    }
    Ok(Effect::Applied)
}

fn write_memory(change: &mut JobChange, memory: MemoryRequest) {
    change.memory_per_node = None;
    change.memory_per_cpu = None;
    match memory {
        MemoryRequest::PerNode(all) => change.memory_per_node = Some(all),
        MemoryRequest::PerCpu(each) => change.memory_per_cpu = Some(each),
        MemoryRequest::Default | MemoryRequest::PerGpu(_) => {}
    }
}
