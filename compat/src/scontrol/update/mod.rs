//! Parses `scontrol update`, such as `jobid=17 timelimit=5`, `nodename=n[1-4] state=drain reason="bad fan"` or
//! `partition=debug state=down`.
//!
//! `JobId`, or else the first key that names an entity, selects the parser. Keys ignore case and may be abbreviated, each
//! to its own minimum length. The parsers try keys from top to bottom, so their order decides what a short key means.

mod job;
mod node;
mod partition;

use gpun_core::{
    TimeLimit,
    command::{JobChange, NodeChange, PartitionChange},
};

pub use partition::create_partition;

use super::reservation_keys;
use crate::{
    option::Context,
    text::{hostlist, time::Limit},
};

/// The jobs that an update applies to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum JobSelection {
    /// A list of job ids, unparsed.
    Ids(String),
    /// All jobs with this name.
    Named(String),
}

/// A parsed `scontrol update`.
#[derive(Debug, Clone, PartialEq)]
pub enum Update {
    Jobs {
        jobs: JobSelection,
        change: Box<JobChange>,
        /// Seconds to add to the time limit, from `TimeLimit+=` or, as a negative number, from `TimeLimit-=`.
        time_limit_by_s: Option<i64>,
    },
    Nodes {
        /// A host list, unparsed.
        names: String,
        /// The changes, to be applied in order.
        changes: Vec<NodeChange>,
    },
    Reservation(Box<reservation_keys::ReservationUpdate>),
    Partition {
        name: String,
        change: Box<PartitionChange>,
    },
}

/// The text for standard error, without a final newline. The exit status is 1.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct UpdateError(pub String);

fn refuse<T>(text: impl Into<String>) -> Result<T, UpdateError> {
    Err(UpdateError(text.into()))
}

/// A `key=value` word of the command line.
#[derive(Clone, Copy)]
struct Assignment<'a> {
    key: &'a str,
    value: &'a str,
    /// The whole word, for error messages.
    word: &'a str,
}

impl<'a> Assignment<'a> {
    fn parse(word: &'a str) -> Result<Self, UpdateError> {
        match word.split_once('=') {
            Some((key, value)) => Ok(Self { key, value, word }),
            None => refuse(format!("Invalid input: {word}\nRequest aborted")),
        }
    }

    /// Returns whether the key is `name`, or an abbreviation of it with at least `min_len` letters.
    fn is(self, name: &str, min_len: usize) -> bool {
        abbreviates(self.key, name, min_len)
    }

    /// Returns the entry of `keys` that the key names.
    fn find_in(self, keys: &[FixedKey]) -> Option<&FixedKey> {
        keys.iter().find(|(name, min_len, _)| self.is(name, *min_len))
    }

    fn number(self, name: &str) -> Result<u32, UpdateError> {
        self.value.parse().map_err(|_| self.invalid_value(name))
    }

    fn invalid_value(self, name: &str) -> UpdateError {
        UpdateError(format!("scontrol: error: Invalid {name} value: {}", self.value))
    }
}

/// A key that Slurm can change and gpunion cannot: its name, the length of its shortest abbreviation, and the reason.
type FixedKey = (&'static str, usize, &'static str);

/// Parses the words after `update`.
pub fn parse(words: &[String], context: &Context<'_>) -> Result<Update, UpdateError> {
    if words.is_empty() {
        return refuse("too few arguments for update keyword");
    }
    let job_words = job::join_keys_and_values(words);
    if job_words.iter().filter_map(|word| word.split_once('=')).any(|(key, _)| abbreviates(key, "JobId", 3)) {
        return job::parse(&job_words, context);
    }
    let words = join_entity_and_id(words);
    let entity = words.iter().filter_map(|word| word.split_once('=')).find_map(|(key, _)| entity_of(key));
    match entity {
        Some(Entity::Job) => job::parse(&words, context),
        Some(Entity::Node) => node::parse(&words),
        Some(Entity::Partition) => partition::parse(&words),
        Some(Entity::Reservation) => reservation_keys::update(&words, context)
            .map(|change| Update::Reservation(Box::new(change)))
            .map_err(UpdateError),
        Some(Entity::Unimplemented(what)) => refuse(format!("scontrol: error: {what} come with a later version")),
        None if words.iter().any(|word| abbreviates(word.split('=').next().unwrap_or(""), "JobName", 4)) => {
            job::parse(&words, context)
        }
        None => refuse(
            "No valid entity in update command\nInput line must include \"NodeName\", \"PartitionName\", \"Reservation\", \
             \"JobId\", or \"SlurmctldDebug\"",
        ),
    }
}

enum Entity {
    Job,
    Node,
    Partition,
    Reservation,
    Unimplemented(&'static str),
}

/// Rewrites `node n1 state=resume` to the equivalent `node=n1 state=resume`.
fn join_entity_and_id(words: &[String]) -> Vec<String> {
    match words {
        [entity, id, rest @ ..] if !entity.contains('=') && !id.contains('=') && entity_of(entity).is_some() => {
            let mut joined = vec![format!("{entity}={id}")];
            joined.extend_from_slice(rest);
            joined
        }
        _ => words.to_vec(),
    }
}

fn entity_of(key: &str) -> Option<Entity> {
    if abbreviates(key, "JobId", 3) {
        Some(Entity::Job)
    } else if abbreviates(key, "NodeName", 4) && !abbreviates(key, "NodeList", 5) {
        Some(Entity::Node)
    } else if abbreviates(key, "PartitionName", 4) {
        Some(Entity::Partition)
    } else if abbreviates(key, "ReservationName", 4) {
        Some(Entity::Reservation)
    } else if abbreviates(key, "StepId", 4) {
        Some(Entity::Unimplemented("steps"))
    } else {
        None
    }
}

/// Returns whether `key` is `name` or a prefix of it with at least `min_len` letters, ignoring case.
pub(super) fn abbreviates(key: &str, name: &str, min_len: usize) -> bool {
    key.len() >= min_len && name.get(..key.len()).is_some_and(|prefix| prefix.eq_ignore_ascii_case(key))
}

fn refuse_unsupported<T>(word: &str) -> Result<T, UpdateError> {
    refuse(format!("Update of this parameter is not supported: {word}\nRequest aborted"))
}

fn split_list(value: &str) -> Vec<String> {
    value.split(',').filter(|part| !part.is_empty()).map(str::to_owned).collect()
}

fn parse_hosts(value: &str) -> Result<Vec<String>, UpdateError> {
    hostlist::expand(value).or_else(|_| refuse("Invalid node name specified"))
}

fn parse_time_limit(value: &str) -> Result<TimeLimit, UpdateError> {
    match Limit::parse(value) {
        Ok(Limit::Seconds(s)) => Ok(TimeLimit::Seconds(s)),
        Ok(Limit::Infinite) => Ok(TimeLimit::Infinite),
        Err(e) => refuse(e.to_string()),
    }
}

fn parse_yes_no(value: &str) -> Option<bool> {
    match value.to_ascii_uppercase().as_str() {
        "YES" => Some(true),
        "NO" => Some(false),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use gpun_core::command::NodeSettings;
    use gpun_core::partition::{MemoryLimit, PartitionState};
    use gpun_core::spec::GresRequest;
    use gpun_core::{MemoryMib, TimeMs};
    use jiff::tz::TimeZone;

    use super::*;

    fn read(text: &str) -> Result<Update, String> {
        let zone = TimeZone::UTC;
        let context = Context { now_s: 1_000_000, zone: &zone, is_root: false };
        let words: Vec<String> = text.split(' ').filter(|w| !w.is_empty()).map(|w| w.replace('~', " ")).collect();
        parse(&words, &context).map_err(|e| e.0)
    }

    #[test]
    fn changes_of_a_job() {
        let job = |change: JobChange| Update::Jobs {
            jobs: JobSelection::Ids("17".to_owned()),
            change: Box::new(change),
            time_limit_by_s: None,
        };
        let none = JobChange::default;
        let text = |t: &str| Some(t.to_owned());
        let gres = |kind: Option<&str>, count| {
            vec![GresRequest { name: "gpu".into(), kind: kind.map(str::to_owned), count, bare: false }]
        };
        let rows: [(&str, JobChange); 46] = [
            ("timelimit=5", JobChange { time_limit: Some(TimeLimit::Seconds(300)), ..none() }),
            ("timelimit 6", JobChange { time_limit: Some(TimeLimit::Seconds(360)), ..none() }),
            ("name a comment=b", JobChange { name: text("a"), comment: text("b"), ..none() }),
            ("comment name=z", JobChange { comment: text("name=z"), ..none() }),
            ("nice comment x", JobChange { nice: Some(100), comment: text("x"), ..none() }),
            ("mailuser=bob", JobChange { mail_to: text("bob"), ..none() }),
            ("mailtype=END", JobChange { mail_events: crate::submit::mail::parse("END").ok(), ..none() }),
            ("TimeLimit=1-0", JobChange { time_limit: Some(TimeLimit::Seconds(86_400)), ..none() }),
            ("timelimit=UNLIMITED", JobChange { time_limit: Some(TimeLimit::Infinite), ..none() }),
            ("name=x", JobChange { name: text("x"), ..none() }),
            ("jobname=x~y", JobChange { name: text("x y"), ..none() }),
            ("partition=a,b", JobChange { partitions: Some(vec!["a".into(), "b".into()]), ..none() }),
            ("Priority=0", JobChange { priority: Some(0), ..none() }),
            ("nice=", JobChange { nice: Some(100), ..none() }),
            ("nice=-5", JobChange { nice: Some(-5), ..none() }),
            ("comment=a~b", JobChange { comment: text("a b"), ..none() }),
            ("reqnodelist=n[1-2]", JobChange { node_list: Some(vec!["n1".into(), "n2".into()]), ..none() }),
            ("excnodelist=n1", JobChange { exclude: Some(vec!["n1".into()]), ..none() }),
            ("requeue=0", JobChange { requeue: Some(false), ..none() }),
            ("starttime=now+1hour", JobChange { begin: Some(TimeMs(1_003_600_000)), ..none() }),
            ("arraytaskthrottle=2", JobChange { array_max_running: Some(2), ..none() }),
            ("numnodes=1-2", JobChange { nodes_min: Some(1), nodes_max: Some(2), ..none() }),
            ("numtasks=3", JobChange { ntasks: Some(3), ..none() }),
            ("cpuspertask=2", JobChange { cpus_per_task: Some(2), ..none() }),
            ("minmemorynode=1G", JobChange { memory_per_node: Some(MemoryMib(1024)), ..none() }),
            ("minmemorycpu=100", JobChange { memory_per_cpu: Some(MemoryMib(100)), ..none() }),
            ("features=a&b", JobChange { features: Some(vec!["a".into(), "b".into()]), ..none() }),
            ("features=", JobChange { features: Some(Vec::new()), ..none() }),
            ("qos=high account=opt", JobChange { qos: text("high"), account: text("opt"), ..none() }),
            ("stdout=/x stderr=/y", JobChange { std_out: text("/x"), std_err: text("/y"), ..none() }),
            ("workdir=/", JobChange { work_dir: text("/"), ..none() }),
            ("gres=gpu:2", JobChange { gres: Some(gres(None, 2)), ..none() }),
            ("TresPerNode=gres/gpu:a100:1", JobChange { gres: Some(gres(Some("a100"), 1)), ..none() }),
            ("trespertask=gres/gpu:1", JobChange { gres_per_task: Some(gres(None, 1)), ..none() }),
            ("gres=", JobChange { gres: Some(Vec::new()), ..none() }),
            ("mincpusnode=2", JobChange { mincpus: Some(2), ..none() }),
            ("prefer=a&b", JobChange { prefer: Some(vec!["a".into(), "b".into()]), ..none() }),
            ("timemin=5", JobChange { time_min: Some(TimeLimit::Seconds(300)), ..none() }),
            ("extra=x admincomment=y", JobChange { extra: text("x"), admin_comment: text("y"), ..none() }),
            ("mintmpdisknode=100", JobChange { tmp_disk: Some(MemoryMib(100)), ..none() }),
            ("reservationname=r", JobChange { reservation: text("r"), ..none() }),
            ("shared=yes", JobChange { oversubscribe: Some(true), ..none() }),
            ("endtime=now+1hour", JobChange { end_time: Some(TimeMs(1_003_600_000)), ..none() }),
            ("stdin=/x", JobChange { std_in: text("/x"), ..none() }),
            ("taskspernode=2", JobChange { ntasks_per_node: Some(2), ..none() }),
            ("numcpus=2-4", JobChange { cpus: Some(2), ..none() }),
        ];
        for (words, change) in rows {
            for entity in ["jobid=17", "job=17", "JobId=17", "job 17"] {
                assert_eq!(read(&format!("{entity} {words}")), Ok(job(change.clone())), "{entity} {words}");
            }
        }
        assert_eq!(read("partition a jobid 17"), read("jobid=17 partition=a"));
        let relative = read("jobid=17 timelimit=-2").unwrap();
        assert_eq!(read("jobid=17 timelimit-=2").unwrap(), relative);
        assert!(matches!(read("jobid=17 timelimit-=1"), Ok(Update::Jobs { time_limit_by_s: Some(-60), .. })));
        assert!(matches!(relative, Update::Jobs { time_limit_by_s: Some(-120), .. }), "{relative:?}");
        assert_eq!(read("jobid=17 timelimit=+5 timelimit=5"), read("jobid=17 timelimit=5"));
        assert_eq!(read("jobid=17 timelimit=5 timelimit=-2").unwrap(), relative);
        let by_name = read("jobname=two timelimit=6").unwrap();
        assert!(matches!(by_name, Update::Jobs { jobs: JobSelection::Named(name), .. } if name == "two"));
    }

    #[test]
    fn what_is_refused() {
        let rows = [
            ("", "too few arguments for update keyword"),
            ("foo=bar", "No valid entity in update command"),
            ("jobid=17", "No changes specified"),
            ("jobname=a userid=bob timelimit=5", "scontrol: error: UserID cannot select jobs; name them with JobId"),
            ("jobid=17 foo=bar", "Update of this parameter is not supported: foo=bar\nRequest aborted"),
            ("jobid=17 foo", "Invalid input: foo\nRequest aborted"),
            ("jobid=17 timelimit=banana", "scontrol: error: Invalid TimeLimit value"),
            ("jobid=17 timemin=banana", "scontrol: error: Invalid TimeMin value"),
            (
                "jobid=17 numcpus=x",
                "scontrol: error: Invalid numeric value \"x\" for NumCPUs.\nscontrol: error: Invalid NumCPUs value: x",
            ),
            ("jobid=17 shared=exclusive", "scontrol: error: Invalid OverSubscribe value: exclusive"),
            ("jobid=17 requeue=x", "scontrol: error: Invalid Requeue value: x"),
            ("jobid=17 switches=1", "scontrol: error: Switches"),
            ("jobid=17 burstbuffer=x", "Requested operation not supported on this system"),
            ("jobid=17 licenses=x:y", "Invalid license specification"),
            ("nodename=n1 state=drain", "You must specify a reason when DOWNING or DRAINING a node. Request denied"),
            ("nodename=n1 state=foo", "Invalid input: state=foo\nRequest aborted\nValid states are"),
            ("nodename=n1 state=power_up", "slurm_update error: Invalid node state specified"),
            ("nodename=n1 weight=x", "scontrol: error: Invalid value weight=x for Weight"),
            ("nodename=n1 gres=gpu:1", "slurm_update error: Invalid generic resource (gres) specification"),
            ("nodename=n1 state=fail", "You must specify a reason when DOWNING or DRAINING a node. Request denied"),
            ("nodename=n1 resumeafter=10", "You can only specify a resume time when DOWNING or DRAINING a node"),
            ("nodename=n1", "No changes specified"),
            ("partition=p", "scontrol: error: No changes specified"),
            ("partition=p hidden=foo", "scontrol: error: Acceptable Hidden values are YES and NO"),
            ("partition=p maxcpuspernode=x", "scontrol: error: Invalid MaxCPUsPerNode value: x"),
            ("partition=p maxnodes=x", "scontrol: error: Invalid numeric value \"x\" for MaxNodes."),
            ("partition=p prioritytier=x", "scontrol: error: Invalid PriorityTier value: x"),
            ("partition=p priorityjobfactor=99999999", "scontrol: error: Invalid PriorityJobFactor value: 99999999"),
            ("partition=p defmempercpu=1G", "scontrol: error: Invalid DefMemPerCPU value: 1G"),
            (
                "partition=p oversubscribe=foo",
                "scontrol: error: Acceptable OverSubscribe values are NO, EXCLUSIVE, YES:#, and FORCE:#",
            ),
            ("partition=p oversubscribe=yes:2", "scontrol: error: OverSubscribe=YES and FORCE"),
            ("partition=p lln=yes", "scontrol: error: LLN"),
            ("partition=p gracetime=x", "scontrol: error: Invalid GraceTime value: x"),
            ("partition=p preemptmode=zz", "scontrol: error: Invalid input: preemptmode=zz"),
            ("partition=p tresbillingweights=zz=1", "Invalid TRESBillingWeights specification"),
            ("partition=p nodes=", "scontrol: error: a partition needs nodes"),
            ("nodename=n1 foo=1", "Update of this parameter is not supported: foo=1"),
            ("partition=p state=foo", "Acceptable State values are UP, DOWN, DRAIN and INACTIVE"),
            ("partition=p default=foo", "Acceptable Default values are YES and NO"),
            ("partition=p maxtime=foo", "scontrol: error: Invalid input maxtime=foo"),
            ("partition=p foo=1", "Update of this parameter is not supported: foo=1"),
        ];
        for (words, right) in rows {
            let error = read(words).unwrap_err();
            assert!(error.contains(right), "{words}: {error}");
        }
    }

    #[test]
    fn changes_of_nodes_and_partitions() {
        let node = |names: &str, change| Update::Nodes { names: names.to_owned(), changes: vec![change] };
        let reason = || "two words".to_owned();
        let part = |change| Update::Partition { name: "p".to_owned(), change: Box::new(change) };
        let none = PartitionChange::default;
        let names = |all: &[&str]| Some(all.iter().map(|one| (*one).to_owned()).collect::<Vec<_>>());
        let settings = NodeChange::Set(Box::new(NodeSettings {
            weight: Some(5),
            available_features: names(&["a", "b"]),
            active_features: names(&["a"]),
            comment: Some("c".to_owned()),
            extra: Some(String::new()),
        }));
        let rows = [
            ("nodename=n[1-2] state=drain reason=two~words", node("n[1-2]", NodeChange::Drain { reason: reason() })),
            ("NodeName=n1 State=DOWN Reason=two~words", node("n1", NodeChange::Down { reason: reason() })),
            ("node=n1 state=resume", node("n1", NodeChange::Resume)),
            ("node n1 state=undrain", node("n1", NodeChange::Undrain)),
            ("node=n1 state=idle", node("n1", NodeChange::Idle)),
            ("node=n1 state=fail reason=two~words", node("n1", NodeChange::Fail { reason: reason() })),
            ("node=n1 reason=two~words", node("n1", NodeChange::Reason { reason: reason() })),
            (
                "node=n1 weight=5 state=resume features=a,b activefeatures=a comment=c extra=",
                Update::Nodes { names: "n1".to_owned(), changes: vec![settings, NodeChange::Resume] },
            ),
            ("part=p nodes=n[1-2]", part(PartitionChange { nodes: names(&["n1", "n2"]), ..none() })),
            ("part=p nodes=ALL", part(PartitionChange { nodes: Some(Vec::new()), ..none() })),
            (
                "part=p nodes=+n3,-n1",
                part(PartitionChange { nodes_add: vec!["n3".into()], nodes_remove: vec!["n1".into()], ..none() }),
            ),
            (
                "part=p maxnodes=unlimited minnodes=2",
                part(PartitionChange { max_nodes: Some(u32::MAX), min_nodes: Some(2), ..none() }),
            ),
            (
                "part=p priority=3",
                part(PartitionChange { priority_tier: Some(3), priority_job_factor: Some(3), ..none() }),
            ),
            (
                "part=p hidden=yes rootonly=no",
                part(PartitionChange { hidden: Some(true), root_only: Some(false), ..none() }),
            ),
            (
                "part=p allowaccounts=a,b denyaccounts=c",
                part(PartitionChange { allow_accounts: names(&["a", "b"]), deny_accounts: names(&["c"]), ..none() }),
            ),
            ("part=p allowgroups=g", part(PartitionChange { allow_groups: Some(vec![("g".into(), 0)]), ..none() })),
            ("part=p allowgroups=ALL", part(PartitionChange { allow_groups: Some(Vec::new()), ..none() })),
            ("part=p oversubscribe=exclusive", part(PartitionChange { exclusive: Some(true), ..none() })),
            (
                "part=p defmempercpu=100 maxmempernode=500",
                part(PartitionChange {
                    def_mem: Some(MemoryLimit::PerCpu(MemoryMib(100))),
                    max_mem: Some(MemoryLimit::PerNode(MemoryMib(500))),
                    ..none()
                }),
            ),
            ("partition=p state=down", part(PartitionChange { state: Some(PartitionState::Down), ..none() })),
            ("partitionname=p maxtime=5", part(PartitionChange { max_time: Some(TimeLimit::Seconds(300)), ..none() })),
            ("partition=p default=yes", part(PartitionChange { is_default: Some(true), ..none() })),
            ("part=p defaulttime=3", part(PartitionChange { default_time: Some(TimeLimit::Seconds(180)), ..none() })),
        ];
        for (words, right) in rows {
            assert_eq!(read(words), Ok(right), "{words}");
        }
    }
}
