//! Which steps may be started, run, or have ended. What is wanted comes with the desired document; what was is in the steps'
//! files, so that nothing is lost when this process ends.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::Duration;

use gpun_core::TimeMs;
use gpun_core::command::{JobReport, StepEnded};
use gpun_core::desired::{Desired, DesiredStep};
use gpun_core::job::{ExitStatus, Usage};
use gpun_node::agent::Key;
use gpun_node::told::{StepKey, Told};
use gpun_proto::step::{BEING_SAVED, opens};
use tokio::sync::mpsc::UnboundedSender;
use tokio::time::Instant;

use super::ahead::Ahead;
use super::record::{StepEnd, StepFiles};
use super::returns;
use crate::event::{Event, StepConnection, StepRequest};
use crate::launch::folder::JobDir;
use crate::sys::probe;

/// How long somebody who asks may be ahead of the document that names the step.
const DOCUMENT_WAIT: Duration = Duration::from_secs(10);

/// A step for which nobody ever asks is given up after this long.
const NOBODY_WAIT: Duration = Duration::from_secs(60);

/// Steps whose process is nobody's child here are looked after this often.
const LOOK_EVERY: Duration = Duration::from_millis(200);

/// What is known of steps.
#[derive(Default)]
pub struct Keeper {
    /// Who waits, since when, and the process that was started for them in that attempt.
    asked: Vec<(Instant, StepRequest, Option<(Key, Ahead)>)>,
    /// Since when a step is on the document.
    seen: BTreeMap<StepKey, Instant>,
    /// Steps whose processes are this one's children, with another hold on srun's connection.
    children: BTreeMap<StepKey, StepConnection>,
    /// Connections of steps that have ended. They stay open until the end is in the log, and srun until then: what comes after
    /// it finds the step's CPUs free.
    closing: BTreeMap<StepKey, StepConnection>,
    /// Jobs that have just left the document with a step, and when.
    departed: BTreeMap<u32, Instant>,
    /// Ends that are on their way to the log.
    told: Told,
    /// Steps whose process died before their tasks ended.
    broken: Vec<StepKey>,
}

impl Keeper {
    /// Somebody asks.
    pub fn ask(&mut self, asked: StepRequest) {
        self.asked.push((Instant::now(), asked, None));
    }

    /// The process of a step is gone.
    pub fn over(&mut self, key: Key, step: u32) {
        if let Some(stream) = self.children.remove(&(key, step)) {
            self.closing.insert((key, step), stream);
        }
    }

    /// An attempt has ended. Its steps that have recorded their ends are over, also if their processes have not been collected yet.
    pub(crate) fn attempt_ended(&mut self, key: Key, dir: &JobDir) {
        let steps: Vec<u32> = self.children.range((key, 0)..=(key, u32::MAX)).map(|((_, step), _)| *step).collect();
        for step in steps {
            if StepFiles::new(dir.path(), step).read_end().is_some() {
                self.over(key, step);
            }
        }
    }

    /// Steps whose tasks may still run although nobody attends to them: they are to be killed.
    pub fn take_broken(&mut self) -> Vec<StepKey> {
        std::mem::take(&mut self.broken)
    }

    /// A stream was lost: ends are told again.
    pub fn nothing_taken(&mut self) {
        self.told.nothing_taken();
    }

    /// Lets in who may, turns away who may not, and gives what there is to report; and when to look again.
    pub fn look(
        &mut self,
        desired: Option<&Desired>,
        world: &World<'_>,
        news: &UnboundedSender<Event>,
    ) -> (Vec<JobReport>, Option<Duration>) {
        let wanted: BTreeMap<StepKey, &DesiredStep> = desired
            .iter()
            .flat_map(|desired| &desired.jobs)
            .flat_map(|job| {
                let key = Key { job: job.job, attempt: job.attempt };
                job.steps.iter().map(move |step| ((key, step.step), step))
            })
            .collect();
        let is_here = |job: u32| desired.is_none_or(|desired| desired.jobs.iter().any(|here| here.job.0 == job));
        let gone = self.seen.keys().filter(|key| !wanted.contains_key(key)).map(|(key, _)| key.job.0);
        self.departed.extend(gone.map(|job| (job, Instant::now())));
        self.departed.retain(|job, since| since.elapsed() < DOCUMENT_WAIT && !is_here(*job));
        self.seen.retain(|key, _| wanted.contains_key(key));
        // Its end is in the log: a job may have any number of steps, and their files must not pile up.
        let over = |(key, step): StepKey| StepFiles::new((world.dir)(key).path(), step).remove();
        self.told.settle(|key| wanted.contains_key(key)).into_iter().for_each(over);
        self.closing.retain(|key, _| wanted.contains_key(key));
        for key in wanted.keys().filter(|(key, _)| (world.runs)(*key)) {
            self.seen.entry(*key).or_insert_with(Instant::now);
        }
        self.let_in(&wanted, world, news);
        let reports = self.ends(&wanted, world);
        let wake = (!self.asked.is_empty()).then_some(LOOK_EVERY);
        let strangers = wanted.keys().any(|key| !self.children.contains_key(key) && !self.told.has(key));
        (reports, wake.or(strangers.then_some(LOOK_EVERY)))
    }

    fn let_in(&mut self, wanted: &BTreeMap<StepKey, &DesiredStep>, world: &World<'_>, news: &UnboundedSender<Event>) {
        // However many connections ask for a step, only the first gets a process ahead.
        let mut prepared = BTreeSet::new();
        for (since, mut asked, ahead) in std::mem::take(&mut self.asked) {
            let (job, number, attach) = (asked.hello.job_id, asked.hello.step, asked.hello.attach);
            let found = wanted.iter().find(|((key, step), _)| key.job.0 == job && *step == number);
            let ahead = ahead.filter(|(of, _)| found.is_some_and(|((key, _), _)| key == of));
            match found {
                Some((_, step))
                    if !opens(&step.token, &asked.hello, asked.nonce.as_ref().map(|nonce| &nonce[..]), world.node) =>
                {
                    asked.refuse("the step is another's");
                }
                Some(((key, _), step)) if (world.runs)(*key) => {
                    let (key, number) = (*key, step.step);
                    let files = StepFiles::new((world.dir)(key).path(), number);
                    if attach && !files.is_begun() {
                        asked.put_off("the step is being started");
                        continue;
                    }
                    if files.is_begun() {
                        // An older job's steps were numbered otherwise, so a new one may find the files of an old one.
                        if let Err(error) = (world.dir)(key).check_takes_steps() {
                            asked.refuse(&error.to_string());
                            continue;
                        }
                        asked.agree(&step.token);
                        self.let_back((key, number), &files, asked);
                        continue;
                    }
                    match start(world, key, step, asked, ahead.map(|(_, ahead)| ahead), news) {
                        Ok(stream) => drop(self.children.insert((key, number), stream)),
                        Err(error) => tracing::warn!(job = %key, step = number, %error, "a step can't be started"),
                    }
                }
                // Its container is being made, which takes as long as its image is large.
                Some(((key, _), step)) => {
                    let start = || Some((*key, Ahead::start(world.shim, &(world.dir)(*key), step, &asked).ok()?));
                    let ahead = if !attach && prepared.insert((*key, number)) { ahead.or_else(start) } else { None };
                    self.asked.push((since, asked, ahead));
                }
                // Its srun finds out from the controller where it is, and does not wait here meanwhile.
                None if !attach && self.departed.contains_key(&job) => asked.put_off(BEING_SAVED),
                None if since.elapsed() > DOCUMENT_WAIT => asked.refuse("this node knows no such step"),
                None => self.asked.push((since, asked, None)),
            }
        }
    }

    /// srun comes back to a step that runs: a connection broke.
    fn let_back(&mut self, step: StepKey, files: &StepFiles, asked: StepRequest) {
        match returns::hand_over(&files.socket(), &asked.hello, &asked.stream) {
            // Who looks on is not waited for at the end.
            Ok(()) if asked.hello.attach => {}
            Ok(()) => {
                let Ok((_, new)) = asked.hold() else { return };
                match self.children.get_mut(&step) {
                    Some(held) => *held = new,
                    None => drop(self.closing.insert(step, new)),
                }
            }
            Err(_) if files.is_alive() || (asked.hello.attach && files.read_end().is_none()) => {
                asked.put_off("the step is being started")
            }
            Err(_) => asked.refuse("the step was started before"),
        }
    }

    fn ends(&mut self, wanted: &BTreeMap<StepKey, &DesiredStep>, world: &World<'_>) -> Vec<JobReport> {
        let (children, seen, broken) = (&self.children, &self.seen, &mut self.broken);
        self.told.tell(wanted.keys().copied(), |(key, step)| {
            if children.contains_key(&(key, step)) {
                return None;
            }
            let files = StepFiles::new((world.dir)(key).path(), step);
            let nobody = seen.get(&(key, step)).is_some_and(|since| since.elapsed() > NOBODY_WAIT);
            let end = match files.read_end() {
                Some(end) => end,
                None if files.has_left() => return None,
                None if files.is_begun() && !files.is_alive() => {
                    broken.push((key, step));
                    lost(9)
                }
                None if !files.is_begun() && nobody => lost(0),
                None => return None,
            };
            Some(ended(step, &end))
        })
    }
}

/// What of the node the keeper has to know.
pub struct World<'a> {
    /// Whether an attempt's container runs.
    pub runs: &'a dyn Fn(Key) -> bool,
    /// An attempt's folder.
    pub dir: &'a dyn Fn(Key) -> JobDir,
    /// The program that runs steps.
    pub shim: &'a Path,
    /// The node's name.
    pub node: &'a str,
}

fn start(
    world: &World<'_>,
    key: Key,
    step: &DesiredStep,
    asked: StepRequest,
    ahead: Option<Ahead>,
    news: &UnboundedSender<Event>,
) -> std::io::Result<StepConnection> {
    let ahead = match ahead.and_then(Ahead::if_alive) {
        Some(ahead) => ahead,
        None => Ahead::start(world.shim, &(world.dir)(key), step, &asked)?,
    };
    let (_, held) = asked.hold()?;
    let mut child = ahead.release()?;
    let (news, number) = (news.clone(), step.step);
    tokio::spawn(async move {
        if let Err(error) = child.wait().await {
            tracing::warn!(job = %key, step = number, %error, "a step's process can't be waited for");
        }
        let _ = news.send(Event::StepOver(key, number));
    });
    Ok(held)
}

/// The end of a step of which nobody can tell.
fn lost(signal: u8) -> StepEnd {
    StepEnd { ended_ms: probe::now().0, signal, cancelled: true, ..StepEnd::default() }
}

fn ended(step: u32, end: &StepEnd) -> StepEnded {
    StepEnded {
        step,
        at: TimeMs(end.ended_ms),
        exit: ExitStatus { code: end.code, signal: end.signal },
        usage: Usage {
            max_rss_kib: end.max_rss_kib,
            user_ms: end.user_us / 1000,
            system_ms: end.system_us / 1000,
            gpu: None,
        },
        cancelled: end.cancelled,
        oom: end.oom,
        timed_out: end.timed_out,
        ran_ms: Some(end.ran_ms).filter(|ran_ms| *ran_ms > 0),
    }
}
