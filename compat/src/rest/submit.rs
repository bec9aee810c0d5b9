//! POST `job/submit`: each field becomes an option of `sbatch`, so both have the same checks and errors.

use std::path::{Path, PathBuf};

use gpun_core::{Refusal, spec::JobSpec};
use serde_json::Value;

use super::{
    answer::Problem,
    errno,
    fields::{Fields, Number, Warnings},
    job_fields::{self, JOB_FIELDS},
};
use crate::{
    option::Context,
    submit::{
        directive::{self, Directives},
        sbatch::{self, Line, Resolved},
        submission::Submission,
    },
    text::hostlist::{Hostlist, MAX_HOSTS},
};

/// The most bytes of options and arguments that all components of a job may have together.
const OPTIONS_MAX_BYTES: usize = 4 << 20;

/// The most words that the directives of a script may have.
///
/// The controller parses the scripts of the dashboard, so what they expand to in its memory must be bounded.
const DIRECTIVES_MAX: usize = 100;

/// The words of the field `flags`, each with its option. The next two tables do this for `shared` and `open_mode`.
const FLAGS: [(&str, &str); 6] = [
    ("KILL_INVALID_DEPENDENCY", "--kill-on-invalid-dep=yes"),
    ("NO_KILL_INVALID_DEPENDENCY", "--kill-on-invalid-dep=no"),
    ("SPREAD_JOB", "--spread-job"),
    ("USE_MIN_NODES", "--use-min-nodes"),
    ("GRES_BINDING_ENFORCED", "--gres-flags=enforce-binding"),
    ("GRES_BINDING_DISABLED", "--gres-flags=disable-binding"),
];

const SHARED: [(&str, &str); 5] = [
    ("none", "--exclusive"),
    ("oversubscribe", "--oversubscribe"),
    ("user", "--exclusive=user"),
    ("mcs", "--exclusive=mcs"),
    ("topo", "--exclusive=topo"),
];

const OPEN_MODES: [(&str, &str); 2] = [("APPEND", "--open-mode=append"), ("TRUNCATE", "--open-mode=truncate")];

/// The boolean fields, each with its option for true and its option for false. An empty option is left out.
const SWITCHES: [(&str, &str, &str); 6] = [
    ("contiguous", "--contiguous", ""),
    ("hold", "--hold", ""),
    ("kill_on_node_fail", "", "--no-kill"),
    ("overcommit", "--overcommit", ""),
    ("reboot", "--reboot", ""),
    ("requeue", "--requeue", "--no-requeue"),
];

/// The fields of `rlimits`, in the order of Linux's numbers.
const LIMITS: [&str; 10] = ["cpu", "fsize", "data", "stack", "core", "rss", "nproc", "nofile", "memlock", "as"];

/// A job that is submitted through the REST interface or the dashboard, rather than by `sbatch`.
#[derive(Debug, Clone, Default)]
pub struct Job {
    /// The job's request, or that of its first component.
    pub spec: JobSpec,
    /// The further components of a heterogeneous job.
    pub components: Vec<JobSpec>,
    pub script: Vec<u8>,
    /// The variables as `NAME=value`, each followed by a NUL.
    pub environment: Vec<u8>,
    /// The user to run as, by name or uid, if the request names one.
    pub user: Option<String>,
    /// The group to run as, by name or gid, if the request names one.
    pub group: Option<String>,
}

/// The fields that are taken from the first component and apply to the whole job.
#[derive(Default)]
struct JobWideFields {
    script: Option<String>,
    variables: Vec<(String, String)>,
    argv: Vec<String>,
    limits: Vec<(u32, u64)>,
    user: Option<String>,
    group: Option<String>,
}

/// Reads the body of a submission. As in Slurm, the `#SBATCH` lines of its script are ignored.
pub fn read(body: Value, context: &Context<'_>, warnings: &Warnings) -> Result<Job, Problem> {
    read_with_options(body, context, warnings).map(|(job, _)| job)
}

/// Works like [`read`], and also returns the options of `sbatch` that the fields mean. A sealed job needs them, because
/// only `sbatch` can complete its spec.
pub fn read_with_options(
    body: Value,
    context: &Context<'_>,
    warnings: &Warnings,
) -> Result<(Job, Vec<String>), Problem> {
    let mut body = Fields::of(body, warnings)?;
    let top_level_script = body.text("script")?;
    let mut components = body.objects("jobs")?;
    match body.object("job")? {
        Some(_) if !components.is_empty() => return Err(Problem::invalid("Specify only one of \"job\" and \"jobs\"")),
        single => components.extend(single),
    }
    let count = components.len();
    let mut args = Vec::new();
    let mut first = None;
    for mut fields in components {
        if first.is_some() {
            args.push(":".to_owned());
        }
        push_options(&mut fields, &mut args)?;
        // The job-wide fields of later components are checked, then ignored.
        first.get_or_insert(read_job_wide_fields(&mut fields)?);
    }
    let JobWideFields { script, variables, argv, limits, user, group } = first.unwrap_or_default();
    check_size(count, &args, &argv)?;
    let script = match (script, top_level_script) {
        (Some(own), Some(top_level)) if own.is_empty() => top_level,
        (Some(script), _) | (None, Some(script)) => script,
        (None, None) => return Err(Problem::invalid("Populated \"script\" field is required for job submission")),
    };
    if script.is_empty() {
        return Err(Problem::new(errno::SCRIPT_MISSING, "Batch job script empty or missing").at("script"));
    }
    // Slurm refuses an empty environment too, with this unrelated error number.
    if variables.is_empty() {
        return Err(Problem::new(
            errno::WRITING_TO_FILE,
            "Batch job submission failed: \"environment\" needs at least one variable",
        ));
    }
    let resolved =
        Line::parse(&args).and_then(|line| sbatch::resolve(&line, &Directives::default(), &|_| None, context));
    let resolved =
        resolved.map_err(|error| Problem::worded(single_line(&error.text), "Batch job submission failed"))?;
    // Unlike `sbatch`, a request has no current folder from which a relative path could start.
    if !resolved.submission.spec.work_dir.starts_with('/') {
        let why = "Batch job submission failed: \"current_working_directory\" must be an absolute path";
        return Err(Problem::new(errno::MISSING_WORK_DIR, why));
    }
    if !resolved.warning.is_empty() {
        body.warn("job", single_line(&resolved.warning));
    }
    let mut job = build_job(resolved, script, "/", variables).map_err(Problem::invalid)?;
    for spec in std::iter::once(&mut job.spec).chain(&mut job.components) {
        // The first word is the script's own name.
        spec.args = argv.iter().skip(1).cloned().collect();
        spec.rlimits = limits.clone();
    }
    Ok((Job { user, group, ..job }, args))
}

/// Refuses a job that would take far more memory than its body.
///
/// A job can outgrow its body because each component gets a copy of most options, and because host lists are expanded.
fn check_size(components: usize, args: &[String], argv: &[String]) -> Result<(), Problem> {
    let bytes: usize = args.iter().chain(argv).map(|word| word.len() + size_of::<String>()).sum();
    let lists = args.iter().filter_map(|arg| arg.strip_prefix("--exclude=").or(arg.strip_prefix("--nodelist=")));
    let host_counts = lists.filter_map(|list| Hostlist::parse(list).ok()).map(|hosts| hosts.len());
    if bytes.saturating_mul(components) > OPTIONS_MAX_BYTES || host_counts.sum::<u64>() > MAX_HOSTS {
        let why =
            format!("A job may have {OPTIONS_MAX_BYTES} bytes of options and arguments, and name {MAX_HOSTS} hosts");
        return Err(Problem::new(errno::TOO_LONG, why));
    }
    Ok(())
}

/// Builds the job that `sbatch` would submit for this script, with its `#SBATCH` lines, when run in `directory`.
///
/// The error is a message for the user.
pub fn of_script(
    script: String,
    directory: &str,
    variables: Vec<(String, String)>,
    context: &Context<'_>,
) -> Result<Job, String> {
    if !directory.starts_with('/') {
        return Err("the folder must be an absolute path, such as /home/alice/project".to_owned());
    }
    let directives = directive::extract(script.as_bytes(), "script", false).map_err(|error| error.to_string())?;
    if !directives.further.is_empty() || directives.args.len() + directives.foreign.len() > DIRECTIVES_MAX {
        return Err(format!(
            "a heterogeneous job, or more than {DIRECTIVES_MAX} options, works only with the command sbatch"
        ));
    }
    let resolved = Line::parse(&[]).and_then(|line| sbatch::resolve(&line, &directives, &|_| None, context));
    let mut job = build_job(resolved.map_err(|error| single_line(&error.text))?, script, directory, variables)?;
    if job.spec.name.is_empty() {
        sbatch::COMMAND.program.clone_into(&mut job.spec.name);
    }
    Ok(job)
}

/// Returns advice for a refusal on which `sbatch` would act by itself.
pub fn advice(refusal: &Refusal) -> Option<&'static str> {
    match refusal {
        Refusal::WorkspaceWanted => {
            Some("jobs of this partition work on a copy of their folder: add --workspace=sync, or the field workspace")
        }
        _ => None,
    }
}

/// Returns the reason for a refused submission, followed by the controller's `messages` for the user.
pub fn refusal_text(refusal: &Refusal, messages: &[String]) -> String {
    let mut parts = vec![advice(refusal).map_or_else(|| refusal.to_string(), str::to_owned)];
    parts.extend_from_slice(messages);
    parts.join("; ")
}

/// Joins a message of `sbatch` into one line, without its prefixes.
fn single_line(text: &str) -> String {
    let lines = text.lines().map(|line| line.trim_start_matches("sbatch: ").trim_start_matches("error: "));
    lines.collect::<Vec<_>>().join(" ")
}

/// Builds the job from the resolved options. `dir` is the directory in which `sbatch` would have run.
fn build_job(resolved: Resolved, script: String, dir: &str, variables: Vec<(String, String)>) -> Result<Job, String> {
    let Resolved { submission: first, components, .. } = resolved;
    let mut specs = Vec::new();
    for submission in std::iter::once(&first).chain(&components) {
        if let Some(feature) = feature_that_needs_sbatch(submission) {
            return Err(format!("{feature} works only with the command sbatch"));
        }
        if submission.spec.is_sealed() && !components.is_empty() {
            return Err("a heterogeneous job cannot have --workspace=sync".to_owned());
        }
        if !submission.spec.is_sealed()
            && let Some(option) = submission.project.first_given()
        {
            return Err(format!("{option} needs --workspace=sync"));
        }
        let work_dir: PathBuf = Path::new(dir).join(&submission.spec.work_dir).components().collect();
        specs.push(JobSpec { work_dir: work_dir.to_string_lossy().into_owned(), ..submission.spec.clone() });
    }
    let spec = specs.remove(0);
    let submit_dir = if dir == "/" { &spec.work_dir } else { dir };
    let environment = encode_environment(&first, submit_dir, variables)?;
    Ok(Job {
        spec,
        components: specs,
        script: script.into(),
        environment,
        user: first.run_as,
        group: first.run_as_group,
    })
}

/// Returns the first requested feature that depends on work that `sbatch` does on the user's machine.
fn feature_that_needs_sbatch(submission: &Submission) -> Option<&'static str> {
    let spec = &submission.spec;
    let has_named_image = spec.container_image.as_ref().is_some_and(|name| !name.starts_with('/'));
    let features = [
        (has_named_image && !spec.is_sealed(), "without --workspace=sync, an image of a registry"),
        (submission.export_file.is_some(), "--export-file"),
        (submission.has_unread_node_file(), "a file of node names"),
        (submission.user_env_s.is_some(), "--get-user-env"),
        (submission.test_only, "--test-only"),
    ];
    features.into_iter().find(|(is_requested, _)| *is_requested).map(|(_, name)| name)
}

/// Applies `--export` to the variables, adds those that `sbatch` sets, and encodes them for [`Job::environment`].
fn encode_environment(
    submission: &Submission,
    submit_dir: &str,
    variables: Vec<(String, String)>,
) -> Result<Vec<u8>, String> {
    let added: Vec<_> = submission.told.iter().cloned().chain([("SLURM_SUBMIT_DIR", submit_dir.to_owned())]).collect();
    let mut all = submission.export.apply(variables.into_iter().map(|(name, value)| (name.into(), value.into())));
    all.retain(|(name, _)| added.iter().all(|(added_name, _)| added_name.as_bytes() != name));
    all.extend(added.into_iter().map(|(name, value)| (name.into(), value.into())));
    // NUL separates the variables, so one inside a value would begin another variable.
    if all.iter().any(|(name, value)| name.contains(&0) || value.contains(&0)) {
        return Err("a variable of the environment has a NUL character".to_owned());
    }
    Ok(all.iter().flat_map(|(name, value)| [name, &b"="[..], value, b"\0"]).flatten().copied().collect())
}

/// Reads the fields of one component and appends the matching options of `sbatch` to `args`.
fn push_options(fields: &mut Fields<'_>, args: &mut Vec<String>) -> Result<(), Problem> {
    for field in JOB_FIELDS.iter().filter(|field| !field.option.is_empty()) {
        if let Some(value) = field.read(fields)?.filter(|value| !value.is_empty()) {
            args.push(format!("--{}={value}", field.option));
        }
    }
    push_sealed_options(fields, args)?;
    if let Some(nodes) = job_fields::read_node_count(fields)? {
        args.push(format!("--nodes={nodes}"));
    }
    for (name, if_true, if_false) in SWITCHES {
        let Some(is_on) = fields.flag(name)? else { continue };
        let option = if is_on { if_true } else { if_false };
        if !option.is_empty() {
            args.push(option.to_owned());
        }
    }
    for (name, table) in [("flags", &FLAGS[..]), ("shared", &SHARED), ("open_mode", &OPEN_MODES)] {
        let words: Vec<&str> = table.iter().map(|(word, _)| *word).collect();
        for index in fields.words(name, &words)? {
            let (_, option) = table[index];
            args.push(option.to_owned());
        }
    }
    args.extend(read_signal_option(fields)?);
    Ok(())
}

/// Appends the options of a sealed job. Slurm has none of its fields, so without `workspace` they stay unknown fields,
/// which cause only a warning.
fn push_sealed_options(fields: &mut Fields<'_>, args: &mut Vec<String>) -> Result<(), Problem> {
    let Some(workspace) = fields.text("workspace")?.filter(|value| !value.is_empty()) else {
        return Ok(());
    };
    args.push(format!("--workspace={workspace}"));
    for (name, option) in
        [("container_image", "container-image"), ("workspace_every", "workspace-every"), ("env", "env")]
    {
        if let Some(value) = fields.text(name)?.filter(|value| !value.is_empty()) {
            args.push(format!("--{option}={value}"));
        }
    }
    for folder in fields.list("data")?.unwrap_or_default() {
        args.push(format!("--data={folder}"));
    }
    Ok(())
}

/// Reads the `kill_warning_*` fields and returns them as `--signal`.
fn read_signal_option(fields: &mut Fields<'_>) -> Result<Option<String>, Problem> {
    let target = if fields.words("kill_warning_flags", &["BATCH_JOB"])?.is_empty() { "" } else { "B:" };
    let delay = match fields.number("kill_warning_delay")? {
        Some(Number::Is(seconds)) => format!("@{seconds}"),
        _ => String::new(),
    };
    let signal = fields.non_empty_text("kill_warning_signal")?;
    Ok(signal.map(|signal| format!("--signal={target}{signal}{delay}")))
}

fn read_job_wide_fields(fields: &mut Fields<'_>) -> Result<JobWideFields, Problem> {
    let variables = match fields.take("environment") {
        Some(Value::Object(map)) => map.into_iter().map(|(name, value)| (name, into_text(value))).collect(),
        Some(Value::Array(entries)) => entries.into_iter().filter_map(split_variable).collect(),
        single => Vec::from_iter(single.and_then(split_variable)),
    };
    let limits = read_rlimits(fields)?;
    // These do not become `--uid` and `--gid`, which only root may give: clients also use them to name the caller.
    let user = fields.non_empty_text("user_id");
    let group = fields.non_empty_text("group_id");
    let script = fields.text("script")?;
    let argv = fields.list("argv")?.unwrap_or_default();
    Ok(JobWideFields { script, variables, argv, limits, user: user?, group: group? })
}

/// Reads `rlimits` as pairs of Linux's resource number and the soft limit. `u64::MAX` means unlimited.
fn read_rlimits(fields: &mut Fields<'_>) -> Result<Vec<(u32, u64)>, Problem> {
    let mut limits = Vec::new();
    let Some(mut given) = fields.object("rlimits")? else { return Ok(limits) };
    for (resource, name) in (0..).zip(LIMITS) {
        match given.number(name)? {
            Some(Number::Is(soft)) => limits.push((resource, soft.try_into().unwrap_or(u64::MAX))),
            Some(Number::Infinite) => limits.push((resource, u64::MAX)),
            None => {}
        }
    }
    Ok(limits)
}

fn into_text(value: Value) -> String {
    match value {
        Value::String(text) => text,
        other => other.to_string(),
    }
}

/// Splits `NAME=value`. Returns `None` for an entry without `=`.
fn split_variable(entry: Value) -> Option<(String, String)> {
    into_text(entry).split_once('=').map(|(name, value)| (name.to_owned(), value.to_owned()))
}
