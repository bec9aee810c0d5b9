//! POST `job/submit`: each field becomes an option of `sbatch`, so both have the same checks and errors.

use gpun_core::{Refusal, spec::JobSpec};
use serde_json::Value;

use super::{
    answer::Problem,
    fields::{Fields, Number, Warnings},
    job_fields::{self, ROWS},
};
use crate::{
    option::Context,
    submit::{
        directive::{self, Directives},
        sbatch::{self, Line, Resolved},
    },
    text::hostlist::{Hostlist, MAX_HOSTS},
};

/// Of all components together.
const OPTIONS_MAX_BYTES: usize = 4 << 20;

/// Most words in the directives of a script.
const DIRECTIVES_MAX: usize = 100;

/// Words of `flags`, with their options.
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

/// Fields that are true or false, with the option for each value.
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

/// A job that was not submitted by `sbatch`.
#[derive(Debug, Clone, Default)]
pub struct Job {
    /// The request, or its first component.
    pub spec: JobSpec,
    /// Further components.
    pub components: Vec<JobSpec>,
    /// The script.
    pub script: Vec<u8>,
    /// Variables, each ended by a NUL.
    pub environment: Vec<u8>,
    /// The user that it names, by name or number.
    pub user: Option<String>,
    /// The same for the group.
    pub group: Option<String>,
}

/// What the first component says for all.
#[derive(Default)]
struct Shared {
    script: Option<String>,
    variables: Vec<(String, String)>,
    argv: Vec<String>,
    limits: Vec<(u32, u64)>,
    user: Option<String>,
    group: Option<String>,
}

/// Reads a body. As with Slurm, the `#SBATCH` lines of its script are ignored.
///
/// # Errors
/// A field is wrong or missing.
pub fn read(body: Value, context: &Context<'_>, warnings: &Warnings) -> Result<Job, Problem> {
    let mut body = Fields::of(body, warnings)?;
    let beside = body.text("script")?;
    let mut all = body.objects("jobs")?;
    match body.object("job")? {
        Some(_) if !all.is_empty() => return Err(Problem::invalid("Specify only one of \"job\" and \"jobs\"")),
        one => all.extend(one),
    }
    let (count, mut args, mut first) = (all.len(), Vec::new(), None);
    for mut fields in all {
        args.extend(first.is_some().then(|| ":".to_owned()));
        options(&mut fields, &mut args)?;
        first.get_or_insert(shared(&mut fields)?);
    }
    let Shared { script, variables, argv, limits, user, group } = first.unwrap_or_default();
    check_size(count, &args, &argv)?;
    let script = script.filter(|script| !script.is_empty() || beside.is_none()).or(beside);
    let script = script.ok_or_else(|| Problem::invalid("Populated \"script\" field is required for job submission"))?;
    if script.is_empty() {
        return Err(Problem::new(2009, "Batch job script empty or missing").at("script"));
    }
    if variables.is_empty() {
        return Err(Problem::new(2019, "Batch job submission failed: \"environment\" needs at least one variable"));
    }
    let resolved =
        Line::parse(&args).and_then(|line| sbatch::resolve(&line, &Directives::default(), &|_| None, context));
    let resolved = resolved.map_err(|error| Problem::worded(plain(&error.text), "Batch job submission failed"))?;
    if !resolved.submission.spec.work_dir.starts_with('/') {
        let why = "Batch job submission failed: \"current_working_directory\" must be an absolute path";
        return Err(Problem::new(2063, why));
    }
    if !resolved.warning.is_empty() {
        body.warn("job", plain(&resolved.warning));
    }
    let mut job = finish(resolved, script, "/", variables).map_err(Problem::invalid)?;
    for spec in std::iter::once(&mut job.spec).chain(&mut job.components) {
        (spec.args, spec.rlimits) = (argv.iter().skip(1).cloned().collect(), limits.clone());
    }
    Ok(Job { user, group, ..job })
}

/// Refuses what would take the controller far more memory than its body: each component gets a copy of most options, and lists of
/// hosts are spelled out.
fn check_size(components: usize, args: &[String], argv: &[String]) -> Result<(), Problem> {
    let bytes: usize = args.iter().chain(argv).map(|word| word.len() + size_of::<String>()).sum();
    let lists = args.iter().filter_map(|arg| arg.strip_prefix("--exclude=").or(arg.strip_prefix("--nodelist=")));
    let hosts = || lists.filter_map(|list| Hostlist::parse(list).ok()).map(|hosts| hosts.len()).sum::<u64>();
    if bytes.saturating_mul(components) > OPTIONS_MAX_BYTES || hosts() > MAX_HOSTS {
        let why =
            format!("A job may have {OPTIONS_MAX_BYTES} bytes of options and arguments, and name {MAX_HOSTS} hosts");
        return Err(Problem::new(2012, why));
    }
    Ok(())
}

/// Reads a script with its `#SBATCH` lines, as `sbatch` does in `directory` with these variables.
///
/// # Errors
/// What is wrong, for people.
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
    let mut job = finish(resolved.map_err(|error| plain(&error.text))?, script, directory, variables)?;
    if job.spec.name.is_empty() {
        sbatch::COMMAND.program.clone_into(&mut job.spec.name);
    }
    Ok(job)
}

/// Why a job was refused, where the controller's advice is about an option of `sbatch`.
pub fn advice(refusal: &Refusal) -> Option<&'static str> {
    (*refusal == Refusal::WorkspaceWanted)
        .then_some("jobs of this partition work on a copy of their folder, which only sbatch can send: use sbatch")
}

/// A command's message as one line, without its prefixes.
fn plain(text: &str) -> String {
    let line = |line: &'_ str| line.trim_start_matches("sbatch: ").trim_start_matches("error: ").to_owned();
    text.lines().map(line).collect::<Vec<_>>().join(" ")
}

fn finish(resolved: Resolved, script: String, dir: &str, variables: Vec<(String, String)>) -> Result<Job, String> {
    let Resolved { submission: first, components, .. } = resolved;
    let mut specs = Vec::new();
    for one in std::iter::once(&first).chain(&components) {
        let needs_command = [
            (one.spec.is_sealed(), "--workspace=sync"),
            (one.spec.container_image.as_ref().is_some_and(|name| !name.starts_with('/')), "an image of a registry"),
            (one.export_file.is_some(), "--export-file"),
            (one.nodefile.is_some(), "--nodefile"),
            (one.user_env_s.is_some(), "--get-user-env"),
            (one.test_only, "--test-only"),
        ];
        if let Some((_, what)) = needs_command.iter().find(|(is_asked, _)| *is_asked) {
            return Err(format!("{what} works only with the command sbatch"));
        }
        let work_dir = std::path::Path::new(dir).join(&one.spec.work_dir).components().collect::<std::path::PathBuf>();
        specs.push(JobSpec { work_dir: work_dir.to_string_lossy().into_owned(), ..one.spec.clone() });
    }
    let spec = specs.remove(0);
    let submit_dir = if dir == "/" { &spec.work_dir } else { dir };
    let told: Vec<_> = first.told.iter().cloned().chain([("SLURM_SUBMIT_DIR", submit_dir.to_owned())]).collect();
    let mut all = first.export.apply(variables.into_iter().map(|(name, value)| (name.into(), value.into())));
    all.retain(|(name, _)| told.iter().all(|(own, _)| own.as_bytes() != name));
    all.extend(told.into_iter().map(|(name, value)| (name.into(), value.into())));
    if all.iter().any(|(name, value)| name.contains(&0) || value.contains(&0)) {
        return Err("a variable of the environment has a NUL character".to_owned());
    }
    let environment = all.iter().flat_map(|(name, value)| [name, &b"="[..], value, b"\0"]).flatten().copied().collect();
    let (user, group) = (first.run_as, first.run_as_group);
    Ok(Job { spec, components: specs, script: script.into(), environment, user, group })
}

fn options(fields: &mut Fields<'_>, args: &mut Vec<String>) -> Result<(), Problem> {
    for row in ROWS.iter().filter(|row| !row.option.is_empty()) {
        let value = row.read(fields)?.filter(|value| !value.is_empty());
        args.extend(value.map(|value| format!("--{}={value}", row.option)));
    }
    args.extend(job_fields::nodes(fields)?.map(|nodes| format!("--nodes={nodes}")));
    for (name, yes, no) in SWITCHES {
        let option = fields.flag(name)?.map(|is_on| if is_on { yes } else { no });
        args.extend(option.filter(|option| !option.is_empty()).map(str::to_owned));
    }
    for (name, table) in [("flags", &FLAGS[..]), ("shared", &SHARED), ("open_mode", &OPEN_MODES)] {
        let words: Vec<&str> = table.iter().map(|(word, _)| *word).collect();
        args.extend(fields.words(name, &words)?.into_iter().map(|at| table[at].1.to_owned()));
    }
    let only_script = !fields.words("kill_warning_flags", &["BATCH_JOB"])?.is_empty();
    let before = match fields.number("kill_warning_delay")? {
        Some(Number::Is(seconds)) => format!("@{seconds}"),
        _ => String::new(),
    };
    if let Some(signal) = fields.text("kill_warning_signal")?.filter(|signal| !signal.is_empty()) {
        args.push(format!("--signal={}{signal}{before}", if only_script { "B:" } else { "" }));
    }
    Ok(())
}

fn shared(fields: &mut Fields<'_>) -> Result<Shared, Problem> {
    let text = |value: Value| if let Value::String(text) = value { text } else { value.to_string() };
    let pair = |entry: String| entry.split_once('=').map(|(name, value)| (name.to_owned(), value.to_owned()));
    let variables = match fields.take("environment") {
        Some(Value::Object(all)) => all.into_iter().map(|(name, value)| (name, text(value))).collect(),
        Some(Value::Array(all)) => all.into_iter().map(text).filter_map(pair).collect(),
        one => one.map(text).and_then(pair).into_iter().collect(),
    };
    let mut limits = Vec::new();
    if let Some(mut given) = fields.object("rlimits")? {
        for (number, name) in (0..).zip(LIMITS) {
            limits.extend(given.number(name)?.map(|limit| match limit {
                Number::Is(soft) => (number, soft.try_into().unwrap_or(u64::MAX)),
                Number::Infinite => (number, u64::MAX),
            }));
        }
    }
    // Unlike the options of sbatch, these may name the caller.
    let [user, group] = ["user_id", "group_id"].map(|name| Ok(fields.text(name)?.filter(|text| !text.is_empty())));
    let (script, argv) = (fields.text("script")?, fields.list("argv")?.unwrap_or_default());
    Ok(Shared { script, variables, argv, limits, user: user?, group: group? })
}
