use gpun_core::{
    MemoryMib, NodeId, QosId, Shared,
    accounting::{Book, Charge, ExceededLimit, Limit, Qos, Rule, book::BookView, limit::LimitEdit},
    checkpoint::{Checkpoint, CheckpointOptions},
    gpu::{GpuModel, SavedGpus},
    job::{ArrayRole, ExitStatus, Owner},
    moves::Move,
    node::{Inventory, Liveness, Node},
    partition::Partition,
    run::Run,
    spec::{JobSpec, MemoryRequest},
    training::{
        FitKind, JobTraining, MapProgress, MovedTraining, PartTraining, ProblemKind, TrainingProblem, TrainingSave,
    },
    view::JobView,
};

use super::*;

fn answer(job: Job) -> WhyView {
    let owner = Shared::new(Owner { user: "alice".to_owned(), ..Owner::default() });
    let spec = Shared::new(JobSpec { name: "train".to_owned(), ..JobSpec::clone(&job.spec) });
    WhyView::of_history(JobView {
        reason: job.reason,
        job: Shared::new(Job { owner, spec, ..job }),
        nodes: Vec::new(),
        start_estimate: None,
        planned_nodes: Vec::new(),
        partitions: Vec::new(),
        last_evaluated: None,
        memory_per_node: MemoryMib(1),
        default_memory: MemoryRequest::Default,
        nodes_needed: None,
        unavailable_nodes: Vec::new(),
    })
}

fn node(name: &str, cpus: u32, memory_mib: u64) -> Node {
    Node {
        id: NodeId(1),
        name: name.to_owned(),
        inventory: Shared::new(Inventory { cpus, memory: MemoryMib(memory_mib), ..Inventory::default() }),
        liveness: Liveness::Up,
        down: None,
        drain: None,
        since: TimeMs(0),
        last_busy: None,
        silent: false,
        comment: String::new(),
        extra: String::new(),
        failing: false,
        stated: None,
        available_features: None,
        dismissed: false,
        taken: Default::default(),
        departures: Vec::new(),
        watched_since: None,
        cached: Vec::new(),
        expected_moves: Vec::new(),
        arrivals: Vec::new(),
        reboot: None,
        fetches: Vec::new(),
    }
}

fn cause_texts(answer: &WhyView) -> Vec<String> {
    answer.causes.iter().map(|cause| sentence(cause, &TimeZone::UTC)).collect()
}

#[test]
fn each_cause_is_a_sentence() {
    let at = TimeMs(1_796_097_214_000);
    let jobs = |ids: &[u32]| ids.iter().map(|id| JobId(*id)).collect::<Vec<_>>();
    let short = |what: &str, nodes, of| Cause::Short { what: what.to_owned(), nodes, of, names: String::new() };
    let rows = [
        (
            Cause::WaitsFor { jobs: jobs(&[7]), until: Some(at) },
            "What it needs is held by job 7; enough will be free by 2026-12-01T03:53:34.",
        ),
        (
            Cause::WaitsFor { jobs: jobs(&[1, 2, 3, 4, 5, 6, 7, 8]), until: None },
            "What it needs is held by jobs 1, 2, 3, 4, 5, 6 and 2 more; at least one of them has no time limit, so \
                 the wait cannot be estimated.",
        ),
        (Cause::Behind { job: JobId(3) }, "Job 3 goes first."),
        (short("cpus", 3, 4), "Not enough CPUs are free on 3 of 4 nodes."),
        (short("gres/gpu", 4, 4), "Not enough GPUs are free on any of the 4 nodes."),
        (short("gres/fpga", 4, 4), "Not enough gres/fpga is free on any of the 4 nodes."),
        (short("size", 2, 4), "2 of 4 nodes are too small for it."),
        (Cause::Short { what: "down".into(), nodes: 1, of: 1, names: "m5".into() }, "m5 is down."),
        (short("memory", 1, 1), "Not enough memory is free on the only node."),
        (
            short("room that no other user keeps", 1, 2),
            "1 of 2 nodes is kept by another user's job with --exclusive=user.",
        ),
        (
            short("room without other users", 2, 2),
            "It has --exclusive=user, and jobs of other users run on all 2 nodes.",
        ),
        (short("drained", 1, 4), "1 of 4 nodes is drained."),
        (short("features", 4, 4), "All 4 nodes lack the features that it asks for."),
        (Cause::Limit { what: "the partition is down".into() }, "The partition is down."),
        (Cause::Held { by_operator: true }, "It is held by an operator, and only an operator can release it."),
        (Cause::Begin { at }, "It was submitted to start no earlier than 2026-12-01T03:53:34."),
    ];
    for (cause, right) in rows {
        assert_eq!(sentence(&cause, &TimeZone::UTC), right, "{cause:?}");
    }
}

#[test]
fn a_moment_in_a_cause_is_shown_in_the_readers_zone() {
    let at = moment_in_cause(TimeMs(3_600_000));
    let cause = Cause::Limit { what: format!("from {at}; to {at}") };
    let shown = sentence(&cause, &TimeZone::fixed(jiff::tz::offset(2)));
    assert_eq!(shown, "From 1970-01-01T03:00:00; to 1970-01-01T03:00:00.");
}

#[test]
fn a_job_that_goes_first_has_a_higher_priority_or_was_submitted_earlier() {
    let rows = [
        (33, 2429, "\n  Job 33 has a higher priority and goes first."),
        (33, 2428, "\n  Job 33 has the same priority, but was submitted earlier and goes first."),
        (35, 2428, "\n  Job 35 goes first."),
        (33, 2427, "\n  Job 33 goes first."),
    ];
    for (first, priority, expected) in rows {
        let mut answer = answer(Job { id: JobId(34), priority: 2428, ..gpun_core::testing::job() });
        answer.causes.push(Cause::Behind { job: JobId(first) });
        answer.ahead_first.push((JobId(first), "bob".to_owned(), priority));
        assert_eq!(cause_lines(&answer, &TimeZone::UTC), expected);
    }
}

#[test]
fn a_node_that_is_too_small_is_told_with_the_resource_and_the_sizes() {
    let cpus = JobSpec { cpus_per_task: Some(2), ..JobSpec::default() };
    let memory = JobSpec { memory: MemoryRequest::PerNode(MemoryMib(500)), ..JobSpec::default() };
    let gres = vec![gpun_core::spec::GresRequest { name: "gpu".into(), kind: None, count: 1, bare: false }];
    let rows = [
        (
            JobSpec { gres, ..JobSpec::default() },
            "m5",
            ["m5 is too small for it.", "It needs 1 GPU on a node, and m5 offers none."],
        ),
        (cpus, "m5", ["m5 is too small for it.", "It needs 2 CPUs on a node, and m5 offers 1 CPU."]),
        (
            memory.clone(),
            "m5",
            ["m5 is too small for it.", "It needs 500M of memory on a node, and m5 offers 300M of memory."],
        ),
        (
            memory,
            "",
            [
                "2 of 3 nodes are too small for it.",
                "It needs 500M of memory on a node, and m[4-5] each offer at most 400M of memory.",
            ],
        ),
    ];
    for (spec, names, expected) in rows {
        let mut answer = answer(Job { spec: Shared::new(spec), ..gpun_core::testing::job() });
        let (nodes, of) = if names.is_empty() { (2, 3) } else { (1, 1) };
        answer.causes.push(Cause::Short { what: "size".to_owned(), nodes, of, names: names.to_owned() });
        figures::add_sizes(&mut answer, &[&node("m3", 2, 1000), &node("m4", 1, 400), &node("m5", 1, 300)]);
        assert_eq!(cause_texts(&answer), expected);
    }
}

#[test]
fn a_limit_is_told_with_its_value() {
    let qos = |id, name, rule, value| {
        let mut qos = Qos::new(QosId(id), name);
        qos.limits.edit(&[LimitEdit { limit: Limit { rule, tres: None }, value: Some(value) }]);
        Shared::new(qos)
    };
    let rows = [
        (
            Rule::MaxWallMin,
            None,
            "Quality of service soft limits a job to 5:00; use --time=5:00 to stay within that limit.",
        ),
        (
            Rule::MaxWallMin,
            Some("part"),
            "Quality of service part limits a job to 3:00; use --time=3:00 to stay within that limit.",
        ),
        (Rule::MaxJobsPerUser, None, "For quality of service soft that limit is 5."),
    ];
    for (rule, partition_qos, expected) in rows {
        let view = BookView { qos: vec![qos(1, "soft", rule, 5), qos(2, "part", rule, 3)], ..BookView::default() };
        let partition = Partition { qos: partition_qos.map(str::to_owned), ..Partition::all_nodes("batch") };
        let mut answer = answer(Job {
            reason: Reason::Policy(ExceededLimit { of_qos: true, rule, tres: None }),
            charge: Some(Charge { association: None, qos: Some(QosId(1)) }),
            ..gpun_core::testing::job()
        });
        figures::add_limit(&mut answer, &Book::from_view(&view), &[&partition]);
        assert_eq!(cause_texts(&answer), [expected]);
    }
}

#[test]
fn a_missed_deadline_is_told_apart_from_the_end() {
    let spec = Shared::new(JobSpec { deadline: Some(TimeMs(600_000)), ..JobSpec::default() });
    let job = Job { state: JobState::Deadline, ended: Some(TimeMs(60_000)), spec, ..gpun_core::testing::job() };
    let text = describe_ended(&answer(job), &TimeZone::UTC);
    let (deadline, end) = (clock(TimeMs(600_000), &TimeZone::UTC), clock(TimeMs(60_000), &TimeZone::UTC));
    assert!(text.contains(&format!("its deadline of {deadline} and was ended at {end}")), "{text}");
}

#[test]
fn only_the_unavailable_ones_of_the_requested_nodes_are_named() {
    let spec = Shared::new(JobSpec { node_list: vec!["n1".to_owned(), "n2".to_owned()], ..JobSpec::default() });
    let mut view = answer(Job { reason: Reason::ReqNodeNotAvail, spec, ..gpun_core::testing::job() }).job;
    view.unavailable_nodes = vec!["n1".to_owned()];
    assert_eq!(crate::names::reason::of(&view), "ReqNodeNotAvail, UnavailableNodes:n1");
}

#[test]
fn a_script_that_could_not_be_started_was_not_ended_by_a_signal() {
    for (text, expected) in [(Some("cannot open /etc/x.out"), "could not be started"), (None, "was ended by signal 53")]
    {
        let job = Job {
            state: JobState::Failed,
            reason: Reason::RaisedSignal(53),
            exit: ExitStatus { code: 0, signal: 53 },
            reason_text: text.map(str::to_owned),
            ..gpun_core::testing::job()
        };
        assert_eq!(outcome(&job), expected);
    }
}

#[test]
fn the_tasks_of_an_array_that_differ_stand_out() {
    let mut answers = Vec::new();
    for task in (1..=100).rev() {
        answers.push(answer(Job {
            id: JobId(200 - task),
            array: Some(ArrayRole::Task { array: JobId(7), task }),
            state: if task == 37 { JobState::Failed } else { JobState::Completed },
            exit: ExitStatus { code: u8::from(task == 37), signal: 0 },
            ended: Some(TimeMs(u64::from(task) * 1000)),
            ..gpun_core::testing::job()
        }));
    }
    array::sort(&mut answers);
    let more_lines =
        |job: &Job| Vec::from_iter((job.array_task() == Some(50)).then(|| "A file is missing.".to_owned()));
    let expected = "\
Each of the 98 tasks 7_[1-36,38-49,51-100] (train) of alice completed; the last ended at 1970-01-01T00:01:40.
Job 7_37 (train) of alice failed with exit code 1 at 1970-01-01T00:00:37.
Job 7_50 (train) of alice completed at 1970-01-01T00:00:50.
  A file is missing.
";
    assert_eq!(array::summary(&answers, &TimeZone::UTC, more_lines), expected);
}

#[test]
fn an_exit_code_that_the_depot_has_set_is_not_shown_as_the_scripts() {
    let spec = Shared::new(JobSpec { workspace: Some(Box::default()), ..JobSpec::default() });
    for (reason, expected) in [(Reason::None, "failed"), (Reason::NonZeroExitCode, "failed with exit code 1")] {
        let exit = ExitStatus { code: 1, signal: 0 };
        let job = Job { state: JobState::Failed, reason, exit, spec: spec.clone(), ..gpun_core::testing::job() };
        assert_eq!(outcome(&job), expected);
    }
}

#[test]
fn a_job_that_is_root_in_its_image_is_told_that_it_is_not_saved() {
    for (image, is_told) in [(Some("ubuntu".to_owned()), true), (None, false)] {
        let spec = JobSpec { container_image: image, container_remap_root: true, ..JobSpec::default() };
        let text =
            describe_running(&answer(Job { spec: Shared::new(spec), ..gpun_core::testing::job() }), &TimeZone::UTC);
        assert_eq!(text.contains("restart elsewhere: it runs with --container-remap-root"), is_told, "{text}");
    }
}

#[test]
fn a_failed_save_is_not_taken_for_the_outcome_of_a_drain() {
    let saved = Some(gpun_core::testing::checkpoint());
    let rows =
        [(saved, false, "goes back to its last checkpoint"), (None, true, "starts again"), (None, false, "ends")];
    for (checkpoint, requeue, outcome) in rows {
        let spec = Shared::new(JobSpec { requeue: Some(requeue), ..JobSpec::default() });
        let job = Job { spec, checkpoint, unsaved: Some("no space".to_owned()), ..gpun_core::testing::job() };
        let text = describe_running(&answer(job), &TimeZone::UTC);
        assert!(text.contains("The last try to save it failed: no space."), "{text}");
        assert!(text.ends_with(&format!("it cannot be saved then either, it {outcome}.")), "{text}");
    }
}

#[test]
fn a_job_that_is_too_large_for_the_grace_is_told_so() {
    let slow = gpun_core::grace::SlowSave { memory: MemoryMib(40_000), takes_s: 85, allowed_s: 59, grace_s: 60 };
    let job = Job { slow_save: Some(Box::new(slow)), ..gpun_core::testing::job() };
    let text = describe_running(&answer(job), &TimeZone::UTC);
    let expected = "it is unlikely to be saved: its 40000 MiB of memory take about 85 s to save, but the owner's grace \
        of 60 s leaves 59 s for that.";
    assert!(text.ends_with(expected), "{text}");
}

fn running_job(checkpoint: CheckpointOptions) -> Job {
    Job {
        state: JobState::Running,
        spec: Shared::new(JobSpec { checkpoint: Some(checkpoint), ..JobSpec::default() }),
        run: Some(Run { launched: Some(TimeMs(0)), ..Run::default() }),
        ..gpun_core::testing::job()
    }
}

/// Returns the explanation of a running job whose only node has sent `report`.
fn explain_training(report: Option<PartTraining>) -> String {
    let saved = report.as_ref().and_then(|part| part.saved);
    let kind =
        if report.as_ref().is_some_and(|part| part.progress.is_some()) { FitKind::Map } else { FitKind::Training };
    let parts = report.into_iter().map(|part| ((JobId(1), NodeId(1)), part)).collect();
    let training = Some(Box::new(JobTraining { saved, parts, kind, ..JobTraining::default() }));
    let options = CheckpointOptions { training: true, ..CheckpointOptions::default() };
    sentences(&answer(Job { training, ..running_job(options) }), &TimeZone::UTC)
}

fn problem(kind: ProblemKind) -> TrainingProblem {
    TrainingProblem { kind, reason: "a reason".to_owned() }
}

#[test]
fn a_training_is_described_by_what_it_has_answered() {
    let live = PartTraining { live_fits: 1, resumed_step: Some(0), ..PartTraining::default() };
    let saved = Some(TrainingSave { step: 12, fits: 1, took_ms: 20_000, ..TrainingSave::default() });
    let declined = PartTraining { problem: Some(problem(ProblemKind::Declined)), ..PartTraining::default() };
    let map = |total, left_s| {
        Some(PartTraining { saved, progress: Some(MapProgress::new(50, total, left_s)), ..live.clone() })
    };
    // Each row has a report, a text that the explanation has, and one that it lacks.
    let rows = [
        (
            map(Some(200), Some(90)),
            "200 items (25 %) at 1970-01-01T00:00:00, and was then expected to end at 1970-01-01T00:01:30.",
            "training",
        ),
        (map(None, None), "had finished 50 items at", "expected"),
        (map(Some(0), Some(u64::MAX)), "Its map was last saved at item 12.", "expected"),
        (None, "No training has reported", "asked to save"),
        (Some(live.clone()), "has no save yet", "at step"),
        (Some(PartTraining { resumed_step: Some(7), ..live.clone() }), "resumed at step 7.", "No training"),
        (Some(PartTraining { saved, step_ms: Some(40_000), ..live.clone() }), "last saved at step 12.", "allows"),
        (Some(PartTraining { saved, step_ms: Some(40_001), ..live.clone() }), "last save took 61 s", "no save"),
        (Some(PartTraining { step_ms: Some(90_000), ..live.clone() }), "longest step took 90 s", "last saved"),
        (
            Some(PartTraining { problem: Some(problem(ProblemKind::SaveFailed)), ..live }),
            "failed: a reason.",
            "last saved",
        ),
        (Some(declined), "will not be saved: a reason.", "No training"),
    ];
    for (report, present, absent) in rows {
        let text = explain_training(report);
        assert!(text.contains(present) && !text.contains(absent), "{present}: {text}");
    }
}

#[test]
fn the_save_of_an_earlier_run_is_explained_by_what_became_of_it() {
    let saved = Some(TrainingSave { step: 9, fits: 1, ..TrainingSave::default() });
    let options = CheckpointOptions { training: true, ..CheckpointOptions::default() };
    let training = JobTraining { saved, has_saves: true, ..JobTraining::default() };
    let restarted = Job { training: Some(Box::new(training.clone())), ..running_job(options) };
    let timed_out = Job { state: JobState::Timeout, ..restarted.clone() };

    let part = PartTraining { live_fits: 1, resumed_step: Some(0), ..PartTraining::default() };
    let parts = [((JobId(1), NodeId(1)), PartTraining { resumed_step: Some(20), ..part.clone() })].into();
    let rescued = Job { training: Some(Box::new(JobTraining { parts, ..training.clone() })), ..restarted.clone() };
    let parts = [((JobId(1), NodeId(1)), part)].into();
    let fallen_back = MovedTraining { saved, resumed_step: Some(0), ..MovedTraining::default() };
    let without_save = Job {
        training: Some(Box::new(JobTraining { parts, ..training })),
        moved: Some(Box::new(Move { training: Some(fallen_back), ..Move::default() })),
        ..restarted.clone()
    };
    // Each row has a job, a text that the explanation has, and one that it lacks.
    let rows = [
        (restarted, "has not yet resumed in this run", "none can be saved"),
        (rescued, "resumed at step 20", "last saved"),
        (timed_out, "`scontrol requeue ", "not yet resumed"),
        (without_save, "began at step 0 although a save was reported", "scontrol requeue"),
    ];
    for (job, present, absent) in rows {
        let text = sentences(&answer(job), &TimeZone::UTC);
        assert!(text.contains(present) && !text.contains(absent), "{present}: {text}");
    }
}

fn checkpoint_with_gpus() -> Checkpoint {
    let gpus = Some(SavedGpus { model: GpuModel::default(), count: 1, memory: None });
    Checkpoint { gpus, ..gpun_core::testing::checkpoint() }
}

fn pytorch_job(options: CheckpointOptions) -> Job {
    Job { runs_pytorch: true, ..running_job(options) }
}

#[test]
fn the_option_is_named_only_to_a_training_whose_work_is_at_risk() {
    let plain = CheckpointOptions::default();
    let training = pytorch_job(plain);
    let restarted = Job { moved: Some(Box::default()), ..training.clone() };
    let stranded =
        Job { state: JobState::Pending, run: None, checkpoint: Some(checkpoint_with_gpus()), ..training.clone() };
    // Each row has a job, whether its memory cannot be saved, and whether the option is named.
    let rows = [
        (training.clone(), true, true),
        (restarted.clone(), false, true),
        (stranded, false, true),
        (training, false, false),
        (running_job(plain), true, false),
        (Job { state: JobState::Completed, ..restarted }, false, false),
        (pytorch_job(CheckpointOptions { by_itself: true, ..plain }), true, false),
        (pytorch_job(CheckpointOptions { training: true, ..plain }), true, false),
    ];
    for (job, is_unsavable, is_named) in rows {
        let text = sentences(&WhyView { is_unsavable, ..answer(job) }, &TimeZone::UTC);
        assert_eq!(text.contains("submitted with --checkpoint=training"), is_named, "{text}");
    }
}
