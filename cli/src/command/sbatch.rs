//! `sbatch`: a script becomes a job.

use std::{
    fs,
    io::{self, Read, Write},
    path::{Path, PathBuf},
    thread,
    time::Duration,
};

use gpun_compat::{
    names::error,
    option::OptionError,
    submit::{
        directive::{self, Directives},
        sbatch::{self, COMMAND, Line, Resolved},
        submission::Submission,
    },
    text::{hostlist, jobid},
};
use gpun_proto::{
    core::{Refusal, bounds::check_submission, job::JobState, spec::JobSpec},
    encode, host_name,
    pb::{self},
};
use jiff::tz::TimeZone;

use crate::{
    cluster, controller,
    job::{
        depot,
        environment::{self, Caller},
        login::{self, Variables},
        request::{self, Reply, connect},
    },
    out::{self, complain},
    people::{self, People, Person},
    random, slurm,
};

#[doc(hidden)]
pub use crate::former::command::sbatch::*;

/// Between two looks of `--wait`: the first, and the longest.
const WAIT_PAUSE: (Duration, Duration) = (Duration::from_millis(20), Duration::from_secs(1));

/// Runs the command; gives the exit status.
pub fn run(args: &[String]) -> u8 {
    match prepare(args) {
        Ok(Prepared::Show(status)) => status,
        Ok(Prepared::Job(mut job)) => submit(&mut job),
        Err(error) => slurm::refuse(&error),
    }
}

/// What a session runs: nothing, in any image that has a shell.
const STAY: &str = "while :; do sleep 86400; done";

/// Submits a session with these options, and gives its number. Else the exit status: why was printed.
pub(super) fn session(options: &[String]) -> Result<u32, u8> {
    let own = ["--job-name=session", "--output=session-%j.out", "--open-mode=append"].map(str::to_owned);
    // A word that is no option would be taken for a script, and what follows for its arguments.
    let args = [&own[..], &[format!("--wrap={STAY}")], options].concat();
    let mut job = match prepare(&args).map_err(|error| slurm::refuse(&error))? {
        Prepared::Show(status) => return Err(status),
        Prepared::Job(job) => job,
    };
    job.asked.spec.session = true;
    if !job.components.is_empty() || job.asked.spec.array.is_some() || job.asked.spec.nodes_min() > 1 {
        complain("gpun session: a session is one job on one node; `gpun ssh` enters other jobs too");
        return Err(1);
    }
    // Several tasks could be spread over nodes, and such a job cannot be saved.
    (job.asked.spec.nodes_min, job.asked.spec.nodes_max) = (Some(1), Some(1));
    hand_in(&mut job)
}

/// A job, ready to be sent.
struct Ready {
    asked: Submission,
    /// Further components of a heterogeneous job.
    components: Vec<JobSpec>,
    request: pb::SubmitRequest,
    /// The caller's variables and those of a login.
    variables: (Variables, Variables),
}

impl Ready {
    /// Sends to the depot what the job has there, and completes the request.
    fn complete(&mut self) -> io::Result<()> {
        let (asked, request) = (&mut self.asked, &mut self.request);
        let who = nix::unistd::Uid::current().as_raw();
        if asked.spec.is_sealed() {
            if request.user.is_some_and(|user| user != who) {
                return Err(io::Error::other("--workspace=sync copies your own files, and does not go with --uid"));
            }
            depot::seal(COMMAND.program, &mut asked.spec, asked.test_only, asked.quiet)?;
        }
        for spec in std::iter::once(&mut asked.spec).chain(&mut self.components) {
            depot::pin(COMMAND.program, spec)?;
            // What is not there yet would hide when the job could start.
            spec.image.iter_mut().for_each(|image| image.is_there |= asked.test_only);
        }
        let ((variables, user_env), dir) = (self.variables.clone(), std::env::current_dir()?);
        let caller = Caller { variables, dir: &dir, host: &host_name(), user_env };
        let login = || People::default().find(request.user.unwrap_or(who)).cloned();
        request.environment = environment::build(asked, caller, login);
        request.spec = encode(&asked.spec);
        request.components = self.components.iter().map(encode).collect();
        Ok(())
    }
}

enum Prepared {
    /// Something was printed instead.
    Show(u8),
    Job(Box<Ready>),
}

/// The batch script and what is known of its file.
struct Script {
    bytes: Vec<u8>,
    /// For messages.
    file: String,
    /// The job's name where none is given.
    name: String,
    /// The path that is shown; none for standard input and `--wrap`.
    command: Option<String>,
}

fn prepare(args: &[String]) -> Result<Prepared, OptionError> {
    // Reading the time zone costs more than all the rest: it is only done for a job with a begin time.
    let utc = TimeZone::UTC;
    let context = slurm::context(&utc);
    let line = Line::parse(args)?;
    let seen = line.peek(&context)?;
    if let Some(show) = seen.show {
        let synopsis = "[OPTIONS...] SCRIPT [ARGS...]";
        return Ok(Prepared::Show(slurm::show(show, &COMMAND, synopsis, "executable [args...]")));
    }
    let dir = std::env::current_dir().map_err(|error| {
        OptionError::new(COMMAND.program, &format!("getcwd failed: {error}: the present folder is gone"), 1)
    })?;
    let (script, directives) = match &seen.wrap {
        Some(command) => (wrapped(command), Directives::default()),
        None => {
            let script = read_script(line.script.as_deref(), &dir)?;
            let directives = directive::extract(&script.bytes, &script.file, seen.ignore_pbs)?;
            (script, directives)
        }
    };
    let mut resolved = sbatch::resolve(&line, &directives, &slurm::variable, &context)?;
    let spec = &resolved.submission.spec;
    if spec.begin.is_some() || spec.deadline.is_some() {
        let zone = crate::zone::local();
        resolved = sbatch::resolve(&line, &directives, &slurm::variable, &slurm::context(&zone))?;
    }
    let Resolved { submission: mut asked, mut components, warning } = resolved;
    if !warning.is_empty() && !asked.quiet {
        complain(warning.trim_end());
    }
    let host = host_name();
    if let Some(file) = asked.nodefile.clone() {
        asked.use_nodes(nodes_in(&file)?);
    }
    let (user, group) = run_as(&asked)?;
    let who = user.unwrap_or_else(|| nix::unistd::Uid::current().as_raw());
    let login = || People::default().find(who).cloned();
    let user_env = asked.user_env_s.map_or_else(Vec::new, |limit_s| user_env(login(), limit_s));
    let variables = match &asked.export_file {
        None => std::env::vars_os().collect(),
        Some(file) => login::from_file(file).map_err(|error| {
            OptionError::new(COMMAND.program, &format!("--export-file: {file} cannot be read: {error}"), 1)
        })?,
    };
    for one in std::iter::once(&mut asked).chain(&mut components) {
        fill(&mut one.spec, &script, &line, args, &dir, &host);
    }
    let request_id =
        random::bytes::<16>().map_err(|error| OptionError::new(COMMAND.program, &error.to_string(), 1))?.into();
    let components: Vec<JobSpec> = components.into_iter().map(|one| one.spec).collect();
    let (script, test_only) = (script.bytes, asked.test_only);
    let request = pb::SubmitRequest { request_id, script, test_only, user, group, ..pb::SubmitRequest::default() };
    Ok(Prepared::Job(Box::new(Ready { asked, components, request, variables: (variables, user_env) })))
}

/// The nodes that a file names, separated by commas, blanks or line ends.
fn nodes_in(file: &str) -> Result<Vec<String>, OptionError> {
    let refuse = |text: &str| {
        let text = format!("{text}\nInvalid --nodefile node file");
        Err(OptionError::new(COMMAND.program, &text, COMMAND.bad_option_status))
    };
    let text = match fs::read_to_string(file) {
        Ok(text) => text,
        Err(error) => return refuse(&format!("Couldn't open node file {file}: {error}")),
    };
    let joined = text.split_whitespace().collect::<Vec<_>>().join(",");
    match hostlist::expand(&joined) {
        Ok(nodes) if !nodes.is_empty() => Ok(nodes),
        _ => refuse("Hostlist is empty!"),
    }
}

/// The user and group to run as, where the superuser named others.
fn run_as(asked: &Submission) -> Result<(Option<u32>, Option<u32>), OptionError> {
    let unknown = |option: &str| {
        let text = format!("Invalid {option} specification");
        OptionError::new(COMMAND.program, &text, COMMAND.bad_option_status)
    };
    let user = asked.run_as.as_deref().map(|name| people::uid_of(name).ok_or_else(|| unknown("--uid"))).transpose()?;
    let group =
        asked.run_as_group.as_deref().map(|name| people::gid_of(name).ok_or_else(|| unknown("--gid"))).transpose()?;
    Ok((user, group))
}

/// The environment of a login. Without it the job is submitted all the same, as with Slurm.
fn user_env(person: Option<Person>, limit_s: u64) -> Variables {
    let read = person.ok_or_else(|| "the user is not known".to_owned());
    match read.and_then(|person| login::of_login(&person, Duration::from_secs(limit_s))) {
        Ok(variables) => variables,
        Err(why) => {
            complain(&format!("sbatch: error: Failed to load the user's environment: {why}"));
            Vec::new()
        }
    }
}

fn wrapped(command: &str) -> Script {
    let bytes = sbatch::wrapped(command).into_bytes();
    Script { bytes, file: "wrap".to_owned(), name: "wrap".to_owned(), command: None }
}

/// What only this process knows.
fn fill(spec: &mut JobSpec, script: &Script, line: &Line, args: &[String], dir: &Path, host: &str) {
    if spec.name.is_empty() {
        spec.name.clone_from(&script.name);
    }
    spec.command.clone_from(&script.command);
    spec.args.clone_from(&line.args);
    request::describe(spec, COMMAND.program, args, dir, host);
}

fn read_script(named: Option<&str>, dir: &Path) -> Result<Script, OptionError> {
    let Some(named) = named else {
        let mut bytes = Vec::new();
        let read = io::stdin().lock().read_to_end(&mut bytes);
        read.map_err(|error| OptionError::new(COMMAND.program, &format!("Unable to read the script: {error}"), 1))?;
        return Ok(Script { bytes, file: "stdin".to_owned(), name: COMMAND.program.to_owned(), command: None });
    };
    let path = find(named, dir);
    let bytes = match fs::read(&path) {
        Ok(bytes) => bytes,
        // As Slurm: a folder is a script without content.
        Err(error) if error.kind() == io::ErrorKind::IsADirectory => Vec::new(),
        Err(error) => {
            out::hint(&format!("{}: {error}", path.display()));
            return Err(OptionError::new(COMMAND.program, &format!("Unable to open file {}", path.display()), 1));
        }
    };
    let name =
        Path::new(named).file_name().map_or_else(|| named.to_owned(), |name| name.to_string_lossy().into_owned());
    Ok(Script { bytes, file: named.to_owned(), name, command: Some(path.to_string_lossy().into_owned()) })
}

/// The script's path: in the present folder, else, for a bare name, along `PATH`; as given where it is nowhere, so that the
/// message names what was typed.
fn find(named: &str, dir: &Path) -> PathBuf {
    let here = dir.join(named.strip_prefix("./").unwrap_or(named));
    if here.exists() || named.contains('/') {
        return if here.exists() { here } else { PathBuf::from(named) };
    }
    let along = std::env::var_os("PATH").unwrap_or_default();
    let found = std::env::split_paths(&along).map(|folder| folder.join(named)).find(|path| path.is_file());
    found.unwrap_or_else(|| PathBuf::from(named))
}

fn submit(job: &mut Ready) -> u8 {
    let id = match hand_in(job) {
        Ok(id) => id,
        Err(status) => return status,
    };
    let text = sbatch::submitted(id, &job.asked);
    let mut stdout = io::stdout().lock();
    if stdout.write_all(text.as_bytes()).and_then(|()| stdout.flush()).is_err() {
        return out::GONE;
    }
    if let Some(image) = job.asked.spec.image.as_ref().filter(|image| !image.is_there && !job.asked.quiet) {
        let size = gpun_depot::size(image.bytes);
        out::hint(&format!("it waits for its image, {size}: `gpun why {id}` shows how far that is"));
    }
    if job.asked.wait { wait(&cluster::dir(), id) } else { 0 }
}

/// Gives the job's number. If there is no job, that was said, and the error is the exit status.
fn hand_in(job: &mut Ready) -> Result<u32, u8> {
    let say = |text: &str, status: u8| {
        complain(text);
        status
    };
    job.complete().map_err(|error| say(&format!("sbatch: error: {error}"), 1))?;
    let specs = std::iter::once(&job.asked.spec).chain(&job.components);
    check_submission(specs, &job.request.script, &job.request.environment).map_err(|refusal| refused(job, &refusal))?;
    Err(match request::submit(COMMAND.program, job.asked.clusters.as_deref(), &job.request, &cluster::dir()) {
        Ok(Reply::Estimate(estimate)) => say(&request::would_start(COMMAND.program, &estimate), 0),
        Ok(Reply::Job(_)) if job.asked.test_only => {
            say("sbatch: The job would be accepted; when it could start is not known", 0)
        }
        Ok(Reply::Job(id)) => return Ok(id),
        Ok(Reply::Refused(Refusal::WorkspaceWanted)) if !job.asked.spec.is_sealed() => {
            job.asked.spec.workspace = Some(Box::default());
            return hand_in(job);
        }
        Ok(Reply::Refused(refusal)) => refused(job, &refusal),
        Err(request::Failure::Call(error)) => slurm::failed("sbatch: error: Batch job submission failed: ", &error),
        Err(request::Failure::Text(text)) => say(&text, 1),
    })
}

fn refused(job: &Ready, refusal: &Refusal) -> u8 {
    if *refusal == Refusal::UnknownPartition {
        complain(&format!("sbatch: error: invalid partition specified: {}", job.asked.spec.partitions.join(",")));
    }
    if job.asked.test_only {
        complain(&format!("allocation failure: {}", error::of(refusal, error::Doing::Submit)));
    } else {
        complain(error::submission(refusal).trim_end());
    }
    if let Refusal::TooLong { what } | Refusal::UserFull { what } = refusal {
        out::hint(what);
    }
    let specs: Vec<JobSpec> = std::iter::once(&job.asked.spec).chain(&job.components).cloned().collect();
    if let Some(what) = request::lacking(&specs, refusal) {
        out::hint(&what);
    }
    1
}

/// Waits for the job's end, and gives its exit code: the highest of an array's tasks, 1 for one that did not end by itself.
fn wait(dir: &Path, id: u32) -> u8 {
    let Some(job) = jobid::parse(&id.to_string()) else { return 1 };
    let request = controller::request_jobs([&job.reference()]);
    let mut pause = WAIT_PAUSE.0;
    loop {
        // No connection is held between two looks: a workflow may wait for hundreds of jobs at the same time.
        let listed = connect(dir).and_then(|mut quick| controller::list_jobs(&mut quick, &request));
        match listed {
            Ok(found) if found.jobs.iter().all(|view| view.job.is_over()) => {
                let code = |view: &gpun_proto::core::view::JobView| match (view.job.state, view.job.exit) {
                    (JobState::Completed, _) => 0,
                    (_, exit) if exit.signal == 0 && exit.code > 0 => exit.code,
                    _ => 1,
                };
                // A job that is not known any more ended long ago, and nobody remembers how.
                return found.jobs.iter().map(code).max().unwrap_or(0);
            }
            Ok(_) => {}
            // A restart of the controller ends no wait; a cluster that was removed does.
            Err(error) if error.is_unreachable() && dir.exists() => {}
            Err(error) => return slurm::failed("sbatch: error: ", &error),
        }
        thread::sleep(pause);
        pause = (pause * 3 / 2).min(WAIT_PAUSE.1);
    }
}
