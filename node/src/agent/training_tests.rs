//! Plays a job with `--checkpoint=training` through a whole [`Node`], second by second.

use std::collections::BTreeSet;

use gpun_core::TimeMs;
use gpun_core::job::EndOrder;
use gpun_core::training::{DesiredTraining, TrainingDeparture};

use super::tests::{document, job};
use super::*;
use crate::ledger::{Record, Saved};
use crate::shimlink::ShimCommand;
use crate::training::{ControlDir, FitReport, FitState, RequestKind, Storage};
use crate::{Act, Event, Node, Now};

const KEY: Key = Key { job: JobId(7), attempt: Attempt(2) };

/// Something that happens to the job.
#[derive(Clone, Copy)]
enum Happening {
    /// The rank writes a report that answers the standing request.
    Rank(FitState),
    /// The owner takes the machine back with a grace of 60 s.
    Drain,
    Resume,
    DumpFails,
    /// The controller changes the job's document.
    Document(fn(&mut DesiredJob)),
    /// The daemon is restarted, and its last command has not reached the supervisor.
    RestartLosingRequest,
    /// The job's saves count only in the depot.
    Seal,
    SaveArrives,
}
use Happening::{Document, Drain, DumpFails, Rank, RestartLosingRequest, Resume, SaveArrives, Seal};

const TRAINS: Happening = Rank(FitState::Training);
const SAVES: Happening = Rank(FitState::Saved);
const FAILS: Happening = Rank(FitState::Failed);
const WITH_SIGNAL: Happening = Document(|job| job.checkpoint.by_itself = true);
const TWO_NODES: Happening = Document(|job| job.relays_departure = true);
const ALL_SAVING: Happening = Document(|job| depart(job, TrainingDeparture::Saving, 55));
const ALL_SAVED: Happening = Document(|job| depart(job, TrainingDeparture::Saved, 55));
const NOT_ALL_SAVED: Happening = Document(|job| depart(job, TrainingDeparture::Unsaved, 0));
const SCRIPT_ENDED: Happening =
    Document(|job| job.end = Some(EndOrder { cause: EndCause::Requeue { hold: false }, since: TimeMs(0) }));
const SCRIPT_KILLED: Happening = Document(|job| job.training.as_mut().unwrap().has_killed_part = true);
const EVERY_40_S: Happening =
    Document(|job| job.training = Some(DesiredTraining { every_s: 40, ..Default::default() }));

fn depart(job: &mut DesiredJob, departure: TrainingDeparture, after_s: u64) {
    job.departs_after_s = Some(after_s);
    job.training = Some(DesiredTraining { departure: Some(departure), ..Default::default() });
}

/// A node with one running job, and that job's supervisor.
struct Scene {
    node: Node<()>,
    job: DesiredJob,
    control_dir: ControlDir,
    report: Option<FitReport>,
    second: u64,
    is_over: bool,
    /// The node's commands and announcements, each with its second.
    log: Vec<String>,
}

impl Scene {
    fn new(runs_script: bool) -> Self {
        let mut scene = Self {
            node: Node::new(1, TimeMs(0), Vec::new(), 1),
            job: DesiredJob { training: Some(DesiredTraining::default()), ..job(KEY) },
            control_dir: ControlDir::new(Storage::SharedFolder, runs_script, 0),
            report: None,
            second: 0,
            is_over: false,
            log: Vec::new(),
        };
        scene.start_daemon(Record::default());
        scene
    }

    fn start_daemon(&mut self, record: Record) {
        let leave = self.node.ledger.view.leave;
        self.node = Node::new(1, TimeMs(0), vec![Saved { key: KEY, record, exit: None }], 1);
        self.node.ledger.view.leave = leave;
        self.tell(Event::Linked);
        self.tell(Event::Running { key: KEY, started: TimeMs(1), since_ms: 0 });
        self.tell(Event::Sync(document(vec![self.job.clone()]), Vec::new()));
    }

    fn now(&self) -> Now {
        Now { boot_ms: self.second * 1000, wall: TimeMs(1) }
    }

    fn tell(&mut self, event: Event<()>) {
        let acts = self.node.on(event, self.now());
        self.carry_out(acts);
    }

    fn happen(&mut self, happening: Happening) {
        match happening {
            Rank(state) => {
                let request = self.control_dir.shown_request().map(|request| request.number);
                let saved_step = (state == FitState::Saved).then_some(self.second);
                self.report = Some(FitReport { request, saved_step, ..FitReport::new(1, "fit", state) });
            }
            Drain => self.node.ledger.view.leave = Some(Eviction::Saved { within_s: 60 }),
            Resume => self.node.ledger.view.leave = None,
            DumpFails => self.tell(Event::NotSaved(KEY)),
            Document(change) => {
                change(&mut self.job);
                self.tell(Event::Sync(document(vec![self.job.clone()]), Vec::new()));
            }
            Seal => self.control_dir = ControlDir::new(Storage::Depot, true, 0),
            SaveArrives => self.control_dir.record_delivery(self.control_dir.status().undelivered.unwrap(), Ok(())),
            RestartLosingRequest => {
                self.control_dir.set_request(None);
                self.start_daemon(self.node.ledger.saved(KEY).unwrap());
            }
        }
    }

    fn carry_out(&mut self, acts: Vec<Act<()>>) {
        for act in acts {
            let Act::Order(_, command) = act else { continue };
            let word = match command {
                ShimCommand::AskTraining(request) => {
                    self.control_dir.set_request(request);
                    match request.map(|request| request.kind) {
                        Some(RequestKind::Keep) => "keep".to_owned(),
                        Some(RequestKind::Leave) => "leave".to_owned(),
                        None => "withdraw".to_owned(),
                    }
                }
                ShimCommand::Release { within_s } => format!("release({within_s})"),
                ShimCommand::Save => "dump".to_owned(),
                ShimCommand::Stay => "stay".to_owned(),
                ShimCommand::Freeze { on } => format!("freeze({on})"),
                ShimCommand::Signal { signal: 15, .. } => "term".to_owned(),
                ShimCommand::Kill => {
                    self.is_over = true;
                    "kill".to_owned()
                }
                _ => continue,
            };
            self.log.push(format!("{} {word}", self.second));
        }
    }

    /// Lets the node and the supervisor answer each other until both are at rest.
    fn settle(&mut self) {
        for _ in 0..10 {
            self.control_dir.observe(self.report.as_slice(), &BTreeSet::from([1]), self.second * 1000);
            self.tell(Event::Training(KEY, Box::new(self.control_dir.status().clone())));
            let (acts, _) = self.node.turn(self.now());
            self.carry_out(acts);
        }
        assert!(self.node.turn(self.now()).0.is_empty(), "the node is not at rest");
        while let Some((_, reports)) = self.node.next_message() {
            for report in reports {
                if let JobEvent::Leaving { warning_s } = report.event {
                    self.log.push(format!("{} announce({warning_s})", self.second));
                }
            }
        }
    }
}

/// Plays the first 100 seconds, or until the job is killed.
fn check(runs_script: bool, rows: &[(&str, &[(u64, Happening)], &str)]) {
    for (what, happenings, expected) in rows {
        let mut scene = Scene::new(runs_script);
        while scene.second < 100 && !scene.is_over {
            for (second, happening) in *happenings {
                if *second == scene.second {
                    scene.happen(*happening);
                }
            }
            scene.settle();
            scene.second += 1;
        }
        assert_eq!(scene.log.join(", "), *expected, "{what}");
    }
}

#[test]
fn a_drained_job_is_saved_first_and_the_owner_has_the_machine_within_the_grace() {
    let suspends = Document(|job| job.suspended = true);
    let is_preempted = Document(|job| job.leaves_s = Some(20));
    let is_cancelled =
        Document(|job| job.end = Some(EndOrder { cause: EndCause::Cancelled { uid: 0 }, since: TimeMs(0) }));
    check(
        true,
        &[
            ("saved", &[(0, WITH_SIGNAL), (0, TRAINS), (10, Drain), (13, SAVES)], "10 leave, 13 kill"),
            ("the dump hangs", &[(0, TRAINS), (10, Drain), (13, SAVES)], "10 leave, 13 release(57), 70 kill"),
            (
                "the dump fails",
                &[(0, TRAINS), (10, Drain), (13, SAVES), (15, DumpFails)],
                "10 leave, 13 release(57), 15 kill",
            ),
            ("no fit", &[(10, Drain), (11, DumpFails)], "10 leave, 10 release(60), 11 term, 41 kill"),
            (
                "the fit ends",
                &[(0, WITH_SIGNAL), (0, TRAINS), (10, Drain), (12, Rank(FitState::Done))],
                "10 leave, 12 release(0), 12 term, 42 kill",
            ),
            (
                "the save fails",
                &[(0, TRAINS), (10, Drain), (50, FAILS), (51, DumpFails)],
                "10 leave, 50 release(20), 51 term, 70 kill",
            ),
            ("no answer", &[(0, WITH_SIGNAL), (0, TRAINS), (10, Drain)], "10 leave, 65 release(0), 65 term, 70 kill"),
            ("resumed", &[(0, TRAINS), (10, Drain), (12, Resume)], "10 leave, 12 withdraw"),
            (
                "resumed during the dump",
                &[(0, TRAINS), (10, Drain), (13, SAVES), (14, Resume)],
                "10 leave, 13 release(57), 14 stay, 14 withdraw",
            ),
            (
                "suspended",
                &[(0, WITH_SIGNAL), (0, TRAINS), (5, suspends), (10, Drain), (13, SAVES)],
                "5 freeze(true), 10 leave, 10 freeze(false), 13 kill",
            ),
            ("preempted", &[(0, TRAINS), (10, is_preempted), (13, SAVES)], "10 leave, 13 release(17), 30 kill"),
            ("cancelled", &[(0, TRAINS), (10, Drain), (12, is_cancelled)], "10 leave, 12 kill"),
            (
                "the daemon restarts",
                &[(0, WITH_SIGNAL), (0, TRAINS), (10, Drain), (20, RestartLosingRequest)],
                "10 leave, 20 leave, 65 release(0), 65 term, 70 kill",
            ),
        ],
    );
}

#[test]
fn a_job_returns_with_its_training_or_stays() {
    let returns = Document(|job| job.returns = true);
    check(
        true,
        &[
            ("saved", &[(0, WITH_SIGNAL), (0, TRAINS), (10, returns), (13, SAVES)], "10 leave, 13 kill"),
            (
                "the dump fails",
                &[(0, TRAINS), (10, returns), (13, SAVES), (15, DumpFails)],
                "10 leave, 13 release(120), 15 kill",
            ),
            (
                "not saved",
                &[(0, WITH_SIGNAL), (0, TRAINS), (10, returns), (13, FAILS)],
                "10 leave, 13 stay, 13 withdraw",
            ),
            (
                "two nodes",
                &[(0, TWO_NODES), (0, TRAINS), (10, returns), (13, SAVES), (14, ALL_SAVING), (15, ALL_SAVED)],
                "10 leave, 13 announce(120), 15 kill",
            ),
        ],
    );
}

#[test]
fn no_part_ends_while_another_saves_and_the_scripts_ends_first() {
    check(
        true,
        &[
            (
                "drained",
                &[(0, TWO_NODES), (0, TRAINS), (10, Drain), (11, ALL_SAVING), (13, SAVES), (30, ALL_SAVED)],
                "10 leave, 10 announce(55), 30 kill",
            ),
            ("the ranks are elsewhere", &[(0, TWO_NODES), (11, ALL_SAVING), (30, ALL_SAVED)], "11 leave, 30 kill"),
            (
                "another part fails",
                &[(0, TWO_NODES), (0, TRAINS), (11, ALL_SAVING), (13, SAVES), (20, NOT_ALL_SAVED)],
                "11 leave, 20 term, 50 kill",
            ),
            ("another part is silent", &[(0, TWO_NODES), (11, ALL_SAVING)], "11 leave, 66 term, 96 kill"),
        ],
    );
    check(
        false,
        &[
            (
                "drained",
                &[
                    (0, TWO_NODES),
                    (0, TRAINS),
                    (10, Drain),
                    (11, ALL_SAVING),
                    (13, SAVES),
                    (14, ALL_SAVED),
                    (16, SCRIPT_ENDED),
                ],
                "10 leave, 10 announce(55), 16 kill",
            ),
            (
                "the script's node sends its spool",
                &[(0, TWO_NODES), (0, TRAINS), (11, ALL_SAVING), (13, SAVES), (14, ALL_SAVED), (16, SCRIPT_KILLED)],
                "11 leave, 16 kill",
            ),
            (
                "the script's node is silent",
                &[(0, TWO_NODES), (0, TRAINS), (10, Drain), (11, ALL_SAVING), (13, SAVES), (14, ALL_SAVED)],
                "10 leave, 10 announce(55), 65 kill",
            ),
            (
                "no controller",
                &[(0, TWO_NODES), (0, TRAINS), (10, Drain), (30, SAVES)],
                "10 leave, 10 announce(55), 30 kill",
            ),
        ],
    );
}

#[test]
fn a_job_that_stays_is_saved_in_time_and_not_dumped_in_the_middle_of_that() {
    let is_requested = Document(|job| job.saves = 1);
    let dumps_every_45_s = Document(|job| job.checkpoint.every_s = 45);
    let ends_at_150_s = Document(|job| job.time_limit = TimeLimit::Seconds(150));
    let ends_at_60_s = Document(|job| job.time_limit = TimeLimit::Seconds(60));
    check(
        true,
        &[
            ("periodic", &[(0, EVERY_40_S), (0, TRAINS), (43, SAVES)], "40 keep, 83 keep"),
            (
                "a slow link",
                &[(0, Seal), (0, EVERY_40_S), (0, TRAINS), (43, SAVES), (95, SaveArrives)],
                "40 keep, 95 keep",
            ),
            ("no answer", &[(0, EVERY_40_S), (0, TRAINS)], "40 keep"),
            (
                "with dumps",
                &[(0, EVERY_40_S), (0, dumps_every_45_s), (0, TRAINS), (48, SAVES)],
                "40 keep, 48 dump, 88 keep",
            ),
            ("requested", &[(0, TRAINS), (10, is_requested), (13, SAVES)], "10 keep, 13 dump"),
            ("requested on two nodes", &[(0, TWO_NODES), (0, TRAINS), (10, is_requested), (13, SAVES)], "10 keep"),
            ("the limit", &[(0, ends_at_150_s), (0, TRAINS), (93, SAVES)], "90 keep"),
            ("a short limit", &[(0, ends_at_60_s), (0, TRAINS), (33, SAVES)], "30 keep, 60 term, 90 kill"),
        ],
    );
    // The script's node has asked for the save at 43 s.
    check(false, &[("another node", &[(0, EVERY_40_S), (0, TRAINS), (43, SAVES)], "93 keep")]);
}

#[test]
fn a_job_that_returns_at_its_limit_is_saved_there_and_gets_no_signal() {
    const RETURNS_AT_40_S: Happening = Document(|job| {
        job.time_limit = TimeLimit::Seconds(40);
        job.training = Some(DesiredTraining { returns_at_limit: true, ..Default::default() });
    });
    const ANY_PROGRAM: Happening = Document(|job| job.training.as_mut().unwrap().is_optional = true);
    let gets_more_time = Document(|job| job.time_limit = TimeLimit::Seconds(600));
    let until_limit = [(0, RETURNS_AT_40_S), (0, TRAINS), (21, SAVES)];
    let then = |later: &[(u64, Happening)]| [&until_limit[..], later].concat();
    check(
        true,
        &[
            ("saved", &then(&[(42, SAVES)]), "20 keep, 40 leave, 42 kill"),
            ("the save fails", &then(&[(42, FAILS)]), "20 keep, 40 leave, 42 term, 72 kill"),
            ("no answer", &until_limit, "20 keep, 40 leave, 70 term"),
            ("no fit", &[(0, RETURNS_AT_40_S)], "20 keep, 40 leave, 40 term, 70 kill"),
            ("a longer limit", &then(&[(41, gets_more_time)]), "20 keep, 40 leave, 41 withdraw"),
            ("any program", &[(0, RETURNS_AT_40_S), (0, ANY_PROGRAM)], "20 keep, 40 leave, 40 release(120)"),
            (
                "its dump fails",
                &[(0, RETURNS_AT_40_S), (0, ANY_PROGRAM), (45, DumpFails)],
                "20 keep, 40 leave, 40 release(120), 45 stay, 45 term, 75 kill",
            ),
            (
                "it saves itself",
                &[(0, RETURNS_AT_40_S), (0, ANY_PROGRAM), (0, WITH_SIGNAL)],
                "20 keep, 40 leave, 40 term, 70 kill",
            ),
        ],
    );
}
