//! A request for a job, and the setters that fill it in.
//!
//! The option tables of `sbatch`, `salloc` and `srun` call one setter for each option that they find. Afterwards
//! `Submission::finish` checks the options against each other, and derives the values that were left out.
//!
//! So an invalid `--dependency`, `--constraint`, `--gres`, `--array`, `--licenses` or `--nodelist` is refused even if a
//! later one overrides it. Slurm ignores it.

use gpun_core::{
    MemoryMib, TimeLimit, TimeMs,
    mail::MailOptions,
    spec::{ArrayRequest, JobSpec, MemoryRequest, OpenMode},
};

use super::{
    gpus::{self, NodeRequests, RivalSources},
    hosts::NamedHosts,
    mail,
    project::ProjectOptions,
    size::{self, Purpose, SizeOptions},
};
use crate::{
    option::{GivenOption, SetResult, Show, Source, ValueError, list},
    text::{array, checkpoint, constraint, count, dependency, license, memory, moment, signal, time::Limit},
};

/// Which variables of the caller's environment a job receives (`--export`).
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Export {
    /// All variables, plus these assignments.
    All(Vec<(String, String)>),
    /// Only the named variables and `SLURM_*`, plus these assignments. The rest comes from a fresh login.
    Only(Vec<String>, Vec<(String, String)>),
}

impl Default for Export {
    fn default() -> Self {
        Self::All(Vec::new())
    }
}

impl Export {
    /// Parses a value such as `ALL`, `NONE`, `NIL` or `A,B=1,ALL`. Quotes protect commas in a value.
    pub fn parse(text: &str) -> Self {
        let mut exports_all = false;
        let mut names = Vec::new();
        let mut assignments = Vec::new();
        for part in split_quoted(text) {
            match part.split_once('=') {
                Some((name, value)) => assignments.push((name.to_owned(), value.to_owned())),
                None if part.eq_ignore_ascii_case("ALL") => exports_all = true,
                None if part.eq_ignore_ascii_case("NONE") || part.eq_ignore_ascii_case("NIL") || part.is_empty() => {}
                None => names.push(part),
            }
        }
        if exports_all { Self::All(assignments) } else { Self::Only(names, assignments) }
    }

    /// Returns the job's environment, given the caller's. Names and values are bytes, so that invalid UTF-8 passes
    /// through.
    pub fn apply(&self, caller: impl IntoIterator<Item = (Vec<u8>, Vec<u8>)>) -> Vec<(Vec<u8>, Vec<u8>)> {
        let mut environment: Vec<_> = caller.into_iter().filter(|(name, _)| self.inherits(name)).collect();
        for (name, value) in self.assignments() {
            environment.push((name.clone().into_bytes(), value.clone().into_bytes()));
        }
        environment
    }

    /// Returns true if the job receives the caller's value of this variable.
    fn inherits(&self, name: &[u8]) -> bool {
        if self.assignments().iter().any(|(assigned, _)| assigned.as_bytes() == name) {
            return false;
        }
        match self {
            Self::All(_) => true,
            Self::Only(names, _) => name.starts_with(b"SLURM_") || names.iter().any(|listed| listed.as_bytes() == name),
        }
    }

    fn assignments(&self) -> &[(String, String)] {
        let (Self::All(assignments) | Self::Only(_, assignments)) = self;
        assignments
    }

    /// Returns true if the variables that are not exported must come from a fresh login.
    pub fn needs_login(&self) -> bool {
        matches!(self, Self::Only(..))
    }
}

/// Splits `text` at commas outside single and double quotes, and removes the quotes.
fn split_quoted(text: &str) -> Vec<String> {
    let mut parts = vec![String::new()];
    let mut quote = None;
    for c in text.chars() {
        match (c, quote) {
            ('"' | '\'', None) => quote = Some(c),
            (c, Some(open)) if c == open => quote = None,
            (',', None) => parts.push(String::new()),
            (c, _) => {
                if let Some(last) = parts.last_mut() {
                    last.push(c);
                }
            }
        }
    }
    parts
}

/// The three mutually exclusive options that request memory.
#[derive(Debug, Clone, Copy)]
pub(super) enum MemoryOption {
    Mem,
    MemPerCpu,
    MemPerGpu,
}

/// A job as it was requested, and how the command reports on it. See [`super::sbatch::resolve`].
#[derive(Debug, Clone, Default)]
pub struct Submission {
    /// The request for the controller, with host names expanded and times resolved. The command fills in what only its
    /// process knows: `command`, `args`, `submit_line`, `umask`, `submit_host` and `rlimits`.
    pub spec: JobSpec,
    pub project: ProjectOptions,
    /// The value of `--wrap`.
    pub wrap: Option<String>,
    /// Print only the job's id.
    pub parsable: bool,
    /// Wait for the job to end, and exit with its exit code.
    pub wait: bool,
    /// Print only errors.
    pub quiet: bool,
    /// How often `--verbose` was given.
    pub verbose: u32,
    /// The value of `--clusters`, unparsed.
    pub clusters: Option<String>,
    pub export: Export,
    /// The value of `--export`, which the job sees in `SLURM_EXPORT_ENV`. `None` if it is absent, empty or just `ALL`.
    pub export_text: Option<String>,
    /// The value of `--dependency` as it was typed, which a batch script sees in `SLURM_JOB_DEPENDENCY`.
    pub dependency_text: Option<String>,
    /// Whether `--export` was given a value. `ALL` is the default only for jobs that are not sealed.
    pub has_export: bool,
    /// Names and values of the variables that tell the job which options were given.
    pub told: Vec<(&'static str, String)>,
    /// The file name or descriptor number given to `--export-file`.
    pub export_file: Option<String>,
    /// With `--get-user-env`, the timeout for reading a login's environment, in seconds.
    pub user_env_s: Option<u64>,
    /// The file with the names of the job's nodes, until it has been read.
    pub nodefile: Option<String>,
    /// The name or number of the user to run as (`--uid`). Only root may set it.
    pub run_as: Option<String>,
    /// The name or number of the group to run as (`--gid`). Only root may set it.
    pub run_as_group: Option<String>,
    /// Only report whether the job would be accepted.
    pub test_only: bool,
    /// Treat `#PBS` and `#BSUB` lines as comments.
    pub ignore_pbs: bool,
    /// Print this instead of submitting.
    pub show: Option<Show>,
    /// The source of each [`MemoryOption`] that was given, indexed by the option.
    memory_sources: [Option<Source>; 3],
    nodes_given: bool,
    /// Whether `--exclusive` was given as an option or a directive, and not only by its variable.
    has_exclusive_option: bool,
    /// Whether `--threads-per-core` was given as an option or a directive, and not only by its variable.
    pub(super) has_threads_option: bool,
    /// Whether `--extra-node-info` was given.
    pub(super) node_info_given: bool,
    /// Messages about ignored options, for standard error.
    pub(super) ignored: Vec<String>,
    pub(crate) hosts: NamedHosts,
    /// The size of the planes, if the last `--distribution` was `plane`.
    pub(super) plane_size: Option<u32>,
    pub(super) rival_sources: RivalSources,
    /// Set if the last `--vram` probably lacks its unit.
    pub(super) vram_warning: Option<String>,
    pub(super) node_requests: NodeRequests,
    /// Whether the last `--signal` had the flag `R`.
    signal_has_reservation_flag: bool,
}

/// Slurm's message for a job that would both have its nodes to itself and share them.
pub(crate) const EXCLUSIVE_WITH_OVERSUBSCRIBE: &str = "--exclusive and --oversubscribe options are mutually exclusive";

impl Submission {
    /// Returns how long a login shell may take to supply variables, or `None` if the job needs no login.
    ///
    /// As in Slurm, `--export=NONE` and a list of names imply `--get-user-env`, so that `module` and the site's `PATH`
    /// work. Not so for a sealed job, whose machine has none of this one's folders.
    pub fn login_limit_s(&self) -> Option<u64> {
        let is_implied = self.export.needs_login() && !self.exports_nil() && !self.spec.is_sealed();
        self.user_env_s.or(is_implied.then_some(DEFAULT_LOGIN_TIMEOUT_S))
    }

    /// Returns whether the job has `--export=NIL`, which leaves out even the variables of a login.
    pub fn exports_nil(&self) -> bool {
        self.export_text.as_deref().is_some_and(|text| text.eq_ignore_ascii_case("NIL"))
    }

    /// Checks the options against each other, and derives the counts of nodes, tasks and GPUs that were left out.
    ///
    /// Returns the warnings for standard error, as lines that begin with `program`.
    pub(crate) fn finish(&mut self, program: &str, purpose: Purpose) -> Result<String, ValueError> {
        self.check_memory_options()?;
        self.check_training_may_requeue()?;
        if self.has_exclusive_option && self.spec.oversubscribe == Some(true) {
            return Err(ValueError::Fatal(EXCLUSIVE_WITH_OVERSUBSCRIBE.to_owned()));
        }
        if self.spec.begin.zip(self.spec.deadline).is_some_and(|(begin, deadline)| begin > deadline) {
            return Err(ValueError::Plain("Incompatible begin and deadline time specification".to_owned()));
        }
        gpus::settle_rivals(self)?;
        if self.hosts.is_arbitrary && self.nodefile.is_none() {
            self.allocate_arbitrarily()?;
        }
        let options = SizeOptions { purpose, has_node_info: self.node_info_given, plane_size: self.plane_size };
        let size_warning = size::derive(&mut self.spec, options)?;
        if let Some(fewest) = self.spec.gpus_min.filter(|fewest| *fewest > size::count_gpus(&self.spec.gres)) {
            return Err(ValueError::Plain(format!(
                "--gpus-min={fewest} needs --gres=gpu:N or --gpus-per-node=N with an N of at least {fewest}"
            )));
        }
        if let Some(threads) = self.spec.layout.threads_per_core {
            self.told.push(("SLURM_THREADS_PER_CORE", threads.to_string()));
        }
        self.spec.drop_unused_mail();
        let mail_warnings = self.spec.mail.as_mut().map(mail::keep_usable_recipients).unwrap_or_default();

        let mut lines = self.report_ignored(program);
        for text in size_warning.iter().chain(&self.vram_warning).chain(&mail_warnings) {
            lines.push_str(&format!("{program}: warning: {text}\n"));
        }
        Ok(lines)
    }

    /// Returns the lines for standard error about options that were accepted and ignored.
    fn report_ignored(&self, program: &str) -> String {
        let mut lines = String::new();
        for text in &self.ignored {
            lines.push_str(&format!("{program}: error: {text}\n"));
        }
        if self.signal_has_reservation_flag && self.verbose > 0 {
            let why = "reservations have no MaxStartDelay";
            lines.push_str(&format!("{program}: the R of --signal has no effect: {why}\n"));
        }
        lines
    }

    fn check_training_may_requeue(&self) -> Result<(), ValueError> {
        if let Some(option) = training_option(&self.spec)
            && self.spec.requeue == Some(false)
        {
            return Err(ValueError::Plain(format!(
                "{option} cannot be used with --no-requeue, because a training resumes when its job starts again: \
                 leave one of them out"
            )));
        }
        Ok(())
    }

    fn check_memory_options(&self) -> Result<(), ValueError> {
        let sources: Vec<Source> = self.memory_sources.into_iter().flatten().collect();
        if sources.len() <= 1 {
            return Ok(());
        }
        let text = if sources.iter().all(|source| *source == Source::Environment) {
            "SLURM_MEM_PER_CPU, SLURM_MEM_PER_GPU, and SLURM_MEM_PER_NODE are mutually exclusive."
        } else {
            "--mem, --mem-per-cpu, and --mem-per-gpu are mutually exclusive."
        };
        Err(ValueError::Fatal(text.to_owned()))
    }

    /// Sets a variable that tells the job about an option, replacing any earlier value.
    pub(super) fn set_variable(&mut self, name: &'static str, value: &str) {
        self.told.retain(|(existing, _)| *existing != name);
        self.told.push((name, value.to_owned()));
    }

    /// Stores a memory request, and records its source so that [`Self::finish`] can detect conflicts.
    ///
    /// Sources are applied in the order script, environment, command line. The environment overrides a different memory
    /// option of the script, and the command line overrides one of the environment. The script and the command line
    /// count as one level, so their options conflict.
    pub(super) fn set_memory(&mut self, option: MemoryOption, source: Source, request: MemoryRequest) {
        let is_from_environment = source == Source::Environment;
        for earlier in &mut self.memory_sources {
            earlier.take_if(|earlier| (*earlier == Source::Environment) != is_from_environment);
        }
        self.memory_sources[option as usize] = Some(source);
        self.spec.memory = request;
    }
}

/// Returns the option's value, or `None` if it is empty.
pub(crate) fn non_empty(given: &GivenOption<'_>) -> Option<String> {
    (!given.value.is_empty()).then(|| given.value.to_owned())
}

/// Parses the option's value as a positive number. The error names the option.
pub(super) fn positive_number(given: &GivenOption<'_>) -> Result<u32, ValueError> {
    count::positive(given.value, &given.flag.dashed()).map_err(|error| ValueError::Plain(error.to_string()))
}

pub(super) fn parse_memory(given: &GivenOption<'_>) -> Result<MemoryMib, ValueError> {
    memory::parse_mib(given.value).map(MemoryMib).map_err(|_| ValueError::Value)
}

/// Reports an error that Slurm detects only in its controller, in the words that its `sbatch` then prints.
pub(super) fn submission_failed(reason: impl std::fmt::Display) -> ValueError {
    ValueError::Plain(format!("Batch job submission failed: {reason}"))
}

fn parse_moment(given: &GivenOption<'_>) -> Result<TimeMs, ValueError> {
    if given.value.is_empty() {
        return Err(ValueError::Value);
    }
    let seconds = moment::parse(given.value, given.context.now_s, given.context.zone)
        .map_err(|error| ValueError::ValueAfter(error.to_string()))?;
    Ok(TimeMs(u64::try_from(seconds).unwrap_or(0).saturating_mul(1000)))
}

fn parse_time_limit(given: &GivenOption<'_>) -> Result<TimeLimit, ValueError> {
    match Limit::parse_zero_infinite(given.value) {
        Ok(Limit::Seconds(seconds)) => Ok(TimeLimit::Seconds(seconds)),
        Ok(Limit::Infinite) => Ok(TimeLimit::Infinite),
        Err(_) => Err(ValueError::Value),
    }
}

/// Returns the path for `--input`, `--output` or `--error`, where `none` means `/dev/null`.
fn stream_path(value: &str) -> String {
    if value.eq_ignore_ascii_case("none") { "/dev/null".to_owned() } else { value.to_owned() }
}

/// The timeout of `--get-user-env` if the option has no value.
const DEFAULT_LOGIN_TIMEOUT_S: u64 = 120;

/// The value of a bare `--nice`.
const DEFAULT_NICE: i32 = 100;

/// The largest magnitude of `--nice` that Slurm accepts.
const NICE_MAX: i64 = 2_147_483_645;

/// The value of `--priority=TOP`. A numeric priority must be lower.
const TOP_PRIORITY: u32 = u32::MAX - 1;

/// Returns the option for which the job's script must be able to start again, if the request has one.
pub fn training_option(spec: &JobSpec) -> Option<&'static str> {
    if spec.resume.is_some() {
        Some("--resume")
    } else if spec.protection().total_s > 0 {
        Some("--checkpoint=total")
    } else {
        spec.is_training().then_some("--checkpoint=training")
    }
}

/// The setters of the option tables, each named after its option.
pub(crate) mod set {
    use super::*;
    pub(crate) use crate::submit::hosts::{exclude, nodefile, nodelist};

    pub(crate) fn account(submission: &mut Submission, given: &GivenOption<'_>) -> SetResult {
        submission.spec.account = non_empty(given);
        Ok(())
    }

    pub(crate) fn array(submission: &mut Submission, given: &GivenOption<'_>) -> SetResult {
        if given.value.is_empty() {
            submission.spec.array = None;
            return Ok(());
        }
        let array::ArraySpec { tasks, max_running } = array::parse(given.value).map_err(submission_failed)?;
        submission.spec.array = Some(ArrayRequest { tasks, max_running });
        Ok(())
    }

    pub(crate) fn begin(submission: &mut Submission, given: &GivenOption<'_>) -> SetResult {
        submission.spec.begin = Some(parse_moment(given)?);
        Ok(())
    }

    pub(crate) fn deadline(submission: &mut Submission, given: &GivenOption<'_>) -> SetResult {
        submission.spec.deadline = Some(parse_moment(given)?);
        Ok(())
    }

    pub(crate) fn dependency(submission: &mut Submission, given: &GivenOption<'_>) -> SetResult {
        submission.spec.dependency = if given.value.is_empty() {
            None
        } else {
            Some(dependency::parse(given.value).map_err(submission_failed)?)
        };
        submission.dependency_text = non_empty(given);
        Ok(())
    }

    pub(crate) fn export_file(submission: &mut Submission, given: &GivenOption<'_>) -> SetResult {
        submission.export_file = non_empty(given);
        Ok(())
    }

    pub(crate) fn propagate(submission: &mut Submission, given: &GivenOption<'_>) -> SetResult {
        let set = crate::text::rlimits::parse(given.value).map_err(|word| {
            ValueError::Plain(format!("Bad rlimit name: {word}\n--propagate={} is not valid.", given.value))
        })?;
        submission.spec.propagate = Some(set);
        Ok(())
    }

    pub(crate) fn get_user_env(submission: &mut Submission, given: &GivenOption<'_>) -> SetResult {
        // Slurm allows a mode letter after the timeout: `20S` and `20L` both mean 20 seconds.
        let digits = given.value.trim_end_matches(['s', 'S', 'l', 'L']);
        let seconds = if digits.is_empty() {
            Some(DEFAULT_LOGIN_TIMEOUT_S)
        } else {
            digits.parse().ok().filter(|seconds| *seconds > 0)
        };
        submission.user_env_s = Some(seconds.ok_or(ValueError::Value)?);
        Ok(())
    }

    pub(crate) fn uid(submission: &mut Submission, given: &GivenOption<'_>) -> SetResult {
        if !given.context.is_root {
            return Err(ValueError::Text("--uid only permitted by root user".to_owned()));
        }
        submission.run_as = non_empty(given);
        Ok(())
    }

    pub(crate) fn gid(submission: &mut Submission, given: &GivenOption<'_>) -> SetResult {
        if !given.context.is_root {
            return Err(ValueError::Text("--gid only permitted by root user".to_owned()));
        }
        submission.run_as_group = non_empty(given);
        Ok(())
    }

    pub(crate) fn licenses(submission: &mut Submission, given: &GivenOption<'_>) -> SetResult {
        submission.spec.licenses = license::parse(given.value).map_err(submission_failed)?;
        Ok(())
    }

    pub(crate) fn kill_on_invalid_dep(submission: &mut Submission, given: &GivenOption<'_>) -> SetResult {
        submission.spec.kill_on_invalid_dep = Some(match given.value.to_ascii_lowercase().as_str() {
            "yes" => true,
            "no" => false,
            _ => return Err(ValueError::Value),
        });
        Ok(())
    }

    pub(crate) fn chdir(submission: &mut Submission, given: &GivenOption<'_>) -> SetResult {
        submission.spec.work_dir = given.value.to_owned();
        Ok(())
    }

    pub(crate) fn clusters(submission: &mut Submission, given: &GivenOption<'_>) -> SetResult {
        submission.clusters = non_empty(given);
        Ok(())
    }

    pub(crate) fn reservation(submission: &mut Submission, given: &GivenOption<'_>) -> SetResult {
        submission.spec.reservation = non_empty(given);
        Ok(())
    }

    pub(crate) fn comment(submission: &mut Submission, given: &GivenOption<'_>) -> SetResult {
        submission.spec.comment = non_empty(given);
        Ok(())
    }

    pub(crate) fn constraint(submission: &mut Submission, given: &GivenOption<'_>) -> SetResult {
        let parsed = constraint::parse(given.value).map_err(|error| ValueError::Plain(error.to_string()))?;
        let spec = &mut submission.spec;
        spec.features = parsed.all;
        spec.feature_sets = parsed.any;
        spec.features_text = parsed.text;
        spec.features_same = parsed.same;
        Ok(())
    }
    pub(crate) fn workspace(submission: &mut Submission, given: &GivenOption<'_>) -> SetResult {
        // `shared` is recorded too, because it overrides a partition that seals its jobs by default.
        submission.spec.needs_home = match given.value.to_ascii_lowercase().as_str() {
            "sync" => false,
            "shared" => true,
            _ => return Err(ValueError::Plain(format!("--workspace: `{}` is not sync or shared", given.value))),
        };
        submission.spec.workspace = (!submission.spec.needs_home).then(Box::default);
        Ok(())
    }

    pub(crate) fn prefer_home(submission: &mut Submission, _: &GivenOption<'_>) -> SetResult {
        submission.spec.prefer_home = true;
        Ok(())
    }

    pub(crate) fn mail_type(submission: &mut Submission, given: &GivenOption<'_>) -> SetResult {
        let wanted = mail::parse(given.value).map_err(|_| ValueError::Value)?;
        // `--mail-user` may have come first.
        let to = submission.spec.mail.take().and_then(|mail| mail.to);
        submission.spec.mail = Some(MailOptions { to, ..wanted });
        Ok(())
    }

    pub(crate) fn mail_user(submission: &mut Submission, given: &GivenOption<'_>) -> SetResult {
        submission.spec.mail.get_or_insert_default().to = non_empty(given);
        Ok(())
    }

    pub(crate) fn checkpoint(submission: &mut Submission, given: &GivenOption<'_>) -> SetResult {
        let parsed = checkpoint::parse(given.value);
        let wanted = parsed.map_err(|error| ValueError::Plain(format!("--checkpoint: {error}")))?;
        submission.spec.checkpoint = Some(checkpoint::combine(submission.spec.checkpoint.unwrap_or_default(), wanted));
        Ok(())
    }

    /// Sets `--checkpoint` for `srun` and `salloc`, whose commands cannot be started again.
    pub(crate) fn interactive_checkpoint(submission: &mut Submission, given: &GivenOption<'_>) -> SetResult {
        checkpoint(submission, given)?;
        if let Some(option) = super::training_option(&submission.spec) {
            return Err(ValueError::Plain(format!(
                "{option} works only with sbatch, because the job's script must be able to start again: pass the \
                 option to sbatch"
            )));
        }
        Ok(())
    }

    pub(crate) fn resume(submission: &mut Submission, given: &GivenOption<'_>) -> SetResult {
        let Some(job) = given.value.trim().parse().ok().filter(|job| *job > 0) else {
            return Err(ValueError::Plain(format!(
                "--resume: `{}` is not the number of a job; for a task of an array, `sacct -o JobID,JobIDRaw` shows it",
                given.value
            )));
        };
        submission.spec.resume = Some(Box::new(gpun_core::training::Resumption::of(gpun_core::JobId(job))));
        Ok(())
    }

    pub(crate) fn container_image(submission: &mut Submission, given: &GivenOption<'_>) -> SetResult {
        submission.spec.container_image = non_empty(given);
        Ok(())
    }

    pub(crate) fn container_mounts(submission: &mut Submission, given: &GivenOption<'_>) -> SetResult {
        submission.spec.container_mounts = list(given.value);
        Ok(())
    }

    pub(crate) fn container_remap_root(submission: &mut Submission, _: &GivenOption<'_>) -> SetResult {
        submission.spec.container_remap_root = true;
        Ok(())
    }

    pub(crate) fn no_container_remap_root(submission: &mut Submission, _: &GivenOption<'_>) -> SetResult {
        submission.spec.container_remap_root = false;
        Ok(())
    }

    pub(crate) fn container_workdir(submission: &mut Submission, given: &GivenOption<'_>) -> SetResult {
        submission.spec.container_workdir = non_empty(given);
        Ok(())
    }

    pub(crate) fn contiguous(submission: &mut Submission, _: &GivenOption<'_>) -> SetResult {
        submission.spec.contiguous = true;
        Ok(())
    }

    pub(crate) fn cpus_per_task(submission: &mut Submission, given: &GivenOption<'_>) -> SetResult {
        submission.spec.cpus_per_task = Some(positive_number(given)?);
        submission.rival_sources.cpus_per_task = Some(given.source);
        Ok(())
    }

    pub(crate) fn error(submission: &mut Submission, given: &GivenOption<'_>) -> SetResult {
        submission.spec.std_err = Some(stream_path(given.value));
        Ok(())
    }

    pub(crate) fn output(submission: &mut Submission, given: &GivenOption<'_>) -> SetResult {
        submission.spec.std_out = Some(stream_path(given.value));
        Ok(())
    }

    pub(crate) fn input(submission: &mut Submission, given: &GivenOption<'_>) -> SetResult {
        submission.spec.std_in = Some(stream_path(given.value));
        Ok(())
    }

    pub(crate) fn exclusive(submission: &mut Submission, given: &GivenOption<'_>) -> SetResult {
        let is_for_user = match given.value.to_ascii_lowercase().as_str() {
            "" | "exclusive" => false,
            "user" => true,
            "mcs" | "topo" => {
                let text = format!("--exclusive={} is not supported yet: use --exclusive for whole nodes", given.value);
                return Err(ValueError::Plain(text));
            }
            _ => return Err(ValueError::Value),
        };
        submission.spec.exclusive = !is_for_user;
        submission.spec.exclusive_user = is_for_user;
        submission.has_exclusive_option |= given.source != Source::Environment;
        Ok(())
    }

    pub(crate) fn export(submission: &mut Submission, given: &GivenOption<'_>) -> SetResult {
        submission.export = Export::parse(given.value);
        submission.has_export = !given.value.is_empty();
        submission.export_text = non_empty(given).filter(|text| !text.eq_ignore_ascii_case("ALL"));
        Ok(())
    }

    pub(crate) fn test_only(submission: &mut Submission, _: &GivenOption<'_>) -> SetResult {
        submission.test_only = true;
        Ok(())
    }

    pub(crate) fn hold(submission: &mut Submission, _: &GivenOption<'_>) -> SetResult {
        submission.spec.hold = true;
        Ok(())
    }

    pub(crate) fn ignore_pbs(submission: &mut Submission, _: &GivenOption<'_>) -> SetResult {
        submission.ignore_pbs = true;
        Ok(())
    }

    pub(crate) fn job_name(submission: &mut Submission, given: &GivenOption<'_>) -> SetResult {
        submission.spec.name = given.value.to_owned();
        Ok(())
    }

    pub(crate) fn mem(submission: &mut Submission, given: &GivenOption<'_>) -> SetResult {
        submission.set_memory(MemoryOption::Mem, given.source, MemoryRequest::PerNode(parse_memory(given)?));
        Ok(())
    }

    pub(crate) fn mem_per_cpu(submission: &mut Submission, given: &GivenOption<'_>) -> SetResult {
        let request = match parse_memory(given)? {
            // Like `--mem=0`, `--mem-per-cpu=0` requests all memory of the node.
            MemoryMib(0) => MemoryRequest::PerNode(MemoryMib(0)),
            size => MemoryRequest::PerCpu(size),
        };
        submission.set_memory(MemoryOption::MemPerCpu, given.source, request);
        Ok(())
    }

    pub(crate) fn nice(submission: &mut Submission, given: &GivenOption<'_>) -> SetResult {
        if given.value.is_empty() {
            submission.spec.nice = DEFAULT_NICE;
            return Ok(());
        }
        let nice: i64 = match given.value.parse() {
            Ok(nice) => nice,
            // A number that does not even fit into 64 bits is reported as out of range, not as malformed.
            Err(_) if given.value.trim_start_matches(['-', '+']).bytes().all(|byte| byte.is_ascii_digit()) => {
                return Err(nice_out_of_range());
            }
            Err(_) => return Err(ValueError::Value),
        };
        if nice.saturating_abs() > NICE_MAX {
            return Err(nice_out_of_range());
        }
        if nice < 0 && !given.context.is_root {
            return Err(submission_failed("Invalid --nice value"));
        }
        submission.spec.nice = i32::try_from(nice).map_err(|_| nice_out_of_range())?;
        Ok(())
    }

    fn nice_out_of_range() -> ValueError {
        ValueError::Text(format!("Invalid --nice value, out of range (+/- {NICE_MAX})"))
    }
    pub(crate) fn nodes(submission: &mut Submission, given: &GivenOption<'_>) -> SetResult {
        let range = count::nodes(given.value).map_err(|error| ValueError::Text(error.to_string()))?;
        if range.max == 0 {
            return Err(ValueError::Text(format!("\"{}\" is not a valid node count", given.value)));
        }
        submission.spec.nodes_min = Some(range.min);
        submission.spec.nodes_max = Some(range.max);
        submission.nodes_given = true;
        Ok(())
    }

    pub(crate) fn ntasks(submission: &mut Submission, given: &GivenOption<'_>) -> SetResult {
        submission.spec.ntasks = Some(positive_number(given)?);
        Ok(())
    }

    pub(crate) fn ntasks_per_node(submission: &mut Submission, given: &GivenOption<'_>) -> SetResult {
        submission.spec.ntasks_per_node = Some(positive_number(given)?);
        Ok(())
    }

    pub(crate) fn open_mode(submission: &mut Submission, given: &GivenOption<'_>) -> SetResult {
        submission.spec.open_mode = Some(match given.value.chars().next() {
            Some('a' | 'A') if "append".starts_with(&given.value.to_ascii_lowercase()) => OpenMode::Append,
            Some('t' | 'T') if "truncate".starts_with(&given.value.to_ascii_lowercase()) => OpenMode::Truncate,
            _ => return Err(ValueError::Value),
        });
        Ok(())
    }

    pub(crate) fn overcommit(submission: &mut Submission, _: &GivenOption<'_>) -> SetResult {
        submission.spec.overcommit = true;
        submission.set_variable("SLURM_OVERCOMMIT", "1");
        Ok(())
    }

    pub(crate) fn oversubscribe(submission: &mut Submission, _: &GivenOption<'_>) -> SetResult {
        submission.spec.oversubscribe = Some(true);
        Ok(())
    }

    pub(crate) fn parsable(submission: &mut Submission, _: &GivenOption<'_>) -> SetResult {
        submission.parsable = true;
        Ok(())
    }

    pub(crate) fn partition(submission: &mut Submission, given: &GivenOption<'_>) -> SetResult {
        let names = list(given.value);
        if names.is_empty() {
            return Err(ValueError::Plain(
                "invalid partition specified: (null)\nBatch job submission failed: Invalid partition name specified"
                    .to_owned(),
            ));
        }
        submission.spec.partitions = names;
        Ok(())
    }

    pub(crate) fn priority(submission: &mut Submission, given: &GivenOption<'_>) -> SetResult {
        if given.value.eq_ignore_ascii_case("TOP") {
            submission.spec.priority = Some(TOP_PRIORITY);
            return Ok(());
        }
        let number: i64 = match given.value.parse() {
            Ok(number) => number,
            Err(_) if count::is_digits(given.value) => i64::MAX,
            Err(_) => return Err(ValueError::Value),
        };
        if number < 0 {
            return Err(ValueError::Text("Priority must be >= 0".to_owned()));
        }
        submission.spec.priority = match u32::try_from(number) {
            // As in Slurm, 0 means no priority. It does not hold the job; `--hold` does.
            Ok(0) => None,
            Ok(priority) if priority < TOP_PRIORITY => Some(priority),
            _ => return Err(ValueError::Text(format!("Priority must be < {TOP_PRIORITY}"))),
        };
        Ok(())
    }
    pub(crate) fn qos(submission: &mut Submission, given: &GivenOption<'_>) -> SetResult {
        submission.spec.qos = non_empty(given);
        Ok(())
    }

    pub(crate) fn quiet(submission: &mut Submission, _: &GivenOption<'_>) -> SetResult {
        submission.quiet = true;
        Ok(())
    }

    pub(crate) fn requeue(submission: &mut Submission, _: &GivenOption<'_>) -> SetResult {
        submission.spec.requeue = Some(true);
        Ok(())
    }

    pub(crate) fn no_requeue(submission: &mut Submission, _: &GivenOption<'_>) -> SetResult {
        submission.spec.requeue = Some(false);
        Ok(())
    }

    pub(crate) fn signal(submission: &mut Submission, given: &GivenOption<'_>) -> SetResult {
        submission.spec.warn = Some(signal::parse_warning(given.value).ok_or(ValueError::Value)?);
        submission.signal_has_reservation_flag = signal::has_reservation_flag(given.value);
        Ok(())
    }

    pub(crate) fn time(submission: &mut Submission, given: &GivenOption<'_>) -> SetResult {
        submission.spec.time_limit = Some(parse_time_limit(given)?);
        Ok(())
    }

    pub(crate) fn time_min(submission: &mut Submission, given: &GivenOption<'_>) -> SetResult {
        match Limit::parse(given.value) {
            Ok(Limit::Seconds(seconds)) if seconds > 0 => submission.spec.time_min = Some(TimeLimit::Seconds(seconds)),
            Ok(_) => {
                return Err(submission_failed("Invalid time-min specification (exceeds job's time or other limits)"));
            }
            Err(_) => return Err(ValueError::Value),
        }
        Ok(())
    }
    pub(crate) fn tmp(submission: &mut Submission, given: &GivenOption<'_>) -> SetResult {
        submission.spec.tmp_disk = Some(parse_memory(given)?);
        Ok(())
    }

    pub(crate) fn verbose(submission: &mut Submission, _: &GivenOption<'_>) -> SetResult {
        submission.verbose = submission.verbose.saturating_add(1);
        Ok(())
    }

    pub(crate) fn wait(submission: &mut Submission, _: &GivenOption<'_>) -> SetResult {
        submission.wait = true;
        Ok(())
    }

    pub(crate) fn wckey(submission: &mut Submission, given: &GivenOption<'_>) -> SetResult {
        submission.spec.wckey = non_empty(given);
        Ok(())
    }

    pub(crate) fn wrap(submission: &mut Submission, given: &GivenOption<'_>) -> SetResult {
        // Slurm ignores `--wrap` in a script's directives.
        if given.source == Source::CommandLine {
            submission.wrap = Some(given.value.to_owned());
        }
        Ok(())
    }
}
