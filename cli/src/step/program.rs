//! From a line of `srun` to running tasks: gets a job if there is none, asks for the step, and connects to its nodes.

use std::{
    fs::File,
    io::IsTerminal,
    os::{fd::AsFd, unix::ffi::OsStringExt},
    path::Path,
    thread,
    time::{Duration, Instant},
};

use gpun_compat::{
    names::error,
    option::OptionError,
    step::{
        multi_prog,
        srun::{self, COMMAND, Container, Options},
    },
    text::mount::Mount,
};
use gpun_proto::{
    core::{
        Refusal, TimeLimit,
        client::Client,
        job::ExitStatus,
        spec::{GresRequest, JobSpec, OpenMode},
        step::{self, StepSpec},
    },
    decode, encode,
    pb::{
        self, StepBind, StepContainer, StepCpus, StepHello, StepLaunch, StepLimit, StepMade, StepMount, StepMpi,
        StepTask, WindowSize, create_step_reply,
    },
    quick::CallError,
    step::BEING_SAVED,
};
use jiff::tz::TimeZone;
use nix::sys::signalfd::SignalFd;

use super::{
    around, components, follow,
    link::{Link, NoLink},
    mpi,
    session::{self, Input, Rules, Session},
    streams::{Mode, Names, Streams, Which},
    terminal, variables,
};
use crate::{
    cluster, controller,
    job::{
        allocation::{self, Allocation, Asked, Waited},
        named, request,
    },
    out::{Out, complain},
    random, slurm,
};

/// Between two tries for a step whose CPUs others have: the first, and the longest.
const PAUSE: (Duration, Duration) = (Duration::from_millis(3), Duration::from_secs(1));

/// Waiting that is no more than the end of the step before on its way to the controller.
const SHORT: Duration = Duration::from_millis(500);

/// A node daemon that is being restarted is waited for this long.
const PATIENCE: Duration = Duration::from_secs(15);

/// So long a step waits before that is said.
const SAY_AFTER: Duration = Duration::from_secs(5);

/// What Slurm says before the reason of a refusal.
const REFUSED: &str = "Unable to allocate resources";

/// Runs a program once on each node of a job, for another command; gives the exit status. The tasks read this process's standard
/// input, and what they say of themselves is all that is told.
pub fn on_each_node(command: &str, job: u32, nodes: Option<&str>, argv: &[&str]) -> u8 {
    let job_option = format!("--jobid={job}");
    let options = [&job_option, "--overlap", "--ntasks-per-node=1", "--mpi=none", "--quiet", "-J", command];
    let named = nodes.map(|nodes| ["-w", nodes]);
    let args: Vec<String> = named.iter().flatten().chain(&options).chain(argv).map(|word| (*word).to_owned()).collect();
    // What the job's variables ask for is meant for its own steps.
    let program = match prepare(&args, &|_| None) {
        Ok(Prepared::Step(mut program)) => {
            program.parts.iter_mut().for_each(|part| part.ends_job = Some(false));
            program
        }
        Ok(Prepared::Show(status)) => return status,
        Err(error) => return slurm::refuse(&error),
    };
    let signals = match session::watched() {
        Ok(signals) => signals,
        Err(error) => return fail(&format!("{command}: error: signals can't be watched: {error}"), 1),
    };
    match program.start(job, None, None, &signals) {
        Ok(Some(Started { rules, links, launches, streams, input })) => {
            let rules = Rules { tells_ends: false, ..rules };
            Session::new(links, rules, None).run(launches, &signals, streams, input)
        }
        Ok(None) => 0,
        Err(Failed(text, status)) => fail(&text.replace("srun: ", &format!("{command}: ")), status),
    }
}

pub enum Prepared {
    /// Something was printed instead.
    Show(u8),
    Step(Program),
}

/// What runs as one, in one component of a job or in several.
pub struct Program {
    parts: Vec<Wanted>,
}

/// A step as it was asked for.
struct Wanted {
    options: Options,
    /// The line as it was typed, without the program's name.
    args: Vec<String>,
    /// The program and its arguments; of each task with `--multi-prog`.
    argv: Vec<String>,
    multi: Option<Vec<Vec<String>>>,
    name: String,
    submit_line: String,
    /// The component of a heterogeneous job in which it runs.
    component: u32,
    /// As in [`StepSpec`].
    ends_job: Option<bool>,
}

pub fn prepare(args: &[String], variable: &dyn Fn(&str) -> Option<String>) -> Result<Prepared, OptionError> {
    let mut parts = Vec::new();
    for (part, at) in COMMAND.components(args, true)?.iter().zip(0..) {
        for component in srun::het_group(part)?.unwrap_or_else(|| vec![at]) {
            match prepare_part(part, args, component, variable)? {
                Ok(wanted) => parts.push(wanted),
                Err(status) => return Ok(Prepared::Show(status)),
            }
        }
    }
    Ok(Prepared::Step(Program { parts }))
}

/// True if this process runs in a container of that job. A shell of `salloc` has the job's variables, and is outside.
fn is_in_job(job: u32) -> bool {
    std::env::var("SLURM_JOB_ID").is_ok_and(|id| id == job.to_string()) && std::path::Path::new("/.gpun/task").exists()
}

/// What the environment says for one component of a heterogeneous job.
fn of_component(variable: &dyn Fn(&str) -> Option<String>, component: u32, name: &str) -> Option<String> {
    let own = variable(&format!("{name}_HET_GROUP_{component}")).filter(|_| name != "SLURM_JOB_ID");
    // The plain variable is the first component's.
    own.or_else(|| variable(name).filter(|_| component == 0 || name != "SLURM_CPUS_PER_TASK"))
}

/// Reads one component's part of the line. Instead of it there may be the exit status: something was printed.
fn prepare_part(
    args: &[String],
    whole: &[String],
    component: u32,
    variable: &dyn Fn(&str) -> Option<String>,
) -> Result<Result<Wanted, u8>, OptionError> {
    let utc = TimeZone::UTC;
    let context = slurm::context(&utc);
    let of_component = |name: &str| of_component(variable, component, name);
    let line = srun::parse(args, &of_component, &context).map_err(|error| allocation::reworded(error, REFUSED))?;
    let mut options = line.options;
    if let Some(show) = options.job.show {
        let synopsis = "[OPTIONS...] PROGRAM [ARGS...]";
        return Ok(Err(slurm::show(show, &COMMAND, synopsis, "executable [args...]")));
    }
    if options.lists_mpi {
        let mut out = Out::default();
        out.line("MPI plugin types are...\n\tnone\n\tpmix\n\tpmi2");
        return Ok(Err(out.finish(0)));
    }
    if let Some(part) = &options.job_part {
        let unknown = |words| format!("Unable to create step for job {}: {words}", part.job);
        let found = named::number(part).map_err(|words| OptionError::new(COMMAND.program, &unknown(words), 1))?;
        options.job_id = Some(found);
    }
    let Some(program) = line.operands.first() else {
        return Err(OptionError { text: "srun: fatal: No command given to execute.\n".to_owned(), status: 1 });
    };
    crate::job::depot::pin_and_wait(COMMAND.program, &mut options.job.spec)
        .map_err(|error| OptionError::new(COMMAND.program, &error.to_string(), 1))?;
    if !line.warning.is_empty() && !options.job.quiet {
        complain(line.warning.trim_end());
    }
    if options.pty && !std::io::stdin().is_terminal() {
        complain("srun: error: ioctl(TIOCGWINSZ): Inappropriate ioctl for device");
        complain("srun: error: Not using a pseudo-terminal, disregarding --pty option");
        options.pty = false;
    }
    let tasks = tasks_of(&options);
    if options.pty && tasks > 1 {
        return Err(OptionError::new(COMMAND.program, "--pty is for one task: say -n1", 1));
    }
    let multi = if options.multi_prog {
        let refuse = |text: String| OptionError::new(COMMAND.program, &text, 1);
        let text = std::fs::read_to_string(program).map_err(|error| {
            refuse({
                crate::out::hint(&format!("{program}: {error}"));
                format!("Could not open multi_prog config file {program}")
            })
        })?;
        Some(multi_prog::parse(&text, tasks).map_err(|fault| refuse(format!("{program}: {fault}")))?)
    } else {
        None
    };
    let named =
        Path::new(program).file_name().map_or_else(|| program.clone(), |name| name.to_string_lossy().into_owned());
    let submit_line: Vec<&str> = std::iter::once("srun").chain(whole.iter().map(String::as_str)).collect();
    Ok(Ok(Wanted {
        name: options.name.clone().unwrap_or(named),
        args: whole.to_vec(),
        submit_line: submit_line.join(" "),
        argv: line.operands,
        multi,
        options,
        component,
        ends_job: None,
    }))
}

fn tasks_of(options: &Options) -> u32 {
    let nodes = options.nodes.unwrap_or(1).max(1);
    options.ntasks.unwrap_or_else(|| nodes.saturating_mul(options.job.spec.ntasks_per_node.unwrap_or(1)))
}

/// Goes in at every node of the step. A node daemon that is being restarted is waited for, as nothing was started yet.
pub(super) fn enter(
    nodes: &[pb::StepNode],
    places: &[(String, Vec<u32>)],
    hello: &StepHello,
) -> Result<Vec<Link>, (String, String)> {
    let dir = cluster::dir();
    let knock = |(node, (_, tasks)): (&pb::StepNode, &(String, Vec<u32>))| Link::knock(&dir, node, tasks, hello);
    // All are asked before one is waited for.
    let mut asked: Vec<_> = nodes.iter().zip(places).map(knock).collect();
    let mut links = Vec::new();
    for (place, first) in nodes.iter().zip(places).zip(asked.drain(..)) {
        let mut started = Instant::now();
        let mut tried = first.and_then(Link::enter);
        loop {
            let why = match tried {
                Ok(link) => {
                    links.push(link);
                    break;
                }
                Err(NoLink::Refused(why)) => return Err((place.0.name.clone(), why)),
                Err(NoLink::Connect(error)) => format!("it can't be reached: {error}"),
                Err(NoLink::Closed) => "it closed the connection".to_owned(),
                Err(NoLink::Busy(why)) if why == BEING_SAVED => {
                    if !follow::is_still_there(hello) {
                        return Err((place.0.name.clone(), "its job has left the node".to_owned()));
                    }
                    (started, tried) = (Instant::now(), knock(place).and_then(Link::enter));
                    continue;
                }
                Err(NoLink::Busy(why)) => why,
            };
            if started.elapsed() > PATIENCE {
                return Err((place.0.name.clone(), why));
            }
            thread::sleep(Duration::from_millis(50));
            tried = knock(place).and_then(Link::enter);
        }
    }
    Ok(links)
}

/// Why no step was started: lines for standard error, and the exit status.
struct Failed(String, u8);

impl From<String> for Failed {
    fn from(text: String) -> Self {
        Self(text, 1)
    }
}

impl Program {
    /// What is said of the whole stands in the first part.
    fn first(&self) -> &Wanted {
        &self.parts[0]
    }

    /// Runs the tasks, and around them what is to run here.
    pub fn run(&self) -> u8 {
        around::here("prolog", self.first().options.prolog.as_deref());
        let status = self.run_tasks();
        around::here("epilog", self.first().options.epilog.as_deref());
        status
    }

    fn run_tasks(&self) -> u8 {
        let Wanted { options, argv, .. } = self.first();
        let (job, allocation) = match options.job_id {
            Some(job) => (job, None),
            None => match self.allocate() {
                Ok(Some(allocation)) => (allocation.0.job, Some(allocation)),
                Ok(None) => return 0,
                Err(Failed(text, status)) => return fail(&text, status),
            },
        };
        let (allocation, signals) = allocation.unzip();
        let signals = match signals.map_or_else(session::watched, Ok) {
            Ok(signals) => signals,
            Err(error) => return fail(&format!("srun: error: signals can't be watched: {error}"), 1),
        };
        let copied = options.bcast.as_ref().map(|to| around::broadcast(job, options.job.quiet, argv, to));
        let started = match copied.transpose() {
            Ok(copy) => {
                let mut waiting = follow::Waiting::new(job, &signals, options.job.quiet);
                loop {
                    match self.start(job, allocation.as_ref(), copy.clone(), &signals) {
                        Err(_)
                            if session::sleep_unless_ended(&signals, Duration::ZERO).is_none()
                                && waiting.is_worth_another_try() => {}
                        started => break started,
                    }
                }
            }
            Err(text) => Err(text.into()),
        };
        match started {
            Ok(Some(Started { rules, links, launches, streams, input })) => {
                Session::new(links, rules, allocation).run(launches, &signals, streams, input)
            }
            Ok(None) => 0,
            Err(Failed(text, status)) => {
                if let Some(allocation) = allocation.filter(|allocation| !allocation.is_over()) {
                    allocation.finish(ExitStatus { code: status, signal: 0 });
                }
                fail(&text, status)
            }
        }
    }

    /// Gets a job of its own; none: it was only to be tried.
    fn allocate(&self) -> Result<Option<(Allocation, SignalFd)>, Failed> {
        let status = allocation::error_status();
        let Wanted { options, args, name, .. } = self.first();
        let failed = |text: String| Failed(text, status);
        let mut specs: Vec<JobSpec> = self.parts.iter().map(|part| part.options.job.spec.clone()).collect();
        for spec in &mut specs {
            spec.name.clone_from(name);
            // The files are the step's.
            (spec.std_in, spec.std_out, spec.std_err) = (None, None, None);
            spec.client = Some(Client::Srun);
            allocation::describe(spec, COMMAND.program, args).map_err(failed)?;
        }
        let asked = Asked {
            program: COMMAND.program,
            refused: REFUSED,
            clusters: options.job.clusters.as_deref(),
            quiet: options.job.quiet,
        };
        let Some(job) = allocation::submit(&asked, specs, options.job.test_only).map_err(failed)? else {
            return Ok(None);
        };
        let broken = |error: std::io::Error| failed(format!("srun: error: job {job} can't be held: {error}"));
        // Before the thread begins: it shall have none of these signals either.
        let signals = session::watched().map_err(|error| broken(error.into()))?;
        let mut allocation = Allocation::hold(&asked, job).map_err(broken)?;
        let Err(waited) = allocation.wait_for_nodes(&signals, options.immediate_s) else {
            return Ok(Some((allocation, signals)));
        };
        let refused = |why: &str| format!("srun: error: {REFUSED}: {why}");
        let text = match waited {
            Waited::There | Waited::Over => {
                format!("srun: Job has been cancelled\n{}", refused("Job/step already completing or completed"))
            }
            Waited::Signal(_) => {
                allocation.cancel();
                format!("srun: Force Terminated JobId={job}\nsrun: Job allocation {job} has been revoked")
            }
            Waited::Late => {
                allocation.cancel();
                let now = options.immediate_s.is_some_and(|s| s <= 1);
                refused(if now {
                    "Immediate execution impossible, insufficient priority"
                } else {
                    "Requested nodes are busy"
                })
            }
        };
        Err(failed(text))
    }

    /// Which part runs in which component of the job; `size`: how many that has.
    fn components(&self, job: u32, size: u32) -> Result<Vec<(&Wanted, u32)>, Failed> {
        match self.parts.iter().map(|part| part.component).max().filter(|last| *last >= size) {
            None => Ok(self.parts.iter().map(|part| (part, job.saturating_add(part.component))).collect()),
            Some(last) => {
                let why = format!("Requested het-group offset exceeds highest hetjob index ({last} > {})", size - 1);
                Err(format!("srun: error: {why}").into())
            }
        }
    }

    /// Makes the step and goes in at its nodes; none: it was only to be tried.
    fn start(
        &self,
        job: u32,
        allocation: Option<&Allocation>,
        copy: Option<String>,
        signals: &SignalFd,
    ) -> Result<Option<Started>, Failed> {
        let is_own = allocation.is_some();
        let size = slurm::variable("SLURM_HET_SIZE").filter(|_| !is_own).and_then(|text| text.parse().ok());
        let size = size.unwrap_or(if is_own { self.parts.len() as u32 } else { 1 }).max(1);
        let components = self.components(job, size)?;
        let is_one = components.len() == 1;
        let (mut steps, mut places, mut tasks) = (Vec::new(), Vec::new(), 0);
        let mut hellos = Vec::new();
        for (part, job) in &components {
            let no_secret = |error| format!("srun: error: {error}");
            let (id, token) = (random::bytes().map_err(no_secret)?, random::bytes().map_err(no_secret)?);
            let beside = steps.first().map(|made: &StepMade| made.step);
            let request = StepRequest { job: *job, is_own, is_one, beside, id, token };
            let Some(made) = part.make(&request, signals)? else { return Ok(None) };
            let counts: Vec<u32> = made.nodes.iter().map(|node| node.tasks).collect();
            let ranks = step::ranks(&counts, part.options.distribution).into_iter();
            let ranks = ranks.map(|ranks| ranks.into_iter().map(|rank| tasks + rank).collect::<Vec<u32>>());
            places.extend(made.nodes.iter().map(|node| node.name.clone()).zip(ranks));
            tasks += counts.iter().sum::<u32>();
            hellos.push(StepHello { job_id: *job, step: made.step, token: token.to_vec(), ..StepHello::default() });
            steps.push(made);
        }
        let made = match steps.as_slice() {
            [made] if size == 1 => made.clone(),
            _ => {
                let mut whole = components::joined(&steps, job);
                whole.environment.push(format!("SLURM_HET_SIZE={size}").into_bytes());
                whole
            }
        };
        let Wanted { options, .. } = self.first();
        if options.pty && tasks > 1 {
            return Err("srun: error: --pty is for one task: say -n1".to_owned().into());
        }
        let (streams, input) = self.first().streams(job, &made, &places, tasks)?;
        let rules = Rules {
            step: format!("StepId={job}.{}", made.step),
            tasks,
            kill_on_bad_exit: options.kill_on_bad_exit,
            wait: Some(options.wait_s).filter(|s| *s > 0).map(Duration::from_secs),
            hand_on_interrupts: options.disable_status || options.pty,
            quit_on_interrupt: options.quit_on_interrupt,
            pty: options.pty,
            quiet: options.job.quiet,
            tells_ends: true,
            is_connection: false,
            is_in_its_job: is_in_job(job),
            no_kill: options.job.spec.no_kill == Some(true),
            releases: is_own && !is_one,
            kill_wait: Duration::from_secs(made.kill_wait_s),
            // The controller ends the job that was made for the step.
            limit: match options.job.spec.time_limit {
                Some(TimeLimit::Seconds(seconds)) if allocation.is_none() => Some(Duration::from_secs(seconds)),
                _ => None,
            },
        };
        let mut links = Vec::new();
        for ((step, hello), places) in steps.iter().zip(&hellos).zip(places_of(&steps, &places)) {
            links.extend(enter(&step.nodes, places, hello).map_err(|(node, why)| {
                format!("srun: error: Task launch for {job}.{} failed on node {node}: {why}", made.step)
            })?);
        }
        let has_input: &[u32] = match &input {
            Input::From(_, tasks) => tasks,
            Input::None => &[],
        };
        let mpi = options.mpi.map(|kind| {
            let secret = format!("{:032x}", rand::random::<u128>());
            mpi::program(kind, &format!("{job}.{}", made.step), &secret, &places)
        });
        let (mut launches, mut nodes_before) = (Vec::new(), 0);
        for (((part, _), step), places) in components.iter().zip(&steps).zip(places_of(&steps, &places)) {
            let whole = Whole { made: &made, mpi: mpi.as_ref(), nodes_before, has_input };
            launches.extend(part.launches(&whole, &step.nodes, places, copy.clone()));
            nodes_before += places.len();
        }
        Ok(Some(Started { rules, links, launches, streams, input }))
    }
}

/// What all components of a program have in common.
struct Whole<'a> {
    /// Their steps as one.
    made: &'a StepMade,
    mpi: Option<&'a StepMpi>,
    /// Nodes of the components before.
    nodes_before: usize,
    /// Tasks that are given input.
    has_input: &'a [u32],
}

/// The places of each step.
fn places_of<'a>(
    steps: &'a [StepMade],
    places: &'a [(String, Vec<u32>)],
) -> impl Iterator<Item = &'a [(String, Vec<u32>)]> {
    let mut rest = places;
    steps.iter().map(move |step| {
        let (own, more) = rest.split_at(step.nodes.len().min(rest.len()));
        rest = more;
        own
    })
}

/// Where a step is asked for, and what identifies the request.
#[derive(Clone, Copy)]
struct StepRequest {
    job: u32,
    /// The job was made for this step.
    is_own: bool,
    /// The program has no other component.
    is_one: bool,
    /// The step of another component with which it is one program.
    beside: Option<u32>,
    id: [u8; 16],
    token: [u8; 32],
}

impl Wanted {
    /// Asks for the step, again and again while others have what it needs. `None` with `--test-only`.
    fn make(&self, request: &StepRequest, signals: &SignalFd) -> Result<Option<StepMade>, String> {
        let StepRequest { job, is_own, is_one, beside, id, token } = *request;
        let options = &self.options;
        let mut spec = StepSpec {
            name: self.name.clone(),
            ntasks: options.ntasks,
            cpus_per_task: options.cpus_per_task,
            overcommit: options.job.spec.overcommit,
            submit_line: Some(self.submit_line.clone()),
            ntasks_per_node: options.job.spec.ntasks_per_node,
            ends_job: if is_one { self.ends_job.or(options.bcast.as_ref().map(|_| true)) } else { Some(false) },
            beside,
            ..StepSpec::default()
        };
        // A job that was made for the step is the step's as a whole.
        if !is_own {
            (spec.exact, spec.overlap, spec.nodes) = (options.exact, options.overlap, options.nodes);
            (spec.relative, spec.nodes_max) = (options.relative, options.nodes_max);
            spec.limit_s = options.job.spec.time_limit.and_then(TimeLimit::seconds);
            spec.node_list.clone_from(&options.job.spec.node_list);
            let asked = &options.job.spec;
            spec.exclude.clone_from(&asked.exclude);
            if options.gres_said {
                let some = |list: &[GresRequest]| list.iter().filter(|one| one.count > 0).cloned().collect::<Vec<_>>();
                (spec.gres, spec.gres_total) = (some(&asked.gres), some(&asked.gres_total));
                spec.gres_per_task = some(&asked.gres_per_task);
                spec.no_gres = [&spec.gres, &spec.gres_total, &spec.gres_per_task].into_iter().all(Vec::is_empty);
            }
            if options.memory_said {
                spec.memory = asked.memory;
            }
        }
        let request = pb::CreateStepRequest {
            request_id: id.to_vec(),
            job_id: job,
            spec: encode(&spec),
            token: token.to_vec(),
            ssh: false,
        };
        let failed = |words: &str| format!("srun: error: Unable to create step for job {job}: {words}");
        let mut quick = controller::connect().map_err(|error| failed(&controller::words(&error)))?;
        slurm::check_clusters(&mut quick, COMMAND.program, options.job.clusters.as_deref())?;
        if options.job.test_only {
            complain("srun: The step would be asked for; nothing was started");
            return Ok(None);
        }
        let started = Instant::now();
        let (mut pause, mut said) = (PAUSE.0, false);
        loop {
            let reply = match quick.create_step(&request) {
                Ok(reply) => reply,
                Err(error) if error.is_unreachable() && !matches!(error, CallError::Busy(_)) => {
                    // The same request id: a controller that comes back makes the step once.
                    quick = controller::connect().map_err(|error| failed(&controller::words(&error)))?;
                    continue;
                }
                Err(error) => return Err(failed(&controller::words(&error))),
            };
            let refusal = match reply.result {
                Some(create_step_reply::Result::Made(made)) => {
                    if started.elapsed() > SHORT && !options.job.quiet {
                        complain(&format!("srun: Step created for StepId={job}.{}", made.step));
                    }
                    return Ok(Some(made));
                }
                Some(create_step_reply::Result::Refusal(refusal)) => {
                    decode::<Refusal>(&refusal).map_err(|error| failed(&error.to_string()))?
                }
                None => return Err(failed("the controller gave no answer")),
            };
            let words = error::of(&refusal, error::Doing::Other);
            if refusal == Refusal::UnknownJob {
                return Err(format!(
                    "srun: error: Unable to confirm allocation for job {job}: {words}\nsrun: Check SLURM_JOB_ID environment \
                     variable. Expired or invalid job {job}"
                ));
            }
            let late = options.immediate_s.is_some_and(|limit_s| started.elapsed() >= Duration::from_secs(limit_s));
            if refusal != Refusal::StepBusy || late {
                return Err(failed(&words));
            }
            if !said && started.elapsed() > SAY_AFTER && !options.job.quiet {
                said = true;
                complain(&format!("srun: Job {job} step creation temporarily disabled, retrying ({words})"));
            }
            // No connection is held meanwhile: a script may start hundreds of steps that wait for each other.
            drop(quick);
            if let Some(signal) = session::sleep_unless_ended(signals, pause) {
                let words = error::of(&Refusal::AlreadyDone, error::Doing::Other);
                return Err(format!("srun: Cancelled pending job step with signal {signal}\n{}", failed(&words)));
            }
            pause = (pause * 3 / 2).min(PAUSE.1);
            quick = controller::connect().map_err(|error| failed(&controller::words(&error)))?;
        }
    }

    fn streams(
        &self,
        job: u32,
        made: &StepMade,
        nodes: &[(String, Vec<u32>)],
        tasks: u32,
    ) -> Result<(Streams, Input), String> {
        let spec = &self.options.job.spec;
        let user = slurm::variable("USER").unwrap_or_default();
        let number = |name: &str| slurm::variable(name).and_then(|text| text.parse().ok());
        let names = Names {
            job,
            array: number("SLURM_ARRAY_JOB_ID").zip(number("SLURM_ARRAY_TASK_ID")),
            step: made.step,
            name: &self.name,
            user: &user,
            nodes,
        };
        let output = Mode::parse(spec.std_out.as_deref());
        let error = match (&spec.std_err, &output) {
            (None, Mode::File(_)) => output.clone(),
            (text, _) => Mode::parse(text.as_deref()),
        };
        let append = spec.open_mode == Some(OpenMode::Append);
        let modes = [(Which::Output, &output), (Which::Error, &error)];
        let streams = Streams::open(modes, tasks, &names, append, self.options.label)
            .map_err(|(path, error)| format!("srun: error: Could not open stdout/stderr file {path}: {error}"))?;
        let all: Vec<u32> = (0..tasks).collect();
        let ours = || std::io::stdin().as_fd().try_clone_to_owned().map(File::from);
        let input = match Mode::parse(spec.std_in.as_deref()) {
            _ if self.options.pty => ours().map_or(Input::None, |file| Input::From(file, vec![0])),
            Mode::None => Input::None,
            Mode::Ours => ours().map_or(Input::None, |file| Input::From(file, all)),
            Mode::OnlyOf(task) => ours().map_or(Input::None, |file| Input::From(file, vec![task])),
            Mode::File(pattern) => {
                let path = names.file(&pattern, 0);
                let file = File::open(&path)
                    .map_err(|error| format!("srun: error: Could not open stdin file {path}: {error}"))?;
                Input::From(file, all)
            }
        };
        Ok((streams, input))
    }

    /// The container that the tasks have to themselves. That of a job of their own is the job's, as far as it can do the same.
    fn container(&self) -> Option<StepContainer> {
        let (options, spec) = (&self.options, &self.options.job.spec);
        let Container { name, environment, read_only, remap_root, mount_home } = &options.container;
        let mount = |text: &String| {
            let Mount { source, target, read_only } = Mount::parse(text);
            StepMount { source: source.into(), target: target.into(), read_only }
        };
        (name.is_some() || *remap_root || options.job_id.is_some() && spec.container_image.is_some()).then(|| {
            StepContainer {
                image: spec.container_image.clone().unwrap_or_default(),
                pinned: spec.image.as_deref().map(gpun_proto::encode).unwrap_or_default(),
                name: name.clone().unwrap_or_default(),
                work_dir: spec.container_workdir.clone().unwrap_or_default(),
                mounts: spec.container_mounts.iter().map(mount).collect(),
                read_only: *read_only,
                remap_root: *remap_root,
                mount_home: *mount_home,
                environment: environment.clone(),
            }
        })
    }

    /// What each node starts.
    fn launches(
        &self,
        whole: &Whole<'_>,
        nodes: &[pb::StepNode],
        places: &[(String, Vec<u32>)],
        copy: Option<String>,
    ) -> Vec<StepLaunch> {
        let options = &self.options;
        // The copy of the program stands for it.
        let skipped = usize::from(copy.is_some());
        let own = std::env::vars_os().map(|(name, value)| (name.into_vec(), value.into_vec()));
        let own = options.job.export.apply(own);
        let mask = request::umask();
        let common = StepLaunch {
            argv: around::each_task(options, copy.into_iter().chain(self.argv.iter().skip(skipped).cloned()).collect()),
            environment: variables::common(own, whole.made, options, mask, options.job_id.is_none()),
            work_dir: allocation::work_dir(&options.job.spec.work_dir).into_os_string().into_vec(),
            umask: mask,
            tasks: Vec::new(),
            terminal: options.pty.then(|| {
                let (rows, columns) = terminal::window_size().unwrap_or((24, 80));
                WindowSize { rows, columns }
            }),
            rlimits: request::own_limits()
                .filter(|_| !options.own_limits)
                .map(|(resource, soft)| StepLimit { resource, soft })
                .collect(),
            bind: Some(StepBind {
                kind: options.cpu_bind.kind.clone(),
                cpus: options.cpu_bind.cpus.iter().map(|cpus| StepCpus { numbers: cpus.clone() }).collect(),
                each: options.cpus_per_task.unwrap_or(0),
                verbose: options.cpu_bind.verbose,
            }),
            container: self.container(),
            mpi: whole.mpi.cloned(),
            ssh_key: Vec::new(),
        };
        let before = places.iter().flat_map(|(_, ranks)| ranks).min().copied().unwrap_or(0);
        let argv_of = |task: u32| {
            let own = self.multi.as_ref().and_then(|commands| commands.get((task - before) as usize));
            own.map(|command| around::each_task(options, command.clone())).unwrap_or_default()
        };
        let of_node = |(at, (node, (_, ranks))): (usize, (&pb::StepNode, &(String, Vec<u32>)))| {
            let at = whole.nodes_before + at;
            let task = |(local, task): (usize, &u32)| StepTask {
                task: *task,
                environment: [
                    variables::of_task(node, at, ranks, local, options),
                    mpi::of_task(common.mpi.as_ref(), *task),
                ]
                .concat(),
                argv: argv_of(*task),
                input: whole.has_input.contains(task),
            };
            let mpi = common.mpi.clone().map(|mpi| StepMpi { here: at as u32, ..mpi });
            StepLaunch { tasks: ranks.iter().enumerate().map(task).collect(), mpi, ..common.clone() }
        };
        nodes.iter().zip(places).enumerate().map(of_node).collect()
    }
}

/// A step whose nodes were entered.
struct Started {
    rules: Rules,
    links: Vec<Link>,
    launches: Vec<StepLaunch>,
    streams: Streams,
    input: Input,
}

fn fail(text: &str, status: u8) -> u8 {
    complain(text.trim_end());
    status
}
