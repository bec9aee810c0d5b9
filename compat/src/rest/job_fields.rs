//! The fields of a job's description, each with its option of `sbatch` and its key of `scontrol update`.

use super::{
    answer::Problem,
    fields::{Fields, Number},
};

/// How a field's value becomes the text of an option.
#[derive(Clone, Copy)]
enum Kind {
    Text,
    List,
    /// Any whole number.
    Whole,
    /// A number of which 0 means that it is not set.
    Count,
    Minutes,
    /// Seconds since 1970.
    Moment,
    /// Such as `gres/gpu:a100:2`, which becomes `gpu:a100:2`.
    Gres,
    /// The same, which becomes `a100:2`.
    Gpus,
}

use Kind::{Count, Gpus, Gres, List, Minutes, Moment, Text, Whole};

/// A field. Where it cannot be submitted or changed, its option or key is empty.
pub(super) struct Row {
    name: &'static str,
    kind: Kind,
    pub option: &'static str,
    pub key: &'static str,
}

const fn row(name: &'static str, kind: Kind, option: &'static str, key: &'static str) -> Row {
    Row { name, kind, option, key }
}

pub(super) const ROWS: &[Row] = &[
    row("account", Text, "account", "Account"),
    row("admin_comment", Text, "", "AdminComment"),
    row("array", Text, "array", ""),
    row("batch_features", Text, "batch", ""),
    row("begin_time", Moment, "begin", "StartTime"),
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
    row("memory_per_cpu", Whole, "mem-per-cpu", "MinMemoryCPU"),
    row("memory_per_node", Whole, "mem", "MinMemoryNode"),
    row("memory_per_tres", Gpus, "mem-per-gpu", ""),
    row("minimum_cpus", Count, "", "NumCPUs"),
    row("minimum_cpus_per_node", Count, "mincpus", "MinCPUsNode"),
    row("name", Text, "job-name", "JobName"),
    row("nice", Whole, "nice", "Nice"),
    row("ntasks_per_tres", Count, "ntasks-per-gpu", ""),
    row("partition", Text, "partition", "Partition"),
    row("prefer", Text, "prefer", "Prefer"),
    row("priority", Whole, "priority", "Priority"),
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

impl Row {
    /// The field's value as a command takes it.
    pub fn read(&self, fields: &mut Fields<'_>) -> Result<Option<String>, Problem> {
        let resources = |text: String, prefix: &str| {
            let one = |one: &str| {
                let one = one.replace('=', ":");
                let one = one.trim_start_matches("gres/").trim_start_matches("gres:");
                one.strip_prefix(prefix).unwrap_or(one).to_owned()
            };
            text.split(',').map(one).collect::<Vec<_>>().join(",")
        };
        Ok(match self.kind {
            Text => fields.text(self.name)?,
            List => fields.list(self.name)?.map(|all| all.join(",")),
            Gres => fields.text(self.name)?.map(|text| resources(text, "")),
            Gpus => fields.text(self.name)?.map(|text| resources(text, "gpu:")),
            kind => match (kind, fields.number(self.name)?) {
                (Minutes, Some(Number::Infinite | Number::Is(..0))) => Some("UNLIMITED".to_owned()),
                (_, None | Some(Number::Infinite)) | (Count | Moment, Some(Number::Is(0))) => None,
                (Moment, Some(Number::Is(at))) => Some(format!("uts{at}")),
                (_, Some(Number::Is(number))) => Some(number.to_string()),
            },
        })
    }
}

/// The number of nodes, such as `2` or `2-4`.
pub(super) fn nodes(fields: &mut Fields<'_>) -> Result<Option<String>, Problem> {
    let text = fields.text("nodes")?.filter(|text| !text.is_empty());
    let [least, most] = ["minimum_nodes", "maximum_nodes"].map(|name| row(name, Count, "", "").read(fields));
    Ok(text.or(match (least?, most?) {
        (least, Some(most)) => Some(format!("{}-{most}", least.as_deref().unwrap_or("1"))),
        (least, None) => least,
    }))
}
