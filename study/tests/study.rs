//! Tests the readers of traces and campus descriptions, and the figures of a load whose outcome is known.

#![allow(clippy::expect_used, clippy::panic, clippy::unwrap_used, reason = "helpers fail their test in these ways")]

use gpun_compat::text::saved;
use gpun_sim::campus::{Absence, Campus, CampusJob, JobKind};
use gpun_study::{
    arms::{ARMS, ArmResult, DEFAULTS_ARM, SESSION_ARMS, TRAINING_ARM, arms_of},
    campus::{CampusDescription, EXAMPLE},
    figures::Moves,
    json,
    seeds::Study,
    svg, text,
    trace::{self, ReadOptions, Trace},
};

const HOUR_MS: u64 = 3_600_000;

#[test]
fn a_trace_is_read_as_people_save_it() {
    // All rows describe the same two jobs: as plain CSV, as a spreadsheet saves it, as sacct prints it, and twice in
    // the Standard Workload Format (SWF).
    let rows: [&[u8]; 5] = [
        b"submit,runtime,user,gpus\n100,90,a,2\n160,3600,b,1\n",
        b"\xef\xbb\xbfUser;Submit;Elapsed;GPUs;note\r\n\r\n\"a;x\";2026-01-05T10:00:00;01:30;2;\r\nb;2026-01-05 10:01:00;0-01:00:00;1;x\r\n;;;;\r\n",
        b"# from sacct\nsubmit|duration|gpu\n0|90s|2\n60|1h|1",
        b"; Version: 2.2\n\n1 100 5 90 2 -1 -1 2 60 -1 1 7 2 -1 1 -1 -1 -1\n2 130 0 -1 -1 -1 -1 4 60 -1 5 7 2 -1 1 -1 -1 -1\n\
          3 160 5 3600 1 -1 -1 -1 -1 -1 1 8 2 -1 1 -1 -1 -1\n",
        b"1 0 5 90 2 -1 -1 2 60 -1 1 7 2 -1 1 -1 -1 -1\r\n3\t60 5 3600.0 1 -1 -1 -1 -1 -1 1 8 2 -1 1 -1 -1 -1",
    ];
    for bytes in rows {
        let text = saved::decode(bytes);
        let work = trace::read(&text, true).unwrap_or_else(|why| panic!("{text}: {why}"));
        let read: Vec<_> = work.iter().map(|work| (work.submitted, work.runs, work.gpus)).collect();
        assert_eq!(read, [(0, 90_000, 2), (60_000, HOUR_MS, 1)], "{text}");
    }
}

fn read_table(text: &str, columns: &str) -> Result<Trace, String> {
    let columns: Vec<String> = columns.split_whitespace().map(str::to_owned).collect();
    Trace::read(text, ReadOptions { swf_gpus: false, columns: &columns })
}

#[test]
fn real_tables_are_read_and_their_columns_named() {
    // The headers are those of sacct and of the public traces. Each table has a job of 90 s with two GPUs, and a minute
    // later one of an hour with one GPU. A row gives the first job's lab, CPUs, MiB per CPU and limit, and the notes.
    let rows: [(&str, &str, (&str, u32, u64, Option<u64>), &[&str]); 9] = [
        (
            "JobID|User|Account|Submit|Elapsed|AllocCPUS|ReqMem|AllocTRES\n\
             7|ann|optics|2026-01-05T10:00:00|00:01:30|8|12G|billing=8,cpu=8,gres/gpu:a100=2,gres/gpu=2,mem=12G,node=1\n\
             7.batch||optics|2026-01-05T10:00:02|00:01:30|8||cpu=8,gres/gpu=2,mem=12G,node=1\n\
             7.0||optics|2026-01-05T10:00:03|00:01:20|8||cpu=8,gres/gpu=2,mem=12G,node=1\n\
             8_1|bo|maps|2026-01-05T10:01:00|01:00:00|1|1.50G|cpu=1,gres/gpu:t4=1,gres/gpumem=9G,mem=1.50G,node=1\n\
             8_1.extern||maps|2026-01-05T10:01:00|01:00:00|1||cpu=1,node=1\n\
             8_[2-9]|bo|maps|2026-01-05T10:01:00|00:00:00|0|1.50G|\n",
            "",
            ("optics", 8, 1536, None),
            &[
                "columns used: submit=Submit runtime=Elapsed user=User lab=Account gpus=AllocTRES cpus=AllocCPUS \
                 memory=AllocTRES jobid=JobID",
                "steps skipped: 3, the first in line 3",
                "jobs without a run time skipped: 1, the first in line 7",
            ],
        ),
        (
            "JobIDRaw|Submit|Start|End|TimelimitRaw|ReqTRES|ReqMem|NNodes|SubmitLine|\n\
             1|2026-01-05T10:00:00|2026-01-05T11:00:00|2026-01-05T11:01:30|5|cpu=4,gres/gpu=2|2Gn|2|\"open quote|\n\
             2|2026-01-05T10:00:10|2026-01-05T11:00:00|2026-01-05T11:01:30|5|cpu=4|2Gn|2|sbatch -C a|b|\n\
             3|2026-01-05T10:00:20|None|2026-01-05T10:00:30|5|cpu=4|0?|1-2|sbatch|\n\
             4|2026-01-05T10:00:30|2026-01-05T11:00:00|Unknown|5|cpu=4|2Gn|1|sbatch|\n\
             5|2026-01-05T10:01:00|2026-01-05T12:00:00|2026-01-05T13:00:00|Partition_Limit|gres/gpu=1|500Mc|1|srun|\n",
            "",
            ("", 4, 1024, Some(300)),
            &[
                "columns used: submit=Submit start=Start end=End gpus=ReqTRES cpus=ReqTRES memory=ReqMem nodes=NNodes \
                 limit=TimelimitRaw jobid=JobIDRaw",
                "jobs without a run time skipped: 2, the first in line 4",
                "lines with a `|` or a line break in a value skipped: 1, the first in line 3",
            ],
        ),
        // Helios.
        (
            "job_id,user,vc,gpu_num,cpu_num,node_num,state,submit_time,start_time,end_time,duration,queue\n\
             1,uA,vcA,2,6,1,FAILED,2020-05-01 08:00:00,2020-05-01 08:00:05,2020-05-01 08:01:35,90,5\n\
             2,uB,vcB,1,1,1,COMPLETED,2020-05-01 08:01:00,2020-05-01 08:01:00,2020-05-01 09:01:00,3600,0\n",
            "",
            ("vcA", 6, 0, None),
            &["columns used: submit=submit_time runtime=duration user=user lab=vc gpus=gpu_num cpus=cpu_num"],
        ),
        // Acme.
        (
            "job_id,user,node_num,gpu_num,cpu_num,type,state,submit_time,start_time,end_time,duration,queue,gpu_time\n\
             1,u1,1,2.0,32.0,Other,FAILED,2023-04-02 08:00:00+08:00,,,90,1.0,180.0\n\
             2,u2,1,1.0,16.0,Other,FAILED,2023-04-02 00:01:00+00:00,,,3600,1.0,3600.0\n",
            "",
            ("", 32, 0, None),
            &["columns used: submit=submit_time runtime=duration user=user gpus=gpu_num cpus=cpu_num"],
        ),
        // Tiresias, whose format the tables made from Philly have too.
        (
            "job_id,num_gpu,submit_time,iterations,model_name,duration,interval\n0,2,5,9,a,90,60\n1,1,65,9,b,3600,1\n",
            "",
            ("", 2, 0, None),
            &["columns used: submit=submit_time runtime=duration gpus=num_gpu"],
        ),
        // Alibaba 2023.
        (
            "name,cpu_milli,memory_mib,num_gpu,gpu_milli,gpu_spec,qos,pod_phase,creation_time,deletion_time,scheduled_time\n\
             a,3200,8192,2,1000,T4|P100,LS,Failed,100,200,110\n\
             b,1000,1024,1,1000,,LS,Pending,120,130,\n\
             c,1000,1024,1,250,,BE,Running,160,3760,160\n",
            "",
            ("", 4, 2048, None),
            &[
                "columns used: submit=creation_time start=scheduled_time end=deletion_time gpus=num_gpu cpus=cpu_milli \
                 memory=memory_mib",
                "jobs without a run time skipped: 1, the first in line 3",
            ],
        ),
        (
            "start,end,gpus,timelimit\n2026-01-05 10:00:00.25,2026-01-05 10:01:30.25,2,Partition_Limit\n\
             2026-01-05T10:01:00Z,2026-01-05T11:01:00Z,1,UNLIMITED\n",
            "",
            ("", 2, 0, None),
            &["columns used: submit=start start=start end=end gpus=gpus limit=timelimit"],
        ),
        (
            "came,left,duration,cards,gpu,group\n0,90,1,2,a100,x\n60,3660,1,1,t4,y\n",
            "submit=came END=Left gpus=cards lab=",
            ("", 2, 0, None),
            &["columns used: submit=came start=came end=left gpus=cards"],
        ),
        (
            "Submit|ElapsedRaw|AllocTRES\n0|90|gres/gpu:a=1,gres/gpu:b=1\n60|3600|gres/gpu=1\n",
            "",
            ("", 2, 0, None),
            &[
                "columns used: submit=Submit runtime=ElapsedRaw gpus=AllocTRES cpus=AllocTRES memory=AllocTRES",
                "warning: without the column JobID, steps count as jobs; `sacct -X` leaves them out",
            ],
        ),
    ];
    for (text, columns, first_job, notes) in rows {
        let trace = read_table(text, columns).unwrap_or_else(|why| panic!("{text}: {why}"));
        let read: Vec<_> = trace.jobs.iter().map(|job| (job.submitted, job.runs, job.gpus)).collect();
        assert_eq!(read, [(0, 90_000, 2), (60_000, HOUR_MS, 1)], "{text}");
        let first = &trace.jobs[0];
        assert_eq!((first.lab.as_str(), first.cpus, first.memory.0, first.limit_s), first_job, "{text}");
        assert_eq!(trace.notes(), notes, "{text}");
    }
}

#[test]
fn tables_as_people_save_them_give_the_same_jobs() {
    for text in [
        "Jobs of May, all labs\r\n\r\n\r\nsubmit,runtime\r\n0,90\r\n60,30\r\n",
        "sep=;\nsubmit;runtime;note, if any\n0;90;a\n60;30;b\n",
        ";;\n;submit;runtime\n0;0;90\n1;60;30\n",
        "Submit|ElapsedRaw\n0|90\nSubmit|ElapsedRaw\n60|30\n",
        "JobID,submit,runtime\n7.0,0,90\n8.0,60,30\n",
        // Job 7 has moved, and job 8 was requeued before it ran.
        "JobID|Submit|ElapsedRaw\n7|0|70\n7.batch|0|70\n7|0|20\n8|0|0\n8|60|30\n",
        "JobID,User,submit,runtime\n7,ann,0,90\n7,,1,80\n7.1,,81,9\n8,ann,60,30\n",
    ] {
        let trace = read_table(text, "").unwrap_or_else(|why| panic!("{text}: {why}"));
        let read: Vec<_> = trace.jobs.iter().map(|job| (job.submitted, job.runs)).collect();
        assert_eq!(read, [(0, 90_000), (60_000, 30_000)], "{text}");
    }
    let why = read_table("title\r\nsubmit,runtime\r\n\r\n\r\n0,soon\r\n", "").unwrap_err();
    assert!(why.starts_with("line 5: "), "{why}");
}

#[test]
fn a_missing_or_misnamed_column_is_reported() {
    let table = "submit,runtime,cards\n0,60,1\n";
    assert!(read_table(table, "").unwrap().notes()[1].starts_with("warning: no column has the GPUs"));
    let rows = [
        (table, "gpus=card", "the table's columns are submit, runtime, cards"),
        (table, "gpu=cards", "ROLE is one of submit, runtime,"),
        (table, "cards", "write ROLE=NAME"),
        (table, "submit=", "no column is called submit or start"),
        ("; SWF\n", "gpus=cards", "leave --column out"),
    ];
    for (text, columns, expected) in rows {
        let why = read_table(text, columns).unwrap_err();
        assert!(why.contains(expected), "{columns}: {why}");
    }
}

#[test]
fn a_misspelt_lab_gets_a_warning() {
    let lab = "[[lab]]\nname = \"vision\"\n";
    let rows: [(&str, &str, &[&str]); 4] = [
        (lab, "lab = \"Vision\"", &[]),
        (lab, "", &[]),
        (lab, "lab = \"visoin\"", &["belongs to visoin, but no [[lab]]", "in the arm alone: vision"]),
        ("", "lab = \"visoin\"", &["visoin has machines but no jobs", "in the arm alone: vision"]),
    ];
    for (labs, owner, expected) in rows {
        let description = CampusDescription::parse(&format!("{labs}[[machine]]\nname = \"a\"\n{owner}")).unwrap();
        let jobs = trace::read("submit,runtime,lab\n0,60,vision\n", false).unwrap();
        let warnings = description.lab_warnings(&description.campus(Some(jobs)).unwrap());
        assert_eq!(warnings.len(), expected.len(), "{warnings:?}");
        assert!(warnings.iter().zip(expected).all(|(warning, part)| warning.contains(part)), "{warnings:?}");
    }
}

#[test]
fn a_broken_line_is_named_by_its_number() {
    let rows = [
        ("\n\n", "it is empty"),
        ("submit,user\n1,a\n", "line 1: no column is called runtime"),
        ("submit,runtime\n1,2\n\n\n3,soon\n", "line 5: runtime is \"soon\""),
        ("submit,runtime\n-1,2\n", "line 2: submit is \"-1\""),
        ("submit,runtime,gpus\n1,2,1.5\n", "line 2: gpus is \"1.5\""),
        ("submit,runtime\n1,2\n1,2,3\n", "line 3: it has 3 fields"),
        ("; SWF\n\n1 2 3\n", "line 3: it has 3 fields"),
        ("; SWF\n1 0 5 NaN 2 -1 -1 2 60 -1 1 7 2 -1 1 -1 -1 -1\n", "line 2: \"NaN\" is not a number"),
    ];
    for (text, expected_start) in rows {
        let why = trace::read(text, false).unwrap_err();
        assert!(why.starts_with(expected_start), "{text}: {why}");
    }
}

#[test]
fn a_campus_that_cannot_be_is_refused_with_the_cause() {
    let rows = [
        ("", "no [[machine]]"),
        ("[[machine]]\nnme = \"a\"", "line 2"),
        ("[[machine]]\nname = \"a\"\ndrains_per_week = nan", "drains_per_week of the machine \"a\""),
        ("[[machine]]\nname = \"a[1-2],a1\"", "a1 is named twice"),
        ("[[machine]]\nname = \"a\"", "there are no jobs"),
        ("load.training_percent = 60\nload.map_percent = 41\n[[machine]]\nname = \"a\"", "map_percent is 101"),
        ("load.training_percent = 101\n[[machine]]\nname = \"a\"", "load.training_percent is 101"),
        ("load.self_saving_minutes = 0\n[[machine]]\nname = \"a\"", "load.self_saving_minutes is 0"),
        ("checkpoint.step_s = [0]\n[[machine]]\nname = \"a\"", "checkpoint.step_s is 0"),
        ("depot.link_gbit_s = 0\n[[machine]]\nname = \"a\"", "depot.link_gbit_s is 0"),
        ("depot.disk_mb_per_s = inf\n[[machine]]\nname = \"a\"", "depot.disk_mb_per_s is inf"),
        ("depot.user_gib = -1\n[[machine]]\nname = \"a\"", "depot.user_gib is -1"),
        ("[[machine]]\nname = \"a\"\nlink_gbit_s = 1", "link_gbit_s has no effect without a depot"),
        ("[depot]\n[[machine]]\nname = \"a\"\nshutdown_percent = 101", "shutdown_percent of the machine \"a\" is 101"),
        ("[[machine]]\nname = \"a\"\nowner.returns_hour = 25", "owner.returns_hour of the machine \"a\" is 25"),
        ("[[machine]]\nname = \"a\"\nowner = \"ann\"", "expected a table such as"),
        ("days = 1e9\n[[machine]]\nname = \"a\"", "the number of days"),
    ];
    for (text, expected) in rows {
        let why = CampusDescription::parse(text).and_then(|description| description.campus(None)).unwrap_err();
        assert!(why.contains(expected), "{text}: {why}");
    }
}

#[test]
fn the_example_is_what_it_says_and_follows_from_its_seed() {
    let description = CampusDescription::parse(EXAMPLE).unwrap();
    let campus = description.campus(None).unwrap();
    assert_eq!(campus, description.campus(None).unwrap());
    assert_eq!(description.lab_warnings(&campus), Vec::<String>::new());

    let gpus: u64 = campus.machines.iter().map(|machine| u64::from(machine.gpus)).sum();
    assert_eq!((campus.machines.len(), gpus), (12, 23));

    let batch_jobs = campus.work.iter().filter(|job| job.patience.is_none());
    let requested_gpu_ms: u64 = batch_jobs.map(|job| u64::from(job.gpus) * job.runs).sum();
    let load_percent = requested_gpu_ms * 100 / (gpus * campus.length);
    assert!((60..78).contains(&load_percent), "{load_percent}");
}

fn percent_of(jobs: &[&CampusJob], is_counted: impl Fn(&CampusJob) -> bool) -> usize {
    jobs.iter().filter(|job| is_counted(job)).count() * 100 / jobs.len()
}

#[test]
fn the_examples_jobs_can_be_saved_as_its_shares_say() {
    let campus = CampusDescription::parse(EXAMPLE).unwrap().campus(None).unwrap();
    let (sessions, batch): (Vec<_>, Vec<_>) = campus.work.iter().partition(|job| job.patience.is_some());
    let (large, small): (Vec<_>, Vec<_>) = campus.work.iter().partition(|job| job.gpus > 1);

    assert_eq!(percent_of(&large, |job| job.save_takes.is_none()), 100);
    assert!((6..14).contains(&percent_of(&small, |job| job.save_takes.is_none())));
    assert!((25..35).contains(&percent_of(&batch, |job| job.files.training_step.is_some())));
    assert!((45..55).contains(&percent_of(&batch, |job| job.files.own_interval.is_some())));
    assert!(batch.iter().all(|job| job.files.own_interval.is_some() || job.files.training_step.is_none()));
    assert!(sessions.iter().all(|job| job.files.own_interval.is_none() && job.files.training_step.is_none()));
    assert_eq!(arms_of(&campus)[ARMS.len()..], [TRAINING_ARM, DEFAULTS_ARM]);
}

#[test]
fn a_campus_without_the_shares_has_the_same_jobs_and_three_arms() {
    let keys = ["nccl_percent", "training_percent", "self_saving", "step_s", "restart_s", "driver"];
    let lines: Vec<&str> = EXAMPLE.lines().filter(|line| !keys.iter().any(|key| line.starts_with(key))).collect();
    let without = CampusDescription::parse(&lines.join("\n")).unwrap().campus(None).unwrap();
    let with = CampusDescription::parse(EXAMPLE).unwrap().campus(None).unwrap();

    assert_eq!(arms_of(&without), ARMS);
    assert_eq!(without.work.len(), with.work.len());
    for (plain, job) in without.work.iter().zip(&with.work) {
        assert_eq!((plain.submitted, plain.gpus, plain.runs), (job.submitted, job.gpus, job.runs));
        assert!(job.gpus > 1 || plain.save_takes == job.save_takes);
        assert_eq!(plain.files.own_interval, None);
    }
    assert!(without.work.iter().any(|job| job.gpus > 1 && job.save_takes.is_some()));
}

/// Returns a campus on which a job with NCCL must leave its only machine after 100 of its 180 minutes.
fn campus_with_nccl_job(shares: &str) -> Campus {
    let text = format!("days = 0.5\n[load]\nnccl_percent = 100\n{shares}\n[[machine]]\nname = \"a\"\ngpus = 2");
    let trace = trace::read("submit,runtime,gpus\n0,3h,2\n", false).unwrap();
    let mut campus = CampusDescription::parse(&text).unwrap().campus(Some(trace)).unwrap();
    campus.machines[0].absences.push(Absence { from: 100 * 60_000, until: 2 * HOUR_MS, with_notice: true });
    campus
}

#[test]
fn figures_count_the_work_that_programs_really_lose() {
    let restarted = Moves { restarted: 1, with_notice: 1, ..Moves::default() };
    let went_back = Moves { went_back: 1, with_notice: 1, ..Moves::default() };
    let continued = Moves { continued: 1, with_notice: 1, ..Moves::default() };
    // A row has the minutes that the job loses. One that saves itself has its files from minute 90, and has spent one
    // minute on writing them three times.
    let rows = [
        ("training_percent = 100", ARMS[1], 100, restarted),
        ("training_percent = 100", ARMS[2], 100, restarted),
        ("training_percent = 100", TRAINING_ARM, 0, continued),
        ("training_percent = 100", DEFAULTS_ARM, 0, continued),
        ("map_percent = 100", ARMS[2], 100, restarted),
        ("map_percent = 100", DEFAULTS_ARM, 0, continued),
        ("epoch_loop_percent = 100\n[checkpoint]\nepoch_s = [1]", DEFAULTS_ARM, 0, continued),
        ("epoch_loop_percent = 100\n[checkpoint]\nepoch_s = [9000]", DEFAULTS_ARM, 101, restarted),
        ("", TRAINING_ARM, 100, restarted),
        ("self_saving_percent = 100", ARMS[0], 9, went_back),
        ("self_saving_percent = 100", ARMS[1], 9, went_back),
        ("self_saving_percent = 100", ARMS[2], 9, went_back),
        ("self_saving_percent = 100", TRAINING_ARM, 9, went_back),
    ];
    for (shares, arm, lost_minutes, moves) in rows {
        let run = ArmResult::new(&campus_with_nccl_job(shares), arm, &mut |_| {}).unwrap();
        let total = &run.figures.total;
        let minutes = (total.lost_ms / 2 + 30_000) / 60_000;
        assert_eq!((minutes, total.moves, total.completed), (lost_minutes, moves, 1), "{shares} {arm:?}");
        assert_eq!(run.outcome.computed_ms - total.lost_ms, 2 * 3 * HOUR_MS, "{shares} {arm:?}");
    }
}

#[test]
fn between_unlike_processors_a_move_takes_no_longer_than_a_requeue() {
    // The job must leave `a` after 100 of its 180 minutes. A row has the processor of `b`, and the minutes to its result.
    for (processor, arm, minutes) in [("zen3", DEFAULTS_ARM, 180), ("zen4", DEFAULTS_ARM, 280), ("zen4", ARMS[1], 280)]
    {
        let machines = [("a", "zen3"), ("b", processor)]
            .map(|(name, processor)| format!("[[machine]]\nname = {name:?}\ngpus = 1\nprocessor = {processor:?}\n"));
        let text = format!("days = 0.5\n[load]\nunsavable_percent = 0\n{}", machines.concat());
        let trace = trace::read("submit,runtime,gpus\n0,3h,1\n", false).unwrap();
        let mut campus = CampusDescription::parse(&text).unwrap().campus(Some(trace)).unwrap();
        campus.machines[0].absences.push(Absence { from: 100 * 60_000, until: 11 * HOUR_MS, with_notice: true });
        let turnaround = ArmResult::new(&campus, arm, &mut |_| {}).unwrap().outcome.turnaround;
        assert_eq!(turnaround.median(JobKind::Memory).map(|ms| ms / 60_000), Some(minutes), "{processor} {arm:?}");
    }
}

#[test]
fn a_study_gives_each_seeds_results_and_their_range() {
    let mut description = CampusDescription::parse(EXAMPLE).unwrap();
    description.days = Some(1.0);
    let arms = [ARMS[1], TRAINING_ARM];
    let results = Study { description: &description, trace: None, arms: &arms, seeds: 2 }.run(&|_| {}).unwrap();

    description.seed = 2;
    let by_itself = ArmResult::new(&description.campus(None).unwrap(), TRAINING_ARM, &mut |_| {}).unwrap();
    assert_eq!((results.len(), results[1].seed, &results[1].arms[1]), (2, 2, &by_itself));

    let value = json::study(&results);
    assert_eq!(value["arms"], json::arms(&results[0].arms)["arms"]);
    let used = [0_usize, 1].map(|seed| value["seeds"][seed]["arms"][1]["useful_utilisation"].as_f64().unwrap());
    let range = &value["ranges"][1]["useful_utilisation"];
    assert_eq!(value["ranges"][1]["arm"], "training");
    assert_eq!(range["min"], used[0].min(used[1]));
    assert_eq!(range["max"], used[0].max(used[1]));
    assert_eq!(range["mean"], (used[0] + used[1]) / 2.0);

    let shown = format!("{:.1} % to {:.1} %", used[0].min(used[1]) * 100.0, used[0].max(used[1]) * 100.0);
    assert!(text::study(&results).contains(&shown));
    assert!(svg::draw_study("two seeds", &results).contains(&shown));
    assert!(!text::study(&results[..1]).contains("range"));
}

#[test]
fn idle_sessions_have_their_share_of_pauses_and_leave_the_other_jobs_as_they_are() {
    let mut description = CampusDescription::parse(EXAMPLE).unwrap();
    description.days = Some(0.5);
    let busy = description.campus(None).unwrap();
    description.has_idle_sessions = true;
    let idle = description.campus(None).unwrap();

    assert_eq!(arms_of(&idle), SESSION_ARMS);
    for (before, job) in busy.work.iter().zip(&idle.work) {
        if job.patience.is_none() {
            assert_eq!(before, job);
            continue;
        }
        assert_eq!(job.cells.iter().map(|cell| cell.runs).sum::<u64>(), job.runs);
        let paused: u64 = job.cells.iter().map(|cell| cell.pause).sum();
        assert_eq!((job.runs / 60_000, (paused * 100).div_ceil(paused + job.runs)), (90, 81));
    }

    let results = Study { description: &description, trace: None, arms: &SESSION_ARMS, seeds: 1 }.run(&|_| {}).unwrap();
    assert!(text::study(&results).contains("given up at a wake"));
    assert!(json::study(&results)["ranges"][3]["more_served_than_neither"]["mean"].is_number());

    let batch_only = trace::read("submit,runtime,gpus\n0,3h,1\n", false).unwrap();
    assert!(description.campus(Some(batch_only)).unwrap_err().contains("no sessions"));
}

#[test]
fn an_owner_returns_each_day_and_no_absences_overlap() {
    let describe = |keys: &str| {
        let text = format!("days = 20\n[[machine]]\nname = \"a\"\nowner.within_minutes = 30\n{keys}");
        let trace = trace::read("submit,runtime\n0,60\n", false).unwrap();
        CampusDescription::parse(&text).unwrap().campus(Some(trace)).unwrap().machines.remove(0).absences
    };
    let stays = describe("");
    assert_eq!(stays.len(), 20);
    for (day, stay) in (0..).zip(&stays) {
        assert!((0..=HOUR_MS / 2).contains(&(stay.from - (24 * day + 8) * HOUR_MS)));
        assert_eq!((stay.until - stay.from, stay.with_notice), (9 * HOUR_MS, true));
    }

    let absences = describe("crashes_per_week = 20");
    assert!(absences.len() > 20 && absences.windows(2).all(|pair| pair[0].until < pair[1].from));
    assert!(stays.iter().all(|stay| absences.iter().any(|away| away.from <= stay.from && stay.until <= away.until)));
}

/// Returns the example of a morning without periodic dumps, and with each pair of texts replaced.
fn morning(changes: &[(&str, &str)]) -> CampusDescription {
    // Only a machine with a lab has periodic dumps.
    let mut text = include_str!("../../examples/morning.toml").replace("lab = \"campus\"", "");
    for (old, new) in changes {
        assert!(text.contains(old), "{old}");
        text = text.replace(old, new);
    }
    CampusDescription::parse(&text).unwrap()
}

#[test]
fn soak_only_a_morning_without_the_queue_takes_as_long_as_the_depot_needs_for_its_bytes() {
    let at_once = ("within_minutes = 60", "within_minutes = 0");
    // The median and the longest minutes are those of a separate fluid model of 200 states, which have 6.7 TB. The
    // example's have 7.1 TB.
    let rows: [(&[(&str, &str)], [f64; 2]); 3] = [
        (&[at_once], [79.0, 96.0]),
        (&[], [34.0, 67.0]),
        (&[at_once, ("disk_mb_per_s = 2000", "disk_mb_per_s = 500")], [186.0, 225.0]),
    ];
    for (changes, expected) in rows {
        let (campus, depot) = morning(changes).campus_with_depot(None).unwrap();
        let mut depot = depot.unwrap();
        depot.skips_queue = true;
        let result = ArmResult::with_depot(&campus, Some(&depot), ARMS[2], &mut |_| {}).unwrap();
        let depot = &json::arms(&[result])["arms"][0]["depot"];
        assert_eq!((depot["sent_after_return"].as_u64(), depot["states_given_up"].as_u64()), (Some(200), Some(0)));
        for (key, minutes) in ["median_until_safe_s", "max_until_safe_s"].into_iter().zip(expected) {
            let factor = depot[key].as_f64().unwrap() / 60.0 / minutes;
            assert!((1.0..1.1).contains(&factor), "{changes:?} {key}: {factor}");
        }
    }
}

#[test]
fn the_table_says_why_states_were_given_up_only_if_there_is_a_depot() {
    let description =
        morning(&[("[1-200]", "[1-9]"), ("link_gbit_s = 1\n", "link_gbit_s = 0.1\nshutdown_percent = 100\n")]);
    let results = Study { description: &description, trace: None, arms: &ARMS[2..], seeds: 1 }.run(&|_| {}).unwrap();
    let table = text::study(&results);
    assert!(table.lines().any(|line| line.starts_with("  machine off too early") && line.ends_with(" 9")), "{table}");
    assert_eq!(json::study(&results)["ranges"][0]["given_up_at_power_off"]["max"], 9.0);

    let runs = simulate_two_labs();
    assert!(!text::arms(&runs).contains("depot") && json::arms(&runs)["arms"][0]["depot"].is_null());
}

fn rounded_hours(ms: u64) -> u64 {
    (ms + HOUR_MS / 2) / HOUR_MS
}

/// Simulates a campus of two labs with one GPU each, and returns the result of each of the [`ARMS`].
///
/// Lab b submits two jobs of four hours. After an hour, lab a takes its machine back for an hour.
fn simulate_two_labs() -> Vec<ArmResult> {
    let machines =
        "[[machine]]\nname = \"a1\"\nlab = \"a\"\ngpus = 1\n[[machine]]\nname = \"b1\"\nlab = \"B\"\ngpus = 1";
    let description = CampusDescription::parse(&format!("days = 0.5\nload.unsavable_percent = 0\n{machines}")).unwrap();
    let trace = trace::read("submit,runtime,lab,gpus\n0,4h,b,1\n0,4h,b,1\n", false).unwrap();
    let mut campus = description.campus(Some(trace)).unwrap();
    campus.machines[0].absences.push(Absence { from: HOUR_MS, until: 2 * HOUR_MS, with_notice: true });
    ARMS.map(|arm| ArmResult::new(&campus, arm, &mut |_| {}).unwrap()).into()
}

#[test]
fn figures_say_who_lent_to_whom_and_what_was_lost() {
    let runs = simulate_two_labs();
    let restarted = Moves { restarted: 1, with_notice: 1, ..Moves::default() };
    let continued = Moves { continued: 1, with_notice: 1, ..Moves::default() };
    // Each arm has a row with the hours that were lent and lost, the longest wait in hours, and the moves.
    let rows = [(0, 0, 4, Moves::default()), (5, 1, 0, restarted), (4, 0, 0, continued)];
    for (run, (lent, lost, wait, moves)) in runs.iter().zip(rows) {
        let a = &run.figures.labs["a"];
        let b = &run.figures.labs["b"];
        assert_eq!(rounded_hours(a.lent_ms), lent, "{}", run.name);
        assert_eq!(rounded_hours(b.lost_ms), lost, "{}", run.name);
        assert_eq!(rounded_hours(b.wait_s(1.0).unwrap() * 1000), wait, "{}", run.name);
        assert_eq!(b.moves, moves, "{}", run.name);
        assert_eq!((a.lent_ms, a.borrowed_ms, b.completed), (b.borrowed_ms, 0, 2), "{}", run.name);
        assert_eq!(run.figures.parts_ms.iter().sum::<u64>(), b.used_ms);
        // The two jobs need 8 of the 24 GPU hours in half a day.
        assert!((run.useful().unwrap() - 8.0 / 24.0).abs() < 0.001, "{}", run.name);
    }

    let less = text::arms(&runs).lines().find(|line| line.starts_with("  less than")).unwrap().to_owned();
    assert!(less.split_whitespace().skip(4).eq(["-", "-", "100.0", "%"]), "{less}");

    // The JSON and the table show the same moves.
    assert_eq!(json::arms(&runs)["arms"][1]["figures"]["labs"][1]["moves"]["restarted"], 1);
    assert!(text::arms(&runs).lines().any(|line| line.split_whitespace().eq(["moves", "0", "1", "1"])));
}

#[test]
fn the_end_of_the_period_loses_no_session_and_no_job() {
    let description =
        CampusDescription::parse("days = 0.001\n[[machine]]\nname = \"a1\"\nlab = \"a\"\ngpus = 2").unwrap();
    let trace = trace::read("submit,runtime,lab,gpus,interactive\n0,30,a,1,1\n0,600,a,1,0\n", false).unwrap();
    let campus = description.campus(Some(trace)).unwrap();
    for arm in ARMS {
        let run = ArmResult::new(&campus, arm, &mut |_| {}).unwrap();
        assert_eq!((run.outcome.sessions_served, run.outcome.sessions), (1, 1), "{}", run.name);
        assert_eq!((run.figures.total.completed, run.figures.total.running), (1, 1), "{}", run.name);
    }
}

#[test]
fn names_stay_text_in_tables_and_pictures() {
    let mut figures = simulate_two_labs().remove(2).figures;
    let lab = figures.labs["a"].clone();
    figures.labs.insert("<b>&\u{1b}[2J".to_owned(), lab);

    let picture = svg::draw("</text><script>", &[("x", &figures)]);
    assert!(picture.contains("&#60;b&#62;&#38;") && !picture.contains("<script") && !picture.contains('\u{1b}'));
    assert!(!text::labs(&figures).contains('\u{1b}'));
}
