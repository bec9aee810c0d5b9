//! `sbatch`: submits a script as a batch job.

use std::{
    fs,
    io::{self, Read, Write},
    path::{Path, PathBuf},
    thread,
    time::Duration,
};

use anyhow::{anyhow, bail};
use gpun_compat::{
    names::error,
    option::{Context, OptionError},
    submit::{
        components::{carry_forward, carry_over},
        directive::{self, Directives},
        project::EnvironmentRequest,
        python_path,
        sbatch::{self, COMMAND, Line, Resolved},
        submission::{Submission, training_option},
    },
    text::jobid,
};
use gpun_proto::{
    core::{
        Refusal, TimeLimit,
        bounds::check_submission,
        job::{Job, JobState},
        spec::{JobSpec, OpenMode},
    },
    encode, host_name, pb,
};
use jiff::tz::TimeZone;

use crate::{
    cluster, controller,
    job::{
        allocation, depot,
        environment::{self, Caller},
        login::{self, Variables},
        request::{self, Reply, connect},
        seal::{self, SentFiles},
    },
    out::{self, complain},
    people::{self, People, Person},
    random, slurm,
};

/// The interval between two queries of `--wait` grows from the first of these to the second.
const FIRST_WAIT_INTERVAL: Duration = Duration::from_millis(20);
const MAX_WAIT_INTERVAL: Duration = Duration::from_secs(1);

/// The script of a session. It does nothing, and works in any image that has a shell.
const SESSION_SCRIPT: &str = "while :; do sleep 86400; done";

/// The longest time limit of a rehearsal. It ends one whose command was killed, and lets the job start in a short gap.
const REHEARSAL_TIME: TimeLimit = TimeLimit::Seconds(15 * 60);

/// Runs the command and returns its exit status.
pub fn run(args: &[String]) -> u8 {
    match prepare(args, None) {
        Ok(Prepared::Show(status)) => status,
        Ok(Prepared::Job(mut job)) => submit_and_report(&mut job),
        Err(error) => allocation::with_error_status(slurm::refuse(&error)),
    }
}

/// Submits a session with these options of sbatch, and returns its id. The error is the exit status, after the reason
/// has been printed.
pub(crate) fn session(options: &[String]) -> Result<u32, u8> {
    let mut job = prepare_session(options)?;
    submit(&mut job)
}

fn prepare_session(options: &[String]) -> Result<Box<BatchJob>, u8> {
    let defaults = ["--job-name=session", "--output=session-%j.out", "--open-mode=append"].map(str::to_owned);
    // `--wrap` comes before the user's words. One that is not an option would be taken for a script, and all that
    // follows it for the script's arguments.
    let args = [&defaults[..], &[format!("--wrap={SESSION_SCRIPT}")], options].concat();
    let mut job = match prepare(&args, None) {
        Ok(Prepared::Show(status)) => return Err(status),
        Ok(Prepared::Job(job)) => job,
        Err(error) => return Err(slurm::refuse(&OptionError { text: reword_for_session(&error.text), ..error })),
    };
    let spec = &mut job.submission.spec;
    spec.session = true;
    if !job.components.is_empty() || spec.array.is_some() || spec.nodes_min() > 1 {
        complain("gpun session: a session must be a single job on one node; use `gpun ssh` to enter other jobs");
        return Err(1);
    }
    if let Some(option) = training_option(spec) {
        complain(&format!("gpun session: {option} works only with sbatch, because a session does not start again"));
        return Err(1);
    }
    // Several tasks could be spread over nodes, and such a job cannot be saved.
    spec.nodes_min = Some(1);
    spec.nodes_max = Some(1);
    Ok(job)
}

/// Submits the job of `gpun try`, whose output goes to `output`. Returns its id and what was sent. The error is the
/// exit status, after the reason has been printed.
pub(crate) fn rehearsal(args: &[String], output: &Path) -> Result<(u32, SentFiles), u8> {
    let mut job = match prepare(args, None) {
        Ok(Prepared::Show(status)) => return Err(status),
        Ok(Prepared::Job(job)) => job,
        Err(error) => return Err(slurm::refuse(&error)),
    };
    let spec = &mut job.submission.spec;
    spec.is_rehearsal = true;
    if !spec.needs_home {
        spec.workspace.get_or_insert_default();
    }
    spec.std_out = Some(output.to_string_lossy().replace('%', "%%"));
    spec.std_err = None;
    spec.open_mode = Some(OpenMode::Append);
    spec.time_limit = Some(spec.time_limit.map_or(REHEARSAL_TIME, |own| own.min(REHEARSAL_TIME)));
    // A rehearsal is one job that starts now, ends once, and tells nobody.
    spec.time_min = None;
    spec.dependency = None;
    spec.begin = None;
    spec.hold = false;
    spec.mail = None;
    if let Some(options) = &mut spec.checkpoint
        && options.total_s > 0
    {
        options.best |= !options.training;
        options.training = true;
        options.total_s = 0;
    }
    if let Some(array) = &mut spec.array {
        array.tasks = array.tasks.iter().take(1).collect();
    }
    let id = submit(&mut job)?;
    Ok((id, job.sent))
}

/// Submits a sealed job of the dashboard or the REST interface from the current folder, and returns its id. The error
/// is the exit status, after the reason has been printed.
pub(crate) fn submit_sealed(mut request: pb::SealedSubmission) -> Result<u32, u8> {
    request.options.push("--workspace=sync".to_owned());
    let mut job = if request.is_session {
        prepare_session(&request.options)?
    } else {
        let script = SentScript { bytes: request.script, ignores_directives: request.ignores_directives };
        match prepare(&request.options, Some(script)) {
            Ok(Prepared::Show(status)) => return Err(status),
            Ok(Prepared::Job(job)) => job,
            Err(error) => return Err(slurm::refuse(&error)),
        }
    };
    if !request.request_id.is_empty() {
        job.request.request_id = request.request_id;
    }
    // The variables and limits of this process are the controller's, so those of the request replace them.
    job.variables = login::split(&request.variables);
    job.is_remote = true;
    job.submission.has_export = true;
    job.submission.spec.rlimits = request.rlimits.iter().map(|limit| (limit.resource, limit.soft)).collect();
    job.submission.spec.args = request.script_args;
    submit(&mut job)
}

/// Rewords an error of sbatch for a user who has asked for a session, and has not typed `sbatch`.
fn reword_for_session(text: &str) -> String {
    text.replace("sbatch: error: ", "gpun session: ").replace("Batch job submission failed", "cannot start a session")
}

/// The result of parsing a command line.
enum Prepared {
    /// Text such as `--help` has been printed, and this is the exit status.
    Show(u8),
    Job(Box<BatchJob>),
}

/// A job whose options and script have been read.
struct BatchJob {
    submission: Submission,
    /// The components of a heterogeneous job after the first.
    components: Vec<JobSpec>,
    /// The request, which lacks the specs and the environment until [`BatchJob::complete_request`] is called.
    request: pb::SubmitRequest,
    /// The caller's own variables, or those of `--export-file`.
    variables: Variables,
    /// The variables of a login, with `--get-user-env`.
    login_variables: Variables,
    /// Filled in when the job is sealed.
    sent: SentFiles,
    /// The job and its variables have come over HTTP.
    is_remote: bool,
}

impl BatchJob {
    /// Returns the name of the command that submits this job.
    fn program(&self) -> &'static str {
        if self.submission.spec.session { request::SESSION_PROGRAM } else { COMMAND.program }
    }

    /// Returns an error of sbatch in the words of the command that submits this job.
    fn error_text(&self, text: &str) -> String {
        if self.submission.spec.session { reword_for_session(text) } else { text.to_owned() }
    }

    /// Pins the job's images, uploads a sealed job's workspace, and fills in the rest of the request.
    fn complete_request(&mut self) -> anyhow::Result<()> {
        let program = self.program();
        let Self { submission, components, request, variables, login_variables, sent, is_remote } = self;
        let own_uid = nix::unistd::Uid::current().as_raw();
        let job_uid = request.user.unwrap_or(own_uid);
        seal_for_project_options(submission)?;
        if submission.spec.is_sealed() {
            if job_uid != own_uid {
                bail!("--workspace=sync copies your own files, so it cannot be used with --uid");
            }
            *sent = seal::seal(program, submission, &request.script, is_remote.then_some(variables))?;
        }
        for spec in std::iter::once(&mut submission.spec).chain(components.iter_mut()) {
            depot::pin(program, spec)?;
            if !submission.quiet {
                depot::warn_of_missing_image(program, spec);
            }
            // A job whose image is still being downloaded would get no estimate of its start.
            if submission.test_only
                && let Some(image) = &mut spec.image
            {
                image.is_there = true;
            }
        }
        let dir = std::env::current_dir()?;
        let caller =
            Caller { variables: variables.clone(), dir: &dir, host: &host_name(), user_env: login_variables.clone() };
        request.environment = environment::build(submission, caller, || find_user(job_uid));
        request.spec = encode(&submission.spec);
        request.components = components.iter().map(encode).collect();
        Ok(())
    }

    /// Returns the specs of all components.
    fn specs(&self) -> impl Iterator<Item = &JobSpec> + Clone {
        std::iter::once(&self.submission.spec).chain(&self.components)
    }
}

/// Seals a job with an option such as `--data` if that is its partition's default, and otherwise refuses the option.
fn seal_for_project_options(submission: &mut Submission) -> anyhow::Result<()> {
    let Some(option) = submission.project.first_given() else { return Ok(()) };
    let spec = &mut submission.spec;
    if spec.is_sealed() {
        return Ok(());
    }
    if spec.needs_home
        || !request::is_sealed_by_default(spec).map_err(|error| anyhow!(controller::error_message(&error)))?
    {
        bail!(
            "{option} needs --workspace=sync: add that, or leave {option} out for a job that uses your files in place"
        );
    }
    spec.workspace = Some(Box::default());
    Ok(())
}

/// A batch script and its origin.
struct Script {
    bytes: Vec<u8>,
    /// The script's name in messages.
    file: String,
    /// The name of a job that has no `--job-name`.
    default_job_name: String,
    /// The path that `scontrol` and `squeue` show. It is `None` for standard input and `--wrap`.
    command: Option<String>,
}

impl Script {
    /// Returns a script that has no file.
    fn unnamed(bytes: Vec<u8>, file: &str) -> Self {
        Self { bytes, file: file.to_owned(), default_job_name: COMMAND.program.to_owned(), command: None }
    }
}

/// A script that has come over HTTP, and takes the place of the command line's.
struct SentScript {
    bytes: Vec<u8>,
    ignores_directives: bool,
}

/// Reads the command line, the script and its directives, and the files that the options name.
fn prepare(args: &[String], sent: Option<SentScript>) -> Result<Prepared, OptionError> {
    // Reading the time zone costs more than all the rest, so UTC is used unless the job has a begin time or deadline.
    let utc = TimeZone::UTC;
    let context = slurm::context(&utc);
    let line = Line::parse(args)?;
    let early_options = line.peek(&context)?;
    if let Some(show) = early_options.show {
        let synopsis = "[OPTIONS...] SCRIPT [ARGS...]";
        return Ok(Prepared::Show(slurm::show(show, &COMMAND, synopsis, "executable [args...]")));
    }
    let dir = std::env::current_dir()
        .map_err(|error| general_error(&format!("getcwd failed: {error}: the current folder no longer exists")))?;
    if early_options.project.environment == Some(EnvironmentRequest::Active)
        && let Some(folder) = line.script.as_ref().filter(|script| Path::new(script).is_dir())
    {
        return Err(general_error(&format!("{folder} is a folder, not a script: write --env={folder}")));
    }
    let ignores_directives = early_options.wrap.is_some() || sent.as_ref().is_some_and(|sent| sent.ignores_directives);
    let script = match (sent, &early_options.wrap) {
        (Some(sent), _) => Script::unnamed(sent.bytes, "script"),
        (None, Some(command)) => wrap_script(command),
        (None, None) => read_script(line.script.as_deref(), &dir)?,
    };
    let directives = if ignores_directives {
        Directives::default()
    } else {
        directive::extract(&script.bytes, &script.file, early_options.ignore_pbs)?
    };
    let resolve = |context: &Context<'_>| {
        sbatch::resolve_with_files(&line, &directives, &slurm::variable, context, Some(&request::read_node_file))
    };
    let mut resolved = resolve(&context)?;
    let spec = &resolved.submission.spec;
    if spec.begin.is_some() || spec.deadline.is_some() {
        let zone = crate::zone::local();
        resolved = resolve(&slurm::context(&zone))?;
    }
    let Resolved { mut submission, mut components, warning } = resolved;
    let mut specs: Vec<&mut JobSpec> =
        std::iter::once(&mut submission).chain(&mut components).map(|part| &mut part.spec).collect();
    if line.has_components() {
        carry_over(specs);
    } else {
        carry_forward(&mut specs);
    }
    if let Some(option) = components.iter().find_map(|component| component.project.first_given()) {
        return Err(general_error(&format!("{option} needs --workspace=sync, which a heterogeneous job cannot have")));
    }
    if !warning.is_empty() && !submission.quiet {
        complain(warning.trim_end());
    }
    if let Some(why) = submission.spec.why_never_saved()
        && submission.spec.checkpoint.is_some_and(|wanted| !wanted.by_itself && !wanted.training)
        && !submission.quiet
    {
        complain(&format!("sbatch: warning: --checkpoint has no effect on this job: {why}"));
    }
    let saves_training = std::iter::once(&submission).chain(&components).any(|part| part.spec.saves_training());
    if saves_training && !submission.quiet {
        for warning in python_path::warnings(&script.bytes) {
            complain(&format!("sbatch: warning: {warning}"));
        }
    }
    let user = resolve_id("--uid", submission.run_as.as_deref(), people::uid_of)?;
    let group = resolve_id("--gid", submission.run_as_group.as_deref(), people::gid_of)?;
    let login_variables =
        read_login_variables(&submission, user.unwrap_or_else(|| nix::unistd::Uid::current().as_raw()));
    let variables = match &submission.export_file {
        None => std::env::vars_os().collect(),
        Some(file) => login::from_file(file)
            .map_err(|error| general_error(&format!("--export-file: cannot read {file}: {error}")))?,
    };
    let host = host_name();
    for Submission { spec, .. } in std::iter::once(&mut submission).chain(&mut components) {
        if spec.name.is_empty() {
            spec.name.clone_from(&script.default_job_name);
        }
        spec.command.clone_from(&script.command);
        spec.args.clone_from(&line.args);
        request::describe(spec, COMMAND.program, args, &dir, &host);
        spec.umask = request::umask_variable().or(spec.umask);
    }
    let request = pb::SubmitRequest {
        request_id: random::bytes::<16>().map_err(|error| general_error(&error.to_string()))?.into(),
        script: script.bytes,
        test_only: submission.test_only,
        quiet: submission.quiet,
        user,
        group,
        ..pb::SubmitRequest::default()
    };
    let components = components.into_iter().map(|component| component.spec).collect();
    let sent = SentFiles::default();
    Ok(Prepared::Job(Box::new(BatchJob {
        submission,
        components,
        request,
        variables,
        login_variables,
        sent,
        is_remote: false,
    })))
}

fn general_error(text: &str) -> OptionError {
    OptionError::new(COMMAND.program, text, 1)
}

fn bad_option_error(text: &str) -> OptionError {
    OptionError::new(COMMAND.program, text, COMMAND.bad_option_status)
}

/// Resolves the value of `--uid` or `--gid`, with which root runs a job as another user or group.
fn resolve_id(option: &str, name: Option<&str>, look_up: fn(&str) -> Option<u32>) -> Result<Option<u32>, OptionError> {
    let Some(name) = name else { return Ok(None) };
    match look_up(name) {
        Some(id) => Ok(Some(id)),
        None => Err(bad_option_error(&format!("Invalid {option} specification"))),
    }
}

fn find_user(uid: u32) -> Option<Person> {
    People::default().find(uid).cloned()
}

/// Returns the environment of a login, if the job needs one. As in Slurm, a failure is reported and the job is
/// submitted without it.
fn read_login_variables(submission: &Submission, uid: u32) -> Variables {
    let Some(limit_s) = submission.login_limit_s() else { return Vec::new() };
    let result = match find_user(uid) {
        Some(person) => login::of_login(&person, Duration::from_secs(limit_s)),
        // A uid without an account has no profile. That is an error only if `--get-user-env` has asked for one.
        None if submission.user_env_s.is_none() => Ok(Vec::new()),
        None => Err("the user is not known".to_owned()),
    };
    result.unwrap_or_else(|reason| {
        complain(&login_warning(&reason));
        Vec::new()
    })
}

fn login_warning(reason: &str) -> String {
    format!(
        "sbatch: warning: Failed to load the user's environment: {reason}\n\
         sbatch: warning: the job will lack the variables of the login profiles; set those that it needs in its script"
    )
}

fn wrap_script(command: &str) -> Script {
    let bytes = sbatch::wrapped(command).into_bytes();
    Script { bytes, file: "wrap".to_owned(), default_job_name: "wrap".to_owned(), command: None }
}

/// Reads the script from `file`, or from standard input if no file is named.
fn read_script(file: Option<&str>, dir: &Path) -> Result<Script, OptionError> {
    let Some(file) = file else {
        let mut bytes = Vec::new();
        if let Err(error) = io::stdin().lock().read_to_end(&mut bytes) {
            return Err(general_error(&format!("Unable to read the script: {error}")));
        }
        return Ok(Script::unnamed(bytes, "stdin"));
    };
    let path = find_script(file, dir);
    let bytes = match fs::read(&path) {
        Ok(bytes) => bytes,
        // Slurm treats a folder as an empty script.
        Err(error) if error.kind() == io::ErrorKind::IsADirectory => Vec::new(),
        Err(error) => {
            out::hint(&format!("{}: {error}", path.display()));
            return Err(general_error(&format!("Unable to open file {}", path.display())));
        }
    };
    let default_job_name =
        Path::new(file).file_name().map_or_else(|| file.to_owned(), |name| name.to_string_lossy().into_owned());
    Ok(Script { bytes, file: file.to_owned(), default_job_name, command: Some(path.to_string_lossy().into_owned()) })
}

/// Looks for a script in `dir`, and then in `PATH` if its name has no slash.
///
/// If it is not found, `file` is returned unchanged, so that the error message shows what the user typed.
fn find_script(file: &str, dir: &Path) -> PathBuf {
    let in_dir = dir.join(file.strip_prefix("./").unwrap_or(file));
    if in_dir.exists() {
        return in_dir;
    }
    if file.contains('/') {
        return PathBuf::from(file);
    }
    let search_path = std::env::var_os("PATH").unwrap_or_default();
    let found = std::env::split_paths(&search_path).map(|folder| folder.join(file)).find(|path| path.is_file());
    found.unwrap_or_else(|| PathBuf::from(file))
}

/// Submits the job, prints its id, and waits for it with `--wait`. Returns the exit status.
fn submit_and_report(job: &mut BatchJob) -> u8 {
    let id = match submit(job) {
        Ok(id) => id,
        Err(status) => return allocation::with_error_status(status),
    };
    let submission = &job.submission;
    let text = sbatch::submitted(id, submission);
    let mut stdout = io::stdout().lock();
    if stdout.write_all(text.as_bytes()).and_then(|()| stdout.flush()).is_err() {
        return out::BROKEN_PIPE_STATUS;
    }
    if let Some(image) = &submission.spec.image
        && !image.is_there
        && !submission.quiet
    {
        let size = gpun_depot::size(image.bytes);
        out::hint(&format!("the job is waiting for its image ({size}): `gpun why {id}` shows the progress"));
    }
    if submission.wait { wait_for_end(&cluster::dir(), id) } else { 0 }
}

/// Submits the job and returns its id.
///
/// If no job is created, the reason is printed and the error is the exit status, which is 0 after `--test-only`.
fn submit(job: &mut BatchJob) -> Result<u32, u8> {
    if let Err(error) = job.complete_request() {
        complain(&job.error_text(&format!("sbatch: error: {error}")));
        return Err(1);
    }
    check_submission(job.specs(), &job.request.script, &job.request.environment)
        .map_err(|refusal| report_refusal(job, &refusal))?;
    match request::submit(job.program(), job.submission.clusters.as_deref(), &job.request, &cluster::dir()) {
        Ok(Reply::Estimate(estimate)) => {
            complain(&request::would_start(COMMAND.program, &estimate));
            Err(0)
        }
        Ok(Reply::Job(_)) if job.submission.test_only => {
            complain("sbatch: The job would be accepted; its start time is not known");
            Err(0)
        }
        Ok(Reply::Job(id)) => Ok(id),
        // The partition seals its jobs by default, so the job is submitted again with a workspace.
        Ok(Reply::Refused(Refusal::WorkspaceWanted)) if !job.submission.spec.is_sealed() => {
            job.submission.spec.workspace = Some(Box::default());
            submit(job)
        }
        Ok(Reply::Refused(refusal)) => Err(report_refusal(job, &refusal)),
        Err(request::Failure::Call(error)) => {
            Err(slurm::failed(&job.error_text("sbatch: error: Batch job submission failed: "), &error))
        }
        Err(request::Failure::Text(text)) => {
            complain(&job.error_text(&text));
            Err(1)
        }
    }
}

/// Prints Slurm's lines for a refusal, and hints on a terminal. Returns the exit status.
fn report_refusal(job: &BatchJob, refusal: &Refusal) -> u8 {
    if *refusal == Refusal::UnknownPartition && !job.submission.spec.partitions.is_empty() {
        let partitions = job.submission.spec.partitions.join(",");
        complain(&job.error_text(&format!("sbatch: error: invalid partition specified: {partitions}")));
    }
    let specs: Vec<JobSpec> = job.specs().cloned().collect();
    if let Some(reason) = request::hidden_reason(&specs, refusal) {
        complain(&job.error_text(&format!("sbatch: error: {reason}")));
    }
    if job.submission.test_only {
        complain(&format!("allocation failure: {}", error::of(refusal, error::Operation::Submit)));
    } else {
        complain(job.error_text(&error::submission(refusal)).trim_end());
    }
    if let Refusal::TooLong { what } | Refusal::UserFull { what } = refusal {
        out::hint(what);
    }
    if let Some(hint) = request::lacking(&specs, refusal) {
        out::hint(&hint);
    }
    1
}

/// Waits for the job to end, and returns its exit code. For an array, that is the highest of its tasks.
fn wait_for_end(dir: &Path, id: u32) -> u8 {
    let Some(job) = jobid::parse(&id.to_string()) else { return 1 };
    let request = controller::request_jobs([&job.reference()]);
    let mut interval = FIRST_WAIT_INTERVAL;
    loop {
        // No connection is held between two queries, because a workflow may wait for hundreds of jobs at once.
        match connect(dir).and_then(|mut client| controller::list_jobs(&mut client, &request)) {
            Ok(listed) if listed.jobs.iter().all(|view| view.job.is_over()) => {
                // A job that is not listed has ended long ago, and its exit code is no longer known.
                return listed.jobs.iter().map(|view| exit_code(&view.job)).max().unwrap_or(0);
            }
            Ok(_) => {}
            // The wait outlasts a restart of the controller, but not the removal of the cluster.
            Err(error) if error.is_unreachable() && dir.exists() => {}
            Err(error) => return slurm::failed("sbatch: error: ", &error),
        }
        thread::sleep(interval);
        interval = (interval * 3 / 2).min(MAX_WAIT_INTERVAL);
    }
}

/// Returns the exit code of a job that has ended, or 1 if it did not end by itself.
fn exit_code(job: &Job) -> u8 {
    if job.state == JobState::Completed {
        0
    } else if job.exit.signal == 0 && job.exit.code > 0 {
        job.exit.code
    } else {
        1
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failed_login_is_a_warning_that_names_its_consequence() {
        let warning = login_warning("the user is not known");
        assert!(warning.lines().all(|line| line.starts_with("sbatch: warning: ")), "{warning}");
        assert!(warning.contains("the user is not known\n") && warning.contains("the job will lack"), "{warning}");
    }

    #[test]
    fn the_errors_of_a_session_do_not_name_sbatch() {
        assert_eq!(
            reword_for_session(&error::submission(&Refusal::UnknownPartition)),
            "gpun session: cannot start a session: Invalid partition name specified\n"
        );
    }
}
