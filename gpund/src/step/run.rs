//! The process that runs one step: it starts the tasks through process 1 of the job's container, carries their streams to srun
//! and back, and records how the step ended. It outlives gpund, as the job's supervisor does.
//!
//! What the tasks write waits in their pipes when srun does not read: a slow reader slows the tasks and nothing else.

use std::collections::BTreeMap;
use std::io;
use std::os::fd::OwnedFd;
use std::path::PathBuf;
use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use gpun_core::Digest;
use gpun_init::{Order, STEP_TASKS};
use gpun_node::phase::Running;
use gpun_proto::pb::from_step::Message as Say;
use gpun_proto::pb::to_step::Message as Heard;
use gpun_proto::pb::{FromStep, StepLaunch, TaskBytes, TaskEnded, TaskStarted};
use gpun_proto::seal;
use gpun_proto::step::{BEING_SAVED, INPUT_WINDOW, PIECE_BYTES, frame};
use tokio::net::UnixStream;
use tokio::sync::mpsc::error::TrySendError;
use tokio::sync::mpsc::{Receiver, Sender, UnboundedSender, channel, unbounded_channel};
use tokio::sync::oneshot;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep, timeout};

use super::away::{self, AGAIN, Ask, Session, TaskLeft};
use super::grant::{self, Grant, SESSION};
use super::line::{Line, Turn};
use super::own_container::Own;
use super::placed::{Init, Placed, note};
use super::pmi::server::{Facts, Server};
use super::pmi::{News, Pmi, helper};
use super::record::{StepEnd, StepFiles};
use super::returns::Returns;
use super::ssh;
use super::status::{Said, Status};
use super::talk::{DRAIN_WAIT, Input, Talk, Valve, carry, converse, feed, finish};
use super::task::{self, Common, Ends, Place};
use super::terminal::Terminal;
use super::watchers::Watchers;
use crate::launch::attempts;
use crate::launch::folder::JobDir;
use crate::launch::spec::LaunchSpec;
use crate::sys::cgroup::Cgroups;
use crate::sys::{Linux, Sys, wait_for_orders};

/// How long srun may take to say what to start.
const LAUNCH_WAIT: Duration = Duration::from_secs(60);

/// How long tasks may take to be ready, from the order to start them.
const READY_WAIT: Duration = Duration::from_secs(60);

/// How long a job may take to be restored, once its steps are ready.
const RESTORE_WAIT: Duration = Duration::from_secs(600);

/// How long srun may take to read the rest of the output after the job has ended.
const READ_WAIT: Duration = Duration::from_secs(60);

/// How often the container is looked for.
const LOOK_EVERY: Duration = Duration::from_millis(200);

/// How often a task may be missing among the container's processes until its end counts as lost.
const MISSING_LOOKS: u32 = 25;

/// Runs the step with that number of the job in that folder; `socket` leads to srun, which was let in.
///
/// # Errors
/// What kept it from starting; srun was told.
pub fn run(dir: &JobDir, step: u32, grant: Grant, socket: OwnedFd) -> Result<()> {
    let files = StepFiles::new(dir.path(), step);
    let Some(_claim) = files.claim().context("the step's folder can't be written")? else {
        bail!("step {step} was started before");
    };
    // After the claim: who saves the job says so first, and then looks for claims.
    if away::is_away(dir) {
        files.remove();
        let busy = frame(&FromStep { message: Some(Say::Busy(BEING_SAVED.to_owned())) });
        return Ok(io::Write::write_all(&mut std::fs::File::from(socket), &busy)?);
    }
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let started_ms = Linux.now_ms();
    let end = runtime.block_on(serve(dir, step, grant, &files, socket));
    runtime.shutdown_background();
    let (end, problem) = match end {
        Ok(end) => (end, None),
        Err(error) => (StepEnd { code: 1, cancelled: true, ..StepEnd::default() }, Some(error)),
    };
    if files.has_left() {
        return Ok(());
    }
    files.write_end(&end.at(started_ms, Linux.now_ms())).context("the step's end can't be recorded")?;
    problem.map_or(Ok(()), Err)
}

/// Goes on with a step of a job that is being restored. Its tasks are not there yet: they shall find somebody who reads.
///
/// # Errors
/// What it was is not in the checkpoint, or its pipes can't be opened.
pub fn again(dir: &JobDir, step: u32) -> Result<()> {
    let files = StepFiles::new(dir.path(), step);
    let Some(_claim) = files.claim().context("the step's folder can't be written")? else {
        bail!("step {step} was started before");
    };
    let session = away::read(&dir.images(), step).context("the checkpoint does not tell of it")?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let started_ms = Linux.now_ms();
    let end = runtime.block_on(go_on(dir, step, session, &files));
    runtime.shutdown_background();
    let end = end.inspect_err(|error| say(&format!("{error:#}")));
    if files.has_left() {
        return Ok(());
    }
    let end = end.unwrap_or_else(|_| StepEnd { code: 1, cancelled: true, ..StepEnd::default() });
    files.write_end(&end.at(started_ms, Linux.now_ms())).context("the step's end can't be recorded")
}

/// Tells the process that started this one.
fn say(line: &str) {
    let _ = io::Write::write_all(&mut io::stdout(), format!("{}\n", line.replace('\n', " ")).as_bytes());
}

async fn go_on(dir: &JobDir, step: u32, session: Session, files: &StepFiles) -> Result<StepEnd> {
    let spec = dir.read_launch().context("cannot read launch.json")?;
    let returns = Returns::open(&files.socket()).context("the step's socket can't be made")?;
    if session.is_connection {
        files.set_connection()?;
    }
    let mut prepared = Prepared::again(dir, step, &spec, &session)?;
    // Whoever restores the job waits for this.
    say(away::READY);
    nix::unistd::dup2_stdout(std::fs::File::open("/dev/null")?)?;
    let begun = Instant::now();
    let running = loop {
        match dir.read_running() {
            Ok(Some(running)) => break running,
            _ if begun.elapsed() > RESTORE_WAIT || !dir.path().exists() => bail!("the job was not restored"),
            _ => sleep(LOOK_EVERY / 10).await,
        }
    };
    let system = Linux;
    let cgroups = Cgroups::detect(&system).context("cannot read the mounted cgroups")?;
    let init = Init::hold(&running).context("the job has ended")?;
    prepared.place.end_unused();
    if let Some(number) = session.terminal {
        prepared.ends.push(Ends::Terminal(Terminal::held_by(&init, number).context("its terminal is gone")?.0));
    }
    let place = Placed::new(dir, &cgroups, &spec, step, init, session.grant.clone());
    place.take_back(&session, files);
    Ok(prepared.run(place, Line::again(&session, returns), session.watched).await)
}

async fn serve(dir: &JobDir, step: u32, grant: Grant, files: &StepFiles, socket: OwnedFd) -> Result<StepEnd> {
    let spec = dir.read_launch().context("cannot read launch.json")?;
    let running = dir.read_running()?.context("the job does not run")?;
    let stream = std::os::unix::net::UnixStream::from(socket);
    stream.set_nonblocking(true)?;
    // Told by the environment, which nobody else may read.
    let session =
        std::env::var(SESSION).ok().and_then(|key| Digest::from_hex(&key)).and_then(|key| seal::Session::read(&key.0));
    let returns = Returns::open(&files.socket()).context("the step's socket can't be made")?;
    let mut line = Line::new(UnixStream::from_std(stream)?, session, returns);
    let first_word = async {
        loop {
            match line.turn().await {
                // Who wants to look on, or to save the job, comes again.
                Turn::Joined(..) | Turn::Dumper(_) => {}
                turn => break turn,
            }
        }
    };
    let mut launch = match timeout(LAUNCH_WAIT, first_word).await {
        Ok(Turn::Heard(Heard::Launch(launch))) => *launch,
        Ok(_) => bail!("srun sent no launch request"),
        Err(_) => bail!("srun did not say what to start"),
    };
    if let Err(error) = dir.check_takes_steps() {
        return refuse(&mut line, &spec, &error).await;
    }
    if !launch.ssh_key.is_empty() {
        files.set_connection()?;
        ssh::fit(&mut launch);
    }
    let cgroups = Cgroups::detect(&Linux).context("cannot read the mounted cgroups")?;
    let mut own = None;
    if let Some(wanted) = launch.container.take() {
        match Own::open(dir, &spec, step, &wanted, &mut launch).await {
            Ok(opened) => own = Some(opened),
            Err(error) => return refuse(&mut line, &spec, &error).await,
        }
    }
    let container = match &own {
        Some(Own { dir, spec, running, .. }) => Container { dir, spec, running },
        None => Container { dir, spec: &spec, running: &running },
    };
    let result = start(container, step, grant, launch, line, &cgroups).await;
    if let Some(own) = own {
        own.close().await;
    }
    result
}

/// Tells srun why nothing is started.
async fn refuse(line: &mut Line, spec: &LaunchSpec, error: &io::Error) -> Result<StepEnd> {
    let why = format!("the step can't be started on {}: {error}", spec.node_name);
    line.say(&FromStep { message: Some(Say::Refused(why.clone())) });
    let _ = timeout(DRAIN_WAIT, finish(line)).await;
    bail!(why);
}

/// A running container: the job's, or the step's own.
struct Container<'a> {
    dir: &'a JobDir,
    spec: &'a LaunchSpec,
    running: &'a Running,
}

/// Runs the tasks.
async fn start(
    container: Container<'_>,
    step: u32,
    grant: Grant,
    launch: StepLaunch,
    mut line: Line,
    cgroups: &Cgroups,
) -> Result<StepEnd> {
    let Container { dir, spec, running } = container;
    let system = Linux;
    let init = Init::hold(running).context("the job has ended")?;
    let adopt = |pid: u32| cgroups.adopt(&system, &spec.cgroup(), pid);
    let pmix = match launch.mpi.as_ref().filter(|mpi| mpi.kind == "pmix") {
        // Its server would run on the machine, outside of the job's network.
        Some(_) if spec.sealed.is_some() => {
            Err(io::Error::other("a job with --workspace=sync has no PMIx: use --mpi=pmi2, or mpirun"))
        }
        Some(mpi) => helper::start(mpi, &spec.identity, adopt).await.map(Some),
        None => Ok(None),
    };
    let prepared = pmix.and_then(|pmix| Prepared::new(dir, step, spec, &launch, &init, pmix));
    let prepared = match prepared {
        Ok(prepared) => prepared,
        Err(error) => return refuse(&mut line, spec, &error).await,
    };
    let bind = launch.bind.filter(|_| spec.limits.cpu.as_ref().is_some_and(|cpu| cpu.list.is_some()));
    let mut place = Placed::new(dir, cgroups, spec, step, init, grant);
    place.bind = bind;
    Ok(prepared.run(place, line, None).await)
}

/// One task.
struct OneTask {
    /// Its number in the step.
    number: u32,
    sequence: u32,
    inside: Option<i32>,
    /// Its number outside, as the kernel told when it said that it is ready.
    host: Option<i32>,
    /// How often it was missing since it was let go.
    missing: u32,
    end: Option<(u8, u8)>,
    keep: Vec<std::fs::File>,
    input: Option<Sender<Input>>,
}

/// What srun may have sent to a task before the task takes it: its window, and the end. This process is root's and counts for no
/// job's memory, so whoever sends more has lost the step.
const INPUTS_MAX: usize = INPUT_WINDOW as usize + 1;

/// All that is ready before the first task is started.
struct Prepared {
    tasks: Vec<OneTask>,
    ends: Vec<Ends>,
    status: Status,
    /// Where the tasks wait; none: they run already.
    go: Option<std::fs::File>,
    place: Place,
    pmi: Option<Pmi>,
    end: StepEnd,
    /// Why its job cannot be saved.
    obstacle: Option<&'static str>,
    files: StepFiles,
}

impl Prepared {
    fn new(
        dir: &JobDir,
        step: u32,
        spec: &LaunchSpec,
        launch: &StepLaunch,
        init: &Init,
        pmix: Option<(BTreeMap<u32, Vec<Vec<u8>>>, Pmi)>,
    ) -> io::Result<Self> {
        let (mut variables, pmix) = pmix.unzip();
        let count = launch.tasks.len();
        if launch.argv.is_empty() || count == 0 || count > STEP_TASKS as usize {
            return Err(io::Error::other(format!(
                "it has no program or {count} tasks, and 1 to {STEP_TASKS} are possible"
            )));
        }
        if launch.terminal.is_some() && count > 1 {
            return Err(io::Error::other("a terminal is for one task"));
        }
        let mut place = Place::make(&dir.run(), spec)?;
        if !launch.ssh_key.is_empty() {
            ssh::start_server((dir, spec), step, launch, init, &mut place)?;
        }
        let (receiver, status) = place.status(&format!("s{step}"))?;
        let (go_path, go) = place.pipe(&format!("g{step}"))?;
        let go_file = open_both(go_path)?;
        let root = launch.terminal.is_some().then(|| init.root()).transpose()?;
        let common = Common { spec, launch, root: root.as_ref(), status, go };
        let (mut tasks, mut ends, mut sockets) = (Vec::new(), Vec::new(), Vec::new());
        for (asked, index) in launch.tasks.iter().zip(0..) {
            let sequence = task::sequence(step, index);
            let (mut asked, mut pmi) = (asked.clone(), Vec::new());
            match &mut variables {
                Some(variables) => asked.environment.extend(variables.remove(&asked.task).into_iter().flatten()),
                None if launch.mpi.is_some() => {
                    let (socket, inside) = place.socket(&format!("{sequence}.pmi"))?;
                    sockets.push((asked.task, socket));
                    pmi = inside;
                }
                None => {}
            }
            let (end, keep) = task::prepare(&mut place, &common, &asked, sequence, pmi)?;
            ends.push(end);
            tasks.push(OneTask {
                number: asked.task,
                sequence,
                inside: None,
                host: None,
                missing: 0,
                end: None,
                keep,
                input: None,
            });
        }
        let pmi = launch.mpi.as_ref().filter(|_| pmix.is_none()).map(|mpi| {
            let facts = Facts { name: mpi.name.clone(), size: mpi.size, mapping: mpi.mapping.clone() };
            Pmi::start(Server::new(facts, launch.tasks.iter().map(|task| task.task)), sockets)
        });
        let pmi = pmix.or(pmi);
        let obstacle = match (&pmi, &spec.part) {
            (Some(_), _) => Some("its tasks are an MPI program"),
            (_, Some(_)) => Some("it has a container of its own"),
            _ => None,
        };
        let end = StepEnd::default();
        let files = StepFiles::new(dir.path(), step);
        Ok(Self { tasks, ends, status: receiver, go: Some(go_file), place, pmi, end, obstacle, files })
    }

    /// With the tasks of a job that is being restored.
    fn again(dir: &JobDir, step: u32, spec: &LaunchSpec, session: &Session) -> io::Result<Self> {
        let mut place = Place::make(&dir.run(), spec)?;
        let (status, _) = place.status(&format!("s{step}"))?;
        let (mut tasks, mut ends) = (Vec::new(), Vec::new());
        for task in &session.tasks {
            // A terminal is there only when the job is.
            ends.extend(session.terminal.is_none().then(|| place.open(task.sequence, task.input)).transpose()?);
            tasks.push(OneTask {
                number: task.number,
                sequence: task.sequence,
                inside: task.inside,
                host: None,
                missing: 0,
                end: task.end,
                keep: Vec::new(),
                input: None,
            });
        }
        let end = session.end.clone();
        let files = StepFiles::new(dir.path(), step);
        Ok(Self { tasks, ends, status, go: None, place, pmi: None, end, obstacle: None, files })
    }

    async fn run(mut self, placed: Placed<'_>, line: Line, missed: Option<Vec<Vec<u8>>>) -> StepEnd {
        let (data, data_out) = channel(4);
        let (words, words_out) = unbounded_channel();
        let (said, mut hear) = channel(4);
        let (watched, mut aside) = channel(4);
        let (ending, ended) = oneshot::channel();
        let (asks, mut asked) = channel(1);
        let (watchers, valve) = (Watchers::new(watched).expecting(missed), Valve::default());
        let files = self.files.clone();
        let talk = Talk { line, watchers, data: data_out, words: words_out, said, asks, valve: valve.clone(), files };
        let mut talking = tokio::spawn(converse(talk, ended));
        let mut terminal = None;
        for (task, ends) in self.tasks.iter_mut().zip(std::mem::take(&mut self.ends)) {
            let (input, inputs) = channel(INPUTS_MAX);
            task.input = Some(input);
            match ends {
                Ends::Pipes { input, output, error } => {
                    tokio::spawn(carry(output, task.number, false, data.clone(), valve.clone()));
                    tokio::spawn(carry(error, task.number, true, data.clone(), valve.clone()));
                    match input {
                        Some(pipe) => {
                            drop(tokio::spawn(feed(pipe, None, inputs, task.number, data.downgrade(), valve.clone())));
                        }
                        None => task.input = None,
                    }
                }
                Ends::Terminal(master) => match terminal.insert(Terminal(master)).ends() {
                    Ok((screen, keys)) => {
                        const END_OF_TRANSMISSION: u8 = 4;
                        let end = Some(END_OF_TRANSMISSION);
                        tokio::spawn(carry(screen, task.number, false, data.clone(), valve.clone()));
                        tokio::spawn(feed(keys, end, inputs, task.number, data.downgrade(), valve.clone()));
                    }
                    Err(error) => eprintln!("gpund-shim step: the terminal can't be watched: {error}"),
                },
            }
        }
        let mut live = Live {
            tasks: self.tasks,
            go: self.go,
            gone: None,
            words: words.clone(),
            began_after_sending_away: placed.dir.sent_away().exists(),
            placed,
            started: Instant::now(),
            end: self.end,
            terminal,
            pmi: self.pmi,
            in_fence: false,
            valve,
            obstacle: self.obstacle,
            stands: false,
            was_saved: false,
            files: self.files.clone(),
        };
        // Each stream has a sender of its own: when the last is gone, all is written.
        drop(data);
        drop(words);
        live.run(&self.status, &mut hear, &mut aside, &mut asked).await;
        drop(asked);
        live.end_streams();
        let _ = ending.send(());
        // srun may say more; nobody is left who could do it.
        tokio::spawn(async move { while hear.recv().await.is_some() {} });
        // Whoever reads slowly gets everything, as long as the job lasts and for a while after it.
        // Its folder goes soon after it has left.
        let has_left = self.files.has_left() || (live.was_saved && !self.files.is_begun());
        while !has_left && timeout(DRAIN_WAIT, &mut talking).await.is_err() {
            if !live.placed.init.process.lives() {
                let _ = timeout(READ_WAIT, &mut talking).await;
                talking.abort();
                break;
            }
        }
        if has_left {
            self.place.leave();
        }
        live.end
    }
}

/// True while a task has not taken its byte from that pipe, which no checkpoint holds.
fn is_unread(go: &std::fs::File) -> bool {
    crate::sys::raw::queued(std::os::fd::AsFd::as_fd(go), libc::FIONREAD).is_ok_and(|bytes| bytes > 0)
}

fn open_both(path: PathBuf) -> io::Result<std::fs::File> {
    std::fs::OpenOptions::new().read(true).write(true).open(path)
}

/// A step while it runs.
struct Live<'a> {
    tasks: Vec<OneTask>,
    /// Where the tasks wait; none once they were let go.
    go: Option<std::fs::File>,
    /// The same, after that.
    gone: Option<std::fs::File>,
    words: UnboundedSender<FromStep>,
    placed: Placed<'a>,
    started: Instant,
    /// The job started the step in answer to its SIGTERM, such as in a trap.
    began_after_sending_away: bool,
    end: StepEnd,
    terminal: Option<Terminal>,
    pmi: Option<Pmi>,
    /// All tasks of an MPI program wait for those of other nodes.
    in_fence: bool,
    valve: Valve,
    obstacle: Option<&'static str>,
    /// The job is being saved.
    stands: bool,
    /// It was.
    was_saved: bool,
    files: StepFiles,
}

impl Live<'_> {
    /// Starts the tasks, and comes back when all have ended and nothing of them is left.
    async fn run(
        &mut self,
        status: &Status,
        hear: &mut Receiver<Heard>,
        aside: &mut Receiver<Heard>,
        asked: &mut Receiver<Ask>,
    ) {
        wait_for_orders(self.placed.init.pid);
        for task in self.tasks.iter().filter(|_| self.go.is_some()) {
            self.placed.init.order(Order::Start(task.sequence));
        }
        let mut looks = interval(LOOK_EVERY);
        looks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut listening = true;
        while self.stands || self.tasks.iter().any(|task| task.end.is_none()) {
            tokio::select! {
                Some(ask) = asked.recv() => {
                    if let Ask::Tell(_) = ask {
                        status.waiting().into_iter().for_each(|(sender, task, said)| self.news(sender, task, said));
                    }
                    self.answer(ask);
                }
                said = status.next() => match said {
                    Ok((sender, task, said)) => self.news(sender, task, said),
                    Err(_) => self.give_up(),
                },
                said = hear.recv(), if listening => {
                    listening = said.is_some_and(|said| self.obey(said));
                    if !listening {
                        hear.close();
                        // Without srun nobody waits for the step.
                        (self.stands, self.end.cancelled) = (false, true);
                        self.kill();
                    }
                }
                // Who looks on has no window, and loses what does not fit.
                Some(said) = aside.recv() => drop(self.obey(said)),
                news = next_of(&mut self.pmi) => {
                    let message = match news {
                        // srun answers one before there can be another.
                        News::Fence(_) if std::mem::replace(&mut self.in_fence, true) => {
                            Say::Aborted("its MPI library does not wait for the other tasks".to_owned())
                        }
                        News::Fence(put) => Say::Fence(put),
                        News::Abort(why) => Say::Aborted(why),
                    };
                    if matches!(message, Say::Aborted(_)) {
                        self.pmi = None;
                    }
                    let _ = self.words.send(FromStep { message: Some(message) });
                }
                _ = looks.tick() => {
                    let late = self.go.is_some() && self.started.elapsed() > READY_WAIT;
                    let lives = self.placed.init.process.lives();
                    self.stands &= lives;
                    if late || !lives {
                        // What was told before the container went is still read.
                        status.waiting().into_iter().for_each(|(sender, task, said)| self.news(sender, task, said));
                        self.give_up();
                    }
                    self.look_for_tasks();
                    self.hang_up();
                }
            }
        }
        // It is the owner of the machine who has ended it, whatever its tasks made of that.
        self.end.cancelled |= self.placed.dir.sent_away().exists();
        self.placed.kill();
        self.placed.remove();
    }

    /// The machine's owner does not wait for a shell that takes no notice of SIGTERM.
    fn hang_up(&self) {
        let Placed { dir, init, step, .. } = &self.placed;
        if self.terminal.as_ref().is_some_and(|terminal| dir.sent_away().exists() && terminal.shows_prompt(init)) {
            init.order(Order::Step(*step, libc::SIGHUP as u8));
        }
    }

    fn answer(&mut self, ask: Ask) {
        let number = self.terminal.as_ref().and_then(Terminal::number);
        match ask {
            Ask::Stand(answer) => {
                let can = match self.obstacle {
                    Some(why) => Err(why),
                    None if self.go.is_some() || self.gone.as_ref().is_some_and(is_unread) => Err(AGAIN),
                    None if number.is_some_and(|number| Terminal::held_by(&self.placed.init, number).is_err()) => {
                        Err("it has a terminal, in a job that an earlier version started")
                    }
                    None => Ok(()),
                };
                self.stands = can.is_ok();
                let _ = answer.send(can);
            }
            Ask::Tell(answer) => {
                let tasks = self.tasks.iter().map(|task| TaskLeft {
                    number: task.number,
                    sequence: task.sequence,
                    inside: task.inside,
                    end: task.end,
                    input: task.input.as_ref().is_some_and(|input| !input.is_closed()),
                });
                let (tasks, end, grant) = (tasks.collect(), self.end.clone(), self.placed.grant.clone());
                self.was_saved = true;
                let _ = answer.send(Session { grant, tasks, end, terminal: number, ..Session::default() });
            }
            Ask::GoOn => self.stands = false,
        }
    }

    fn news(&mut self, sender: i32, sequence: u32, said: Said) {
        let from_init = sender == self.placed.init.pid;
        let Some(task) = self.tasks.iter_mut().find(|task| task.sequence == sequence && task.end.is_none()) else {
            return;
        };
        match said {
            Said::Started { pid } if from_init && task.inside.is_none() => {
                task.inside = Some(pid);
                let started = TaskStarted { task: task.number, pid: pid as u32 };
                let _ = self.words.send(FromStep { message: Some(Say::Started(started)) });
            }
            Said::Ready => task.host = Some(sender),
            Said::Ended { code, signal, max_rss_kib, user_us, system_us } if from_init => {
                self.end.max_rss_kib = self.end.max_rss_kib.max(max_rss_kib);
                self.end.user_us = self.end.user_us.saturating_add(user_us);
                self.end.system_us = self.end.system_us.saturating_add(system_us);
                self.task_ended(sequence, (code, signal));
            }
            // The job's own processes may write here, but not speak for process 1.
            Said::Started { .. } | Said::Ended { .. } => return,
        }
        for task in self.tasks.iter_mut().filter(|task| task.host.is_some() || task.end.is_some()) {
            task.keep.clear();
        }
        self.let_go();
    }

    /// Gives up tasks whose end nobody told though they are gone: process 1 could not say it, or was kept from it.
    fn look_for_tasks(&mut self) {
        if self.go.is_some() {
            return;
        }
        let children = self.placed.init.children();
        let mut lost = Vec::new();
        for task in self.tasks.iter_mut().filter(|task| task.end.is_none()) {
            let is_there = children.iter().any(|(inside, _)| Some(*inside) == task.inside);
            task.missing = if is_there { 0 } else { task.missing + 1 };
            if task.missing > MISSING_LOOKS {
                lost.push(task.sequence);
            }
        }
        lost.into_iter().for_each(|sequence| self.task_ended(sequence, (0, libc::SIGKILL as u8)));
    }

    fn task_ended(&mut self, sequence: u32, end: (u8, u8)) {
        let oom = end.1 == libc::SIGKILL as u8 && self.placed.had_oom();
        self.end.oom |= oom;
        let Some(task) = self.tasks.iter_mut().find(|task| task.sequence == sequence) else { return };
        task.end = Some(end);
        task.input = None;
        let sent_away = !self.began_after_sending_away && self.placed.dir.sent_away().exists();
        let ended =
            TaskEnded { task: task.number, code: end.0.into(), signal: end.1.into(), out_of_memory: oom, sent_away };
        let _ = self.words.send(FromStep { message: Some(Say::Ended(ended)) });
        if let Some(pmi) = &self.pmi {
            pmi.ended(task.number);
        }
        // The greatest wait status, as Slurm reports it.
        if (end.0, end.1) > (self.end.code, self.end.signal) {
            (self.end.code, self.end.signal) = end;
        }
    }

    /// When every task stands ready, they are put into the step's group and begin together.
    fn let_go(&mut self) {
        if !self.tasks.iter().all(|task| task.end.is_some() || (task.host.is_some() && task.inside.is_some())) {
            return;
        }
        let all = self.tasks.len();
        let mut waiting = Vec::new();
        for (local, task) in self.tasks.iter_mut().enumerate().filter(|(_, task)| task.end.is_none()) {
            match task.host.filter(|host| self.placed.init.child_number(*host) == task.inside) {
                Some(host) => waiting.push((host, local, task.number)),
                // Somebody else said that it is ready.
                None => task.host = None,
            }
        }
        if self.tasks.iter().any(|task| task.end.is_none() && task.host.is_none()) {
            return;
        }
        let Some(mut go) = self.go.take() else { return };
        for (host, local, number) in &waiting {
            match self.placed.enter(*host, all, *local) {
                Ok(bound) => self.tell_bound(*number, *local, *host, bound.as_deref()),
                Err(error) => eprintln!("gpund-shim step: a task is not put into the step's group: {error}"),
            }
        }
        note(&self.files, &waiting.iter().map(|(host, _, number)| (*number, *host)).collect::<Vec<_>>());
        // Kept open until all have read: a pipe that nobody holds forgets what is in it.
        if io::Write::write_all(&mut go, &vec![b'g'; waiting.len()]).is_err() {
            eprintln!("gpund-shim step: the tasks can't be let go");
        }
        self.gone = Some(go);
    }

    /// Says on a task's standard error to which CPUs it is bound, if that is wanted.
    fn tell_bound(&self, task: u32, local: usize, pid: i32, cpus: Option<&[u32]>) {
        if !self.placed.bind.as_ref().is_some_and(|bind| bind.verbose) {
            return;
        }
        let (kind, cpus) = match cpus {
            Some(cpus) => ("MASK", cpus),
            None => ("NONE", self.placed.grant.cpus.as_slice()),
        };
        let node = &self.placed.node;
        let text =
            format!("cpu-bind={kind} - {node}, task {task:>2} {local:>2} [{pid}]: mask 0x{} set\n", grant::mask(cpus));
        let piece = TaskBytes { task, bytes: text.into_bytes() };
        let _ = self.words.send(FromStep { message: Some(Say::Error(piece)) });
    }

    /// Does what srun says. False: it breaks the rules, and is not listened to any more.
    fn obey(&mut self, said: Heard) -> bool {
        match said {
            Heard::Input(TaskBytes { task, bytes }) => {
                return bytes.len() <= PIECE_BYTES && self.give(task, Input::Bytes(bytes));
            }
            Heard::InputEnd(task) => return self.give(task, Input::End),
            // Its tasks have been told to end, as all of the job. What still runs after a while is killed with it.
            Heard::Signal(signal) if signal.signal == libc::SIGKILL && attempts::is_ending(&self.placed.dir) => {}
            Heard::Signal(signal) if signal.signal == libc::SIGKILL => {
                self.end.cancelled = true;
                self.kill();
            }
            Heard::Signal(signal) if signal.job_ends => {
                self.placed.init.order(Order::Step(self.placed.step, Order::TERMINATE));
            }
            Heard::Signal(signal) => {
                self.end.timed_out |= signal.timed_out;
                if let Ok(number @ 1..=64) = u8::try_from(signal.signal) {
                    self.placed.init.order(Order::Step(self.placed.step, number));
                }
            }
            Heard::Resize(size) => {
                if let Some(terminal) = &self.terminal {
                    let _ = task::resize(&terminal.0, &size);
                }
            }
            Heard::Fenced(joined) => {
                if let Some(pmi) = self.pmi.as_ref().filter(|_| std::mem::take(&mut self.in_fence)) {
                    pmi.fenced(joined);
                }
            }
            Heard::Hello(_) | Heard::Object(_) | Heard::Launch(_) | Heard::Heard(_) => {}
        }
        true
    }

    /// False: there is more than the task's window allows.
    fn give(&self, number: u32, input: Input) -> bool {
        let task = self.tasks.iter().find(|task| task.number == number);
        let sent = task.and_then(|task| task.input.as_ref()).map(|to| {
            let counts = usize::from(matches!(input, Input::Bytes(_)));
            self.valve.inputs.fetch_add(counts, Ordering::Relaxed);
            let sent = to.try_send(input);
            if sent.is_err() {
                self.valve.inputs.fetch_sub(counts, Ordering::Relaxed);
            }
            sent
        });
        !matches!(sent, Some(Err(TrySendError::Full(_))))
    }

    fn kill(&mut self) {
        // Those that wait to begin are not in the step's group yet.
        if self.placed.init.process.lives() {
            self.placed.init.order(Order::Step(self.placed.step, libc::SIGKILL as u8));
        }
        self.placed.kill();
    }

    /// Nothing more will be told of the tasks that have not ended: the container is gone, or process 1 does not obey.
    fn give_up(&mut self) {
        self.end.cancelled = true;
        self.kill();
        let left: Vec<u32> = self.tasks.iter().filter(|task| task.end.is_none()).map(|task| task.sequence).collect();
        for sequence in left {
            self.task_ended(sequence, (0, libc::SIGKILL as u8));
        }
    }

    /// No more input; what is left of the output is written out.
    fn end_streams(&mut self) {
        for task in &mut self.tasks {
            task.keep.clear();
            task.input = None;
        }
        self.terminal = None;
        let (none, _) = unbounded_channel();
        self.words = none;
    }
}

async fn next_of(pmi: &mut Option<Pmi>) -> News {
    match pmi {
        Some(pmi) => pmi.next().await,
        None => std::future::pending().await,
    }
}
