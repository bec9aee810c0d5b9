//! Limits on the size of a submission: those of Slurm, and some for what Slurm leaves open.
//!
//! Commands and the controller call the same functions. A command does so to refuse at once, and the controller because
//! it cannot trust its clients.

use crate::{
    Refusal,
    command::{JobEvent, JobReport, PartEndReport},
    dependency::Dependency,
    mail::is_address,
    mirror::encode,
    spec::{ArrayRequest, GresRequest, JobSpec},
    step::StepSpec,
};

/// The longest name or comment, in bytes.
pub const NAME_MAX: usize = 1024;
/// The longest path, in bytes.
pub const PATH_MAX: usize = 4096;
/// The longest command line of a submission, in bytes (Slurm's `max_submit_line_size`).
pub(crate) const SUBMIT_LINE_MAX: usize = 1 << 20;
/// The largest script, in bytes (Slurm's `max_script_size`).
pub const SCRIPT_MAX: usize = 4 << 20;
/// The largest environment, in bytes. Linux allows a program this much by default.
pub const ENVIRONMENT_MAX: usize = 2 << 20;
/// The longest list of nodes in bytes, with a separator between two names.
const NODES_MAX: usize = 1 << 20;
/// The longest of any other list, measured in the same way.
const LIST_MAX: usize = 64 << 10;
/// The highest number of tasks, nodes, CPUs and the like. It is more than any cluster has, and small enough to
/// multiply.
const COUNT_MAX: u32 = 1 << 24;
/// The most alternative lists of features. The planner searches for each of them separately.
const FEATURE_SETS_MAX: usize = 64;
/// The most conditions in a dependency.
const CONDITIONS_MAX: usize = 10_000;
/// Linux has 16 kinds of resource limits.
const RLIMITS_MAX: usize = 16;
/// The most bytes that the encoded requests of all components may take. A command line of full length is stored twice:
/// as it was written, and as arguments.
const SPECS_MAX: usize = 3 << 20;

/// Refuses a submission that is too large with a [`Refusal::TooLong`] that names the part.
pub fn check_submission<'a>(
    specs: impl IntoIterator<Item = &'a JobSpec>,
    script: &[u8],
    environment: &[u8],
) -> Result<(), Refusal> {
    check_length(SCRIPT_MAX, script.len(), "the script", "bytes")?;
    check_length(ENVIRONMENT_MAX, environment.len(), "the environment", "bytes")?;
    let mut sum = 0;
    for spec in specs {
        check_spec(spec)?;
        sum += encode(spec).len();
        check_length(SPECS_MAX, sum, "the request without script and environment", "bytes")?;
    }
    Ok(())
}

/// Refuses a request in which a text, a list or a number exceeds its limit. It also refuses an invalid mail address,
/// data folders that cannot be mounted, a session that is not a single batch job on one node, and a saved training in a
/// job that cannot start again.
pub fn check_spec(spec: &JobSpec) -> Result<(), Refusal> {
    // Every field is named, so that a new one does not compile until somebody has considered its limit.
    let JobSpec {
        name,
        partitions,
        account,
        qos,
        comment,
        wckey,
        work_dir,
        std_in,
        std_out,
        std_err,
        open_mode: _,
        time_limit: _,
        time_min: _,
        begin: _,
        deadline: _,
        nodes_min,
        nodes_max: _,
        ntasks,
        ntasks_per_node,
        cpus_per_task,
        memory: _,
        tmp_disk: _,
        gres,
        features,
        node_list,
        exclude,
        exclusive: _,
        exclusive_user: _,
        contiguous: _,
        hold: _,
        nice: _,
        priority: _,
        requeue: _,
        warn: _,
        array,
        container_image,
        container_mounts,
        container_workdir,
        command,
        args,
        submit_line,
        umask: _,
        submit_host,
        submit_sid: _,
        overcommit: _,
        oversubscribe: _,
        reservation,
        rlimits,
        dependency,
        kill_on_invalid_dep: _,
        licenses,
        mincpus,
        no_kill: _,
        spread: _,
        prefer,
        extra,
        batch_features,
        layout,
        gres_total,
        gres_per_task,
        gres_per_socket,
        cpus_per_gpu,
        ntasks_per_gpu,
        gres_binding: _,
        tres_bind,
        feature_sets,
        features_text,
        admin_comment,
        features_same: _,
        long: _,
        client: _,
        checkpoint: _,
        default_checkpoint: _,
        resume,
        is_rehearsal: _,
        gpus_min: _,
        local_folder,
        desk,
        prefer_home: _,
        vram: _,
        image,
        workspace,
        needs_home: _,
        container_remap_root: _,
        immediate: _,
        propagate: _,
        is_filtered: _,
        cron: _,
        cpus_total: _,
        mail,
        session,
    } = spec;
    let has_several_nodes = spec.nodes_max.or(*nodes_min).is_some_and(|max| max > 1);
    if *session && (array.is_some() || spec.client.is_some() || has_several_nodes) {
        return Err(Refusal::Invalid { what: "a session that is not one batch job on one node".to_owned() });
    }
    spec.check_training()?;
    let conditions = resume.as_ref().and_then(|resume| resume.conditions.as_ref());
    if conditions.is_some_and(|conditions| conditions.size.rank_counts.len() > crate::training::RANK_COUNTS_MAX) {
        return Err(Refusal::Invalid { what: "a saved training with too many numbers of ranks".to_owned() });
    }
    let names = [
        ("the job's name", Some(name)),
        ("the account", account.as_ref()),
        ("the quality of service", qos.as_ref()),
        ("the comment", comment.as_ref()),
        ("the workload key", wckey.as_ref()),
        ("the submission host", submit_host.as_ref()),
        ("the porter's node", workspace.as_ref().map(|workspace| &workspace.porter)),
        ("the folder's node", local_folder.as_ref().and_then(|folder| folder.node.as_ref())),
        ("the home", desk.as_ref().map(|origin| &origin.home)),
        ("the reservation", reservation.as_ref()),
        ("the extra text", extra.as_ref()),
        ("the binding of resources", tres_bind.as_ref()),
        ("the operators' comment", admin_comment.as_ref()),
        ("the mail address", mail.as_ref().and_then(|mail| mail.to.as_ref())),
    ];
    let paths = [
        ("the working directory", Some(work_dir)),
        ("the path of standard input", std_in.as_ref()),
        ("the path of standard output", std_out.as_ref()),
        ("the path of standard error", std_err.as_ref()),
        ("the container image", container_image.as_ref()),
        ("the working directory in the container", container_workdir.as_ref()),
        ("the script's path", command.as_ref()),
    ];

    if mail.as_ref().and_then(|mail| mail.to.as_deref()).is_some_and(|to| !is_address(to)) {
        return Err(Refusal::Invalid { what: "the mail address".to_owned() });
    }
    check_texts(NAME_MAX, &names)?;
    check_texts(PATH_MAX, &paths)?;
    if let Some(workspace) = workspace {
        workspace.check_folders(work_dir)?;
    }
    check_texts(LIST_MAX, &[("the constraint", features_text.as_ref())])?;
    check_texts(SUBMIT_LINE_MAX, &[("the command line", submit_line.as_ref())])?;

    let lists = [
        ("the list of partitions", NAME_MAX, joined_len(partitions)),
        ("the list of architectures", NAME_MAX, joined_len(image.iter().flat_map(|image| &image.architectures))),
        ("the list of nodes", NODES_MAX, joined_len(node_list)),
        ("the list of excluded nodes", NODES_MAX, joined_len(exclude)),
        ("the list of arguments", SUBMIT_LINE_MAX, joined_len(args)),
        ("the list of features", LIST_MAX, joined_len(features)),
        ("the list of alternative features", LIST_MAX, feature_sets.iter().map(|set| 1 + joined_len(set)).sum()),
        ("the list of preferred features", LIST_MAX, joined_len(prefer)),
        ("the list of the script's features", LIST_MAX, joined_len(batch_features)),
        ("the list of mounts", LIST_MAX, joined_len(container_mounts)),
        ("the list of licences", LIST_MAX, joined_len(licenses.iter().map(|license| &license.name))),
    ];
    for (what, max, length) in lists {
        check_length(max, length, what, "bytes")?;
    }
    for list in [gres, gres_total, gres_per_task, gres_per_socket] {
        check_length(NAME_MAX, list.iter().map(gres_len).sum(), "the list of generic resources", "bytes")?;
    }
    check_length(FEATURE_SETS_MAX, feature_sets.len(), "the list of alternative features", "entries")?;
    let counts = [
        ("the number of nodes", nodes_min),
        ("the number of tasks", ntasks),
        ("the number of tasks of a node", ntasks_per_node),
        ("the number of CPUs of a task", cpus_per_task),
        ("the number of CPUs of a node", mincpus),
        ("the number of CPUs of a GPU", cpus_per_gpu),
        ("the number of tasks of a GPU", ntasks_per_gpu),
        ("the number of sockets", &layout.sockets_per_node),
        ("the number of cores", &layout.cores_per_socket),
        ("the number of threads", &layout.threads_per_core),
        ("the number of tasks of a socket", &layout.ntasks_per_socket),
        ("the number of tasks of a core", &layout.ntasks_per_core),
    ];
    for (what, count) in counts {
        if let Some(count) = count.filter(|count| *count > COUNT_MAX) {
            return Err(Refusal::TooLong { what: format!("{what} is {count}, at most {COUNT_MAX} are allowed") });
        }
    }
    let conditions = dependency.as_ref().map_or(0, |Dependency { conditions, .. }| conditions.len());
    check_length(CONDITIONS_MAX, conditions, "the dependency", "conditions")?;
    check_length(RLIMITS_MAX, rlimits.len(), "the list of resource limits", "entries")?;
    let ranges = array.as_ref().map_or(0, |ArrayRequest { tasks, .. }| tasks.ranges().len());
    check_length(LIST_MAX, ranges, "the list of array tasks", "ranges")
}

/// Refuses a step whose request is too large with a [`Refusal::TooLong`] that names the part.
pub fn check_step(spec: &StepSpec) -> Result<(), Refusal> {
    check_length(COUNT_MAX as usize, spec.ntasks.unwrap_or(1) as usize, "the step", "tasks")?;
    let names = spec.node_list.iter().chain(&spec.exclude);
    check_length(NODES_MAX, joined_len(names), "the step's lists of nodes", "bytes")?;
    check_length(NAME_MAX, spec.name.len(), "the step's name", "bytes")?;
    let gres = spec.gres.iter().chain(&spec.gres_total).chain(&spec.gres_per_task);
    check_length(NAME_MAX, gres.map(gres_len).sum(), "the step's generic resources", "bytes")?;
    // Linux allows a program this much for its arguments and environment together.
    check_length(ENVIRONMENT_MAX, spec.submit_line.as_ref().map_or(0, String::len), "the command line", "bytes")
}

/// The longest text about a job's end that is recorded, in bytes.
const END_TEXT_MAX: usize = 2048;

/// Truncates the texts and lists in a node's report of an end or of trainings. The runtime or the job may have written
/// any amount of them.
pub fn shorten(report: &mut JobReport) {
    if let Some(part) = report.training_mut() {
        part.sanitize();
    }
    if let JobEvent::Ended(PartEndReport { text, drain, saved_steps, gpu_history, .. }) = &mut report.event {
        saved_steps.truncate(crate::checkpoint::STEPS_MAX);
        if let Some(history) = gpu_history {
            history.sanitize();
        }
        for text in [text, drain].into_iter().flatten() {
            text.truncate(text.floor_char_boundary(END_TEXT_MAX));
        }
    }
}

/// Refuses the first of the named texts that is longer than `max` bytes.
pub(crate) fn check_texts(max: usize, texts: &[(&str, Option<&String>)]) -> Result<(), Refusal> {
    for (what, text) in texts {
        check_length(max, text.map_or(0, String::len), what, "bytes")?;
    }
    Ok(())
}

/// Returns the length that a list has with a separator between two items.
fn joined_len<'a>(list: impl IntoIterator<Item = &'a String>) -> usize {
    list.into_iter().map(|item| item.len() + 1).sum::<usize>().saturating_sub(1)
}

fn gres_len(gres: &GresRequest) -> usize {
    gres.name.len() + gres.kind.as_ref().map_or(0, |kind| kind.len() + 1) + 1
}

fn check_length(max: usize, length: usize, what: &str, unit: &str) -> Result<(), Refusal> {
    if length <= max {
        return Ok(());
    }
    Err(Refusal::TooLong { what: format!("{what} has {length} {unit}, at most {max} are allowed") })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::expect_used)]

    use super::*;
    use crate::{
        JobId,
        dependency::{Condition, DependencyKind},
    };

    fn text(length: usize) -> String {
        "x".repeat(length)
    }

    fn dependency(count: usize) -> Option<Dependency> {
        Some(Dependency { conditions: vec![Condition::new(DependencyKind::AfterOk, JobId(1)); count], any: false })
    }

    #[test]
    fn each_part_has_a_limit() {
        type Set = fn(&mut JobSpec, usize);
        let rows: [(&str, usize, Set); 18] = [
            ("name", NAME_MAX, |spec, n| spec.name = text(n)),
            ("comment", NAME_MAX, |spec, n| spec.comment = Some(text(n))),
            ("one partition", NAME_MAX, |spec, n| spec.partitions = vec![text(n)]),
            ("partitions", NAME_MAX / 2, |spec, n| spec.partitions = vec![text(1); n]),
            ("work_dir", PATH_MAX, |spec, n| spec.work_dir = text(n)),
            ("std_out", PATH_MAX, |spec, n| spec.std_out = Some(text(n))),
            ("submit_line", SUBMIT_LINE_MAX, |spec, n| spec.submit_line = Some(text(n))),
            ("args", SUBMIT_LINE_MAX, |spec, n| spec.args = vec![text(n)]),
            ("empty args", SUBMIT_LINE_MAX + 1, |spec, n| spec.args = vec![String::new(); n]),
            ("node_list", NODES_MAX, |spec, n| spec.node_list = vec![text(n)]),
            ("features", LIST_MAX, |spec, n| spec.features = vec![text(n)]),
            ("feature_sets", FEATURE_SETS_MAX, |spec, n| spec.feature_sets = vec![Vec::new(); n]),
            ("tasks", COUNT_MAX as usize, |spec, n| spec.ntasks = Some(n as u32)),
            ("sockets", COUNT_MAX as usize, |spec, n| spec.layout.sockets_per_node = Some(n as u32)),
            ("mounts", LIST_MAX, |spec, n| spec.container_mounts = vec![text(n)]),
            ("gres", NAME_MAX / 4, |spec, n| {
                spec.gres = vec![GresRequest { name: "gpu".into(), kind: None, count: 1, bare: false }; n];
            }),
            ("dependency", CONDITIONS_MAX, |spec, n| spec.dependency = dependency(n)),
            ("rlimits", RLIMITS_MAX, |spec, n| spec.rlimits = vec![(1, 1); n]),
        ];
        for (what, max, set) in rows {
            for (length, fits) in [(max, true), (max + 1, false)] {
                let mut spec = JobSpec::default();
                set(&mut spec, length);
                assert_eq!(check_spec(&spec).is_ok(), fits, "{what} of {length}");
                assert_eq!(
                    check_submission([&JobSpec::default(), &spec], b"", b"").is_ok(),
                    fits,
                    "{what} of {length}"
                );
            }
        }
    }

    #[test]
    fn an_end_has_few_words() {
        for (text, length) in [
            ("short".to_owned(), 5),
            (text(3 << 20), END_TEXT_MAX),
            ("é".repeat(2000), END_TEXT_MAX),
            ("€".repeat(2000), 2046),
        ] {
            let ended = PartEndReport {
                at: crate::TimeMs(1),
                how: crate::command::EndKind::Exited,
                exit: crate::job::ExitStatus::default(),
                text: Some(text.clone()),
                usage: crate::job::Usage::default(),
                drain: Some(text),
                checkpoint: None,
                ran_ms: None,
                training: None,
                script_usage: None,
                delivered: None,
                saved_steps: Vec::new(),
                gpu_history: None,
                cause: None,
                files: Default::default(),
            };
            let mut report = JobReport { job: JobId(1), attempt: crate::Attempt(1), event: JobEvent::Ended(ended) };
            shorten(&mut report);
            let JobEvent::Ended(PartEndReport { text: Some(text), drain: Some(drain), .. }) = report.event else {
                panic!("{report:?}")
            };
            assert_eq!((text.len(), drain.len()), (length, length));
        }
    }

    #[test]
    fn steps_have_limits() {
        for (name, line, fits) in
            [(NAME_MAX, ENVIRONMENT_MAX, true), (NAME_MAX + 1, 0, false), (0, ENVIRONMENT_MAX + 1, false)]
        {
            let spec = StepSpec { name: text(name), submit_line: Some(text(line)), ..StepSpec::default() };
            assert_eq!(check_step(&spec).is_ok(), fits, "{name} {line}");
        }
    }

    #[test]
    fn a_submission_has_a_limit_as_a_whole() {
        let long = JobSpec { submit_line: Some(text(SUBMIT_LINE_MAX)), ..JobSpec::default() };
        let short = JobSpec { submit_line: Some(text(1)), ..JobSpec::default() };
        let rows: [(&[&JobSpec], usize, usize, Result<(), &str>); 6] = [
            (&[&short], SCRIPT_MAX, ENVIRONMENT_MAX, Ok(())),
            (&[&short], SCRIPT_MAX + 1, 0, Err("the script has 4194305 bytes, at most 4194304 are allowed")),
            (&[&short], 0, ENVIRONMENT_MAX + 1, Err("the environment has 2097153 bytes, at most 2097152 are allowed")),
            (&[&long, &long], 0, 0, Ok(())),
            (&[&long, &long, &short], 0, 0, Ok(())),
            (&[&long, &long, &long], 0, 0, Err("the request without script and environment has ")),
        ];
        for (specs, script, environment, want) in rows {
            let got = check_submission(specs.iter().copied(), &vec![0; script], &vec![0; environment]);
            match want {
                Ok(()) => assert_eq!(got, Ok(())),
                Err(start) => {
                    let refusal = got.expect_err("too long");
                    assert!(refusal.to_string().starts_with(start), "{refusal}");
                }
            }
        }
    }
}
