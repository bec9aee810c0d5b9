//! Tests how `scontrol` and `squeue` show a job's requests, dependencies, components, suspensions and requeues. The
//! expected texts are those that Slurm 24.11 printed.

use gpun_compat::{
    format::FormatContext,
    scontrol::job::{self, Detail},
    squeue::{
        options,
        report::{self, Caller},
    },
    submit::{
        lacking::{lacking, missed_deadline, missing_cuda, over_cpu_limit},
        sbatch::{Line, resolve},
    },
};
use gpun_core::{
    Attempt, Digest, JobId, MemoryMib, NodeId, Shared, TimeLimit, TimeMs,
    cuda::CudaVersion,
    depot::{PinnedImage, Undelivered},
    gpu::Gpu,
    job::{EndCause, EndOrder, HetRole, Hold, Job, JobState, NodeAlloc, Owner, Reason, Suspension},
    node::{GresInventory, Inventory},
    partition::Partition,
    run::Run,
    spec::{GresRequest, JobSpec},
    view::JobView,
};

use crate::common::{format_context_at, idle_node, job_view, option_context, strings, words};

/// 2026-12-01T05:35:39Z, when the jobs are submitted and start.
const START_S: u64 = 1_796_103_339;

fn at(offset_s: u64) -> TimeMs {
    TimeMs((START_S + offset_s) * 1000)
}

/// Returns the context for output 100 s after the start.
fn format_context() -> FormatContext<'static> {
    format_context_at((START_S + 100) as i64)
}

/// Returns the request that `sbatch` builds from these options.
fn sbatch_spec(options: &str) -> JobSpec {
    let line = Line::parse(&words(options)).unwrap();
    resolve(&line, &Default::default(), &|_| None, &option_context(0)).unwrap().submission.spec
}

fn pending_job(spec: JobSpec) -> Job {
    Job {
        id: JobId(17),
        dependency: spec.dependency.clone().map(Shared::new),
        spec: Shared::new(spec),
        owner: Shared::new(Owner { user: "alice".to_owned(), ..Owner::default() }),
        submitted: at(0),
        eligible: Some(at(0)),
        time_limit: TimeLimit::Seconds(600),
        ..gpun_core::testing::job()
    }
}

fn running_job() -> Job {
    let alloc =
        NodeAlloc { node: NodeId(5), cpus: [0].into_iter().collect(), memory: MemoryMib(200), tasks: 1, gres: vec![] };
    let run = Run { launched: Some(at(0)), ..Run::new("debug".to_owned(), vec![alloc], at(0)) };
    Job { state: JobState::Running, attempt: Attempt(1), run: Some(run), ..pending_job(JobSpec::default()) }
}

fn view(job: Job) -> JobView {
    let nodes = if job.run.is_some() { strings(&["n5"]) } else { Vec::new() };
    JobView { reason: job.reason, ..job_view(job, nodes) }
}

/// Returns the output of `scontrol show job`.
fn show_job(job: Job) -> String {
    job::show(&view(job), Detail::default(), &format_context())
}

/// Returns the output of `squeue` with these arguments.
fn squeue(views: &[JobView], args: &[&str]) -> String {
    let options = options::parse(&strings(args), &|_| None, &option_context(0)).unwrap();
    report::report(views, &options, Caller { uid: 0, users: &[] }, &format_context()).stdout
}

#[track_caller]
fn assert_contains_all(case: &str, output: &str, fragments: &[&str]) {
    for fragment in fragments {
        assert!(output.contains(fragment), "{case}: {fragment} is missing in\n{output}");
    }
}

#[test]
fn requests_are_shown_as_slurm_shows_them() {
    for (line, fragments) in [
        ("-d afterok:7:8_*", &["Dependency=afterok:7(unfulfilled),afterok:8_*(unfulfilled)"][..]),
        ("-d afterok:7?after:8+5", &["Dependency=afterok:7(unfulfilled)?after:8+5(unfulfilled)"]),
        ("--kill-on-invalid-dep=yes", &["\n   KillOInInvalidDependent=Yes"]),
        ("-L matlab:2,ansys", &["Licenses=matlab:2,ansys Network=(null)"]),
        ("--mincpus=4", &["NumCPUs=1 ", "MinCPUsNode=4 "]),
        ("--hint=nomultithread", &["ReqB:S:C:T=0:0:*:1\n"]),
        (
            "-B 2:4:1",
            &["NumCPUs=8 NumTasks=8 CPUs/Task=1 ReqB:S:C:T=0:0:4:1\n", "Socks/Node=2 NtasksPerN:B:S:C=0:0:*:*"],
        ),
        ("--ntasks-per-socket=2 -n4", &["Socks/Node=* NtasksPerN:B:S:C=0:0:2:* CoreSpec=*"]),
        ("--ntasks-per-core=1", &["NtasksPerN:B:S:C=0:0:*:1 CoreSpec=*"]),
        ("--prefer=a100", &["DelayBoot=00:00:00\n   Prefer=a100\n   OverSubscribe"]),
        ("--batch=a -C a", &["\n   BatchFeatures=a\n"]),
        ("--extra=foo", &["\n   Extra=foo \n"]),
        ("--spread-job", &["\n   SpreadJob=Yes"]),
        ("--gres-flags=enforce-binding", &["\n   GresEnforceBind=Yes"]),
        ("--gres=gpu", &["ReqTRES=cpu=1,mem=200M,node=1,billing=1,gres/gpu=1\n", "TresPerNode=gres/gpu\n"]),
        ("-G 2", &["billing=1,gres/gpu=2\n", "\n   TresPerJob=gres/gpu:2\n"]),
        ("-G a100", &["billing=1,gres/gpu=1\n", "\n   TresPerJob=gres/gpu:a100\n"]),
        ("-G 6 -N2", &["ReqTRES=cpu=2,mem=400M,node=2,billing=2,gres/gpu=6\n"]),
        (
            "--gpus=2 --cpus-per-gpu=3",
            &[
                "NumCPUs=6 NumTasks=1",
                "cpu=6,mem=1200M,node=1,billing=6,gres/gpu=2",
                "\n   CpusPerTres=gres/gpu:3\n   TresPerJob=gres/gpu:2\n",
            ],
        ),
        (
            "--mem-per-gpu=300 -G 2",
            &[
                "ReqTRES=cpu=1,mem=600M,node=1",
                "MinMemoryTRES=300M",
                "\n   MemPerTres=gres/gpu:300\n   TresPerJob=gres/gpu:2\n",
            ],
        ),
        (
            "--gpus-per-task=1 -n2",
            &[
                "cpu=2,mem=400M,node=1,billing=2,gres/gpu=2",
                "\n   TresBind=gres/gpu:per_task:1\n   TresPerTask=gres/gpu=1\n",
            ],
        ),
        (
            "--tres-per-task=cpu=2,gres/gpu=1 -n2",
            &["NumCPUs=4 NumTasks=2 CPUs/Task=2", "TresPerTask=cpu=2,gres/gpu=1\n"],
        ),
        (
            "--gpus-per-socket=1 --sockets-per-node=2",
            &["gres/gpu=2\n", "Socks/Node=2 ", "\n   TresPerSocket=gres/gpu:1\n"],
        ),
        ("--ntasks-per-gpu=2 -G2", &["NumCPUs=4 NumTasks=4", "\n   TresPerJob=gres/gpu:2\n   NtasksPerTRES=2\n"]),
        ("-N2 -n4 --gpus-per-node=2 --gpus-per-task=1", &["billing=4,gres/gpu=4\n"]),
        ("-c1", &["\n   TresPerTask=cpu=1\n"]),
        ("-n1 --ntasks-per-node=4", &["MinCPUsNode=1 "]),
        ("-O -c2 --ntasks-per-node=2", &["MinCPUsNode=2 "]),
        ("-n2 --ntasks-per-node=4", &["MinCPUsNode=4 "]),
        ("--gres=gpu:1 --ntasks-per-gpu=2", &["MinCPUsNode=1 "]),
        ("--gres=gpu:2 --ntasks-per-gpu=2 -c2", &["MinCPUsNode=2 "]),
        ("--mem=1536 --tmp=1536", &["mem=1.50G,", "MinMemoryNode=1.50G MinTmpDiskNode=1.50G"]),
        ("--gres=gpu:0", &["node=1,billing=1\n", "\n   TresPerNode=gres/gpu:0\n"]),
        ("-N1 -G0", &["node=1,billing=1\n", "\n   TresPerJob=gres/gpu:0\n"]),
        ("-C a&a", &["Features=a&a "]),
        ("--gpu-bind=closest", &["\n   TresBind=gres/gpu:closest\n"]),
    ] {
        assert_contains_all(line, &show_job(pending_job(sbatch_spec(line))), fragments);
    }
}

#[test]
fn a_held_job_shows_the_range_of_nodes_that_its_tasks_need() {
    let rows = [
        ("-N1 -n12", Some(2), "NumNodes=2-2 "),
        ("-N1-4 -n12", Some(2), "NumNodes=2-4 "),
        ("-w n1,n2 -n3", None, "NumNodes=2-2 "),
        ("-w n1,n2 -n3 -c2", None, "NumNodes=2 "),
    ];
    for (line, nodes_needed, fragment) in rows {
        let spec = JobSpec { hold: true, ..sbatch_spec(line) };
        let held = JobView { nodes_needed, ..view(Job { hold: Hold::User, ..pending_job(spec) }) };
        assert_contains_all(line, &job::show(&held, Detail::default(), &format_context()), &[fragment]);
    }
}

#[test]
fn a_changed_total_of_cpus_is_shown_beside_the_tasks() {
    let text = show_job(pending_job(JobSpec { cpus_total: Some(4), ..sbatch_spec("-n2") }));
    assert_contains_all("NumCPUs=4", &text, &["NumCPUs=4 NumTasks=2 ", "ReqTRES=cpu=4,mem=400M,"]);
}

#[test]
fn squeue_has_columns_for_them() {
    let line = "-d afterok:7 -L matlab:2 -B 2:4:1 --prefer=a -G2 --cpus-per-gpu=1 --mem-per-gpu=5 --ntasks-per-core=1";
    let views = [view(pending_job(sbatch_spec(line)))];
    let names =
        "dependency:|,licenses:|,sct:|,prefer:|,tres-per-job:|,cpus-per-tres:|,mem-per-tres:|,ntpercore:|,hetjobid:|";
    let fields = squeue(&views, &["-hO", names]);
    let expected = "afterok:7(unfulfilled)|matlab:2|2:4:1|a|gres/gpu:2|gres/gpu:1|gres/gpu:5|1|N/A|";
    assert_eq!(fields.trim_end(), expected);
    assert_eq!(squeue(&views, &["-ho", "%E %W %H %I %J"]), "afterok:7(unfulfilled) matlab:2 2 4 1\n");
    assert_eq!(squeue(&views, &["-hL", "matlab", "-o", "%i"]), "17\n");
    assert_eq!(squeue(&views, &["-hL", "ansys", "-o", "%i"]), "");
}

/// Returns one of the two components of the heterogeneous job 17.
fn component(offset: u32) -> Job {
    Job {
        id: JobId(17 + offset),
        het: Some(HetRole { leader: JobId(17), offset, size: 2, holds: true }),
        ..pending_job(JobSpec::default())
    }
}

/// Returns a line with the displayed and the numeric id of each job that `filter` selects.
fn listed_ids(views: &[JobView], filter: &[&str]) -> String {
    squeue(views, &[&["-ho", "%i %A"], filter].concat())
}

#[test]
fn components_are_named_by_their_leader() {
    let views = [view(component(0)), view(component(1))];
    assert_contains_all(
        "the second component",
        &show_job(component(1)),
        &["JobId=18 HetJobId=17 HetJobOffset=1 JobName=", "\n   HetJobIdSet=17-18\n"],
    );

    assert_eq!(listed_ids(&views, &[]), "17+0 17\n17+1 18\n");
    assert_eq!(listed_ids(&views, &["-j", "17"]), "17+0 17\n17+1 18\n");
    assert_eq!(listed_ids(&views, &["-j", "17+1"]), "17+1 18\n");
    assert_eq!(listed_ids(&views, &["-j", "18"]), "17+1 18\n");
    assert_eq!(listed_ids(&views, &["-j", "17+0"]), "17+0 17\n");

    let het = squeue(&views, &["-hO", "hetjobid:|,hetjobidset:|,hetjoboffset:|"]);
    assert_eq!(het.lines().next(), Some("17|17-18|0|"));
}

#[test]
fn time_in_which_a_run_was_stopped_does_not_count() {
    // Of 100 seconds, the job has been suspended for the last 40, and for 15 before that.
    let suspension = Suspension { since: Some(at(60)), total_ms: 15_000, changed: at(60), ran_s: 20 };
    let suspended = Job { state: JobState::Suspended, suspension: Some(suspension), ..running_job() };
    let text = show_job(suspended.clone());
    assert_contains_all(
        "suspended",
        &text,
        &["JobState=SUSPENDED", "RunTime=00:00:45 ", "SuspendTime=2026-12-01T05:36:39 SecsPreSuspend=20 "],
    );
    assert_eq!(squeue(&[view(suspended)], &["-ho", "%t %M %R"]), "S 0:45 n5\n");

    // This job runs again after 30 seconds of suspension.
    let suspension = Suspension { since: None, total_ms: 30_000, changed: at(60), ran_s: 20 };
    let resumed = Job { suspension: Some(suspension), ..running_job() };
    assert_contains_all("resumed", &show_job(resumed), &["RunTime=00:01:10 ", "EndTime=2026-12-01T05:46:09"]);
}

#[test]
fn the_run_time_before_a_restore_counts_towards_the_limit() {
    let mut restored = running_job();
    restored.run.as_mut().unwrap().resumed_s = Some(20);
    assert_eq!(squeue(&[view(restored.clone())], &["-ho", "%M %L %e"]), "2:00 8:00 2026-12-01T05:45:19\n");
    assert_contains_all("restored", &show_job(restored.clone()), &["RunTime=00:02:00 ", "EndTime=2026-12-01T05:45:19"]);

    let suspension = Suspension { since: Some(at(60)), total_ms: 0, changed: at(60), ran_s: 60 };
    let suspended = Job { state: JobState::Suspended, suspension: Some(suspension), ..restored };
    assert_eq!(squeue(&[view(suspended)], &["-ho", "%M %L %e"]), "1:20 8:40 2026-12-01T05:45:19\n");
}

/// Returns a running job that has been ordered to end for this cause.
fn ending_job(cause: EndCause) -> Job {
    Job { end_order: Some(EndOrder { cause, since: at(90) }), ..running_job() }
}

#[test]
fn a_requeue_under_way_completes() {
    let to_be_held = ending_job(EndCause::Requeue { hold: true });
    assert_contains_all(
        "requeued with a hold",
        &show_job(to_be_held.clone()),
        &["JobState=COMPLETING Reason=job_requeued_in_held_state ", "Restarts=1 ", "RunTime=00:00:00"],
    );
    assert_eq!(squeue(&[view(to_be_held)], &["-ho", "%t %R"]), "CG n5\n");

    let requeued = ending_job(EndCause::Requeue { hold: false });
    assert_contains_all("requeued", &show_job(requeued), &["JobState=COMPLETING Reason=None ", "Restarts=1 "]);

    let held_while_running = Job { hold: Hold::User, reason: Reason::HeldUser, eligible: None, ..running_job() };
    assert_contains_all(
        "held",
        &show_job(held_while_running),
        &["JobState=RUNNING Reason=JobHeldUser", "AccrueTime=2026-12-01T05:35:39"],
    );
}

/// Returns true for a character that could end a line, control the terminal or change the direction of text.
fn needs_escaping(c: char) -> bool {
    c.is_control() || matches!(c, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

proptest::proptest! {
    #[test]
    fn a_job_is_one_line_whatever_it_is_called(
        name in "(\\PC|[\\x00-\\x1f\\x7f-\\x9f\u{2028}-\u{202e}\u{2066}-\u{2069}]){0,40}",
    ) {
        let spec = JobSpec { name: name.clone(), comment: Some(name.clone()), ..JobSpec::default() };
        let views = [view(pending_job(spec))];
        for line in [&["-h"][..], &["-h", "-o", "%i|%j|%k"], &["-h", "-O", "name:12,comment:3"]] {
            let text = squeue(&views, line);
            let text = text.strip_suffix('\n').unwrap();
            proptest::prop_assert!(!text.contains(needs_escaping), "{:?}", text);
            if line.len() == 1 {
                // In the default format, USER keeps its place: after 29 columns, the 8 of NAME, and a space.
                let user: String = text.chars().skip(29 + 8 + 1).take(8).collect();
                proptest::prop_assert_eq!(user, "   alice");
            }
        }
        // An ordinary name is printed unchanged.
        if !name.contains(needs_escaping) {
            proptest::prop_assert_eq!(squeue(&views, &["-h", "-o", "%j"]), name + "\n");
        }
    }
}

fn cuda_node(id: u32, kind: &str, cuda: &str) -> gpun_core::node::Node {
    let inventory = Inventory {
        gres: vec![GresInventory { name: "gpu".to_owned(), kind: Some(kind.to_owned()), count: 1, files: Vec::new() }],
        gpus: vec![Gpu { cuda: CudaVersion::parse(cuda), ..Gpu::default() }],
        features: vec![format!("cuda{cuda}")],
        ..Inventory::default()
    };
    idle_node(id, kind, inventory, at(0))
}

#[test]
fn a_refusal_names_the_cuda_version_of_the_image_and_of_the_newest_driver() {
    let (old, new) = (cuda_node(1, "t4", "12.4"), cuda_node(2, "l4", "13.2"));
    let image = PinnedImage {
        digest: Digest([4; 32]),
        bytes: 1,
        architectures: Vec::new(),
        is_sent: false,
        is_there: true,
        cuda: CudaVersion::parse("13.0"),
    };
    let asking_for = |kind: Option<&str>| JobSpec {
        gres: vec![GresRequest { name: "gpu".to_owned(), kind: kind.map(str::to_owned), count: 1, bare: false }],
        image: Some(Box::new(image.clone())),
        ..JobSpec::default()
    };
    let expected = "the image needs CUDA 13.0, but the nodes that suit the job support at most 12.4; ";
    assert!(missing_cuda(&asking_for(None), &[&old]).unwrap().starts_with(expected));
    assert!(missing_cuda(&asking_for(Some("t4")), &[&old, &new]).unwrap().starts_with(expected));
    assert_eq!(missing_cuda(&asking_for(None), &[&old, &new]), None);
}

#[test]
fn a_refusal_names_the_deadline_that_cannot_be_met() {
    // The columns are the options, the seconds until the deadline, and how the reason begins.
    let rows = [
        ("", 0, Some("the time of --deadline has passed")),
        ("", 60, Some("the partition's default time limit")),
        ("-t2", 60, Some("the time limit would end after --deadline")),
        ("-t2 --time-min=1", 60, None),
    ];
    for (options, seconds, expected) in rows {
        let reason = missed_deadline(&JobSpec { deadline: Some(at(seconds)), ..sbatch_spec(options) }, at(0));
        assert_eq!(reason.is_some(), expected.is_some(), "{options} {seconds}");
        assert!(reason.unwrap_or_default().starts_with(expected.unwrap_or_default()), "{reason:?}");
    }
    let without_time = JobSpec { begin: Some(at(60)), deadline: Some(at(60)), ..JobSpec::default() };
    assert!(missed_deadline(&without_time, at(0)).unwrap().starts_with("there is no time between --begin"));
}

#[test]
fn a_refusal_names_the_partitions_limit_on_cpus() {
    let node = idle_node(1, "n1", Inventory { cpus: 8, ..Inventory::default() }, at(0));
    let partition = Partition { max_cpus_per_node: Some(6), ..Partition::all_nodes("cpu") };
    let hint = "the job would take 8 CPUs of a node, but partition cpu allows 6 (MaxCPUsPerNode)";
    for (exclusive, expected) in [(true, Some(hint)), (false, None)] {
        let spec = JobSpec { exclusive, ..JobSpec::default() };
        assert_eq!(over_cpu_limit(&spec, &[&node], &partition).as_deref(), expected);
    }
}

#[test]
fn a_refusal_of_an_exact_version_points_to_the_plus() {
    let node = cuda_node(1, "l4", "13.2");
    let rows = [
        ("cuda12.4", "no node has exactly cuda12.4; cuda12.4+ also accepts later versions"),
        ("cuda14.0", "no node has the feature cuda14.0; there are cuda13.2"),
    ];
    for (feature, hint) in rows {
        let spec = JobSpec { features: vec![feature.to_owned()], ..JobSpec::default() };
        assert_eq!(lacking(&spec, &[&node]).as_deref(), Some(hint));
    }
}

#[test]
fn a_completed_job_shows_that_its_files_are_missing() {
    let lost = Undelivered::Kept("they were lost with the depot".to_owned());
    for (undelivered, is_shown) in [(Some(lost), true), (Some(Undelivered::Due), false), (None, false)] {
        let output = show_job(Job { state: JobState::Completed, ended: Some(at(9)), undelivered, ..running_job() });
        let comment = "SystemComment=some of its files have not come home: they were lost with the depot";
        assert_eq!(output.contains(comment), is_shown, "{output}");
    }
}

#[test]
fn a_saved_job_that_may_not_be_requeued_is_suspended_in_squeue() {
    let saved =
        |line: &str| Job { checkpoint: Some(gpun_core::testing::checkpoint()), ..pending_job(sbatch_spec(line)) };
    let mut run = running_job().run.unwrap();
    run.parts = vec![gpun_core::run::PartState::Launching { since: at(0) }];
    let being_restored = Job { state: JobState::Running, run: Some(run), ..saved("--no-requeue") };
    let rows = [
        (saved("--no-requeue"), ["all", "S", "PD"], "S SUSPENDED\n"),
        (being_restored, ["all", "S", "CF"], "S SUSPENDED\n"),
        (saved("--requeue"), ["all", "PD", "PD,S"], "PD PENDING\n"),
        (pending_job(sbatch_spec("--no-requeue")), ["all", "PD", "PD,S"], "PD PENDING\n"),
    ];
    for (job, filters, expected) in rows {
        for states in filters {
            assert_eq!(squeue(&[view(job.clone())], &["-h", "-t", states, "-o", "%t %T"]), expected, "{states}");
        }
    }
    assert_eq!(squeue(&[view(saved("--requeue"))], &["-h", "-t", "S"]), "");
    assert!(show_job(saved("--no-requeue")).contains("JobState=PENDING"));
}
