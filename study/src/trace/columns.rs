//! Decides which column of a table holds which fact about a job.

use std::collections::BTreeMap;

/// The fact about a job that a column holds.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Role {
    Submit,
    Runtime,
    Start,
    End,
    User,
    Lab,
    Gpus,
    Cpus,
    Memory,
    /// The number of nodes, which only matters for memory that is given per node.
    Nodes,
    Limit,
    Interactive,
    /// The id that `sacct` shows, which tells steps from jobs.
    Id,
}

/// Each role with its own name, and with the other names that its column may have. An earlier name is preferred.
const ROLES: [(Role, &str, &[&str]); 13] = [
    (Role::Submit, "submit", &["submitted", "submit_time", "submitted_time", "creation_time"]),
    (Role::Runtime, "runtime", &["run_time", "duration", "elapsed", "elapsedraw"]),
    (Role::Start, "start", &["start_time", "scheduled_time"]),
    (Role::End, "end", &["end_time", "deletion_time"]),
    (Role::User, "user", &["uid"]),
    (Role::Lab, "lab", &["account", "group", "vc"]),
    (Role::Gpus, "gpus", &["gpu", "ngpus", "gpu_num", "num_gpu", "num_gpus", "alloctres", "reqtres"]),
    (
        Role::Cpus,
        "cpus",
        &[
            "cpu",
            "ncpus",
            "alloccpus",
            "cpu_num",
            "num_cpu",
            "num_cpus",
            "cpu_milli",
            "alloctres",
            "reqcpus",
            "reqtres",
        ],
    ),
    (Role::Memory, "memory", &["mem", "memory_mib", "alloctres", "reqmem", "reqtres"]),
    (Role::Nodes, "nodes", &["nnodes", "allocnodes"]),
    (Role::Limit, "limit", &["timelimit", "time_limit", "timelimitraw"]),
    (Role::Interactive, "interactive", &[]),
    (Role::Id, "jobid", &["jobidraw"]),
];

impl Role {
    pub(super) fn name(self) -> &'static str {
        ROLES.iter().find(|(role, ..)| *role == self).map_or("", |(_, name, _)| name)
    }
}

fn role_names() -> String {
    ROLES.map(|(_, name, _)| name).join(", ")
}

fn parse_choice(choice: &str) -> Option<(Role, &str)> {
    let (role_name, heading) = choice.split_once('=')?;
    let (role, ..) = ROLES.into_iter().find(|(_, name, _)| role_name.eq_ignore_ascii_case(name))?;
    Some((role, heading))
}

/// The columns of a table that are used.
pub(super) struct Columns {
    header: csv::StringRecord,
    positions: BTreeMap<Role, usize>,
}

impl Columns {
    /// Finds the columns by their usual names. Each of `choices` is `ROLE=NAME`, or `ROLE=` to use none for that role.
    pub(super) fn find(header: csv::StringRecord, choices: &[String]) -> Result<Self, String> {
        let mut columns = Self { header, positions: BTreeMap::new() };
        for (role, name, other_names) in ROLES {
            let found = [name].iter().chain(other_names).find_map(|name| columns.position_of(name));
            if let Some(position) = found {
                columns.positions.insert(role, position);
            }
        }
        let mut chosen = Vec::new();
        for choice in choices {
            chosen.push(columns.choose(choice)?);
        }
        columns.settle_times(&chosen)?;
        if !columns.has(Role::Memory) {
            columns.positions.remove(&Role::Nodes);
        }
        Ok(columns)
    }

    fn position_of(&self, name: &str) -> Option<usize> {
        self.header.iter().position(|heading| heading.eq_ignore_ascii_case(name))
    }

    /// Applies one `ROLE=NAME`, and returns its role.
    fn choose(&mut self, choice: &str) -> Result<Role, String> {
        let Some((role, heading)) = parse_choice(choice) else {
            return Err(format!("--column {choice}: write ROLE=NAME, where ROLE is one of {}", role_names()));
        };
        if heading.is_empty() {
            self.positions.remove(&role);
            return Ok(role);
        }
        let Some(position) = self.position_of(heading) else {
            let headings: Vec<&str> = self.header.iter().collect();
            return Err(format!("--column {choice}: the table's columns are {}", headings.join(", ")));
        };
        self.positions.insert(role, position);
        Ok(role)
    }

    /// Keeps a submit time, and either a run time or a start and an end. A missing start or submit time is taken from
    /// the other.
    fn settle_times(&mut self, chosen: &[Role]) -> Result<(), String> {
        let start = self.positions.get(&Role::Start).copied();
        let Some(submit) = self.positions.get(&Role::Submit).copied().or(start) else {
            return Err(missing("submit or start"));
        };
        self.positions.insert(Role::Submit, submit);
        let prefers_end = self.has(Role::End) && chosen.contains(&Role::End) && !chosen.contains(&Role::Runtime);
        if self.has(Role::Runtime) && !prefers_end {
            self.positions.remove(&Role::Start);
            self.positions.remove(&Role::End);
        } else if self.has(Role::End) {
            self.positions.remove(&Role::Runtime);
            self.positions.insert(Role::Start, start.unwrap_or(submit));
        } else {
            return Err(missing("runtime or end"));
        }
        Ok(())
    }

    pub(super) fn count(&self) -> usize {
        self.header.len()
    }

    pub(super) fn has(&self, role: Role) -> bool {
        self.positions.contains_key(&role)
    }

    /// Returns a row's cell for a role. It is empty if no column has that role.
    pub(super) fn cell<'a>(&self, row: &'a csv::StringRecord, role: Role) -> &'a str {
        self.positions.get(&role).and_then(|position| row.get(*position)).unwrap_or_default()
    }

    /// Returns whether the column of a role has this name, which may tell its unit.
    pub(super) fn is_called(&self, role: Role, name: &str) -> bool {
        self.cell(&self.header, role).eq_ignore_ascii_case(name)
    }

    /// Lists the used columns as `ROLE=NAME`.
    pub(super) fn describe(&self) -> String {
        let used = self.positions.keys().map(|role| format!("{}={}", role.name(), self.cell(&self.header, *role)));
        used.collect::<Vec<_>>().join(" ")
    }
}

fn missing(names: &str) -> String {
    format!(
        "no column is called {names}. The first line of a table names its columns, as that of `sacct -P` does: {}. \
         For other names, use --column ROLE=NAME",
        role_names()
    )
}
