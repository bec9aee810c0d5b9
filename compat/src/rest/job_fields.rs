//! Maps the fields of a job description to the options of `sbatch` and the keys of `scontrol update`.

use super::{
    answer::Problem,
    fields::{Fields, Number},
};

/// How a field's value becomes the text of an option.
#[derive(Clone, Copy)]
enum ValueKind {
    Text,
    List,
    /// Any integer.
    Integer,
    /// An integer, where 0 means that the field is not set.
    Count,
    /// A time limit in minutes. Infinite and negative values mean unlimited.
    Minutes,
    /// A time in seconds since 1970, where 0 means that the field is not set.
    Moment,
    /// Generic resources. `gres/gpu:a100:2` becomes `gpu:a100:2`.
    Gres,
    /// GPUs. `gres/gpu:a100:2` becomes `a100:2`.
    Gpus,
}

use ValueKind::{Count, Gpus, Gres, Integer, List, Minutes, Moment, Text};

/// A field of a job description.
pub(super) struct JobField {
    name: &'static str,
    kind: ValueKind,
    /// The long option of `sbatch`, or empty if the field cannot be submitted.
    pub option: &'static str,
    /// The key of `scontrol update`, or empty if the field cannot be changed.
    pub key: &'static str,
}

const fn row(name: &'static str, kind: ValueKind, option: &'static str, key: &'static str) -> JobField {
    JobField { name, kind, option, key }
}

pub(super) const JOB_FIELDS: &[JobField] = &[
    row("account", Text, "account", "Account"),
    row("admin_comment", Text, "", "AdminComment"),
    row("array", Text, "array", ""),
    row("batch_features", Text, "batch", ""),
    row("begin_time", Moment, "begin", "StartTime"),
    // Slurm has no such field.
    row("checkpoint", Text, "checkpoint", ""),
    row("comment", Text, "comment", "Comment"),
    row("constraints", Text, "constraint", "Features"),
    row("container", Text, "container", ""),
    row("cores_per_socket", Count, "cores-per-socket", ""),
    row("cpus_per_task", Count, "cpus-per-task", "CPUsPerTask"),
    row("cpus_per_tres", Gpus, "cpus-per-gpu", ""),
    row("current_working_directory", Text, "chdir", "WorkDir"),
    row("deadline", Moment, "deadline", "Deadline"),
    row("dependency", Text, "dependency", "Dependency"),
    row("distribution", Text, "distribution", ""),
    row("end_time", Moment, "", "EndTime"),
    row("excluded_nodes", List, "exclude", "ExcNodeList"),
    row("extra", Text, "extra", "Extra"),
    row("licenses", Text, "licenses", "Licenses"),
    row("mail_type", List, "mail-type", ""),
    row("mail_user", Text, "mail-user", ""),
    row("memory_per_cpu", Integer, "mem-per-cpu", "MinMemoryCPU"),
    row("memory_per_node", Integer, "mem", "MinMemoryNode"),
    row("memory_per_tres", Gpus, "mem-per-gpu", ""),
    row("minimum_cpus", Count, "", "NumCPUs"),
    row("minimum_cpus_per_node", Count, "mincpus", "MinCPUsNode"),
    row("name", Text, "job-name", "JobName"),
    row("nice", Integer, "nice", "Nice"),
    row("ntasks_per_tres", Count, "ntasks-per-gpu", ""),
    row("partition", Text, "partition", "Partition"),
    row("prefer", Text, "prefer", "Prefer"),
    row("priority", Integer, "priority", "Priority"),
    row("qos", Text, "qos", "QOS"),
    row("required_nodes", List, "nodelist", "ReqNodeList"),
    row("reservation", Text, "reservation", "ReservationName"),
    row("sockets_per_node", Count, "sockets-per-node", ""),
    row("standard_error", Text, "error", "StdErr"),
    row("standard_input", Text, "input", "StdIn"),
    row("standard_output", Text, "output", "StdOut"),
    row("tasks", Count, "ntasks", "NumTasks"),
    row("tasks_per_core", Count, "ntasks-per-core", ""),
    row("tasks_per_node", Count, "ntasks-per-node", "TasksPerNode"),
    row("tasks_per_socket", Count, "ntasks-per-socket", ""),
    row("temporary_disk_per_node", Count, "tmp", "MinTmpDiskNode"),
    row("threads_per_core", Count, "threads-per-core", ""),
    row("time_limit", Minutes, "time", "TimeLimit"),
    row("time_minimum", Minutes, "time-min", "TimeMin"),
    row("tres_bind", Text, "tres-bind", ""),
    row("tres_per_job", Gpus, "gpus", ""),
    row("tres_per_node", Gres, "gres", "Gres"),
    row("tres_per_socket", Gpus, "gpus-per-socket", ""),
    row("tres_per_task", Text, "tres-per-task", "TresPerTask"),
    row("wckey", Text, "wckey", "WCKey"),
];

impl JobField {
    /// Reads the field and returns its value in the notation of the commands.
    pub(super) fn read(&self, fields: &mut Fields<'_>) -> Result<Option<String>, Problem> {
        Ok(match self.kind {
            Text => fields.text(self.name)?,
            List => fields.list(self.name)?.map(|items| items.join(",")),
            Gres => fields.text(self.name)?.map(|text| strip_gres_prefixes(text, "")),
            Gpus => fields.text(self.name)?.map(|text| strip_gres_prefixes(text, "gpu:")),
            kind => match (kind, fields.number(self.name)?) {
                (Minutes, Some(Number::Infinite | Number::Is(..0))) => Some("UNLIMITED".to_owned()),
                (_, None | Some(Number::Infinite)) | (Count | Moment, Some(Number::Is(0))) => None,
                // `uts` marks seconds since 1970. A bare number would be read as a date.
                (Moment, Some(Number::Is(at))) => Some(format!("uts{at}")),
                (_, Some(Number::Is(number))) => Some(number.to_string()),
            },
        })
    }
}

/// Removes `gres/` and then `prefix` from each entry of a list of resources, and writes `=` as `:`.
fn strip_gres_prefixes(list: String, prefix: &str) -> String {
    let mut entries = Vec::new();
    for entry in list.split(',') {
        let entry = entry.replace('=', ":");
        let entry = entry.trim_start_matches("gres/").trim_start_matches("gres:");
        entries.push(entry.strip_prefix(prefix).unwrap_or(entry).to_owned());
    }
    entries.join(",")
}

/// Reads the node count, such as `2` or `2-4`. The field `nodes` overrides `minimum_nodes` and `maximum_nodes`.
pub(super) fn read_node_count(fields: &mut Fields<'_>) -> Result<Option<String>, Problem> {
    let text = fields.non_empty_text("nodes")?;
    // Both are read before either can fail, so that neither is reported as an unknown field.
    let min = row("minimum_nodes", Count, "", "").read(fields);
    let max = row("maximum_nodes", Count, "", "").read(fields);
    let range = match (min?, max?) {
        (min, Some(max)) => Some(format!("{}-{max}", min.as_deref().unwrap_or("1"))),
        (min, None) => min,
    };
    Ok(text.or(range))
}
