//! The objects in answers of the REST interface, and requests for reservations.

use gpun_compat::{
    format::FormatContext,
    option::Context,
    rest::{answer::Problem, fields::Warnings, objects, reservation},
    submit::mail,
    text::moment::Style,
};
use gpun_core::{
    IndexSet, JobId, MemoryMib, NodeId, Shared, TimeMs,
    accounting::PreemptMode,
    accounting::book::BookView,
    command::Act,
    history::{AttemptEnd, AttemptRecord, StepId, StepRecord},
    job::{ArrayRole, ExitStatus, GresAlloc, HetRole, Job, JobState, NodeAlloc, Reason, Usage},
    node::{Inventory, Liveness, Node, NodeAllocation},
    partition::{MemoryLimit, Partition},
    reservation::{Reservation, ReservationChange, ReservationFlag},
    run::Run,
    settings::Settings,
    spec::JobSpec,
    stats::{Calls, StatsView},
    view::{ClusterView, HistoryView, JobView, LicenseView, NodeView, PartitionView, ReservationView, ShareView},
};
use jiff::tz::TimeZone;
use serde_json::{Value, json};

const NOW_S: u64 = 1_800_000_000;

static UTC: TimeZone = TimeZone::UTC;

fn at(offset_s: u64) -> TimeMs {
    TimeMs((NOW_S + offset_s) * 1000)
}

fn shown() -> FormatContext<'static> {
    FormatContext {
        now_s: NOW_S as i64,
        zone: &UTC,
        style: Style::Standard,
        cluster: "ref",
        user_name: &|uid| (uid == 0).then(|| "root".to_owned()),
        def_mem_per_cpu_mib: None,
        bitstr_len: None,
        noconvert: false,
    }
}

fn set(number: u64) -> Value {
    json!({"set": true, "infinite": false, "number": number})
}

/// Each key of `wanted` is a path in `object`.
#[track_caller]
fn has(object: &Value, wanted: &Value) {
    for (path, value) in wanted.as_object().into_iter().flatten() {
        assert_eq!(object.pointer(&format!("/{path}")), Some(value), "{path}");
    }
}

fn view(change: impl FnOnce(&mut Job)) -> JobView {
    let spec = JobSpec {
        name: "train".into(),
        work_dir: "/w".into(),
        std_out: Some("%x-%j.out".into()),
        submit_line: Some("sbatch train.sh".into()),
        reservation: Some("class".into()),
        mail: mail::parse("END,TIME_LIMIT,TIME_LIMIT_80,INVALID_DEPEND").ok(),
        ..JobSpec::default()
    };
    let mut job = Job { id: JobId(7), spec: Shared::new(spec), ..gpun_core::testing::job() };
    change(&mut job);
    JobView {
        nodes: job.run.iter().map(|_| "n1".to_owned()).collect(),
        job: Shared::new(job),
        reason: Reason::None,
        start_estimate: None,
        planned_nodes: Vec::new(),
        partitions: vec!["debug".into()],
        last_evaluated: None,
        memory_per_node: MemoryMib(200),
        default_memory: Default::default(),
    }
}

fn start(job: &mut Job) {
    let gres = vec![GresAlloc { name: "gpu".into(), kind: Some("a100".into()), indexes: (0..2).collect() }];
    let alloc = NodeAlloc { node: NodeId(1), cpus: (4..8).collect(), memory: MemoryMib(2000), tasks: 1, gres };
    job.run = Some(Run { launched: Some(at(0)), ..Run::new("debug".into(), vec![alloc], at(0)) });
    job.state = JobState::Running;
}

#[test]
fn a_job_has_the_fields_of_all_versions() {
    let wanted = json!({
        "job_id": 7, "job_state": ["RUNNING"], "standard_output": "/w/train-7.out", "stdout_expanded": "/w/train-7.out",
        "stdin_expanded": "/dev/null", "submit_line": "sbatch train.sh", "step_id/job_id": set(7),
        "mail_type": ["INVALID_DEPENDENCY", "END", "TIME=80%", "TIME=100%"],
    });
    has(&objects::job(&view(start), &shown()), &wanted);
}

#[test]
fn states_name_each_task_and_component() {
    let het = HetRole { leader: JobId(6), offset: 1, size: 2, holds: false };
    for (view, ids, state) in [
        (view(start), &["7"][..], "RUNNING"),
        (view(|job| job.het = Some(het)), &["7+1"], "PENDING"),
        (view(|job| job.array = Some(ArrayRole::Task { array: JobId(5), task: 2 })), &["5_2"], "PENDING"),
        (view(|job| job.array = Some(ArrayRole::Waiting { tasks: (3..5).collect() })), &["7_3", "7_4"], "PENDING"),
    ] {
        let wanted: Vec<Value> = ids.iter().map(|id| json!({"job_id": id, "state": [state]})).collect();
        assert_eq!(objects::job_state(&view).collect::<Vec<_>>(), wanted);
    }
}

#[test]
fn resources_are_listed_by_node() {
    let wanted = json!({
        "nodes/0/node": "n1", "nodes/0/mem_alloc": 2000, "nodes/0/core_bitmap": "4-7",
        "nodes/0/gres": [{"name": "gpu", "type": "a100", "count": 2, "index": "0-1"}],
    });
    has(&objects::resources(&view(start)).into(), &wanted);
    has(&objects::resources(&view(|_| ())).into(), &json!({"nodes": []}));
}

#[test]
fn a_record_has_its_steps_and_what_they_used() {
    let step = StepRecord {
        id: StepId::Number(0),
        name: "s".into(),
        state: JobState::Completed,
        exit: ExitStatus::default(),
        started: at(1),
        ended: Some(at(9)),
        nodes: vec!["n1".into()],
        cpus: 2,
        tasks: 2,
        memory: MemoryMib(400),
        gres: Vec::new(),
        usage: Usage { max_rss_kib: 100, user_ms: 50, system_ms: 10, gpu: None },
        submit_line: Some("srun s".into()),
        limit_s: Some(120),
        cancelled_by: None,
    };
    let view = view(|job| {
        start(job);
        (job.state, job.ended) = (JobState::Completed, Some(at(10)));
    });
    let record = AttemptRecord { view, end: AttemptEnd::WithJob, steps: vec![step], step_places: 0 };
    let wanted = json!({
        "state/current": ["COMPLETED"], "reservation": {"id": 0, "name": "class", "requested": "class"},
        "exclusive": "NO", "stdout_expanded": "/w/train-7.out",
        "steps/0/step/id": "7.batch", "steps/0/step/stdout_expanded": "/w/train-7.out", "steps/0/tres/requested/max": [],
        "steps/1/time/limit": set(2), "steps/1/time/elapsed": 8, "steps/1/submit_line": "srun s",
        "steps/1/tres/requested/max/1": {"type": "mem", "name": "", "id": 2, "count": 102_400, "task": 0, "node": "n1"},
        "steps/1/tres/requested/average/0/count": 30, "steps/1/tres/requested/total/0/count": 60,
    });
    has(&objects::record(&record, &shown())[0], &wanted);
}

#[test]
fn nodes_and_partitions() {
    let node = Node {
        id: NodeId(1),
        name: "n1".into(),
        inventory: Shared::new(Inventory { cpus: 8, ..Inventory::default() }),
        liveness: Liveness::Up,
        down: None,
        drain: None,
        since: at(0),
        last_busy: None,
        silent: false,
        comment: String::new(),
        extra: String::new(),
        failing: false,
        stated: None,
        available_features: None,
        dismissed: false,
        taken: NodeAllocation::default(),
        departures: Vec::new(),
        watched_since: None,
    };
    let node = NodeView {
        node,
        cpus_taken: 4,
        memory_taken: MemoryMib(0),
        gres_taken: Vec::new(),
        jobs: 1,
        completing: 0,
        partitions: Vec::new(),
        last_contact: Some(at(0)),
        load_hundredths: None,
        memory_unused: None,
        cpu_numbers_taken: IndexSet::new(),
        planned: true,
        reservation: None,
        maint: false,
        readings: Vec::new(),
    };
    has(&objects::node(&node, &shown()), &json!({"state": ["MIXED", "PLANNED"], "alloc_cpus": 4, "cert_flags": []}));
    let partition = Partition {
        is_default: true,
        root_only: true,
        exclusive: true,
        grace_s: Some(30),
        qos: Some("short".into()),
        max_mem: Some(MemoryLimit::PerNode(MemoryMib(900))),
        preempt_mode: Some(PreemptMode::Checkpoint),
        ..Partition::all_nodes("")
    };
    let view = PartitionView { partition, nodes: vec!["n1".into()], cpus: 8, memory: MemoryMib(1000) };
    let wanted = json!({
        "flags": ["DEFAULT", "ROOT_ONLY"], "partition": {"state": ["UP"], "exclusive": "NODE", "oversubscribe": "NO"},
        "preempt_mode": ["REQUEUE"], "grace_time": 30, "qos/assigned": "short", "cpus/task_binding": 0,
        "maximums/partition_memory_per_node": set(900), "defaults/job": "",
    });
    has(&objects::partition(&view, &[node]), &wanted);
}

fn maintenance() -> ReservationView {
    let reservation = Reservation {
        name: "maint".into(),
        start: at(0),
        end: at(7200),
        nodes: vec!["n5".into(), "n6".into()],
        users: vec!["root".into(), "alice".into()],
        flags: vec![ReservationFlag::SpecNodes, ReservationFlag::Maint],
        ..Reservation::default()
    };
    ReservationView { reservation, cpus: 32, cores: 16 }
}

#[test]
fn a_reservation() {
    let wanted = json!({
        "name": "maint", "node_list": "n[5-6]", "node_count": 2, "core_count": 16, "tres": "cpu=32", "accounts": "",
        "users": "root,alice", "flags": ["MAINT", "SPEC_NODES"], "end_time": set(NOW_S + 7200), "features": "",
    });
    has(&objects::reservation(&maintenance()), &wanted);
    let wanted = json!({"node_list": ["n5", "n6"], "users": ["root", "alice"], "accounts": []});
    has(&objects::reservation_description(&maintenance().reservation), &wanted);
}

#[test]
fn licences_and_the_configuration() {
    let license = LicenseView { name: "matlab".into(), total: 4, used: 3 };
    has(&objects::license(&license), &json!({"LicenseName": "matlab", "Total": 4, "Used": 3, "Free": 1}));
    let view = ClusterView {
        settings: Settings { cluster_name: "ref".into(), kill_wait_s: 45, ..Settings::default() },
        version: "24.11.5".into(),
        host: "head".into(),
        started: at(0),
        next_job: 7,
        now: at(4),
        more: vec![("GresTypes".into(), "gpu,nic".into())],
        licenses: vec![license],
        history: HistoryView::default(),
    };
    let conf = objects::conf(&view, &shown());
    let wanted = json!({
        "ClusterName": "ref", "KillWait": 45, "JobRequeue": true, "JobFileAppend": false, "GresTypes": ["gpu", "nic"],
        "RequeueExit": [], "PreemptType": "", "PreemptMode": ["DISABLED"], "Licenses": ["matlab:4"],
        "SelectTypeParameters": ["CR_CPU_MEMORY"], "controllers/0/machine": "head",
    });
    has(&conf["slurm_conf"], &wanted);
    assert!(conf["slurm_conf"]["PriorityWeightFairshare"].is_u64());
    has(&conf["slurm_conf_meta"], &json!({"BOOT_TIME": NOW_S, "NEXT_JOB_ID": set(7), "SLURM_VERSION": "24.11.5"}));
}

#[test]
fn statistics_and_shares() {
    let by_user = vec![(u32::MAX, Calls { count: 1, sum_us: 5 }), (0, Calls { count: 2, sum_us: 8 })];
    let stats = StatsView { since: at(0), now: at(9), pending: 3, by_user, ..StatsView::default() };
    let wanted = json!({
        "jobs_pending": 3, "rpcs_by_user/0/user": "root", "rpcs_by_user/1/user": "others", "rpcs_by_user/1/user_id": -1,
    });
    has(&objects::diag(&stats, &shown()), &wanted);
    has(&objects::db_diag(&stats), &json!({"time_start": NOW_S, "rollups/daily/duration/max": 0, "RPCs": []}));
    let root = ShareView { account: "root".into(), ..ShareView::default() };
    let bob = ShareView { depth: 1, user: Some("bob".into()), shares: Some(5), ..root.clone() };
    let wanted = json!({"shares/1/name": "bob", "shares/1/parent": "root", "shares/1/shares": set(5)});
    has(&objects::shares(&[root, bob], &BookView::default()), &wanted);
}

/// What a body asks for, and the sources of its warnings.
fn post(body: Value) -> Result<(Vec<Act>, Vec<String>), Problem> {
    let (warnings, context) = (Warnings::default(), Context { now_s: NOW_S as i64, zone: &UTC, is_root: true });
    let acts = reservation::acts(body, &[maintenance()], &context, &warnings)?;
    Ok((acts, warnings.into_list().into_iter().map(|warning| warning.source).collect()))
}

#[test]
fn reservations_are_created_or_changed() {
    let new = json!({
        "name": "a Users=eve", "start_time": set(NOW_S + 60), "duration": 30, "node_list": "n[1,3]", "users": ["bob"],
        "flags": ["ignore_jobs"], "groups": [], "core_count": {"set": false, "number": 0}, "comment": "x", "odd": 1,
    });
    let created = Act::CreateReservation(Box::new(Reservation {
        name: "a Users=eve".into(),
        start: at(60),
        end: at(1860),
        nodes: vec!["n1".into(), "n3".into()],
        users: vec!["bob".into()],
        flags: vec![ReservationFlag::IgnoreJobs],
        ..Reservation::default()
    }));
    assert_eq!(post(new.clone()), Ok((vec![created.clone()], vec!["#/comment/".into(), "#/odd/".into()])));
    let old = json!({"name": "maint", "end_time": NOW_S + 90, "users": "bob", "flags": ["NO_MAINT", "FLEX"]});
    let change = Box::new(ReservationChange {
        end: Some(at(90)),
        users: Some(vec![("bob".into(), 0)]),
        flags: Some(vec![ReservationFlag::Flex, ReservationFlag::SpecNodes]),
        ..ReservationChange::default()
    });
    let (acts, _) = post(json!({"reservations": [new, old]})).unwrap();
    assert_eq!(acts, [created, Act::UpdateReservation { name: "maint".into(), change }]);
}

#[test]
fn wrong_reservations_are_refused() {
    let large = json!({"start_time": NOW_S, "duration": 1, "users": "bob", "node_list": "n[1-60000]"});
    for (body, number, words) in [
        (json!([]), 9209, "dictionary expected"),
        (json!({}), 9000, "A start time must be given"),
        (json!({"reservations": []}), 9000, "1 to 100"),
        (json!({"reservations": vec![json!({}); 101]}), 9000, "1 to 100"),
        (json!({"reservations": vec![large; 5]}), 9000, "may name 262144 nodes"),
        (json!({"reservations": [{"name": "maint"}, {"name": "maint"}]}), 9000, "named twice"),
        (json!({"name": "maint", "node_list": "n".repeat(5000) + "[1-60000]"}), 9000, ""),
        (json!({"name": "maint", "start_time": -5}), 9000, "Invalid time"),
        (json!({"name": "maint", "end_time": i64::MAX}), 9000, "Invalid time"),
        (json!({"name": "maint", "duration": "5 Users=eve"}), 9202, "Expected integer"),
        (json!({"name": "maint", "flags": ["MAINT,FLEX"]}), 9207, "Unknown flag"),
        (json!({"name": "maint", "flags": ["MAGNETIC"]}), 9000, "MAGNETIC comes with a later version"),
        (json!({"name": "maint", "licenses": ["matlab"]}), 9000, "Licenses comes with a later version"),
        (json!({"name": "maint", "node_count": 3}), 9000, "only by their names"),
        (json!({"name": "maint", "node_list": "ALL"}), 9000, "only by their names"),
    ] {
        let problem = post(body).unwrap_err();
        assert!(problem.number == number && problem.description.contains(words), "{words}: {problem:?}");
    }
}
