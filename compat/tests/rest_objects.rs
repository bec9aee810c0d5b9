//! Tests the objects in the answers of the REST interface, and requests that create or change reservations.

use gpun_compat::{
    format::FormatContext,
    option::Context,
    rest::{answer::Problem, fields::Warnings, objects, reservation},
    submit::mail,
};
use gpun_core::{
    JobId, MemoryMib, NodeId, Shared, TimeMs,
    accounting::{PreemptMode, book::BookView},
    command::Act,
    history::{AttemptEnd, AttemptRecord, StepId, StepRecord},
    job::{ArrayRole, ExitStatus, GresAlloc, HetRole, Job, JobState, NodeAlloc, Usage},
    node::Inventory,
    partition::{MemoryLimit, Partition},
    reservation::{Reservation, ReservationChange, ReservationFlag},
    run::Run,
    settings::Settings,
    spec::JobSpec,
    stats::{Calls, StatsView},
    view::{ClusterView, HistoryView, JobView, LicenseView, NodeView, PartitionView, ReservationView, ShareView},
};
use serde_json::{Value, json};

use crate::common::{UTC, finite_number, format_context_at, idle_node, idle_node_view, job_view};

const NOW_S: u64 = 1_800_000_000;

fn at(offset_s: u64) -> TimeMs {
    TimeMs((NOW_S + offset_s) * 1000)
}

fn format_context() -> FormatContext<'static> {
    FormatContext {
        user_name: &|uid| (uid == 0).then(|| "root".to_owned()),
        def_mem_per_cpu_mib: None,
        ..format_context_at(NOW_S as i64)
    }
}

/// Checks some fields of `object`. Each key of `expected` is the path of a field, such as `steps/0/name`.
#[track_caller]
fn assert_fields(object: &Value, expected: &Value) {
    for (path, value) in expected.as_object().expect("the expected fields are an object") {
        assert_eq!(object.pointer(&format!("/{path}")), Some(value), "{path}");
    }
}

/// Returns the view of job 7, which is pending unless `change` says otherwise.
fn sample_job(change: impl FnOnce(&mut Job)) -> JobView {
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
    let nodes = if job.run.is_some() { vec!["n1".to_owned()] } else { Vec::new() };
    job_view(job, nodes)
}

/// Starts the job on four CPUs and two GPUs.
fn start(job: &mut Job) {
    let gres = vec![GresAlloc { name: "gpu".into(), kind: Some("a100".into()), indexes: (0..2).collect() }];
    let alloc = NodeAlloc { node: NodeId(1), cpus: (4..8).collect(), memory: MemoryMib(2000), tasks: 1, gres };
    job.run = Some(Run { launched: Some(at(0)), ..Run::new("debug".into(), vec![alloc], at(0)) });
    job.state = JobState::Running;
}

#[test]
fn a_job_has_the_fields_of_all_versions() {
    let expected = json!({
        "job_id": 7, "job_state": ["RUNNING"], "standard_output": "/w/train-7.out", "stdout_expanded": "/w/train-7.out",
        "stdin_expanded": "/dev/null", "submit_line": "sbatch train.sh", "step_id/job_id": finite_number(7),
        "mail_type": ["INVALID_DEPENDENCY", "END", "TIME=80%", "TIME=100%"],
    });
    assert_fields(&objects::job(&sample_job(start), &format_context()), &expected);
}

#[test]
fn states_name_each_task_and_component() {
    let het = HetRole { leader: JobId(6), offset: 1, size: 2, holds: false };
    for (view, ids, state) in [
        (sample_job(start), &["7"][..], "RUNNING"),
        (sample_job(|job| job.het = Some(het)), &["7+1"], "PENDING"),
        (sample_job(|job| job.array = Some(ArrayRole::Task { array: JobId(5), task: 2 })), &["5_2"], "PENDING"),
        (
            sample_job(|job| job.array = Some(ArrayRole::Waiting { tasks: (3..5).collect() })),
            &["7_3", "7_4"],
            "PENDING",
        ),
    ] {
        let expected: Vec<Value> = ids.iter().map(|id| json!({"job_id": id, "state": [state]})).collect();
        assert_eq!(objects::job_state(&view).collect::<Vec<_>>(), expected);
    }
}

#[test]
fn resources_are_listed_by_node() {
    let expected = json!({
        "nodes/0/node": "n1", "nodes/0/mem_alloc": 2000, "nodes/0/core_bitmap": "4-7",
        "nodes/0/gres": [{"name": "gpu", "type": "a100", "count": 2, "index": "0-1"}],
    });
    assert_fields(&objects::resources(&sample_job(start)).into(), &expected);
    assert_fields(&objects::resources(&sample_job(|_| ())).into(), &json!({"nodes": []}));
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
        usage: Usage { max_rss_kib: 100, user_ms: 50, system_ms: 10, gpu: None, energy_j: None },
        submit_line: Some("srun s".into()),
        limit_s: Some(120),
        cancelled_by: None,
        task_usage: None,
        layout: None,
        gres_per_node: Vec::new(),
    };
    let view = sample_job(|job| {
        start(job);
        job.state = JobState::Completed;
        job.ended = Some(at(10));
    });
    let record = AttemptRecord { view, end: AttemptEnd::WithJob, steps: vec![step], step_places: 0 };
    let expected = json!({
        "state/current": ["COMPLETED"], "reservation": {"id": 0, "name": "class", "requested": "class"},
        "exclusive": "NO", "stdout_expanded": "/w/train-7.out",
        "steps/0/step/id": "7.batch", "steps/0/step/stdout_expanded": "/w/train-7.out", "steps/0/tres/requested/max": [],
        "steps/1/time/limit": finite_number(2), "steps/1/time/elapsed": 8, "steps/1/submit_line": "srun s",
        "steps/1/tres/requested/max/1": {"type": "mem", "name": "", "id": 2, "count": 102_400, "task": 0, "node": "n1"},
        "steps/1/tres/requested/average/0/count": 30, "steps/1/tres/requested/total/0/count": 60,
    });
    assert_fields(&objects::record(&record, &format_context())[0], &expected);
}

#[test]
fn nodes_and_partitions() {
    let idle = idle_node_view(idle_node(1, "n1", Inventory { cpus: 8, ..Inventory::default() }, at(0)));
    let node = NodeView { cpus_taken: 4, jobs: 1, last_contact: Some(at(0)), planned: true, ..idle };
    assert_fields(
        &objects::node(&node, &format_context()),
        &json!({"state": ["MIXED", "PLANNED"], "alloc_cpus": 4, "cert_flags": []}),
    );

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
    let expected = json!({
        "flags": ["DEFAULT", "ROOT_ONLY"], "partition": {"state": ["UP"], "exclusive": "NODE", "oversubscribe": "NO"},
        "preempt_mode": ["REQUEUE"], "grace_time": 30, "qos/assigned": "short", "cpus/task_binding": 0,
        "maximums/partition_memory_per_node": finite_number(900), "defaults/job": "",
    });
    assert_fields(&objects::partition(&view, &[node]), &expected);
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
    let expected = json!({
        "name": "maint", "node_list": "n[5-6]", "node_count": 2, "core_count": 16, "tres": "cpu=32", "accounts": "",
        "users": "root,alice", "flags": ["MAINT", "SPEC_NODES"], "end_time": finite_number(NOW_S + 7200),
        "features": "",
    });
    assert_fields(&objects::reservation(&maintenance()), &expected);
    let expected = json!({"node_list": ["n5", "n6"], "users": ["root", "alice"], "accounts": []});
    assert_fields(&objects::reservation_description(&maintenance().reservation), &expected);
}

#[test]
fn licences_and_the_configuration() {
    let license = LicenseView { name: "matlab".into(), total: 4, used: 3 };
    assert_fields(&objects::license(&license), &json!({"LicenseName": "matlab", "Total": 4, "Used": 3, "Free": 1}));

    let view = ClusterView {
        settings: Settings { cluster_name: "ref".into(), kill_wait_s: 45, ..Settings::default() },
        version: "0.1.0".into(),
        host: "head".into(),
        started: at(0),
        next_job: 7,
        now: at(4),
        more: vec![("GresTypes".into(), "gpu,nic".into())],
        licenses: vec![license],
        history: HistoryView::default(),
        entry_version: 0,
    };
    let conf = objects::conf(&view, &format_context());
    let expected = json!({
        "ClusterName": "ref", "KillWait": 45, "JobRequeue": true, "JobFileAppend": false, "GresTypes": ["gpu", "nic"],
        "RequeueExit": [], "PreemptType": "", "PreemptMode": ["DISABLED"], "Licenses": ["matlab:4"],
        "SelectTypeParameters": ["CR_CPU_MEMORY"], "controllers/0/machine": "head",
        "AccountingStorageEnforce": [], "AccountingStorageTRES/8": "gres/nic", "EnforcePartLimits": ["NO"],
        "KillOnBadExit": false, "PrivateData": [], "ReturnToService": "2", "OverTimeLimit": 0, "MpiDefault": "",
        "JobSubmitPlugins": [], "TopologyPlugin": "topology/default", "SlurmUser": "root",
    });
    assert_fields(&conf["slurm_conf"], &expected);
    assert!(conf["slurm_conf"]["PriorityWeightFairshare"].is_u64());
    assert_fields(
        &conf["slurm_conf_meta"],
        &json!({"BOOT_TIME": NOW_S, "NEXT_JOB_ID": finite_number(7), "SLURM_VERSION": "24.11.5"}),
    );
}

#[test]
fn statistics_and_shares() {
    let by_user = vec![(u32::MAX, Calls { count: 1, sum_us: 5 }), (0, Calls { count: 2, sum_us: 8 })];
    let stats = StatsView { since: at(0), now: at(9), pending: 3, by_user, ..StatsView::default() };
    let expected = json!({
        "jobs_pending": 3, "rpcs_by_user/0/user": "root", "rpcs_by_user/1/user": "others", "rpcs_by_user/1/user_id": -1,
    });
    assert_fields(&objects::diag(&stats, &format_context()), &expected);
    assert_fields(
        &objects::db_diag(&stats),
        &json!({"time_start": NOW_S, "rollups/daily/duration/max": 0, "RPCs": []}),
    );

    let root = ShareView { account: "root".into(), ..ShareView::default() };
    let bob = ShareView { depth: 1, user: Some("bob".into()), shares: Some(5), ..root.clone() };
    let expected = json!({"shares/1/name": "bob", "shares/1/parent": "root", "shares/1/shares": finite_number(5)});
    assert_fields(&objects::shares(&[root, bob], &BookView::default()), &expected);
}

/// Returns the acts that root requests with this body, and the source of each warning. Only `maint` exists.
fn post_reservations(body: Value) -> Result<(Vec<Act>, Vec<String>), Problem> {
    let warnings = Warnings::default();
    let context = Context { now_s: NOW_S as i64, zone: &UTC, is_root: true };
    let acts = reservation::acts(body, &[maintenance()], &context, &warnings)?;
    Ok((acts, warnings.into_list().into_iter().map(|warning| warning.source).collect()))
}

#[test]
fn reservations_are_created_or_changed() {
    let new = json!({
        "name": "a Users=eve", "start_time": finite_number(NOW_S + 60), "duration": 30, "node_list": "n[1,3]",
        "users": ["bob"], "flags": ["ignore_jobs"], "groups": [], "core_count": {"set": false, "number": 0},
        "comment": "x", "odd": 1,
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
    assert_eq!(post_reservations(new.clone()), Ok((vec![created.clone()], vec!["#/comment/".into(), "#/odd/".into()])));

    // A body with a list can do both. A reservation whose name exists is changed.
    let existing = json!({"name": "maint", "end_time": NOW_S + 90, "users": "bob", "flags": ["NO_MAINT", "FLEX"]});
    let change = Box::new(ReservationChange {
        end: Some(at(90)),
        users: Some(vec![("bob".into(), 0)]),
        flags: Some(vec![ReservationFlag::Flex, ReservationFlag::SpecNodes]),
        ..ReservationChange::default()
    });
    let (acts, _) = post_reservations(json!({"reservations": [new, existing]})).unwrap();
    assert_eq!(acts, [created, Act::UpdateReservation { name: "maint".into(), change }]);
}

#[test]
fn wrong_reservations_are_refused() {
    let large = json!({"start_time": NOW_S, "duration": 1, "users": "bob", "node_list": "n[1-60000]"});
    // Each row has a body, the number of the error, and a part of its description.
    for (body, number, fragment) in [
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
        let problem = post_reservations(body).unwrap_err();
        assert!(problem.number == number && problem.description.contains(fragment), "{fragment}: {problem:?}");
    }
}
