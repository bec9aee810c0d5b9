//! Tests the output of `squeue`, `sinfo` and `scontrol show`. The expected texts are those that Slurm 24.11 printed for
//! similar jobs and nodes. Spaces at the ends of their lines are part of them.

use std::{collections::BTreeSet, ops::RangeInclusive};

use gpun_compat::{
    format::{CommandOutput, FormatContext},
    scontrol::{
        job::{self, Detail},
        node, partition,
    },
    sinfo::{self, report::Cluster},
    squeue::{self, report::Caller},
};
use gpun_core::{
    IndexSet, JobId, MemoryMib, NodeId, Shared, TimeLimit, TimeMs,
    job::{ArrayRole, ArrayShape, GresAlloc, Hold, Job, JobState, NodeAlloc, Owner, Reason},
    node::{GresInventory, Inventory, Liveness, NodeMark},
    partition::{Partition, PartitionState},
    run::Run,
    spec::{GresRequest, JobSpec, MemoryRequest},
    view::{JobView, NodeView, PartitionView, PriorityView},
};

use crate::common::{format_context_at, idle_node, idle_node_view, job_view, option_context, strings};

/// 2026-12-01T05:35:39Z.
const SUBMITTED_S: u64 = 1_796_103_339;

/// A user, whose group has the same name and number.
#[derive(Clone, Copy)]
struct User {
    name: &'static str,
    uid: u32,
}

const ROOT: User = User { name: "root", uid: 0 };
const ALICE: User = User { name: "alice", uid: 7001 };
const BOB: User = User { name: "bob", uid: 7002 };

fn at(offset_s: u64) -> TimeMs {
    TimeMs((SUBMITTED_S + offset_s) * 1000)
}

fn user_name(uid: u32) -> Option<String> {
    let user = [ROOT, ALICE, BOB].into_iter().find(|user| user.uid == uid)?;
    Some(user.name.to_owned())
}

/// Returns the context for output four seconds after the jobs were submitted.
fn format_context() -> FormatContext<'static> {
    FormatContext { user_name: &user_name, ..format_context_at((SUBMITTED_S + 4) as i64) }
}

/// Returns a job that is pending unless `change` says otherwise.
fn sample_job(id: u32, user: User, change: impl FnOnce(&mut Job, &mut JobSpec)) -> Job {
    let owner = Owner {
        uid: user.uid,
        gid: user.uid,
        user: user.name.to_owned(),
        group: user.name.to_owned(),
        ..Owner::default()
    };
    let mut spec = JobSpec {
        account: Some("physics".to_owned()),
        work_dir: "/tmp".to_owned(),
        submit_host: Some("localhost".to_owned()),
        submit_sid: Some(6772),
        ..JobSpec::default()
    };
    let mut job = Job {
        id: JobId(id),
        spec: Shared::new(JobSpec::default()),
        owner: Shared::new(owner),
        submitted: at(0),
        eligible: Some(at(0)),
        priority: 3080,
        time_limit: TimeLimit::Seconds(600),
        ..gpun_core::testing::job()
    };
    change(&mut job, &mut spec);
    job.spec = Shared::new(spec);
    job
}

fn view(job: Job, nodes: &[&str], reason: Reason) -> JobView {
    JobView { reason, last_evaluated: Some(at(0)), ..job_view(job, strings(nodes)) }
}

/// Returns the allocation of the CPU with this number.
fn alloc(node: u32, cpu: u32, gres: Vec<GresAlloc>) -> NodeAlloc {
    NodeAlloc { node: NodeId(node), cpus: [cpu].into_iter().collect(), memory: MemoryMib(200), tasks: 1, gres }
}

/// Returns the allocation of a node's first GPU.
fn first_a100() -> Vec<GresAlloc> {
    vec![GresAlloc { name: "gpu".to_owned(), kind: Some("a100".to_owned()), indexes: [0].into_iter().collect() }]
}

fn launched_run(allocs: Vec<NodeAlloc>, offset_s: u64) -> Run {
    Run { launched: Some(at(offset_s)), ..Run::new("debug".to_owned(), allocs, at(offset_s)) }
}

/// Returns a running job on two nodes, the waiting tasks of an array, its one running task, and a held job of Bob's.
fn sample_queue() -> Vec<JobView> {
    let shape = ArrayShape { count: 4, min: 0, max: 3, step: 1, max_running: Some(1) };
    let run1 = sample_job(70_539, ALICE, |job, spec| {
        spec.name = "run1".to_owned();
        spec.ntasks = Some(2);
        spec.nodes_min = Some(2);
        spec.nodes_max = Some(2);
        spec.gres = vec![GresRequest { name: "gpu".to_owned(), kind: None, count: 1, bare: false }];
        spec.features = vec!["a100".to_owned()];
        job.state = JobState::Running;
        job.time_limit = TimeLimit::Seconds(1200);
        job.priority = 3160;
        job.run = Some(launched_run(vec![alloc(1, 4, first_a100()), alloc(2, 4, first_a100())], 0));
    });
    let waiting = sample_job(70_540, ALICE, |job, spec| {
        spec.name = "arr".to_owned();
        job.array = Some(ArrayRole::Waiting { tasks: [1, 2, 3].into_iter().collect() });
        job.array_shape = Some(shape);
    });
    let task = sample_job(70_542, ALICE, |job, spec| {
        spec.name = "arr".to_owned();
        job.array = Some(ArrayRole::Task { array: JobId(70_540), task: 0 });
        job.array_shape = Some(shape);
        job.state = JobState::Running;
        job.run = Some(launched_run(vec![alloc(5, 0, Vec::new())], 0));
    });
    let held = sample_job(70_541, BOB, |job, spec| {
        spec.name = "held".to_owned();
        spec.account = Some("chem".to_owned());
        spec.nodes_min = Some(2);
        spec.nodes_max = Some(3);
        spec.ntasks = Some(4);
        spec.cpus_per_task = Some(2);
        spec.memory = MemoryRequest::PerNode(MemoryMib(2048));
        spec.begin = Some(at(3600));
        spec.features = vec!["cpu".to_owned()];
        spec.node_list = vec!["n5".to_owned()];
        spec.exclude = vec!["n6".to_owned()];
        job.hold = Hold::User;
        job.priority = 0;
        job.eligible = None;
    });
    vec![
        view(run1, &["n1", "n2"], Reason::None),
        view(waiting, &[], Reason::ArrayTaskLimit),
        view(task, &["n5"], Reason::None),
        view(held, &[], Reason::HeldUser),
    ]
}

/// Runs `squeue` as Alice. A user that the arguments name is taken to be Bob.
fn run_squeue(args: &[&str], views: &[JobView], context: &FormatContext<'_>) -> CommandOutput {
    let options = squeue::options::parse(&strings(args), &|_| None, &option_context(0)).unwrap();
    squeue::report::report(views, &options, Caller { uid: ALICE.uid, users: &[BOB.uid] }, context)
}

#[test]
fn a_pending_job_has_a_line_for_each_partition_on_request() {
    let job = sample_job(7, ALICE, |job, _| job.priority = 900);
    let pending = JobView { partitions: strings(&["long", "debug"]), ..view(job, &[], Reason::Priority) };
    let in_long = PriorityView { job: JobId(7), partition: "long".into(), priority: 100, ..PriorityView::default() };
    let rows: [(&[&str], &str); 3] = [
        (&["-h", "-o%P %Q"], "long,debug 900\n"),
        (&["-hP", "-o%P %Q"], "debug 900\nlong 100\n"),
        (&["-hP", "-plong", "-o%P %Q"], "long 100\n"),
    ];
    for (args, expected) in rows {
        let options = squeue::options::parse(&strings(args), &|_| None, &option_context(0)).unwrap();
        let mut listing = squeue::report::Listing::new(&options, Caller { uid: ALICE.uid, users: &[] });
        listing.set_priorities(vec![in_long.clone()]);
        listing.add(&pending, &format_context());
        assert_eq!(listing.finish(&format_context()).stdout, expected, "{args:?}");
    }
}

#[test]
fn squeue_prints_its_default_columns() {
    let report = run_squeue(&[], &sample_queue(), &format_context());
    assert_eq!(
        report.stdout,
        "             JOBID PARTITION     NAME     USER ST       TIME  NODES NODELIST(REASON)
     70540_[1-3%1]     debug      arr    alice PD       0:00      1 (JobArrayTaskLimit)
             70541     debug     held      bob PD       0:00      2 (JobHeldUser)
             70539     debug     run1    alice  R       0:04      2 n[1-2]
           70540_0     debug      arr    alice  R       0:04      1 n5
"
    );
}

#[test]
fn squeue_prints_what_is_asked_for() {
    for (line, expected) in [
        (
            &["-l", "-j", "70539"][..],
            "Tue Dec 01 05:35:43 2026
             JOBID PARTITION     NAME     USER    STATE       TIME TIME_LIMI  NODES NODELIST(REASON)
             70539     debug     run1    alice  RUNNING       0:04     20:00      2 n[1-2]
",
        ),
        (
            &["-h", "-r", "-n", "arr"],
            "           70540_1     debug      arr    alice PD       0:00      1 (JobArrayTaskLimit)
           70540_2     debug      arr    alice PD       0:00      1 (JobArrayTaskLimit)
           70540_3     debug      arr    alice PD       0:00      1 (JobArrayTaskLimit)
           70540_0     debug      arr    alice  R       0:04      1 n5
",
        ),
        (&["-h", "-S", "-i", "-o", "%i"], "70541\n70540_[1-3%1]\n70540_0\n70539\n"),
        (&["-h", "-S", "i", "-o", "%i"], "70539\n70540_0\n70540_[1-3%1]\n70541\n"),
        (&["-h", "-j", "70540_2,70540_0", "-o", "%i %t"], "70540_2 PD\n70540_0 R\n"),
        (&["-h", "-j", "70542", "-o", "%i|%A|%F|%K"], "70540_0|70542|70540|0\n"),
        (&["-h", "--me", "-t", "R", "-o", "%i"], "70539\n70540_0\n"),
        (&["-h", "-u", "bob", "-o", "%i"], "70541\n"),
        (&["-h", "-A", "chem", "-o", "%i"], "70541\n"),
        (&["-h", "-w", "n1", "-o", "%i"], "70539\n"),
        (&["-h", "-p", "nope"], ""),
        (&["-h", "-t", "CD"], ""),
        (&["-h", "--only-job-state", "-j", "70539"], "             70539  R\n"),
        (
            &["-o", "[%.5i][%12i][%.12j][%3u]", "-j", "70539"],
            "[JOBID][JOBID       ][        NAME][USE]\n[70539][70539       ][        run1][ali]\n",
        ),
        (&["-O", "jobid:8,name", "-j", "70539"], "JOBID   NAME                \n70539   run1                \n"),
        (&["-h", "-O", "Account:\u{1f},JobID:\u{1f}", "-j", "70539"], "physics\u{1f}70539\u{1f}\n"),
        (&["-h", "--format=%k,%A", "-j", "70539"], "(null),70539\n"),
    ] {
        let report = run_squeue(line, &sample_queue(), &format_context());
        assert_eq!((report.stdout.as_str(), report.stderr.as_str()), (expected, ""), "{line:?}");
    }
}

/// Checks each letter of `-o`. The expected text has `~` for a line end, and lists the header and the jobs run1, arr_0,
/// arr_[1-3] and held.
#[test]
fn squeue_letters() {
    for (letter, expected) in [
        ('a', "ACCOUNT~physics~physics~physics~chem~"),
        ('A', "JOBID~70539~70542~70540~70541~"),
        ('b', "TRES_PER_NODE~gres/gpu:1~N/A~N/A~N/A~"),
        ('B', "EXEC_HOST~n1~n5~n/a~n/a~"),
        ('c', "MIN_CPUS~1~1~1~2~"),
        ('C', "CPUS~2~1~1~8~"),
        ('d', "MIN_TMP_DISK~0~0~0~0~"),
        ('D', "NODES~2~1~1~2~"),
        ('e', "END_TIME~2026-12-01T05:55:39~2026-12-01T05:45:39~N/A~2026-12-01T06:45:39~"),
        ('E', "DEPENDENCY~(null)~(null)~(null)~(null)~"),
        ('f', "FEATURES~a100~(null)~(null)~cpu~"),
        ('F', "ARRAY_JOB_ID~70539~70540~70540~70541~"),
        ('g', "GROUP~alice~alice~alice~bob~"),
        ('G', "GROUP~7001~7001~7001~7002~"),
        ('h', "OVER_SUBSCRIBE~OK~OK~OK~OK~"),
        ('H', "SOCKETS_PER_NODE~*~*~*~*~"),
        ('i', "JOBID~70539~70540_0~70540_[1-3%1]~70541~"),
        ('I', "CORES_PER_SOCKET~*~*~*~*~"),
        ('j', "NAME~run1~arr~arr~held~"),
        ('J', "THREADS_PER_CORE~*~*~*~*~"),
        ('k', "COMMENT~(null)~(null)~(null)~(null)~"),
        ('K', "ARRAY_TASK_ID~N/A~0~1-3%1~N/A~"),
        ('l', "TIME_LIMIT~20:00~10:00~10:00~10:00~"),
        ('L', "TIME_LEFT~19:56~9:56~10:00~10:00~"),
        ('m', "MIN_MEMORY~200M~200M~200M~2G~"),
        ('M', "TIME~0:04~0:04~0:00~0:00~"),
        ('n', "REQ_NODES~~~~n5~"),
        ('N', "NODELIST~n[1-2]~n5~~~"),
        ('o', "COMMAND~(null)~(null)~(null)~(null)~"),
        ('O', "CONTIGUOUS~0~0~0~0~"),
        ('p', "PRIORITY~0.00000073574483~0.00000071711838~0.00000071711838~0.00000000000000~"),
        ('P', "PARTITION~debug~debug~debug~debug~"),
        ('q', "QOS~normal~normal~normal~normal~"),
        ('Q', "PRIORITY~3160~3080~3080~0~"),
        ('r', "REASON~None~None~JobArrayTaskLimit~JobHeldUser~"),
        ('R', "NODELIST(REASON)~n[1-2]~n5~(JobArrayTaskLimit)~(JobHeldUser)~"),
        ('s', "%s~%s~%s~%s~%s~"),
        ('S', "START_TIME~2026-12-01T05:35:39~2026-12-01T05:35:39~N/A~2026-12-01T06:35:39~"),
        ('t', "ST~R~R~PD~PD~"),
        ('T', "STATE~RUNNING~RUNNING~PENDING~PENDING~"),
        ('u', "USER~alice~alice~alice~bob~"),
        ('U', "UID~7001~7001~7001~7002~"),
        ('v', "RESERVATION~(null)~(null)~(null)~(null)~"),
        ('V', "SUBMIT_TIME~2026-12-01T05:35:39~2026-12-01T05:35:39~2026-12-01T05:35:39~2026-12-01T05:35:39~"),
        ('w', "WCKEY~(null)~(null)~(null)~(null)~"),
        ('W', "LICENSES~(null)~(null)~(null)~(null)~"),
        ('x', "EXC_NODES~~~~n6~"),
        ('X', "CORE_SPEC~N/A~N/A~N/A~N/A~"),
        ('y', "NICE~0~0~0~0~"),
        ('Y', "SCHEDNODES~(null)~(null)~(null)~(null)~"),
        ('z', "S:C:T~*:*:*~*:*:*~*:*:*~*:*:*~"),
        ('Z', "WORK_DIR~/tmp~/tmp~/tmp~/tmp~"),
    ] {
        let report = run_squeue(
            &["-a", "-t", "all", "-S", "i", "-o", &format!("%{letter}")],
            &sample_queue(),
            &format_context(),
        );
        assert_eq!(report.stdout.replace('\n', "~"), expected, "%{letter}");
    }
}

/// Checks the field names of `-O`. The expected texts are written as in `squeue_letters`.
#[test]
fn squeue_names() {
    for (name, expected) in [
        ("AllocSID", "ALLOC_SID~6772~6772~6772~6772~"),
        ("ArrayTaskId", "ARRAY_TASK_ID~N/A~0~1-3%1~N/A~"),
        ("BatchFlag", "BATCH_FLAG~1~1~1~1~"),
        ("Cluster", "CLUSTER~ref~ref~ref~ref~"),
        ("cpus-per-task", "CPUS_PER_TASK~1~1~1~2~"),
        ("Deadline", "DEADLINE~N/A~N/A~N/A~N/A~"),
        ("DerivedEC", "DERIVED_EC~0:0~0:0~0:0~0:0~"),
        ("EligibleTime", "ELIGIBLE_TIME~2026-12-01T05:35:39~2026-12-01T05:35:39~N/A~2026-12-01T06:35:39~"),
        ("exit_code", "EXIT_CODE~0:0~0:0~0:0~0:0~"),
        ("JobArrayId", "JOBID~70539~70540_0~70540_[1-3%1]~70541~"),
        ("MaxCPUs", "MAX_CPUS~2~1~1~8~"),
        ("MaxNodes", "MAX_NODES~2~1~1~3~"),
        ("MinTime", "TIME_MIN~0:00~0:00~0:00~0:00~"),
        ("NTPerNode", "NTASKS_PER_NODE~0~0~0~0~"),
        ("NumTasks", "TASKS~2~1~1~4~"),
        ("PriorityLong", "PRIORITY~3160~3080~3080~0~"),
        ("Requeue", "REQUEUE~1~1~1~1~"),
        ("RestartCnt", "RESTART_COUNT~0~0~0~0~"),
        ("SCT", "S:C:T~*:*:*~*:*:*~*:*:*~*:*:*~"),
        ("StdIn", "STDIN~/dev/null~/dev/null~/dev/null~/dev/null~"),
        ("StdErr", "STDERR~(null)~(null)~(null)~(null)~"),
        (
            "tres-alloc",
            "TRES_ALLOC~cpu=2,mem=400M,node=2,billing=2,gres/gpu=2~cpu=1,mem=200M,node=1,billing=1~cpu=1,mem=200M,node=1,billing=1~cpu=8,mem=4G,node=2,billing=8~",
        ),
        ("tres-per-node", "TRES_PER_NODE~gres/gpu:1~N/A~N/A~N/A~"),
        ("tres-per-task", "TRES_PER_TASK~N/A~N/A~N/A~cpu=2~"),
        ("WCKey", "WCKEY~(null)~(null)~(null)~(null)~"),
    ] {
        let report =
            run_squeue(&["-a", "-t", "all", "-S", "i", "-O", &format!("{name}:")], &sample_queue(), &format_context());
        assert_eq!(report.stdout.replace('\n', "~"), expected, "{name}");
    }
}

#[test]
fn squeue_says_what_it_does_not_know() {
    for (line, stderr, status) in [
        (&["-o", "%s"][..], "squeue: error: Invalid job format specification: s\n", 0),
        (&["-O", "foo"], "squeue: error: Invalid job format specification: foo\n", 0),
        (&["-S", "foo"], "squeue: error: Invalid sort specification: o\n", 1),
    ] {
        let report = run_squeue(line, &sample_queue(), &format_context());
        assert_eq!((report.stderr.as_str(), report.status), (stderr, status), "{line:?}");
    }
}

#[test]
fn long_arrays_are_cut() {
    let tasks: IndexSet = (0..=100).map(|index| index * 3).chain([500]).collect();
    let long = sample_job(70_334, ALICE, |job, _| {
        job.array = Some(ArrayRole::Waiting { tasks });
        job.array_shape = Some(ArrayShape { count: 102, min: 0, max: 500, step: 1, max_running: Some(7) });
    });
    let views = [view(long, &[], Reason::Resources)];
    let report = run_squeue(&["-h", "-o", "%i %K"], &views, &format_context());
    assert_eq!(
        report.stdout,
        "70334_[0,3,6,9,12,15,18,21,24,2 0,3,6,9,12,15,18,21,24,27,30,33,36,39,42,45,48,51,54,57,60,6...%7\n"
    );

    // `SLURM_BITSTR_LEN` sets another length.
    let limited = FormatContext { bitstr_len: Some("10".to_owned()), ..format_context() };
    assert_eq!(run_squeue(&["-h", "-o", "%i"], &views, &limited).stdout, "70334_[0,3,6,...%7]\n");
}

#[test]
fn a_job_is_shown_as_a_block() {
    let block = job::show(&sample_queue()[0], Detail { details: true, one_line: false }, &format_context());
    assert_eq!(
        block,
        "JobId=70539 JobName=run1
   UserId=alice(7001) GroupId=alice(7001) MCS_label=N/A
   Priority=3160 Nice=0 Account=physics QOS=normal
   JobState=RUNNING Reason=None Dependency=(null)
   Requeue=1 Restarts=0 BatchFlag=1 Reboot=0 ExitCode=0:0
   DerivedExitCode=0:0
   RunTime=00:00:04 TimeLimit=00:20:00 TimeMin=N/A
   SubmitTime=2026-12-01T05:35:39 EligibleTime=2026-12-01T05:35:39
   AccrueTime=2026-12-01T05:35:39
   StartTime=2026-12-01T05:35:39 EndTime=2026-12-01T05:55:39 Deadline=N/A
   PreemptEligibleTime=2026-12-01T05:35:39 PreemptTime=None
   SuspendTime=None SecsPreSuspend=0 LastSchedEval=2026-12-01T05:35:39 Scheduler=Main
   Partition=debug AllocNode:Sid=localhost:6772
   ReqNodeList=(null) ExcNodeList=(null)
   NodeList=n[1-2]
   BatchHost=n1
   NumNodes=2 NumCPUs=2 NumTasks=2 CPUs/Task=1 ReqB:S:C:T=0:0:*:*
   ReqTRES=cpu=2,mem=400M,node=2,billing=2,gres/gpu=2
   AllocTRES=cpu=2,mem=400M,node=2,billing=2,gres/gpu=2
   Socks/Node=* NtasksPerN:B:S:C=0:0:*:* CoreSpec=*
   JOB_GRES=gpu:a100:2
     Nodes=n[1-2] CPU_IDs=4 Mem=200 GRES=gpu:a100:1(IDX:0)
   MinCPUsNode=1 MinMemoryCPU=200M MinTmpDiskNode=0
   Features=a100 DelayBoot=00:00:00
   OverSubscribe=OK Contiguous=0 Licenses=(null) Network=(null)
   Command=(null)
   WorkDir=/tmp
   StdErr=/tmp/slurm-70539.out
   StdIn=/dev/null
   StdOut=/tmp/slurm-70539.out
   TresPerNode=gres/gpu:1
   

"
    );
}

#[test]
fn a_waiting_job_and_one_line() {
    let held = sample_job(70_373, ALICE, |job, spec| {
        spec.name = "hold1".to_owned();
        spec.hold = true;
        spec.comment = Some("cc".to_owned());
        job.hold = Hold::User;
        job.priority = 0;
        job.eligible = None;
        job.time_limit = TimeLimit::Seconds(1800);
    });
    let held = view(held, &[], Reason::HeldUser);
    let block = job::show(&held, Detail::default(), &format_context());
    let expected = "JobId=70373 JobName=hold1
   UserId=alice(7001) GroupId=alice(7001) MCS_label=N/A
   Priority=0 Nice=0 Account=physics QOS=normal
   JobState=PENDING Reason=JobHeldUser Dependency=(null)
   Requeue=1 Restarts=0 BatchFlag=1 Reboot=0 ExitCode=0:0
   RunTime=00:00:00 TimeLimit=00:30:00 TimeMin=N/A
   SubmitTime=2026-12-01T05:35:39 EligibleTime=Unknown
   AccrueTime=Unknown
   StartTime=Unknown EndTime=Unknown Deadline=N/A
   SuspendTime=None SecsPreSuspend=0 LastSchedEval=2026-12-01T05:35:39 Scheduler=Main
   Partition=debug AllocNode:Sid=localhost:6772
   ReqNodeList=(null) ExcNodeList=(null)
   NodeList=
   NumNodes=1-1 NumCPUs=1 NumTasks=1 CPUs/Task=1 ReqB:S:C:T=0:0:*:*
   ReqTRES=cpu=1,mem=200M,node=1,billing=1
   AllocTRES=(null)
   Socks/Node=* NtasksPerN:B:S:C=0:0:*:* CoreSpec=*
   MinCPUsNode=1 MinMemoryCPU=200M MinTmpDiskNode=0
   Features=(null) DelayBoot=00:00:00
   OverSubscribe=OK Contiguous=0 Licenses=(null) Network=(null)
   Command=(null)
   WorkDir=/tmp
   Comment=cc 
   StdErr=/tmp/slurm-70373.out
   StdIn=/dev/null
   StdOut=/tmp/slurm-70373.out
   

";
    assert_eq!(block, expected);

    let line = job::show(&held, Detail { one_line: true, details: false }, &format_context());
    assert!(line.starts_with("JobId=70373 JobName=hold1 UserId=alice(7001) GroupId"), "{line}");
    assert!(
        line.ends_with("Comment=cc  StdErr=/tmp/slurm-70373.out StdIn=/dev/null StdOut=/tmp/slurm-70373.out \n"),
        "{line}"
    );
}

fn show_job(view: &JobView) -> String {
    job::show(view, Detail::default(), &format_context())
}

#[test]
fn arrays_and_ended_jobs_in_blocks() {
    let views = sample_queue();
    let waiting = show_job(&views[1]);
    assert!(
        waiting.starts_with("JobId=70540 ArrayJobId=70540 ArrayTaskId=1-3%1 ArrayTaskThrottle=1 JobName=arr\n"),
        "{waiting}"
    );
    assert!(waiting.contains("StdOut=/tmp/slurm-70540_4294967294.out\n"), "{waiting}");

    let named = job::show_tasks(&views[1], &[2].into_iter().collect(), Detail::default(), &format_context());
    assert!(named.starts_with("JobId=70540 ArrayJobId=70540 ArrayTaskId=2 ArrayTaskThrottle=1 "), "{named}");
    assert!(named.contains("StdOut=/tmp/slurm-70540_2.out\n"), "{named}");

    let task = show_job(&views[2]);
    assert!(task.starts_with("JobId=70542 ArrayJobId=70540 ArrayTaskId=0 ArrayTaskThrottle=1 JobName=arr\n"), "{task}");
    assert!(task.contains("StdOut=/tmp/slurm-70540_0.out\n"), "{task}");

    let cancelled = sample_job(70_381, ALICE, |job, _| {
        job.state = JobState::Cancelled;
        job.eligible = None;
        job.ended = Some(at(3));
    });
    let cancelled = show_job(&view(cancelled, &[], Reason::HeldUser));
    for line in [
        "JobState=CANCELLED Reason=JobHeldUser",
        "StartTime=2026-12-01T05:35:42 EndTime=2026-12-01T05:35:42 Deadline=N/A",
        "NumNodes=1 NumCPUs=1 NumTasks=N/A CPUs/Task=1",
        "NodeList=\n   NumNodes",
        "AllocTRES=(null)",
    ] {
        assert!(cancelled.contains(line), "{line} in {cancelled}");
    }
}

/// Returns the view of the idle node `n<id>` with 8 CPUs. `gpus` is the kind and the number of its GPUs.
fn sample_node(id: u32, gpus: Option<(&str, u32)>, features: &[&str], weight: u32) -> NodeView {
    let gres = gpus.map(|(kind, count)| GresInventory {
        name: "gpu".to_owned(),
        kind: Some(kind.to_owned()),
        count,
        files: Vec::new(),
    });
    let inventory = Inventory {
        cpus: 8,
        boards: 1,
        sockets: 2,
        cores_per_socket: 4,
        threads_per_core: 1,
        memory: MemoryMib(16_000),
        tmp_disk: MemoryMib(10_000),
        gres: gres.into_iter().collect(),
        features: strings(features),
        weight,
        address: "localhost".to_owned(),
        host_name: "localhost".to_owned(),
        os: "Linux 6.18.44 #1 SMP".to_owned(),
        arch: "x86_64".to_owned(),
        version: "24.11.5".to_owned(),
        boot_time: at(0),
        daemon_start: at(0),
        stated: true,
        has_depot: false,
        seals: false,
        apart: false,
        terms: None,
        taken_back: None,
        processor: Vec::new(),
        gpu_problem: None,
        gpus: Vec::new(),
        lab: None,
        fetches_ahead: false,
        cpu_layout: None,
        runs_projects: false,
        saves_trainings: false,
        resumes_trainings: false,
        saves_max: None,
        expects_jobs: false,
        fetches_saves: false,
        disks: None,
        processor_name: String::new(),
        cpuid: Vec::new(),
        data_bytes_max: None,
        boot: None,
    };
    NodeView {
        partitions: strings(&["debug", "long", "held"]),
        last_contact: Some(at(4)),
        load_hundredths: Some(443),
        memory_unused: Some(MemoryMib(13_898)),
        ..idle_node_view(idle_node(id, &format!("n{id}"), inventory, at(0)))
    }
}

/// Returns seven nodes: n1 to n3 are partly used, n4 is drained, n5 is full, n6 is idle, and n7 does not respond.
fn sample_nodes() -> Vec<NodeView> {
    let mut nodes = vec![
        sample_node(1, Some(("a100", 4)), &["a100", "gpu", "ib"], 20),
        sample_node(2, Some(("a100", 4)), &["a100", "gpu", "ib"], 20),
        sample_node(3, Some(("v100", 2)), &["v100", "gpu"], 15),
        sample_node(4, Some(("v100", 2)), &["v100", "gpu"], 15),
        sample_node(5, None, &["cpu", "avx512"], 10),
        sample_node(6, None, &["cpu", "avx512"], 10),
        sample_node(7, None, &["cpu"], 10),
    ];
    for view in &mut nodes[..3] {
        view.cpus_taken = 1;
        view.memory_taken = MemoryMib(200);
    }
    nodes[0].gres_taken = first_a100();
    nodes[3].node.drain = Some(NodeMark { reason: "bad dimm".to_owned(), uid: 0, since: at(1) });
    nodes[4].cpus_taken = 8;
    nodes[4].memory_taken = MemoryMib(1_600);
    nodes[6].node.liveness = Liveness::Down;
    nodes[6].last_contact = None;
    nodes
}

/// Returns the view of a partition of the nodes with these numbers.
fn sample_partition(name: &str, numbers: RangeInclusive<u32>, change: impl FnOnce(&mut Partition)) -> PartitionView {
    let mut partition = Partition::all_nodes(name);
    partition.is_default = false;
    change(&mut partition);
    let nodes: Vec<String> = numbers.map(|number| format!("n{number}")).collect();
    let count = nodes.len() as u64;
    PartitionView { partition, nodes, cpus: count * 8, memory: MemoryMib(count * 16_000) }
}

fn sample_partitions() -> Vec<PartitionView> {
    vec![
        sample_partition("debug", 1..=6, |partition| {
            partition.is_default = true;
            partition.max_time = TimeLimit::Seconds(3_600);
            partition.default_time = Some(TimeLimit::Seconds(600));
            partition.priority_job_factor = Some(10);
        }),
        sample_partition("long", 1..=7, |partition| {
            partition.max_time = TimeLimit::Seconds(7 * 86_400);
            partition.default_time = Some(TimeLimit::Seconds(3_600));
        }),
        sample_partition("held", 1..=6, |partition| partition.state = PartitionState::Down),
        sample_partition("drained", 6..=6, |partition| partition.state = PartitionState::Drain),
        sample_partition("inact", 6..=6, |partition| partition.state = PartitionState::Inactive),
        sample_partition("priv", 5..=6, |partition| {
            partition.min_nodes = Some(1);
            partition.max_nodes = Some(1);
        }),
        sample_partition("rootonly", 6..=6, |partition| partition.root_only = true),
    ]
}

/// Runs `sinfo` on the sample cluster, in which waiting jobs are planned on all nodes but n7.
fn run_sinfo(args: &[&str]) -> CommandOutput {
    let options = sinfo::options::parse(&strings(args), &|_| None, &option_context(0)).unwrap();
    let planned: BTreeSet<String> = (1..=6).map(|number| format!("n{number}")).collect();
    let partitions = sample_partitions();
    let nodes = sample_nodes();
    sinfo::report::report(
        Cluster { partitions: &partitions, nodes: &nodes, planned: &planned },
        &options,
        &format_context(),
    )
}

#[test]
fn the_default_partition_keeps_its_star_in_a_narrow_column() {
    assert_eq!(run_sinfo(&["-h", "-pdebug", "-o", "%.5P|%7P|%3R"]).stdout, "debu*|debug* |deb\n");
}

#[test]
fn a_nodes_address_replaces_its_host_name() {
    let mut node = sample_node(1, None, &[], 1);
    node.node.inventory.make_mut().address = "n1.example.org".to_owned();
    let block = node::show(&node, &BTreeSet::new(), Detail::default(), &format_context());
    assert!(block.contains("NodeAddr=n1.example.org NodeHostName=n1.example.org "), "{block}");
}

#[test]
fn times_and_codes_that_a_job_does_not_have_yet() {
    let deferred = view(sample_job(1, ALICE, |job, _| job.eligible = Some(at(3600))), &[], Reason::None);
    let throttled = view(sample_job(2, ALICE, |_, _| ()), &[], Reason::ArrayTaskLimit);
    let failed_script = view(sample_job(3, ALICE, |job, _| job.exit.code = 3), &[], Reason::None);
    for (view, field, expected) in [
        (deferred, "accruetime:", "N/A\n"),
        (throttled, "eligibletime:", "N/A\n"),
        (failed_script, "derivedec:", "0:0\n"),
    ] {
        assert_eq!(run_squeue(&["-h", "-O", field], &[view], &format_context()).stdout, expected, "{field}");
    }
}

#[test]
fn sinfo_prints_its_default_columns() {
    assert_eq!(
        run_sinfo(&[]).stdout,
        "PARTITION AVAIL  TIMELIMIT  NODES  STATE NODELIST
debug*       up    1:00:00      1  drain n4
debug*       up    1:00:00      3   mix- n[1-3]
debug*       up    1:00:00      1  alloc n5
debug*       up    1:00:00      1   plnd n6
long         up 7-00:00:00      1  drain n4
long         up 7-00:00:00      3   mix- n[1-3]
long         up 7-00:00:00      1  alloc n5
long         up 7-00:00:00      1   plnd n6
long         up 7-00:00:00      1  down* n7
held       down   infinite      1  drain n4
held       down   infinite      3   mix- n[1-3]
held       down   infinite      1  alloc n5
held       down   infinite      1   plnd n6
drained   drain   infinite      1   plnd n6
inact     inact   infinite      1   plnd n6
priv         up   infinite      1  alloc n5
priv         up   infinite      1   plnd n6
rootonly     up   infinite      1   plnd n6
"
    );
}

#[test]
fn sinfo_prints_what_is_asked_for() {
    for (line, expected) in [
        (
            &["-s"][..],
            "PARTITION AVAIL  TIMELIMIT   NODES(A/I/O/T) NODELIST
debug*       up    1:00:00          4/1/1/6 n[1-6]
long         up 7-00:00:00          4/1/2/7 n[1-7]
held       down   infinite          4/1/1/6 n[1-6]
drained   drain   infinite          0/1/0/1 n6
inact     inact   infinite          0/1/0/1 n6
priv         up   infinite          1/1/0/2 n[5-6]
rootonly     up   infinite          0/1/0/1 n6
",
        ),
        (
            &["-R"],
            "REASON               USER      TIMESTAMP           NODELIST
bad dimm             root      2026-12-01T05:35:40 n4
Not responding       root      2026-12-01T05:35:39 n7
",
        ),
        (
            &["-l", "-p", "debug"],
            "Tue Dec 01 05:35:43 2026
PARTITION AVAIL  TIMELIMIT   JOB_SIZE ROOT OVERSUBS     GROUPS  NODES       STATE RESERVATION NODELIST
debug*       up    1:00:00 1-infinite   no       NO        all      1     drained             n4
debug*       up    1:00:00 1-infinite   no       NO        all      3      mixed-             n[1-3]
debug*       up    1:00:00 1-infinite   no       NO        all      1   allocated             n5
debug*       up    1:00:00 1-infinite   no       NO        all      1     planned             n6
",
        ),
        (
            &["-N", "-n", "n[1,7]"],
            "NODELIST   NODES PARTITION STATE 
n1             1    debug* mix-  
n1             1      long mix-  
n1             1      held mix-  
n7             1      long down* 
",
        ),
        (
            &["-N", "-l", "-n", "n1", "-p", "debug"],
            "Tue Dec 01 05:35:43 2026
NODELIST   NODES PARTITION       STATE CPUS    S:C:T MEMORY TMP_DISK WEIGHT AVAIL_FE REASON              
n1             1    debug*      mixed- 8       2:4:1  16000    10000     20 a100,gpu none                
",
        ),
        (&["-p", "nope"], "PARTITION AVAIL  TIMELIMIT  NODES  STATE NODELIST\n"),
        (
            &["-n", "n1"],
            "PARTITION AVAIL  TIMELIMIT  NODES  STATE NODELIST
debug*       up    1:00:00      1   mix- n1
long         up 7-00:00:00      1   mix- n1
held       down   infinite      1   mix- n1
drained   drain   infinite      0    n/a 
inact     inact   infinite      0    n/a 
priv         up   infinite      0    n/a 
rootonly     up   infinite      0    n/a 
",
        ),
        (&["-t", "down,drain", "-h", "-o", "%N"], "n[4,7]\n"),
        (
            &["-t", "drain&idle", "-h", "-p", "debug,priv"],
            "debug*       up    1:00:00      1  drain n4\npriv         up   infinite      0    n/a \n",
        ),
        (&["-h", "-o", "%D"], "7\n"),
        (&["-h", "-o", "%w"], "10+\n"),
        (&["-h", "-e", "-o", "%D %w"], "2 20\n2 15\n3 10\n"),
        (&["-h", "-o", "%F %C %A"], "4/1/2/7 11/29/16/56 4/1\n"),
        (&["-h", "-o", "%G"], "gpu:a100:4\ngpu:v100:2\n(null)\n"),
        (&["-h", "-o", "%L"], "10:00\n1:00:00\nn/a\n"),
        (&["-h", "-o", "%z %X %Y %Z %c %m %d"], "2:4:1 2 4 1 8 16000 10000\n"),
        (&["-h", "-o", "%T"], "drained\nmixed-\nallocated\nplanned\ndown*\n"),
        (
            &["-h", "-O", "nodelist:10,statecomplete:30"],
            "n4        idle+drain+planned            
n[1-3]    mixed+planned                 
n5        allocated+planned             
n6        idle+planned                  
n7        down+not_responding           
",
        ),
        (
            &["-h", "-n", "n[1-2]", "-p", "debug", "-O", "nodelist:10,gresused:30"],
            "n1        gpu:a100:1(IDX:0)             \nn2        gpu:a100:0(IDX:N/A)           \n",
        ),
        (&["-O", "nodelist:|,statelong:|", "-n", "n5,n7"], "NODELIST|STATE|\nn5|allocated|\nn7|down*|\n"),
    ] {
        let report = run_sinfo(line);
        assert_eq!((report.stdout.as_str(), report.stderr.as_str()), (expected, ""), "{line:?}");
    }

    let unknown_letter = run_sinfo(&["-o", "%q"]);
    assert_eq!(
        (unknown_letter.stdout.as_str(), unknown_letter.stderr.as_str()),
        ("%q\n%q\n", "Invalid node format specification: q\n")
    );
}

#[test]
fn nodes_and_partitions_are_shown_as_blocks() {
    let planned = BTreeSet::new();
    let nodes = sample_nodes();
    assert_eq!(
        node::show(&nodes[0], &planned, Detail::default(), &format_context()),
        "NodeName=n1 Arch=x86_64 CoresPerSocket=4 
   CPUAlloc=1 CPUEfctv=8 CPUTot=8 CPULoad=4.43
   AvailableFeatures=a100,gpu,ib
   ActiveFeatures=a100,gpu,ib
   Gres=gpu:a100:4
   NodeAddr=localhost NodeHostName=localhost Port=0 Version=24.11.5
   OS=Linux 6.18.44 #1 SMP 
   RealMemory=16000 AllocMem=200 FreeMem=13898 Sockets=2 Boards=1
   State=MIXED ThreadsPerCore=1 TmpDisk=10000 Weight=20 Owner=N/A MCS_label=N/A
   Partitions=debug,long,held 
   BootTime=2026-12-01T05:35:39 SlurmdStartTime=2026-12-01T05:35:39
   LastBusyTime=2026-12-01T05:35:39 ResumeAfterTime=None
   CfgTRES=cpu=8,mem=16000M,billing=8,gres/gpu=4
   AllocTRES=cpu=1,mem=200M,gres/gpu=1
   CurrentWatts=0 AveWatts=0
   

"
    );

    let drained = node::show(&nodes[3], &planned, Detail::default(), &format_context());
    assert!(
        drained.ends_with("   CurrentWatts=0 AveWatts=0\n   \n   Reason=bad dimm [root@2026-12-01T05:35:40]\n\n"),
        "{drained}"
    );

    let line = node::show(&nodes[0], &planned, Detail { one_line: true, details: false }, &format_context());
    assert!(line.starts_with("NodeName=n1 Arch=x86_64 CoresPerSocket=4  CPUAlloc=1 "), "{line}");
    assert!(line.ends_with(" CurrentWatts=0 AveWatts=0 \n"), "{line}");

    assert_eq!(
        partition::show(&sample_partitions()[0], &nodes, Detail::default()),
        "PartitionName=debug
   AllowGroups=ALL AllowAccounts=ALL AllowQos=ALL
   AllocNodes=ALL Default=YES QoS=N/A
   DefaultTime=00:10:00 DisableRootJobs=NO ExclusiveUser=NO ExclusiveTopo=NO GraceTime=0 Hidden=NO
   MaxNodes=UNLIMITED MaxTime=01:00:00 MinNodes=0 LLN=NO MaxCPUsPerNode=UNLIMITED MaxCPUsPerSocket=UNLIMITED
   Nodes=n[1-6]
   PriorityJobFactor=10 PriorityTier=1 RootOnly=NO ReqResv=NO OverSubscribe=NO
   OverTimeLimit=NONE PreemptMode=OFF
   State=UP TotalCPUs=48 TotalNodes=6 SelectTypeParameters=NONE
   JobDefaults=(null)
   DefMemPerNode=UNLIMITED MaxMemPerNode=UNLIMITED
   TRES=cpu=48,mem=96000M,node=6,billing=48,gres/gpu=12

"
    );
}

/// Checks no time itself, only that the listing is complete. Quadratic work would show as a very slow test.
#[test]
fn ten_thousand_jobs_are_printed_without_squares() {
    let views: Vec<JobView> =
        (1..=10_000).map(|id| view(sample_job(id, ALICE, |_, _| ()), &[], Reason::Priority)).collect();
    let report = run_squeue(&["-h"], &views, &format_context());
    assert_eq!(report.stdout.lines().count(), 10_000);
}

#[test]
fn an_active_reservation_shows_in_its_node() {
    let planned = BTreeSet::new();
    // Each row has whether the reservation is for maintenance, whether the node is drained, the node's state, and the
    // end of its block.
    for (maint, drained, state, end) in [
        (false, false, "State=IDLE+RESERVED ", "AveWatts=0\n   \n   ReservationName=fix\n\n"),
        (true, false, "State=IDLE+MAINTENANCE+RESERVED ", "AveWatts=0\n   \n   ReservationName=fix\n\n"),
        (
            true,
            true,
            "State=IDLE+DRAIN+MAINTENANCE+RESERVED ",
            "   \n   Reason=x [root@2026-12-01T05:35:40]\n   ReservationName=fix\n\n",
        ),
    ] {
        let mut view = sample_node(6, None, &["cpu"], 10);
        view.reservation = Some("fix".to_owned());
        view.maint = maint;
        if drained {
            view.node.drain = Some(NodeMark { reason: "x".to_owned(), uid: 0, since: at(1) });
        }
        let block = node::show(&view, &planned, Detail::default(), &format_context());
        assert!(block.contains(state), "{block}");
        assert!(block.ends_with(end), "{block}");
    }
}
