//! Tests the output of `sacct` and `seff`. The texts of `sacct` are those that Slurm 24.11 printed for similar jobs.

use gpun_compat::{
    format::{
        FormatContext,
        json::{Meta, Syntax},
    },
    sacct::{
        json::Document,
        options::{self, List},
        report::{Listing, list},
    },
    seff,
    text::jobid,
};
use gpun_core::{
    JobId, MemoryMib, NodeId, Shared, TimeLimit, TimeMs,
    depot::Undelivered,
    gpu::GpuUsage,
    history::{AttemptEnd, AttemptRecord, StepId, StepRecord},
    job::{ArrayRole, ArrayShape, ExitStatus, GresAlloc, Hold, Job, JobState, NodeAlloc, Owner, Reason, Usage},
    run::{PartEnd, PartState, Run},
    spec::{GresRequest, JobSpec, MemoryRequest},
    step::Distribution,
    task_usage::{Extreme, Spread, TaskUsage},
};

use crate::common::{format_context_at, job_view, option_context, words};

/// 2026-12-01T03:50:56Z.
const SUBMITTED_S: u64 = 1_796_097_056;
/// The time at which `sacct` runs.
const NOW_S: i64 = SUBMITTED_S as i64 + 6;

fn at(offset_s: u64) -> TimeMs {
    TimeMs((SUBMITTED_S + offset_s) * 1000)
}

/// Returns the record of a job of Alice's, which is pending unless `change` says otherwise.
fn job_record(id: u32, change: impl FnOnce(&mut Job, &mut JobSpec)) -> AttemptRecord {
    let owner = Owner { uid: 7001, gid: 7001, user: "alice".into(), group: "alice".into(), ..Owner::default() };
    let mut spec = JobSpec { account: Some("physics".into()), work_dir: "/w".into(), ..JobSpec::default() };
    let mut job = Job {
        id: JobId(id),
        owner: Shared::new(owner),
        submitted: at(0),
        eligible: Some(at(0)),
        priority: 3080,
        time_limit: TimeLimit::Seconds(600),
        ..gpun_core::testing::job()
    };
    change(&mut job, &mut spec);
    job.spec = Shared::new(spec);
    let node_count = job.run.as_ref().map_or(0, |run| run.allocs.len());
    let nodes = (1..=node_count).map(|number| format!("n{number}")).collect();
    let view = job_view(job, nodes);
    AttemptRecord { view, end: AttemptEnd::WithJob, steps: Vec::new(), step_places: 0 }
}

fn alloc(node: u32, cpus: u32) -> NodeAlloc {
    NodeAlloc {
        node: NodeId(node),
        cpus: (0..cpus).collect(),
        memory: MemoryMib(200 * u64::from(cpus)),
        tasks: cpus,
        gres: Vec::new(),
    }
}

fn launched_run(allocs: Vec<NodeAlloc>) -> Run {
    Run { launched: Some(at(1)), ..Run::new("debug".into(), allocs, at(1)) }
}

/// Returns the record of a job that started on one CPU a second after its submission, and ended a second later.
fn ended_job(id: u32, state: JobState, exit: ExitStatus) -> AttemptRecord {
    job_record(id, |job, spec| {
        spec.name = "job".into();
        job.state = state;
        job.run = Some(launched_run(vec![alloc(0, 1)]));
        job.ended = Some(at(2));
        job.exit = exit;
        if state == JobState::Cancelled {
            job.cancelled_by = Some(7001);
        }
    })
}

fn exit_code(code: u8) -> ExitStatus {
    ExitStatus { code, signal: 0 }
}

fn exit_signal(signal: u8) -> ExitStatus {
    ExitStatus { code: 0, signal }
}

fn gpu_alloc(node: u32) -> NodeAlloc {
    let gpu = GresAlloc { name: "gpu".into(), kind: Some("a100".into()), indexes: [0].into_iter().collect() };
    NodeAlloc { gres: vec![gpu], ..alloc(node, 1) }
}

/// Returns the record of a job that runs on two nodes, with one CPU and one GPU on each.
fn running_job() -> AttemptRecord {
    job_record(70657, |job, spec| {
        spec.name = "run1".into();
        spec.nodes_min = Some(2);
        spec.ntasks = Some(2);
        spec.gres = vec![GresRequest { name: "gpu".into(), kind: None, count: 1, bare: false }];
        job.state = JobState::Running;
        job.run = Some(launched_run(vec![gpu_alloc(0), gpu_alloc(1)]));
        job.time_limit = TimeLimit::Seconds(1200);
    })
}

/// Returns the record of a job that completed although its only step failed.
fn job_with_step() -> AttemptRecord {
    let mut record = job_record(70658, |job, spec| {
        spec.name = "fin".into();
        spec.ntasks = Some(2);
        let usage = Usage { max_rss_kib: 8192, user_ms: 10, system_ms: 7, gpu: None, energy_j: None };
        job.state = JobState::Completed;
        job.run = Some(Run { usage, ..launched_run(vec![alloc(0, 2)]) });
        job.ended = Some(at(3));
    });
    record.steps.push(StepRecord {
        id: StepId::Number(0),
        name: "s1".into(),
        state: JobState::Failed,
        exit: ExitStatus { code: 2, signal: 0 },
        started: at(1),
        ended: Some(at(2)),
        nodes: vec!["n1".into()],
        cpus: 2,
        tasks: 2,
        memory: MemoryMib(400),
        gres: Vec::new(),
        usage: Usage { max_rss_kib: 100, user_ms: 2, system_ms: 1, gpu: None, energy_j: None },
        submit_line: Some("srun -J s1 false".into()),
        limit_s: None,
        cancelled_by: None,
        task_usage: None,
        layout: None,
        gres_per_node: Vec::new(),
    });
    record
}

fn pending_array() -> AttemptRecord {
    job_record(70661, |job, spec| {
        spec.name = "arr".into();
        job.array = Some(ArrayRole::Waiting { tasks: (1..=3).collect() });
        job.array_shape = Some(ArrayShape { count: 3, min: 1, max: 3, step: 1, max_running: Some(2) });
    })
}

fn failed_task() -> AttemptRecord {
    let mut record = ended_job(70665, JobState::Failed, exit_code(1));
    record.view.job.make_mut().array = Some(ArrayRole::Task { array: JobId(70661), task: 2 });
    record
}

/// Returns what `sacct` prints for these records with the options in `line`, or its error message.
fn sacct(line: &str, records: &[AttemptRecord]) -> Result<String, String> {
    let options = options::parse(&words(line), &|_| None, &option_context(NOW_S)).map_err(|error| error.text)?;
    let context = FormatContext { noconvert: options.noconvert, ..format_context_at(NOW_S) };
    let window = options.window(NOW_S, NOW_S - 10_000).unwrap();
    let mut listing = Listing::new(&options, window)?;
    for record in records {
        listing.add(record, &context);
    }
    Ok(listing.take())
}

#[test]
fn the_usual_columns() {
    let killed = ended_job(70660, JobState::Failed, exit_signal(9));
    let cancelled = ended_job(70664, JobState::Cancelled, exit_signal(15));
    let output =
        sacct("", &[running_job(), job_with_step(), killed, cancelled, failed_task(), pending_array()]).unwrap();
    let expected = "\
JobID           JobName  Partition    Account  AllocCPUS      State ExitCode 
------------ ---------- ---------- ---------- ---------- ---------- -------- 
70657              run1      debug    physics          2    RUNNING      0:0 
70657.batch       batch               physics          1    RUNNING      0:0 
70658               fin      debug    physics          2  COMPLETED      0:0 
70658.batch       batch               physics          2  COMPLETED      0:0 
70658.0              s1               physics          2     FAILED      2:0 
70660               job      debug    physics          1     FAILED      0:9 
70660.batch       batch               physics          1  CANCELLED      0:9 
70664               job      debug    physics          1 CANCELLED+      0:0 
70664.batch       batch               physics          1  CANCELLED     0:15 
70661_2             job      debug    physics          1     FAILED      1:0 
70661_2.bat+      batch               physics          1     FAILED      1:0 
70661_[1-3%+        arr      debug    physics          0    PENDING      0:0 
";
    assert_eq!(output, expected);
}

#[test]
fn fields_have_their_values() {
    let held = job_record(70662, |job, _| {
        job.eligible = None;
        job.hold = Hold::User;
        job.priority = 0;
    });
    let never_started = job_record(70663, |job, _| {
        job.state = JobState::Cancelled;
        job.ended = Some(at(0));
        job.cancelled_by = Some(7001);
        job.eligible = None;
    });
    let timeout = ended_job(70670, JobState::Timeout, exit_signal(15));
    let requeued = AttemptRecord { end: AttemptEnd::Requeued, ..ended_job(70671, JobState::Running, exit_signal(15)) };
    let lost = AttemptRecord { end: AttemptEnd::NodeFail, ..ended_job(70672, JobState::Running, exit_code(0)) };

    // Each row has the fields to print, a record, and the lines of the job and its steps.
    for (fields, record, expected) in [
        ("state,start,end,nodelist,alloccpus,ncpus", held.clone(), "PENDING|Unknown|Unknown|None assigned|0|0"),
        ("eligible,planned,elapsed,priority,reason", held, "Unknown|00:00:00|00:00:00|0|None"),
        ("state,start,elapsed,nnodes", never_started.clone(), "CANCELLED by 7001|None|00:00:00|1"),
        ("end,flags,restarts", never_started, "2026-12-01T03:50:56|StartReceived|0"),
        ("state,exitcode", timeout, "TIMEOUT|0:0\nCANCELLED|0:15"),
        ("state,exitcode", requeued, "REQUEUED|0:0\nCANCELLED|0:15"),
        ("state", lost, "NODE_FAIL\nNODE_FAIL"),
        ("reqtres", running_job(), "billing=2,cpu=2,gres/gpu=2,mem=400M,node=2\n"),
        ("alloctres", running_job(), "billing=2,cpu=2,gres/gpu=2,mem=400M,node=2\ncpu=1,gres/gpu=1,mem=200M,node=1"),
        ("elapsed,cputime,cputimeraw,nodelist", running_job(), "00:00:05|00:00:10|10|n[1-2]\n00:00:05|00:00:05|5|n1"),
        ("timelimit,timelimitraw,planned", running_job(), "00:20:00|20|00:00:01\n||"),
        ("jobid,jobidraw", failed_task(), "70661_2|70665\n70661_2.batch|70665.batch"),
        ("jobid,ntasks,derivedexitcode", job_with_step(), "70658||2:0\n70658.batch|1|\n70658.0|2|"),
        (
            "totalcpu,maxrss,submitline",
            job_with_step(),
            "00:00.017||\n00:00.017|8192K|\n00:00.003|100K|srun -J s1 false",
        ),
        ("reqcpus,reqnodes,reqmem", job_with_step(), "2|1|400M\n2|1|\n2|1|"),
        ("stdout,stderr,stdin,workdir", failed_task(), "/w/slurm-%A_%a.out||/dev/null|/w\n|||"),
        ("user,uid,group,gid,cluster", failed_task(), "alice|7001|alice|7001|ref\n||||ref"),
    ] {
        let output = sacct(&format!("-P -n -o {fields}"), &[record]).unwrap();
        assert_eq!(output.strip_suffix('\n'), Some(expected), "{fields}");
    }
}

/// Returns the usage of one task. Each figure is a multiple of `scale`.
fn task_usage(task: u32, node: u32, scale: u64) -> TaskUsage {
    let spread = |unit: u64| {
        let only = Extreme { amount: unit * scale, task, node };
        Spread { max: only, min: only, total: only.amount }
    };
    TaskUsage {
        tasks: 1,
        cpu_ms: spread(1000),
        system_ms: 0,
        resident_bytes: spread(1 << 20),
        virtual_bytes: spread(2 << 20),
        page_faults: spread(1),
        read_bytes: spread(1_000_000),
        written_bytes: spread(100),
    }
}

/// Returns the record of a job whose step had a small task on `n1` and a large one on `n2`.
fn measured_job() -> AttemptRecord {
    let mut record = job_with_step();
    let run = record.view.job.make_mut().run.as_mut().unwrap();
    run.script_usage = Some(Box::new(task_usage(0, 0, 1)));
    run.usage.user_ms = 1_993;
    run.parts
        .push(PartState::Ended(PartEnd { usage: Usage { user_ms: 3_000, ..Usage::default() }, ..PartEnd::default() }));
    let step = &mut record.steps[0];
    step.nodes.push("n2".into());
    step.layout = Some(Distribution::Block);
    step.task_usage = Some(Box::new(task_usage(0, 0, 1).merge(&task_usage(1, 1, 3))));
    record
}

#[test]
fn tasks_are_compared_over_all_nodes() {
    for (options, expected) in [
        ("maxrss,maxrssnode,maxrsstask,averss", "3072K|n2|1|2048K"),
        ("maxvmsize,maxvmsizenode,maxvmsizetask,avevmsize", "6144K|n2|1|4096K"),
        ("maxpages,maxpagesnode,maxpagestask,avepages", "3|n2|1|2"),
        ("maxdiskread,maxdiskreadnode,maxdiskreadtask,avediskread", "2.86M|n2|1|1.91M"),
        ("maxdiskwrite,maxdiskwritenode,maxdiskwritetask,avediskwrite", "0.00M|n2|1|0.00M"),
        ("mincpu,mincpunode,mincputask,avecpu,layout", "00:00:01|n1|0|00:00:02|Cyclic"),
        ("maxdiskread,averss --noconvert", "2.86M|2097152"),
        ("maxdiskread,averss --units=K", "2929.69K|2048K"),
        ("tresusageintot", "cpu=00:00:04,energy=0,fs/disk=4000000,mem=4096K,pages=4,vmem=8192K"),
        ("tresusageinmin", "cpu=00:00:01,energy=0,fs/disk=1000000,mem=1024K,pages=1,vmem=2048K"),
        ("tresusageinmaxnode", "cpu=n2,energy=n1,fs/disk=n2,mem=n2,pages=n2,vmem=n2"),
        ("tresusageinmaxtask", "cpu=1,fs/disk=1,mem=1,pages=1,vmem=1"),
        ("tresusageoutave,tresusageoutmintask", "energy=0,fs/disk=200|fs/disk=0"),
    ] {
        let output = sacct(&format!("-P -n -j 70658.0 -o {options}"), &[measured_job()]).unwrap();
        assert_eq!(output.trim_end(), expected, "{options}");
    }
    // The nodes' figures include the step, which therefore counts once.
    assert_eq!(sacct("-P -n -o totalcpu", &[measured_job()]).unwrap(), "00:00:05\n00:00:01\n00:00:04\n");

    // A node of an earlier version has run one of the tasks.
    let mut partly = measured_job();
    partly.steps[0].task_usage = Some(Box::new(task_usage(0, 0, 1)));
    assert_eq!(sacct("-P -n -j 70658.0 -o maxrss,maxdiskread,avepages", &[partly]).unwrap(), "100K||\n");
}

#[test]
fn a_document_has_the_usage_and_the_system_comment() {
    let mut record = measured_job();
    record.view.job.make_mut().reason_text = Some("it was late".into());
    let mut document = Document::default();
    document.add(&record, &format_context_at(NOW_S));
    let value: serde_json::Value = serde_json::from_str(&document.finish(&Meta::default(), Syntax::Json)).unwrap();
    let job = &value["jobs"][0];
    assert_eq!(job["comment"]["system"], "it was late");
    let tres = &job["steps"][1]["tres"];
    let read = serde_json::json!({"type": "fs", "name": "disk", "id": 6, "count": 3_000_000, "task": 1, "node": "n2"});
    assert_eq!(tres["requested"]["max"][2], read);
    assert_eq!(tres["consumed"]["total"][0]["count"], 400);
}

#[test]
fn a_job_shows_what_it_asked_and_waited_for() {
    let rows: [(fn(&mut Job), &str); 4] = [
        (|_| (), "normal|None"),
        (|job| job.has_default_qos = true, "|None"),
        (|job| job.was_throttled = true, "normal|JobArrayTaskLimit"),
        (|job| job.eligible = Some(at(1)), "normal|BeginTime"),
    ];
    for (change, expected) in rows {
        let mut record = ended_job(17, JobState::Completed, exit_code(0));
        let job = record.view.job.make_mut();
        job.spec.make_mut().qos = Some("normal".into());
        job.spec.make_mut().begin = Some(at(1));
        change(job);
        assert_eq!(sacct("-X -P -n -o qosreq,reason", &[record]).unwrap().trim_end(), expected);
    }
}

#[test]
fn the_system_comment_names_missing_files() {
    let missing = "some of its files have not come home: lost";
    let kept = Some(Undelivered::Kept("lost".into()));
    let rows = [
        (None, kept.clone(), missing.to_owned()),
        (Some("it was late"), kept, format!("it was late; {missing}")),
        (None, Some(Undelivered::Due), String::new()),
    ];
    for (reason_text, undelivered, comment) in rows {
        let mut record = ended_job(17, JobState::Completed, exit_code(0));
        let job = record.view.job.make_mut();
        job.reason_text = reason_text.map(str::to_owned);
        job.undelivered = undelivered;
        assert_eq!(sacct("-X -n -P -o jobid,systemcomment", &[record]), Ok(format!("17|{comment}\n")));
    }
}

#[test]
fn names_forge_no_line() {
    let record = job_record(17, |_, spec| {
        spec.name = "a\n18|\x1b[31m".into();
        spec.comment = Some("c\rd".into());
    });
    for (line, expected) in [
        ("-X -n -P -o jobid,jobname,comment", "17|a\\n18|\\u001b[31m|c\\rd\n"),
        ("-X -n -o jobname%6,comment%8", "a\\n18+     c\\rd \n"),
    ] {
        assert_eq!(sacct(line, std::slice::from_ref(&record)), Ok(expected.to_owned()), "{line}");
    }
}

#[test]
fn formats_are_read() {
    let records = [ended_job(17, JobState::Completed, exit_code(0))];
    for (line, expected) in [
        ("-X -n -o jobid%5,state%-12,jobname%2", "   17 COMPLETED    j+ \n"),
        ("-X -n -o jobid%-5,state%,st", "17     2026-12-01T03:50:57 \n"),
        ("-X -o jobid,ReservationId", "JobID        Reservat \n------------ -------- \n17                    \n"),
        ("-X -p -o jobid,state", "JobID|State|\n17|COMPLETED|\n"),
        ("-X -P -o jobid,state --delimiter=xy", "JobIDxyState\n17xyCOMPLETED\n"),
        ("-n -P -o jobid -j 17.batch", "17.batch\n"),
        ("-n -P -o jobid -j 17", "17\n17.batch\n"),
        ("-n -P -o jobid -j 18", ""),
        ("-b -n -X", "17            COMPLETED      0:0 \n"),
        ("-X -n -P -o reqmem --units=G", "0.20G\n"),
        (
            "-X -n -P -T -S 03:50:57 -E 03:50:58 -o start,end,elapsed",
            "2026-12-01T03:50:57|2026-12-01T03:50:58|00:00:01\n",
        ),
    ] {
        assert_eq!(sacct(line, &records), Ok(expected.to_owned()), "{line}");
    }

    assert_eq!(sacct("-o foo", &records), Err("Invalid field requested: \"foo\"".to_owned()));
    let all = sacct("-X -P -o all", &records).unwrap();
    assert_eq!(all.lines().next().unwrap().split('|').count(), 118);

    let tasks = sacct("-X -n -P -o jobid --array", &[pending_array()]).unwrap();
    assert_eq!(tasks, "70661_1\n70661_2\n70661_3\n");

    let while_pending = sacct("-n -P -o jobid -s PD", &records).unwrap();
    assert_eq!(while_pending, "17\n");
}

#[test]
fn the_fields_are_listed_as_slurm_lists_them() {
    let fields = list(List::Fields).stdout;
    let first = "Account             AdminComment        AllocCPUS           AllocNodes         \n";
    assert!(fields.starts_with(first) && fields.ends_with("WCKeyID             WorkDir            \n"), "{fields}");
    assert!(list(List::Reasons).stdout.starts_with("None                                    Priority"));
    assert!(list(List::States).stdout.starts_with("PENDING             RUNNING"));
}

#[test]
fn a_document_has_what_clients_read() {
    let mut document = Document::default();
    let cancelled = ended_job(70664, JobState::Cancelled, exit_signal(15));
    for record in [failed_task(), cancelled, pending_array()] {
        document.add(&record, &format_context_at(NOW_S));
    }
    let meta = Meta { command: vec!["sacct".into(), "--json".into()], version: "24.11.5".into(), ..Meta::default() };
    let text = document.finish(&meta, Syntax::Json);
    let value: serde_json::Value = serde_json::from_str(&text).unwrap();

    for (pointer, expected) in [
        ("/jobs/0/job_id", "70665"),
        ("/jobs/0/state/current", "[\"FAILED\"]"),
        ("/jobs/0/array/job_id", "70661"),
        ("/jobs/0/array/task_id/number", "2"),
        ("/jobs/0/exit_code/status", "[\"ERROR\"]"),
        ("/jobs/0/exit_code/return_code", "{\"infinite\":false,\"number\":1,\"set\":true}"),
        ("/jobs/0/steps/0/step/id", "\"70665.batch\""),
        ("/jobs/0/steps/0/nodes/list", "[\"n1\"]"),
        ("/jobs/0/time/limit/number", "10"),
        ("/jobs/0/required/memory_per_cpu/number", "200"),
        ("/jobs/0/stdout_expanded", "\"/w/slurm-70661_2.out\""),
        ("/jobs/0/tres/allocated/1", "{\"count\":200,\"id\":2,\"name\":\"\",\"type\":\"mem\"}"),
        ("/jobs/1/state/current", "[\"CANCELLED\"]"),
        ("/jobs/1/exit_code/status", "[\"SUCCESS\"]"),
        ("/jobs/1/steps/0/exit_code/signal/name", "\"TERM\""),
        ("/jobs/1/kill_request_user", "\"7001\""),
        ("/jobs/2/array/task", "\"1-3\""),
        ("/jobs/2/nodes", "\"None assigned\""),
        ("/jobs/2/steps", "[]"),
        ("/meta/slurm/version/minor", "\"11\""),
    ] {
        assert_eq!(value.pointer(pointer).map(ToString::to_string).as_deref(), Some(expected), "{pointer}");
    }
}

#[test]
fn a_batch_step_that_never_ran_is_not_completed() {
    // Each row has the job's state and reason, when its script was launched, and the state of its batch step.
    let rows = [
        (JobState::Failed, Reason::LaunchFailure, None, "FAILED"),
        (JobState::Failed, Reason::LaunchFailure, Some(at(1)), "FAILED"),
        (JobState::Cancelled, Reason::None, None, "CANCELLED"),
        (JobState::Cancelled, Reason::None, Some(at(1)), "COMPLETED"),
        (JobState::Completed, Reason::None, None, "COMPLETED"),
    ];
    for (state, reason, launched, expected) in rows {
        let mut record = ended_job(13, state, exit_code(0));
        let job = record.view.job.make_mut();
        job.reason = reason;
        job.run.as_mut().unwrap().launched = launched;
        let lines = sacct("-n -P -o JobID,State", &[record]).unwrap();
        assert!(lines.ends_with(&format!("13.batch|{expected}\n")), "{state:?} {launched:?}: {lines}");
    }
}

fn seff_report(id: &str, records: &[AttemptRecord]) -> Option<String> {
    let shown = FormatContext { cluster: "campus", ..format_context_at(NOW_S) };
    seff::report(&jobid::parse_one(id).unwrap(), records, &shown)
}

#[test]
fn seff_compares_what_a_job_used_with_what_it_had() {
    let mut record = job_with_step();
    let job = record.view.job.make_mut();
    job.ended = Some(at(101));
    job.spec.make_mut().memory = MemoryRequest::PerCpu(MemoryMib(200));
    record.steps[0].usage =
        Usage { max_rss_kib: 50 << 10, user_ms: 140_000, system_ms: 9_900, gpu: None, energy_j: None };
    let expected = "Job ID: 70658\nCluster: campus\nUser/Group: alice/alice\nState: COMPLETED (exit code 0)\nNodes: 1\n\
        Cores per node: 2\nCPU Utilized: 00:02:30\nCPU Efficiency: 75.00% of 00:03:20 core-walltime\n\
        Job Wall-clock time: 00:01:40\nMemory Utilized: 100.00 MB (estimated maximum)\n\
        Memory Efficiency: 25.00% of 400.00 MB (200.00 MB/core)\n";
    assert_eq!(seff_report("70658", &[record]).unwrap(), expected);
}

#[test]
fn seff_adds_up_the_tasks_and_the_gpus_of_all_nodes() {
    assert!(seff_report("70658", &[measured_job()]).unwrap().contains("Memory Utilized: 4.00 MB (estimated maximum)"));

    let part = |percent, mib| {
        let gpu = Some(GpuUsage { percent: Some(percent), memory: MemoryMib(mib) });
        PartState::Ended(PartEnd { usage: Usage { gpu, ..Usage::default() }, ..PartEnd::default() })
    };
    let rows = [
        (part(30, 1024), "GPUs: 2\nGPU Efficiency: 60.00% of 00:03:20 GPU-walltime\nGPU Memory Utilized: 3.00 GB\n"),
        (PartState::Lost, "90.00% of 00:01:40 GPU-walltime\nGPU Memory Utilized: 2.00 GB\nWARNING: The GPU figures"),
    ];
    for (second, expected) in rows {
        let mut record = running_job();
        let job = record.view.job.make_mut();
        job.state = JobState::Completed;
        job.ended = Some(at(101));
        job.run.as_mut().unwrap().parts = vec![part(90, 2048), second];
        let report = seff_report("70657", &[record]).unwrap();
        assert!(report.contains(expected), "{report}");
    }
    assert!(seff_report("70657", &[running_job()]).unwrap().contains("GPU Efficiency: known when the job ends"));
}

#[test]
fn seff_covers_all_attempts_of_a_job() {
    let attempts = [(JobState::Preempted, 50), (JobState::Completed, 20)].map(|(state, mib)| {
        let mut record = job_with_step();
        let job = record.view.job.make_mut();
        job.state = state;
        job.ended = Some(at(101));
        record.steps[0].usage =
            Usage { max_rss_kib: mib << 10, user_ms: 140_000, system_ms: 9_900, gpu: None, energy_j: None };
        record
    });
    let report = seff_report("70658", &attempts).unwrap();
    let parts = ["State: COMPLETED", "75.00% of 00:06:40", "time: 00:03:20", "Utilized: 100.00 MB", "all 2 attempts"];
    assert!(parts.iter().all(|part| report.contains(part)), "{report}");
}

#[test]
fn seff_finds_one_job_and_says_when_its_figures_are_incomplete() {
    let mut task = ended_job(8, JobState::Failed, exit_code(3));
    task.view.job.make_mut().array = Some(ArrayRole::Task { array: JobId(7), task: 1 });
    let waiting = job_record(7, |job, _| job.array = Some(ArrayRole::Waiting { tasks: (2..=4).collect() }));
    let mut moved = ended_job(9, JobState::Cancelled, exit_signal(15));
    moved.view.job.make_mut().run.as_mut().unwrap().resumed_s = Some(3600);
    let mut running = running_job();
    running.view.job.make_mut().spec.make_mut().memory = MemoryRequest::PerNode(MemoryMib(200));
    let records = [task, waiting, moved, running, job_with_step()];
    let rows: [(&str, &[&str]); 7] = [
        ("7_1", &["Job ID: 8\nArray Job ID: 7_1\n", "State: FAILED (exit code 3)\nCores: 1\n"]),
        ("8", &["Array Job ID: 7_1\n"]),
        ("7_3", &["Array Job ID: 7_3\n", "State: PENDING\nCores: 1\nEfficiency not available for jobs in the PENDING"]),
        ("7", &["Array Job ID: 7_[2-4]\n"]),
        ("9", &["State: CANCELLED (exit code 0)\n", "The 01:00:00 before it are not counted.\n"]),
        ("70657", &["State: RUNNING\nNodes: 2\nCores per node: 1\n", "(200.00 MB/node)\n", "WARNING: Efficiency"]),
        ("70658", &["Memory Utilized: 8.00 MB\n"]),
    ];
    for (id, parts) in rows {
        let report = seff_report(id, &records).unwrap();
        assert!(parts.iter().all(|part| report.contains(part)), "{id}: {report}");
    }
    for unknown in ["7_5", "6"] {
        assert_eq!(seff_report(unknown, &records), None);
    }
}
