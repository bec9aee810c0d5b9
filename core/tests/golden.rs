//! Logs that earlier versions wrote are read and replayed for ever (ADR 0002).
//!
//! Each `golden/entries_vN.bin` was written once and never changes. `entries_vN.txt` holds the result of replaying it.
//! When commands get new fields or variants, add a file of the next number: change [`entries`], add the name to
//! [`FILES`], delete nothing, and run the tests with `GPUN_WRITE_GOLDEN=1`.

mod access;
mod arrivals;
mod audit;
mod changes;
mod departures;
mod depot_store;
mod desks;
mod files;
mod gpu_histories;
mod gpu_use;
mod graces;
mod handovers;
mod hooks;
mod lasting;
mod local_folders;
mod maps;
mod projects;
mod recurring;
mod resuming;
mod sessions;
mod shares;
mod shortages;
mod sites;
mod slices;
mod spares;
mod stalls;
mod steps;
mod trainings;
mod unused_sessions;

use std::{collections::BTreeMap, fmt::Write as _, fs};

use crate::build::*;
use changes::{accounting, control, less_accounting};
use files::{FILES, golden};
use gpun_core::{
    Attempt, Command, Digest, Entry, IndexSet, JobId, MemoryMib, NodeId, RequestId, State, TimeLimit, TimeMs,
    accounting::{
        AdminLevel, AssociationChange, Change, Edit, Fairshare, Limit, PreemptMode, QosChange, QosFlag, QosListChange,
        Rule, Tres, change::AssociationKey, limit::LimitEdit,
    },
    checkpoint::Checkpoint,
    client::Client,
    command::{
        Act, Blob, ENTRY_VERSION, EndKind, JobChange, JobEvent, JobRef, JobReport, NodeChange, NodeSettings,
        PartEndReport, PartitionChange, Placement, StepEnded,
    },
    dependency::{Condition, Dependency, DependencyKind},
    depot::{DepotEvent, PinnedImage, Workspace},
    gpu::{Gpu, GpuModel, GpuUsage, SavedGpus, Vendor},
    history::{RecordDeletion, RecordKey},
    job::{ExitStatus, GresAlloc, NodeAlloc, SignalScope, Usage},
    layout::Layout,
    lending::LendingTerms,
    logins::{LoginId, LoginOwner},
    machine::Role,
    mail::{MailEvent, MailOptions},
    mirror::{decode, encode},
    node::{GresInventory, Inventory},
    partition::{MemoryLimit, Partition, PartitionState},
    reservation::{Reservation, ReservationChange, ReservationFlag},
    settings::{Enforce, GpuDefaults, License, Settings, SettingsSource},
    spec::{ArrayRequest, GresRequest, JobSpec, LicenseRequest, MemoryRequest, OpenMode, WarnSignal},
    step::{NewStep, StepSpec},
};

/// Every command, with every field set somewhere.
fn entries() -> Vec<Entry> {
    let text = |text: &str| Some(text.to_owned());
    let list = |texts: &[&str]| texts.iter().map(|text| (*text).to_owned()).collect::<Vec<_>>();
    let model = GpuModel { name: "A100".into(), device_id: 0x20b2, driver: "595.45.04".into() };
    let found = Gpu {
        uuid: "GPU-1".into(),
        pci: "0000:01:00.0".into(),
        vendor: Vendor::Amd,
        model: model.clone(),
        memory: Some(MemoryMib(81_920)),
        numa: Some(1),
        link: Some(0),
        is_mig: true,
        is_named: true,
        unsaved: text("not proven"),
        fault: None,
        cuda: None,
        held_by_others: None,
        reserved: None,
        is_unified: false,
        capability: None,
    };
    let gpu = GresInventory { name: "gpu".into(), kind: text("a100"), count: 2, files: list(&["/dev/a", "/dev/b"]) };
    let inventory = Inventory {
        cpus: 8,
        boards: 1,
        sockets: 2,
        cores_per_socket: 4,
        threads_per_core: 1,
        memory: MemoryMib(16_000),
        tmp_disk: MemoryMib(10_000),
        gres: vec![gpu],
        features: list(&["ib"]),
        weight: 3,
        address: "10.0.0.1".into(),
        host_name: "host1".into(),
        os: "Linux 6".into(),
        arch: "x86_64".into(),
        version: "0.1.0".into(),
        boot_time: START,
        daemon_start: START.plus_s(1),
        stated: true,
        has_depot: true,
        seals: true,
        apart: false,
        terms: None,
        taken_back: None,
        processor: list(&["avx", "avx2"]),
        gpu_problem: text("one is left out"),
        gpus: vec![found.clone(), Gpu { fault: text("XID 79"), unsaved: None, vendor: Vendor::Nvidia, ..found }],
        lab: None,
        fetches_ahead: false,
        boot: None,
        cpu_layout: None,
        runs_projects: false,
        saves_trainings: false,
        resumes_trainings: false,
        saves_max: None,
        expects_jobs: false,
        disks: None,
        processor_name: String::new(),
        cpuid: Vec::new(),
        ..Inventory::default()
    };
    let full = JobSpec {
        name: "full".into(),
        partitions: list(&["batch", "other"]),
        account: text("lab"),
        qos: text("normal"),
        comment: text("a comment"),
        wckey: text("key"),
        work_dir: "/home/alice".into(),
        std_in: text("/dev/null"),
        std_out: text("out-%j"),
        std_err: text("err-%j"),
        open_mode: Some(OpenMode::Append),
        time_limit: Some(TimeLimit::Seconds(600)),
        time_min: Some(TimeLimit::Seconds(60)),
        begin: Some(START.plus_s(20)),
        deadline: Some(START.plus_s(90_000)),
        nodes_min: Some(1),
        nodes_max: Some(1),
        ntasks: Some(2),
        ntasks_per_node: Some(2),
        cpus_per_task: Some(2),
        memory: MemoryRequest::PerCpu(MemoryMib(100)),
        tmp_disk: Some(MemoryMib(10)),
        gres: vec![GresRequest { name: "gpu".into(), kind: text("a100"), count: 1, bare: false }],
        features: list(&["ib"]),
        node_list: list(&["n1"]),
        exclude: list(&["n2"]),
        nice: 5,
        priority: Some(77),
        requeue: Some(true),
        warn: Some(WarnSignal { signal: 10, before_s: 60, batch_only: true }),
        container_image: text("/images/x"),
        container_mounts: list(&["/data:/data:ro"]),
        container_workdir: text("/work"),
        command: text("/home/alice/run.sh"),
        args: list(&["a", "b"]),
        submit_line: text("sbatch run.sh a b"),
        umask: Some(0o022),
        submit_host: text("login1"),
        submit_sid: Some(4711),
        oversubscribe: Some(false),
        reservation: text("none"),
        features_same: true,
        prefer_home: true,
        vram: Some(MemoryMib(20_480)),
        mail: Some(MailOptions {
            on: vec![MailEvent::Begin, MailEvent::Time50],
            each_task: true,
            to: text("a@b"),
            is_off: true,
        }),
        rlimits: vec![(7, 1024)],
        ..JobSpec::default()
    };
    let array = JobSpec {
        array: Some(ArrayRequest { tasks: [1, 2, 4, 8].into_iter().collect(), max_running: Some(2) }),
        memory: MemoryRequest::PerNode(MemoryMib(50)),
        exclusive: false,
        contiguous: true,
        overcommit: true,
        ..tasks(1)
    };
    let held = JobSpec { hold: true, long: Some(digest(3)), ..tasks(1) };
    let submit = |number: u8, spec: JobSpec| {
        let mut submit = submission(RequestId([number; 16]), &ALICE, spec);
        submit.owner.groups = vec![1001, 27];
        submit.owner.group = "users".into();
        submit.owner.home = "/home/alice".into();
        // Root may give a user's job a priority.
        submit.submitter = submit.spec.priority.map(|_| ROOT.uid);
        submit.blobs.extend(submit.spec.long.map(|digest| Blob { digest, bytes: vec![3] }));
        Command::Submit(Box::new(submit))
    };
    let act = |act| Command::Act { who: ROOT, act };
    let step = StepSpec {
        name: "solve".into(),
        ntasks: Some(1),
        cpus_per_task: Some(1),
        exact: true,
        overlap: true,
        overcommit: true,
        nodes: Some(1),
        submit_line: text("srun solve"),
        node_list: list(&["n1"]),
        exclude: list(&["n2"]),
        relative: Some(0),
        ntasks_per_node: Some(1),
        gres: Vec::new(),
        gres_total: Vec::new(),
        gres_per_task: Vec::new(),
        no_gres: true,
        memory: MemoryRequest::PerNode(MemoryMib(1)),
        ends_job: Some(false),
        beside: None,
        nodes_max: Some(2),
        limit_s: Some(60),
        tasks_on_nodes: vec![1],
        inherited_memory: None,
        needs_gpus: false,
        layout: Some(gpun_core::step::Distribution::Plane(2)),
    };
    let create_step = |job, id: u8, spec| Command::CreateStep {
        who: ROOT,
        new: Box::new(NewStep { job: JobId(job), request: RequestId([id; 16]), spec, token: digest(id) }),
    };
    let spread = |amount| gpun_core::task_usage::Spread::of_task(1, amount);
    let task_usage = gpun_core::task_usage::TaskUsage {
        tasks: 1,
        cpu_ms: spread(3),
        system_ms: 2,
        resident_bytes: spread(4),
        virtual_bytes: spread(5),
        page_faults: spread(6),
        read_bytes: spread(7),
        written_bytes: spread(8),
    };
    let step_ended = StepEnded {
        step: 0,
        at: START.plus_s(61),
        exit: ExitStatus { code: 1, signal: 0 },
        usage: Usage {
            max_rss_kib: 1,
            user_ms: 2,
            system_ms: 3,
            gpu: Some(GpuUsage { percent: Some(4), memory: MemoryMib(5) }),
            energy_j: Some(6),
        },
        cancelled: true,
        oom: true,
        timed_out: true,
        ran_ms: Some(8),
        task_usage: Some(Box::new(task_usage.clone())),
        job_timed_out: false,
        interrupted: false,
        precedes_checkpoint: false,
    };
    let change = JobChange {
        name: text("renamed"),
        time_limit: Some(TimeLimit::Infinite),
        partitions: Some(list(&["batch"])),
        priority: Some(9),
        nice: Some(1),
        comment: text("changed"),
        node_list: Some(Vec::new()),
        exclude: Some(Vec::new()),
        requeue: Some(true),
        begin: Some(START),
        array_max_running: Some(4),
        nodes_min: Some(1),
        nodes_max: Some(2),
        ntasks: Some(1),
        cpus_per_task: Some(1),
        memory_per_node: Some(MemoryMib(10)),
        memory_per_cpu: Some(MemoryMib(10)),
        features: Some(Vec::new()),
        account: text("lab2"),
        qos: text("high"),
        std_out: text("o"),
        std_err: text("e"),
        deadline: Some(START.plus_s(99_000)),
        work_dir: text("/tmp"),
        ..JobChange::default()
    };
    let submit_het = |number: u8| {
        let mut submit = submission(RequestId([number; 16]), &ALICE, tasks(1));
        submit.components = vec![tasks(1)];
        Command::Submit(Box::new(submit))
    };
    let alloc = |first: u32, count: u32, memory: u64| NodeAlloc {
        node: NodeId(1),
        cpus: (first..first + count).collect(),
        memory: MemoryMib(memory),
        tasks: 1,
        gres: Vec::new(),
    };
    let gres = GresAlloc { name: "gpu".into(), kind: text("a100"), indexes: IndexSet::first_n(1) };
    let full_alloc = NodeAlloc { tasks: 2, gres: vec![gres], ..alloc(0, 4, 400) };
    let place = |job, task, attempt, alloc| {
        Command::Place(Placement {
            job: JobId(job),
            task,
            seen_attempt: Attempt(attempt),
            partition: "batch".into(),
            allocs: vec![alloc],
            time_limit: None,
            priority: None,
            starts_over: false,
        })
    };
    let report = |job, attempt, event| Command::Report {
        node: NodeId(1),
        reports: vec![JobReport { job: JobId(job), attempt: Attempt(attempt), event }],
    };
    let ended = |how, code, signal| {
        JobEvent::Ended(PartEndReport {
            at: START.plus_s(40),
            how,
            exit: ExitStatus { code, signal },
            text: text("words"),
            usage: Usage { max_rss_kib: 5, user_ms: 6, system_ms: 7, gpu: None, energy_j: None },
            drain: Some("Epilog error".to_owned()),
            checkpoint: None,
            ran_ms: Some(9),
            training: None,
            script_usage: Some(Box::new(task_usage.clone())),
            delivered: None,
            saved_steps: Vec::new(),
            gpu_history: None,
            cause: None,
            files: Default::default(),
        })
    };
    let checkpoint = Checkpoint {
        manifest: digest(3),
        at: START.plus_s(39),
        ran_s: 9,
        bytes: 1000,
        node: Some(NodeId(1)),
        failed: 1,
        steps: vec![0, 2],
        kept: Vec::new(),
        before: None,
        processor: list(&["avx"]),
        gpus: Some(SavedGpus { model, count: 1, memory: None }),
        took_ms: None,
        is_outdated: false,
    };
    let saved = match ended(EndKind::Released, 0, 9) {
        JobEvent::Ended(ended) => JobEvent::Ended(PartEndReport { checkpoint: Some(checkpoint), ..ended }),
        other => other,
    };
    let batch = Partition {
        for_gpus: GpuDefaults { cpus: Some(1), memory: None },
        no_nodes: false,
        seals: false,
        name: "batch".into(),
        nodes: list(&["n1", "n2"]),
        is_default: true,
        max_time: TimeLimit::Infinite,
        default_time: Some(TimeLimit::Seconds(3600)),
        state: PartitionState::Up,
        min_nodes: Some(1),
        max_nodes: Some(2),
        root_only: false,
        allow_accounts: Vec::new(),
        deny_accounts: list(&["nobody"]),
        priority_job_factor: Some(2),
        priority_tier: Some(3),
        def_mem_per_cpu: Some(MemoryMib(100)),
        hidden: true,
        rank: 0,
        allow_groups: vec![("users".into(), 1001)],
        allow_qos: Vec::new(),
        deny_qos: list(&["nothing"]),
        def_mem_per_node: None,
        max_mem: None,
        exclusive: false,
        checkpoint: None,
        preempt_mode: None,
        grace_s: None,
        billing: None,
        qos: None,
        no_root: false,
        needs_reservation: false,
        by_command: false,
        max_cpus_per_node: None,
        workspace_every_s: None,
    };
    let other = Partition {
        is_default: false,
        allow_accounts: list(&["lab"]),
        root_only: true,
        no_nodes: true,
        seals: true,
        ..Partition::all_nodes("other")
    };
    let settings = Settings {
        cluster_name: "golden".into(),
        first_job_id: 1,
        max_job_id: 1000,
        max_job_count: 100,
        max_array_size: 1001,
        min_job_age_s: 300,
        kill_wait_s: 30,
        node_down_s: 300,
        def_mem_per_cpu: Some(MemoryMib(10)),
        request_memory_s: 3600,
        operators: vec![100],
        launch_faults_max: 2,
        config_digest: Some(digest(9)),
        history_days: None,
        licenses: Vec::new(),
        enforce: Enforce::default(),
        user_bytes_max: None,
        user_saved_max: Some(1 << 40),
        mail: true,
        ..Settings::default()
    };
    let licensed = Settings {
        licenses: vec![License { name: "matlab".into(), total: 4 }],
        enforce: Enforce { associations: true, limits: true, qos: true, safe: false },
        ..settings.clone()
    };
    let keep = Settings {
        def_mem_per_node: Some(MemoryMib(20)),
        for_gpus: GpuDefaults { cpus: None, memory: Some(MemoryMib(5)) },
        memory_uncounted: true,
        requeue_exit: [99].into_iter().collect(),
        requeue_exit_hold: [7, 8].into_iter().collect(),
        no_requeue: true,
        append_output: true,
        history_days: Some(30),
        user_bytes_max: Some(1 << 30),
        ..licensed.clone()
    };
    let configure_keep = Command::Configure { settings: Box::new(keep), partitions: Vec::new() };
    let forget = RecordDeletion {
        record: RecordKey { job: JobId(1), ended: TimeMs(20_000), restarts: 1 },
        uid: 100,
        uses: vec![digest(1), digest(2)],
        last_uses: vec![digest(2)],
        array: Some(JobId(2)),
        step_places: 1,
        id_round: None,
    };
    let configure_more = Command::Configure { settings: Box::new(licensed), partitions: Vec::new() };
    let request = |count, bare| GresRequest { name: "gpu".into(), kind: text("a100"), count, bare };
    let matlab = LicenseRequest { name: "matlab".into(), count: Some(2) };
    let layout = JobSpec {
        licenses: vec![matlab.clone()],
        kill_on_invalid_dep: Some(true),
        mincpus: Some(2),
        no_kill: Some(true),
        spread: true,
        prefer: list(&["ib"]),
        extra: text("more"),
        batch_features: list(&["ib"]),
        features: list(&["ib"]),
        layout: Layout {
            sockets_per_node: Some(2),
            cores_per_socket: Some(4),
            threads_per_core: Some(1),
            ntasks_per_socket: Some(2),
            ntasks_per_core: Some(1),
        },
        gres_total: vec![request(2, false)],
        gres_per_task: vec![request(1, true)],
        gres_per_socket: vec![request(1, false)],
        cpus_per_gpu: Some(1),
        ntasks_per_gpu: Some(1),
        gres_binding: Some(true),
        tres_bind: text("gres/gpu:closest"),
        feature_sets: vec![list(&["ib"]), list(&["ib", "ib"])],
        features_text: text("ib|ib&ib"),
        memory: MemoryRequest::PerGpu(MemoryMib(10)),
        ..tasks(1)
    };
    let after = Condition { delay_min: 3, task: Some(4), ..Condition::new(DependencyKind::AfterAny, JobId(2)) };
    let waits = Dependency { conditions: vec![Condition::new(DependencyKind::AfterOk, JobId(9)), after], any: true };
    let depends = JobSpec { dependency: Some(waits.clone()), ..tasks(1) };
    let change_more = JobChange {
        dependency: Some(waits),
        licenses: Some(vec![matlab]),
        features: Some(list(&["ib"])),
        feature_sets: Some(vec![list(&["ib"])]),
        features_text: text("ib"),
        wckey: text("k"),
        contiguous: Some(true),
        ..JobChange::default()
    };
    let reopened = PartitionChange { state: Some(PartitionState::Up), ..PartitionChange::default() };
    let component = JobRef { job: JobId(9), tasks: None, component: Some(1) };
    let het = [(9, 0), (10, 1)];
    let placement = |job, alloc| Placement {
        job: JobId(job),
        task: None,
        seen_attempt: Attempt(0),
        partition: "batch".into(),
        allocs: vec![alloc],
        time_limit: None,
        priority: None,
        starts_over: false,
    };
    let configure = Command::Configure { settings: Box::new(settings), partitions: vec![batch, other] };
    let register = |name: &str| Command::RegisterNode { name: name.into(), inventory: Box::new(inventory.clone()) };
    let entry = |seconds, commands| Entry { version: ENTRY_VERSION, stamp: START.plus_s(seconds), commands };
    let jobs = |job| one(JobId(job));
    let partition_change = PartitionChange {
        state: Some(PartitionState::Drain),
        max_time: Some(TimeLimit::Seconds(7200)),
        default_time: Some(TimeLimit::Seconds(60)),
        is_default: Some(true),
        ..PartitionChange::default()
    };
    let reservation = Reservation {
        name: "none".into(),
        start: START,
        end: START.plus_s(10_000),
        nodes: list(&["n2"]),
        users: list(&["alice"]),
        uids: vec![ALICE.uid],
        accounts: list(&["lab"]),
        partition: text("batch"),
        flags: vec![ReservationFlag::Flex],
        node_count: Some(1),
        created: START,
    };
    let reservation_change = ReservationChange {
        start: Some(START.plus_s(20_000)),
        end: Some(START.plus_s(30_000)),
        duration_s: Some(600),
        nodes: Some(list(&["n1"])),
        users: Some(vec![("bob".into(), BOB.uid)]),
        accounts: Some(Vec::new()),
        flags: Some(vec![ReservationFlag::Maint]),
    };
    vec![
        entry(0, vec![configure, register("n1"), register("n2")]),
        entry(1, vec![act(Act::CreateReservation(Box::new(reservation)))]),
        entry(1, vec![submit(1, full), submit(2, array), submit(3, held), submit(1, tasks(1)), submit(4, tasks(1))]),
        entry(
            30,
            vec![
                place(1, None, 0, full_alloc),
                place(2, Some(1), 0, alloc(4, 1, 50)),
                place(4, None, 9, alloc(5, 1, 100)),
            ],
        ),
        entry(31, vec![report(1, 1, JobEvent::Launching { at: START.plus_s(30) })]),
        entry(31, vec![report(1, 1, JobEvent::Launched { at: START.plus_s(30) })]),
        entry(32, vec![act(Act::Signal { jobs: jobs(1), signal: 12, scope: SignalScope::Batch })]),
        entry(33, vec![act(Act::UpdateJob { jobs: jobs(4), change: Box::new(change) })]),
        entry(34, vec![act(Act::Release(jobs(3))), act(Act::Hold { jobs: jobs(3), as_user: true })]),
        entry(
            35,
            vec![act(Act::Cancel(JobRef {
                job: JobId(2),
                tasks: Some([2, 4].into_iter().collect()),
                component: None,
            }))],
        ),
        entry(
            36,
            vec![
                act(Act::RequeueWith { jobs: jobs(1), hold: true, incomplete: true, special_exit: true }),
                act(Act::Requeue { jobs: jobs(1), hold: true }),
            ],
        ),
        entry(40, vec![report(1, 1, ended(EndKind::Ordered, 0, 15)), report(5, 1, ended(EndKind::OtherUser, 0, 0))]),
        entry(41, vec![place(4, None, 0, alloc(0, 1, 10))]),
        entry(
            42,
            vec![
                report(4, 1, ended(EndKind::Exited, 3, 0)),
                report(4, 1, ended(EndKind::FilesChanged, 0, 0)),
                report(4, 1, ended(EndKind::GpuUnsavable, 0, 0)),
                report(4, 1, ended(EndKind::GpuFailed, 0, 0)),
            ],
        ),
        entry(43, vec![place(5, None, 1, alloc(0, 1, 50)), report(5, 2, ended(EndKind::LaunchFailed, 1, 0))]),
        entry(44, vec![place(2, Some(8), 0, alloc(0, 1, 50)), Command::NodeLost { node: NodeId(1) }]),
        entry(45, vec![act(Act::UpdateNode { name: "n2".into(), change: NodeChange::Drain { reason: "d".into() } })]),
        entry(46, vec![act(Act::UpdateNode { name: "n2".into(), change: NodeChange::Resume })]),
        entry(47, vec![act(Act::UpdateNode { name: "n2".into(), change: NodeChange::Down { reason: "x".into() } })]),
        entry(48, vec![act(Act::UpdatePartition { name: "batch".into(), change: Box::new(partition_change) })]),
        entry(49, vec![act(Act::UpdatePartition { name: "batch".into(), change: Box::new(reopened) }), register("n1")]),
        entry(50, vec![configure_more]),
        entry(51, vec![submit(6, layout), submit_het(7), submit(8, depends)]),
        entry(52, vec![Command::PlaceTogether(het.map(|(job, first)| placement(job, alloc(first, 1, 100))).to_vec())]),
        entry(53, vec![act(Act::Suspend(jobs(9))), act(Act::Resume(component))]),
        entry(54, vec![act(Act::UpdateJob { jobs: jobs(11), change: Box::new(change_more) })]),
        entry(55, vec![act(Act::Resume(jobs(9)))]),
        entry(56, vec![act(Act::UpdateReservation { name: "none".into(), change: Box::new(reservation_change) })]),
        entry(57, vec![act(Act::DeleteReservation { name: "none".into() })]),
        entry(57, vec![submit(9, JobSpec { client: Some(Client::Salloc), ..tasks(1) })]),
        entry(57, vec![place(12, None, 0, alloc(2, 1, 100))]),
        entry(57, vec![act(Act::SignalStep { jobs: jobs(12), step: 0, signal: 9 })]),
        entry(57, vec![act(Act::Finish { jobs: jobs(12), exit: ExitStatus { code: 3, signal: 0 } })]),
        entry(58, vec![act(Act::Account(accounting()))]),
        entry(59, vec![act(Act::Account(less_accounting()))]),
        entry(
            60,
            vec![
                create_step(9, 1, step),
                create_step(9, 2, StepSpec::default()),
                create_step(3, 3, StepSpec::default()),
            ],
        ),
        entry(61, vec![report(9, 1, JobEvent::StepEnded(step_ended))]),
        entry(62, control().into_iter().map(act).collect()),
        entry(20, vec![Command::Tick]),
        entry(5000, vec![Command::Tick]),
        entry(5000, vec![report(9, 2, saved), Command::TakeLetters { job: JobId(9), through: 1 }]),
        entry(9000, vec![Command::Tick]),
        entry(5002, vec![Command::TurnBack { to: TimeMs(5_002_000) }]),
        entry(5002, vec![act(Act::Invite { secret: Digest([7; 32]), role: Role::Provider, valid_s: 3600 })]),
        entry(5002, vec![Command::Join { secret: Digest([7; 32]), name: "lab-1".into(), key: Digest([8; 32]) }]),
        entry(5002, vec![act(Act::Admit { name: "n1".into(), role: Role::Submit, key: Digest([9; 32]) })]),
        entry(5002, vec![act(Act::Dismiss { name: "lab-1".into() })]),
        entry(5002, vec![Command::UseControllerNumber { number: 4 }, Command::SkipJobNumbers { count: 1000 }]),
        entry(5002, sealing(inventory.clone(), &act, &submit)),
        entry(5002, shares::commands(inventory.clone(), &act, &submit)),
        entry(5002, sessions::commands(&submit)),
        entry(5002, departures::commands()),
        entry(5002, logouts()),
        entry(5002, [1, 1, 2].map(configure_revision).into()),
        entry(5002, shortages::commands(&submit)),
        entry(5002, sites::commands(&act, &submit)),
        entry(5002, hooks::commands(&submit)),
        entry(5002, projects::commands(&act, &submit)),
        entry(5002, trainings::commands(&submit)),
        entry(5002, recurring::commands()),
        entry(5002, steps::commands()),
        entry(5002, graces::commands()),
        entry(5002, arrivals::commands()),
        entry(5002, gpu_histories::commands()),
        entry(5002, gpu_use::commands()),
        entry(5002, lasting::commands(&act, &submit)),
        entry(5002, stalls::commands()),
        entry(5002, access::commands()),
        entry(5002, resuming::commands(&submit)),
        entry(5002, slices::commands()),
        entry(5002, handovers::commands(&act, &submit)),
        entry(5002, unused_sessions::commands()),
        entry(5002, local_folders::commands(&submit)),
        entry(5002, spares::commands()),
        entry(5002, desks::commands(&submit)),
        entry(5002, maps::commands()),
        entry(5002, audit::commands()),
        entry(5002, depot_store::commands()),
        entry(5001, vec![configure_keep, Command::ForgetHistory(vec![forget])]),
    ]
}

fn configure_revision(revision: u64) -> Command {
    let source = Some(SettingsSource { revision, text: "[cluster]\n".to_owned() });
    Command::Configure { settings: Box::new(Settings { source, ..Settings::default() }), partitions: Vec::new() }
}

fn logouts() -> Vec<Command> {
    let login = LoginId { expires: START.plus_s(9000), number: 77 };
    let owners = [LoginOwner::User(1000), LoginOwner::LentMachine("lab-1".into())];
    owners.map(|owner| Command::EndLogin { owner, login }).into()
}

/// Returns commands that use the fields and variants for machines that are apart and run sealed jobs.
fn sealing(
    inventory: Inventory,
    act: &dyn Fn(Act) -> Command,
    submit: &dyn Fn(u8, JobSpec) -> Command,
) -> Vec<Command> {
    let image = PinnedImage {
        digest: digest(4),
        bytes: 5,
        architectures: vec!["x86_64".into()],
        is_sent: true,
        is_there: false,
        cuda: None,
    };
    let sealed = JobSpec {
        container_image: Some("/image.tar".into()),
        image: Some(Box::new(image)),
        workspace: Some(Box::new(Workspace {
            porter: "n1".into(),
            list: Some(digest(5)),
            bytes: 6,
            ..Workspace::default()
        })),
        ..tasks(1)
    };
    let news = [
        DepotEvent::Image(digest(4)),
        DepotEvent::Copied(JobId(1013), digest(6), 7),
        DepotEvent::Delivered(JobId(1013)),
        DepotEvent::Kept(JobId(1013), "no room".into()),
        DepotEvent::Failed(JobId(1013), "no image".into()),
    ];
    let [users, accounts, not_users] = ["alice", "lab", "bob"].map(|name| vec![name.to_owned()]);
    let terms = LendingTerms { users, accounts, not_users, job_time_s: Some(60), closes: Some(START), room: None };
    let mut commands = vec![
        act(Act::Invite { secret: digest(3), role: Role::Apart, valid_s: 3600 }),
        Command::RegisterNode {
            name: "n2".into(),
            inventory: Box::new(Inventory { apart: true, terms: Some(Box::new(terms)), ..inventory }),
        },
        submit(10, sealed),
        submit(11, JobSpec { needs_home: true, ..tasks(1) }),
    ];
    commands.extend(news.map(|news| act(Act::Depot(news))));
    commands
}

/// Entries one after the other, each after its length.
fn pack(entries: &[Entry]) -> Vec<u8> {
    let mut bytes = Vec::new();
    for entry in entries {
        let one = encode(entry);
        bytes.extend((one.len() as u32).to_be_bytes());
        bytes.extend(one);
    }
    bytes
}

/// Reverses [`pack`].
fn unpack(mut bytes: &[u8]) -> Vec<Entry> {
    let mut entries = Vec::new();
    while let Some((length, rest)) = bytes.split_first_chunk::<4>() {
        let (one, rest) = rest.split_at(u32::from_be_bytes(*length) as usize);
        entries.push(decode(one).expect("an entry of an earlier version"));
        bytes = rest;
    }
    entries
}

/// Replays entries, and describes each outcome and the jobs that each entry changed.
fn replay(entries: Vec<Entry>) -> String {
    let (mut state, mut mirror) = (State::default(), Mirror::default());
    let (mut text, mut lines) = (String::new(), BTreeMap::new());
    for (number, entry) in entries.into_iter().enumerate() {
        for outcome in state.apply(entry, &mut mirror) {
            // The older texts were written before a step had an end on each node.
            let outcome = format!("{outcome:?}").replace(", end: None", "").replace(", gres: None, memory: None", "");
            writeln!(text, "{number} {outcome}").expect("text");
        }
        state.check().expect("state");
        for job in state.jobs() {
            let line = format!(
                "{:?} {:?} hold={:?} attempt={} restarts={} priority={} limit={:?} cpus={}",
                job.state,
                job.reason,
                job.hold,
                job.attempt,
                job.restarts,
                job.priority,
                job.time_limit,
                job.run.as_ref().map_or(0, gpun_core::run::Run::cpus),
            );
            if lines.insert(job.id, line.clone()).as_ref() != Some(&line) {
                writeln!(text, "{number}   job {}: {line}", job.id).expect("text");
            }
        }
        let gone: Vec<JobId> = lines.keys().copied().filter(|id| state.job(*id).is_none()).collect();
        for id in gone {
            lines.remove(&id);
            writeln!(text, "{number}   job {id}: gone").expect("text");
        }
    }
    assert_eq!(mirror.load(), state);
    text
}

#[test]
fn old_logs_replay() {
    let read = |name: &str| fs::read(golden(name)).unwrap_or_else(|error| panic!("golden file {name}: {error}"));
    for name in FILES {
        let entries = unpack(&read(&format!("{name}.bin")));
        let want = String::from_utf8(read(&format!("{name}.txt"))).expect("text");
        assert_eq!(replay(entries), want, "{name}");
    }
}

/// As long as nothing was added, this build writes what was written then. When something is, this is what tells to add a file.
#[test]
fn this_build_writes_the_newest_golden_file() {
    let entries = entries();
    let [.., newest] = FILES;
    let file = |kind: &str| golden(&format!("{newest}.{kind}"));
    if std::env::var_os("GPUN_WRITE_GOLDEN").is_some() && !file("bin").exists() {
        // Only a missing file is written. A released file never changes, and the next one gets the next number.
        fs::write(file("bin"), pack(&entries)).expect("written");
        fs::write(file("txt"), replay(entries.clone())).expect("written");
    }
    let bytes = fs::read(file("bin")).expect("the golden file");
    assert_eq!(unpack(&bytes), entries);
    assert!(
        pack(&entries) == bytes,
        "the encoding of entries changed: add a golden file, and say so in ADR 0002's terms"
    );
}

#[test]
fn every_command_is_in_it() {
    let mut seen = [false; 32];
    for command in entries().iter().flat_map(|entry| &entry.commands) {
        // A new variant makes this match fail to compile. Add it to `entries` too.
        let position = match command {
            Command::Submit(_) => 0,
            Command::Act { .. } => 1,
            Command::Place(_) => 2,
            Command::Report { .. } => 3,
            Command::RegisterNode { .. } => 4,
            Command::NodeLost { .. } => 5,
            Command::Configure { .. } => 6,
            Command::Tick => 7,
            Command::PlaceTogether(_) => 8,
            Command::ForgetHistory(_) => 9,
            Command::CreateStep { .. } => 10,
            Command::TakeLetters { .. } => 11,
            Command::TurnBack { .. } => 12,
            Command::Join { .. } => 13,
            Command::UseControllerNumber { .. } => 14,
            Command::SkipJobNumbers { .. } => 15,
            Command::Preempt(_) => 16,
            Command::EndLogin { .. } => 17,
            Command::FetchImage { .. } => 18,
            Command::SetCrontab(_) => 19,
            Command::RefreshCrontab { .. } => 20,
            Command::ExpectJobs { .. } => 21,
            Command::CompareReplicas => 22,
            Command::HoldBrokenJob { .. } => 23,
            Command::SetUserId { .. } => 24,
            Command::RevokeToken { .. } => 25,
            Command::RecordGpuUse { .. } => 26,
            Command::ForgetGpuUse(_) => 27,
            Command::GoBack(_) => 28,
            Command::SignIn(_) => 29,
            Command::Audit(_) => 30,
            Command::ForgetAudit(_) => 31,
        };
        seen[position] = true;
    }
    assert_eq!(seen, [true; 32]);
}
