use gpun_core::TimeMs;
use gpun_core::job::{EndOrder, SignalOrder};
use proptest::prelude::*;

use super::*;

const KEY: Key = Key { job: JobId(7), attempt: Attempt(2) };
const WAIT_S: u64 = 30;

pub(crate) fn job(key: Key) -> DesiredJob {
    DesiredJob {
        job: key.job,
        attempt: key.attempt,
        time_limit: TimeLimit::Infinite,
        end: None,
        signals: Vec::new(),
        messages: Vec::new(),
        suspended: false,
        steps: Vec::new(),
        checkpoint: Default::default(),
        saves: 0,
        gpus: gpun_core::IndexSet::new(),
        returns: false,
        is_preempted: false,
        is_over_budget: false,
        is_past_deadline: false,
        training: None,
        leaves_s: None,
        idle_s: None,
        yield_s: None,
        is_unused: false,
        gives_way: false,
        relays_departure: false,
        departs_after_s: None,
        script_limit_s: None,
    }
}

pub(crate) fn document(jobs: Vec<DesiredJob>) -> Desired {
    Desired { as_of: TimeMs(1), kill_wait_s: WAIT_S, jobs, ..Desired::default() }
}

fn cancel(job: DesiredJob) -> DesiredJob {
    DesiredJob { end: Some(EndOrder { cause: EndCause::Cancelled { uid: 0 }, since: TimeMs(0) }), ..job }
}

fn requeue(job: DesiredJob) -> DesiredJob {
    DesiredJob { end: Some(EndOrder { cause: EndCause::Requeue { hold: false }, since: TimeMs(0) }), ..job }
}

fn limited(seconds: u64, job: DesiredJob) -> DesiredJob {
    DesiredJob { time_limit: TimeLimit::Seconds(seconds), ..job }
}

fn at(stage: Stage) -> Held {
    Held { stage, ..Held::ready(Instructions::default(), None) }
}

fn view(held: impl IntoIterator<Item = (Key, Held)>) -> View {
    View { held: held.into_iter().collect(), launches_max: 2, ..View::default() }
}

fn only_limited(seconds: u64) -> Option<Vec<DesiredJob>> {
    Some(vec![limited(seconds, job(KEY))])
}

fn only_suspended() -> Option<Vec<DesiredJob>> {
    Some(vec![DesiredJob { suspended: true, ..job(KEY) }])
}

fn with_gpu_job(gpu: u32) -> DesiredJob {
    DesiredJob { gpus: [gpu].into_iter().collect(), ..job(KEY) }
}

fn with_gpu(gpu: u32) -> Held {
    Held { wish: Instructions { gpus: [gpu].into(), ..Instructions::default() }, ..at(RUNNING) }
}

fn frozen_attempt() -> Held {
    Held { done: Sent { frozen: true, ..Sent::default() }, ..at(RUNNING) }
}

fn signalled_up_to(signals: u32) -> Held {
    Held { done: Sent { signals, ..Sent::default() }, ..at(RUNNING) }
}

fn draining(view: View) -> View {
    View { leave: Some(Eviction::Saved { within_s: 60 }), ..view }
}

fn usr1_before(before_s: u32, batch_only: bool) -> Option<Warning> {
    Some(Warning { signal: 10, before_s, batch_only })
}

fn signal_order(number: u32, scope: SignalScope) -> SignalOrder {
    SignalOrder { number, signal: 10 + number as i32, scope, step: None }
}

fn signal_action(number: u32, scope: SignalScope) -> AgentAction {
    AgentAction::Signal { key: KEY, number, signal: 10 + number as i32, scope, step: None }
}

fn warn(scope: SignalScope) -> AgentAction {
    AgentAction::Warn { key: KEY, signal: 10, scope }
}

fn freeze(on: bool) -> AgentAction {
    AgentAction::Freeze { key: KEY, on }
}

fn term(cause: Cause) -> AgentAction {
    AgentAction::Term { key: KEY, cause }
}

fn kill(cause: Cause) -> AgentAction {
    AgentAction::Kill { key: KEY, cause }
}

/// Since 10 s; now is 100 s.
const NOW_MS: u64 = 100_000;
const RUNNING: Stage = Stage::Running { since_ms: 10_000 };

fn check(what: &str, desired: Option<Vec<DesiredJob>>, view: &View, acts: &[AgentAction], wake_ms: Option<u64>) {
    let step = step(desired.map(document).as_ref(), view, NOW_MS);
    assert_eq!((step.acts.as_slice(), step.wake_ms), (acts, wake_ms), "{what}");
}

fn check_one(what: &str, desired: Option<Vec<DesiredJob>>, held: Held, acts: &[AgentAction], wake_ms: Option<u64>) {
    check(what, desired, &view([(KEY, held)]), acts, wake_ms);
}

#[test]
fn what_is_wanted_is_started_and_what_is_not_is_killed_and_forgotten() {
    let ready = at(Stage::Ready);
    let creating = at(Stage::Creating);
    let running = at(RUNNING);
    let found = at(Stage::Found);
    let ended = at(Stage::Ended { settled: false });
    let settled = at(Stage::Ended { settled: true });
    type Row<'a> = (&'a str, Option<Vec<DesiredJob>>, &'a Held, &'a [AgentAction]);
    let rows: &[Row<'_>] = &[
        ("ready, no word", None, &ready, &[]),
        ("ready, wanted", Some(vec![job(KEY)]), &ready, &[AgentAction::Launch(KEY)]),
        ("ready, not wanted", Some(vec![]), &ready, &[AgentAction::Forget(KEY)]),
        ("ready, to end", Some(vec![cancel(job(KEY))]), &ready, &[kill(Cause::Cancelled)]),
        ("creating, no word", None, &creating, &[]),
        ("creating, wanted", Some(vec![job(KEY)]), &creating, &[]),
        ("creating, not wanted", Some(vec![]), &creating, &[kill(Cause::Unwanted)]),
        ("creating, to end", Some(vec![requeue(job(KEY))]), &creating, &[kill(Cause::Requeued)]),
        ("found, wanted", Some(vec![cancel(job(KEY))]), &found, &[]),
        ("found, not wanted", Some(vec![]), &found, &[]),
        ("running, no word", None, &running, &[]),
        ("running, wanted", Some(vec![job(KEY)]), &running, &[]),
        ("running, not wanted", Some(vec![]), &running, &[kill(Cause::Unwanted)]),
        (
            "running, to end",
            Some(vec![cancel(job(KEY))]),
            &running,
            &[AgentAction::Term { key: KEY, cause: Cause::Cancelled }],
        ),
        (
            "running, to requeue",
            Some(vec![requeue(job(KEY))]),
            &running,
            &[AgentAction::Term { key: KEY, cause: Cause::Requeued }],
        ),
        ("ended, no word", None, &ended, &[]),
        ("ended, wanted", Some(vec![job(KEY)]), &ended, &[]),
        ("ended, not wanted, not told", Some(vec![]), &ended, &[]),
        ("ended, told, no word", None, &settled, &[]),
        ("ended, told, still wanted", Some(vec![cancel(job(KEY))]), &settled, &[]),
        ("ended, told, not wanted", Some(vec![]), &settled, &[AgentAction::Forget(KEY)]),
    ];
    for (what, desired, held, acts) in rows {
        check_one(what, desired.clone(), (*held).clone(), acts, None);
    }
}

#[test]
fn another_attempt_of_the_job_is_another_thing() {
    let old = Key::new(7, 1);
    let new = Key::new(7, 3);
    check(
        "the old one goes first",
        Some(vec![job(new)]),
        &view([(old, at(RUNNING)), (new, at(Stage::Ready))]),
        &[AgentAction::Kill { key: old, cause: Cause::Unwanted }],
        None,
    );
    check(
        "then the new one starts, though the old one is still to be told",
        Some(vec![job(new)]),
        &view([(old, at(Stage::Ended { settled: false })), (new, at(Stage::Ready))]),
        &[AgentAction::Launch(new)],
        None,
    );
    let mut past = view([(old, at(Stage::Ready))]);
    past.mark_past(KEY);
    check("an older attempt is never started", Some(vec![job(old)]), &past, &[], None);
    past.held.clear();
    check("nor reported as missing", Some(vec![cancel(job(old))]), &past, &[], None);
}

#[test]
fn nothing_starts_on_the_devices_of_what_is_still_ending() {
    let old = Key::new(7, 1);
    let new = Key::new(8, 1);
    let wanted = || Some(vec![job(new)]);
    let kill = AgentAction::Kill { key: old, cause: Cause::Unwanted };
    // how far the one is that is not wanted → what is done
    let rows: [(&str, Held, &[AgentAction], Option<u64>); 5] = [
        ("it runs", at(RUNNING), &[kill], None),
        ("it is being made", at(Stage::Creating), &[kill], None),
        ("it is being killed", killed(at(RUNNING)), &[], Some(NOW_MS + KILL_AGAIN_MS)),
        ("how far it is has to be told", at(Stage::Found), &[], None),
        ("it is gone", at(Stage::Ended { settled: false }), &[AgentAction::Launch(new)], None),
    ];
    for (what, held, acts, wake_ms) in rows {
        check(what, wanted(), &view([(old, held), (new, at(Stage::Ready))]), acts, wake_ms);
    }
    let both = Some(vec![job(old), job(new)]);
    check(
        "it is wanted",
        both,
        &view([(old, at(RUNNING)), (new, at(Stage::Ready))]),
        &[AgentAction::Launch(new)],
        None,
    );
}

fn killed(held: Held) -> Held {
    Held { done: Sent { kill_ms: Some(NOW_MS), ..Sent::default() }, ..held }
}

#[test]
fn launches_in_the_making_are_bounded() {
    let keys: Vec<Key> = (1..=4).map(|n| Key::new(n, 1)).collect();
    let all = || Some(keys.iter().map(|key| job(*key)).collect::<Vec<_>>());
    let mut held = view(keys.iter().map(|key| (*key, at(Stage::Ready))));
    check("two at once", all(), &held, &[AgentAction::Launch(keys[0]), AgentAction::Launch(keys[1])], None);
    held.held.insert(keys[0], at(RUNNING));
    held.held.insert(keys[1], at(Stage::Creating));
    check("one more when one runs", all(), &held, &[AgentAction::Launch(keys[2])], None);
    held.held.insert(keys[2], at(Stage::Creating));
    check("none more", all(), &held, &[], None);
}

#[test]
fn limits_hold_with_or_without_a_controller() {
    let wished =
        |limit_s| Held { wish: Instructions { limit_s: Some(limit_s), ..Instructions::default() }, ..at(RUNNING) };
    let sent = |term_s: u64, cause| Held {
        done: Sent { term_ms: Some(term_s * 1000), cause: Some(cause), ..Sent::default() },
        ..at(RUNNING)
    };
    check_one("before", only_limited(91), at(RUNNING), &[], Some(101_000));
    check_one("at the limit", only_limited(90), at(RUNNING), &[term(Cause::TimeLimit)], None);
    check_one("what was said before holds", None, wished(90), &[term(Cause::TimeLimit)], None);
    check_one("raised", only_limited(200), wished(90), &[], Some(210_000));
    check_one("no limit any more", Some(vec![job(KEY)]), wished(90), &[], None);
    check_one("endless", only_limited(u64::MAX), at(RUNNING), &[], Some(u64::MAX));
    check_one("no second TERM", only_limited(90), sent(80, Cause::TimeLimit), &[], Some(110_000));
    check_one("KILL after the wait", only_limited(90), sent(70, Cause::TimeLimit), &[kill(Cause::TimeLimit)], None);
    check_one(
        "the first cause stays",
        Some(vec![cancel(limited(90, job(KEY)))]),
        sent(70, Cause::TimeLimit),
        &[kill(Cause::TimeLimit)],
        None,
    );
    check_one("cancelled long ago", Some(vec![cancel(job(KEY))]), sent(80, Cause::Cancelled), &[], Some(110_000));
    check_one("raised too late", only_limited(500), sent(70, Cause::TimeLimit), &[kill(Cause::TimeLimit)], None);
    let killed = |kill_s: u64| Held {
        done: Sent {
            term_ms: Some(1000),
            kill_ms: Some(kill_s * 1000),
            cause: Some(Cause::TimeLimit),
            ..Sent::default()
        },
        ..at(RUNNING)
    };
    check_one("KILL takes a while", only_limited(90), killed(99), &[], Some(99_000 + KILL_AGAIN_MS));
    check_one("KILL again", only_limited(90), killed(50), &[kill(Cause::TimeLimit)], None);
    check_one("not wanted: KILL again too", Some(vec![]), killed(99), &[], Some(99_000 + KILL_AGAIN_MS));
    let at_once = Desired { kill_wait_s: 0, ..document(vec![cancel(job(KEY))]) };
    let step = step(Some(&at_once), &view([(KEY, sent(100, Cause::Cancelled))]), NOW_MS);
    assert_eq!(step.acts, [kill(Cause::Cancelled)], "no wait at all");
}

#[test]
fn the_warning_comes_once_and_exactly_before_the_limit() {
    let held = |before_s, warned_s: Option<u64>| Held {
        warning: usr1_before(before_s, true),
        done: Sent { warned_ms: warned_s.map(|s| s * 1000), ..Sent::default() },
        ..at(RUNNING)
    };
    check_one("not yet", only_limited(101), held(10, None), &[], Some(101_000));
    check_one("now", only_limited(100), held(10, None), &[warn(SignalScope::Batch)], Some(110_000));
    check_one("once", only_limited(100), held(10, Some(100)), &[], Some(110_000));
    check_one(
        "longer than the limit: at once",
        only_limited(100),
        held(3600, None),
        &[warn(SignalScope::Batch)],
        Some(110_000),
    );
    check_one("and then once", only_limited(100), held(3600, Some(10)), &[], Some(110_000));
    check_one("limit raised since: again, later", only_limited(200), held(10, Some(95)), &[], Some(200_000));
    check_one("limit lowered since: not again", only_limited(95), held(10, Some(95)), &[], Some(105_000));
    check_one("no limit, no warning", Some(vec![job(KEY)]), held(10, None), &[], None);
    let steps = Held { warning: usr1_before(10, false), ..at(RUNNING) };
    check_one("to the steps", only_limited(95), steps, &[warn(SignalScope::Steps)], Some(105_000));
}

#[test]
fn each_signal_is_sent_once_and_in_order() {
    let asked = || {
        let signals = vec![
            signal_order(3, SignalScope::All),
            signal_order(1, SignalScope::Batch),
            signal_order(2, SignalScope::Steps),
        ];
        Some(vec![DesiredJob { signals, ..job(KEY) }])
    };
    let all = [
        signal_action(1, SignalScope::Batch),
        signal_action(2, SignalScope::Steps),
        signal_action(3, SignalScope::All),
    ];
    check_one("all", asked(), signalled_up_to(0), &all, None);
    check_one("the rest", asked(), signalled_up_to(2), &all[2..], None);
    check_one("none", asked(), signalled_up_to(3), &[], None);
    check_one("not before it runs", asked(), at(Stage::Creating), &[], None);
    let being_saved = Held { done: Sent { released_ms: Some(NOW_MS), ..Sent::default() }, ..at(RUNNING) };
    check_one("not while it is saved", asked(), being_saved, &[AgentAction::Stay(KEY)], None);
}

#[test]
fn a_suspended_attempt_is_stopped_once_and_goes_on_before_it_ends() {
    check_one("stopped", only_suspended(), at(RUNNING), &[freeze(true)], None);
    check_one("once", only_suspended(), frozen_attempt(), &[], None);
    check_one("not before it runs", only_suspended(), at(Stage::Creating), &[], None);
    check_one("goes on", Some(vec![job(KEY)]), frozen_attempt(), &[freeze(false)], None);
    let ending = only_suspended().map(|jobs| jobs.into_iter().map(cancel).collect());
    check_one(
        "goes on to end",
        ending,
        frozen_attempt(),
        &[freeze(false), AgentAction::Term { key: KEY, cause: Cause::Cancelled }],
        None,
    );
    let wished = Held { wish: Instructions { suspended: true, ..Instructions::default() }, ..frozen_attempt() };
    check_one("no controller in reach: it stays so", None, wished, &[], None);
}

#[test]
fn an_attempt_whose_launch_never_comes_is_given_up() {
    let mut empty = view([]);
    check("the document is all there is: wait for the launch", Some(vec![job(KEY)]), &empty, &[], None);
    check(
        "to end: at once",
        Some(vec![cancel(job(KEY))]),
        &empty,
        &[AgentAction::Kill { key: KEY, cause: Cause::Cancelled }],
        None,
    );
    empty.missing.insert(KEY, NOW_MS - MISSING_MS + 1);
    check("not yet", Some(vec![job(KEY)]), &empty, &[], Some(NOW_MS + 1));
    empty.missing.insert(KEY, NOW_MS - MISSING_MS);
    check("long enough", Some(vec![job(KEY)]), &empty, &[AgentAction::Kill { key: KEY, cause: Cause::Missing }], None);
}

#[test]
fn only_the_one_way_to_write_a_key_is_one() {
    for (name, key) in [
        ("7.2", Some(KEY)),
        ("07.2", None),
        ("7", None),
        ("7.2.1", None),
        ("a.1", None),
        ("+7.2", None),
        ("7.-1", None),
    ] {
        assert_eq!(Key::parse(name), key, "{name}");
    }
    assert_eq!(KEY.to_string(), "7.2");
}

/// An event that reaches a node from outside.
#[derive(Clone, Debug)]
enum Happening {
    /// The controller's document names these attempts (job, attempt, limit in s, to end), and launches come with it.
    Document(Vec<(u32, u32, Option<u64>, bool)>),
    /// Time passes, in ms.
    Time(u64),
    /// All that is in the making runs.
    AllRun,
    /// This job ends by itself.
    Exit(u32),
    /// The controller has all reports.
    Taken,
    /// gpund starts again: what it holds in memory is gone, but for what is on disk.
    Restart,
}

fn happening() -> impl Strategy<Value = Happening> {
    let wish = (1..4u32, 1..4u32, proptest::option::of(0..100u64), any::<bool>());
    prop_oneof![
        4 => proptest::collection::vec(wish, 0..4).prop_map(Happening::Document),
        2 => (0..60_000u64).prop_map(Happening::Time),
        2 => Just(Happening::AllRun),
        1 => (1..4u32).prop_map(Happening::Exit),
        2 => Just(Happening::Taken),
        1 => Just(Happening::Restart),
    ]
}

/// A node without a system: acts are believed to work, KILL takes effect at the next look.
struct Model {
    view: View,
    desired: Option<Desired>,
    now_ms: u64,
    launched: Vec<Key>,
    terms: BTreeMap<Key, u32>,
}

impl Model {
    fn new() -> Self {
        Self { view: view([]), desired: None, now_ms: 1_000, launched: Vec::new(), terms: BTreeMap::new() }
    }

    fn happens(&mut self, happening: &Happening) {
        match happening {
            Happening::Document(wishes) => self.document(wishes),
            Happening::Time(ms) => self.now_ms += ms,
            Happening::AllRun => {
                let since_ms = self.now_ms;
                for held in self.view.held.values_mut().filter(|held| held.stage == Stage::Creating) {
                    held.stage = Stage::Running { since_ms };
                }
            }
            Happening::Exit(job) => self.end(|key, _| key.job.0 == *job),
            Happening::Taken => {
                for held in self.view.held.values_mut().filter(|held| matches!(held.stage, Stage::Ended { .. })) {
                    held.stage = Stage::Ended { settled: true };
                }
            }
            Happening::Restart => {
                self.desired = None;
                self.view.held.retain(|_, held| held.stage != Stage::Ready);
                self.view.missing.clear();
                let live = self.view.held.iter_mut().filter(|(_, held)| held.is_live());
                let found: Vec<(Key, Stage)> =
                    live.map(|(key, held)| (*key, std::mem::replace(&mut held.stage, Stage::Found))).collect();
                self.settle();
                // Then the supervisors say how far they are.
                for (key, stage) in found {
                    self.view.held.get_mut(&key).unwrap().stage = stage;
                }
            }
        }
        self.settle();
    }

    /// Later attempts only, one of each job, as a controller does.
    fn document(&mut self, wishes: &[(u32, u32, Option<u64>, bool)]) {
        let mut jobs: BTreeMap<u32, DesiredJob> = BTreeMap::new();
        for (number, attempt, limit_s, end) in wishes {
            let wished = job(Key::new(*number, *attempt));
            let wished = DesiredJob { time_limit: limit_s.map_or(TimeLimit::Infinite, TimeLimit::Seconds), ..wished };
            jobs.insert(*number, if *end { cancel(wished) } else { wished });
        }
        let desired = document(jobs.into_values().collect());
        for wished in &desired.jobs {
            let key = Key::of(wished);
            let wish = Instructions::of(wished, &desired);
            if !self.view.is_past(key) {
                self.view.held.entry(key).or_insert_with(|| Held::ready(wish.clone(), None));
            }
            if let Some(held) = self.view.held.get_mut(&key) {
                held.wish = wish;
            }
        }
        self.desired = Some(desired);
    }

    fn end(&mut self, which: impl Fn(&Key, &Held) -> bool) {
        for (_, held) in self.view.held.iter_mut().filter(|(key, held)| held.is_live() && which(key, held)) {
            held.stage = Stage::Ended { settled: false };
        }
    }

    /// Carries acts out until none is due.
    fn settle(&mut self) {
        for _ in 0..100 {
            let acts = step(self.desired.as_ref(), &self.view, self.now_ms).acts;
            if acts.is_empty() {
                return;
            }
            for act in &acts {
                self.carry_out(act);
            }
        }
        panic!("no end of acts");
    }

    fn carry_out(&mut self, act: &AgentAction) {
        let key = act.key();
        match act {
            AgentAction::Launch(_) => {
                let newest = self.launched.iter().filter(|have| have.job == key.job).map(|have| have.attempt).max();
                assert!(newest.is_none_or(|newest| newest < key.attempt), "{key} after attempt {newest:?}");
                assert!(
                    !self.view.held.iter().any(|(have, held)| have.job == key.job && held.is_live()),
                    "two at once"
                );
                self.launched.push(key);
            }
            AgentAction::Term { .. } => {
                let terms = self.terms.entry(key).or_default();
                *terms += 1;
                assert_eq!(*terms, 1, "a second TERM for {key}");
            }
            _ => {}
        }
        if let Some(held) = self.view.held.get_mut(&key) {
            held.record(act, self.now_ms);
        }
        match act {
            AgentAction::Launch(_) => self.view.mark_past(key),
            AgentAction::Kill { .. } => {
                self.view.mark_past(key);
                let held = self.view.held.entry(key).or_insert_with(|| at(Stage::Ready));
                held.stage = Stage::Ended { settled: false };
            }
            AgentAction::Forget(_) => drop(self.view.held.remove(&key)),
            _ => {}
        }
    }
}

proptest! {
    #[test]
    fn whatever_happens_it_comes_to_what_is_wanted(happenings in proptest::collection::vec(happening(), 1..40)) {
        let mut model = Model::new();
        for happening in &happenings {
            model.happens(happening);
        }
        // Then the controller has its last word, and time passes until everything has settled.
        let last = model.desired.clone().unwrap_or_default();
        model.desired = Some(last.clone());
        for _ in 0..6 {
            for happening in [Happening::AllRun, Happening::Time(200_000), Happening::Taken] {
                model.happens(&happening);
            }
        }
        let wanted: BTreeMap<Key, &DesiredJob> = last.jobs.iter().map(|job| (Key::of(job), job)).collect();
        for (key, held) in &model.view.held {
            prop_assert!(wanted.contains_key(key), "{key} is left: {held:?}");
            let endless = wanted[key].time_limit == TimeLimit::Infinite && wanted[key].end.is_none();
            let over = held.stage == Stage::Ended { settled: true };
            prop_assert!(over || (endless && held.is_live()), "{key} {held:?}");
        }
        prop_assert!(step(Some(&last), &model.view, model.now_ms).acts.is_empty());
    }
}

#[test]
fn when_the_owner_wants_his_machine_each_job_leaves_as_it_can() {
    let saved = Some(Eviction::Saved { within_s: 60 });
    let killed = Some(Eviction::Killed);
    let done = |change: fn(&mut Sent)| {
        let mut held = at(RUNNING);
        // The release was ordered 10 s ago.
        held.done.released_ms = Some(90_000);
        change(&mut held.done);
        held
    };
    let warned = |held: Held| Held { warning: Some(Warning { signal: 10, before_s: 60, batch_only: true }), ..held };
    let release = AgentAction::Release { key: KEY, within_s: 60 };
    let term = AgentAction::Term { key: KEY, cause: Cause::Released };
    let warn = AgentAction::Warn { key: KEY, signal: 10, scope: SignalScope::Batch };
    type Row<'a> = (&'a str, Option<Eviction>, Held, &'a [AgentAction], Option<u64>);
    let rows: [Row<'_>; 16] = [
        ("lent", None, at(RUNNING), &[], None),
        ("never started", saved, at(Stage::Ready), &[kill(Cause::Released)], None),
        ("being started", saved, at(Stage::Creating), &[AgentAction::AbortLaunch(KEY)], None),
        ("running", saved, at(RUNNING), &[release], None),
        (
            "past its time limit",
            saved,
            done(|done| (done.released_ms, done.term_ms, done.cause) = (None, Some(95_000), Some(Cause::TimeLimit))),
            &[AgentAction::Release { key: KEY, within_s: 0 }],
            None,
        ),
        ("being saved", saved, done(|_| ()), &[], Some(150_000)),
        (
            "being saved for too long",
            saved,
            done(|done| done.released_ms = Some(30_000)),
            &[kill(Cause::Released)],
            None,
        ),
        ("lent again meanwhile", None, done(|_| ()), &[AgentAction::Stay(KEY)], None),
        ("cannot be saved", saved, done(|done| done.unsaved = true), &[term], None),
        ("cannot be saved, and wants to hear", saved, warned(done(|done| done.unsaved = true)), &[warn], None),
        (
            "has heard",
            saved,
            warned(done(|done| (done.unsaved, done.warned_ms) = (true, Some(91_000)))),
            &[],
            Some(120_000),
        ),
        ("told to end", saved, done(|done| (done.unsaved, done.term_ms) = (true, Some(95_000))), &[], Some(125_000)),
        (
            "told to end in vain",
            saved,
            done(|done| (done.unsaved, done.term_ms) = (true, Some(65_000))),
            &[kill(Cause::Released)],
            None,
        ),
        ("at once", killed, at(RUNNING), &[kill(Cause::Released)], None),
        ("at once after all", killed, done(|_| ()), &[kill(Cause::Released)], None),
        ("over", killed, at(Stage::Ended { settled: false }), &[], None),
    ];
    for (what, leave, held, acts, wake_ms) in rows {
        let view = View { leave, ..view([(KEY, held)]) };
        check(what, Some(vec![job(KEY)]), &view, acts, wake_ms);
    }
    for (gpu, acts) in [(1, &[kill(Cause::Released)][..]), (2, &[])] {
        let view = View { leave: killed, leave_gpus: [0, 1].into(), ..view([(KEY, with_gpu(gpu))]) };
        check("only some GPUs", Some(vec![with_gpu_job(gpu)]), &view, acts, None);
    }
    let view = View { leave: saved, ..view([(KEY, at(RUNNING))]) };
    check("cancelled as well", Some(vec![cancel(job(KEY))]), &view, &[kill(Cause::Cancelled)], None);
}

#[test]
fn a_pause_for_the_disk_takes_nothing_from_the_time_limit_and_ends_for_a_cancellation() {
    let limited = || DesiredJob { time_limit: TimeLimit::Seconds(60), ..job(KEY) };
    let freeze = |on| AgentAction::Freeze { key: KEY, on };
    let lacking = |held: &Held| View { paused_for_disk: [KEY].into(), ..view([(KEY, held.clone())]) };
    let mut held = at(Stage::Running { since_ms: 0 });
    check("no room", Some(vec![job(KEY)]), &lacking(&held), &[freeze(true)], None);
    held.record(&freeze(true), 10_000);
    check("past the limit", Some(vec![limited()]), &lacking(&held), &[], None);
    check("cancelled", Some(vec![cancel(job(KEY))]), &lacking(&held), &[freeze(false)], None);
    check("room again", Some(vec![limited()]), &view([(KEY, held.clone())]), &[freeze(false)], None);
    held.record(&freeze(false), NOW_MS);
    check("resumed", Some(vec![limited()]), &view([(KEY, held)]), &[], Some(NOW_MS + 50_000));
}

#[test]
fn a_full_disk_evicts_a_job_and_never_lengthens_the_owners_grace() {
    let saved = |within_s| Some(Eviction::Saved { within_s });
    let rows = [
        (saved(60), None, AgentAction::Release { key: KEY, within_s: 60 }),
        (saved(60), saved(5), AgentAction::Release { key: KEY, within_s: 5 }),
        (Some(Eviction::Killed), saved(5), AgentAction::Kill { key: KEY, cause: Cause::Released }),
    ];
    for (disk_eviction, leave, act) in rows {
        let held = Held { done: Sent { disk_eviction, ..Sent::default() }, ..at(RUNNING) };
        check("a full disk", Some(vec![job(KEY)]), &View { leave, ..view([(KEY, held)]) }, &[act], None);
    }
}

#[test]
fn a_job_keeps_time_for_its_warning_within_the_grace_of_the_policy() {
    let check_policy = |what, held: &Held, acts: &[AgentAction], wake_ms| {
        let view = View { sent_away: [KEY].into(), policy_grace_s: Some(90), ..view([(KEY, held.clone())]) };
        check(what, Some(vec![job(KEY)]), &view, acts, wake_ms);
    };
    for (warning, within_s) in [(None, 90), (usr1_before(10, true), 80), (usr1_before(600, true), 60)] {
        check_policy(
            "the dump",
            &Held { warning, ..at(RUNNING) },
            &[AgentAction::Release { key: KEY, within_s }],
            None,
        );
    }

    // The dump has used up its 60 s, and the job has just been warned.
    let done = Sent { released_ms: Some(40_000), unsaved: true, warned_ms: Some(NOW_MS), ..Sent::default() };
    let held = Held { warning: usr1_before(600, true), done, ..at(RUNNING) };
    check_policy("the warning", &held, &[], Some(115_000));
}

#[test]
fn a_script_that_has_just_begun_gets_its_grace() {
    let check_drain = |what, held: &Held, acts: &[AgentAction], wake_ms| {
        let view = View { leave: Some(Eviction::Saved { within_s: 60 }), ..view([(KEY, held.clone())]) };
        check(what, Some(vec![job(KEY)]), &view, acts, wake_ms);
    };
    let mut held = at(Stage::Creating);
    held.record(&AgentAction::AbortLaunch(KEY), 90_000);
    check_drain("its start hangs", &held, &[kill(Cause::Released)], None);

    held.record(&AgentAction::AbortLaunch(KEY), 99_000);
    check_drain("its start may end soon", &held, &[], Some(104_000));

    held.stage = RUNNING;
    let release = AgentAction::Release { key: KEY, within_s: 60 };
    check_drain("it runs", &held, &[release], None);
    held.record(&release, 100_000);
    check_drain("the wait counts towards the grace", &held, &[], Some(159_000));
}

#[test]
fn jobs_stand_still_while_nobody_answers_and_lose_no_time_by_it() {
    let with = |answered_ms, change: fn(&mut Sent)| {
        let mut held = at(RUNNING);
        held.wish.limit_s = Some(200);
        change(&mut held.done);
        View { answered_ms, ..view([(KEY, held)]) }
    };
    // Given up after 60 s, so stopped after 56.
    let document = |jobs| Desired { node_down_s: 60, ..document(jobs) };
    let frozen: fn(&mut Sent) = |done| (done.frozen, done.cut_off_ms) = (true, Some(96_000));
    let saving: fn(&mut Sent) = |done| done.released_ms = Some(96_000);
    let in_vain: fn(&mut Sent) = |done| (done.released_ms, done.unsaved) = (Some(96_000), true);
    let rows: [(&str, View, &[AgentAction], Option<u64>); 8] = [
        ("in contact", with(90_000, |_| ()), &[], Some(146_000)),
        ("for too long", with(40_000, |_| ()), &[freeze(true)], None),
        ("still", with(40_000, frozen), &[], None),
        ("in contact again", with(99_000, frozen), &[freeze(false)], Some(155_000)),
        ("its limit moves", with(99_000, |done| done.was_cut_off_ms = 7_000), &[], Some(155_000)),
        (
            "the owner wants his machine",
            draining(with(40_000, frozen)),
            &[AgentAction::Kill { key: KEY, cause: Cause::Released }],
            None,
        ),
        ("the owner has changed his mind", with(40_000, saving), &[], None),
        ("that, and it could not be saved", with(40_000, in_vain), &[AgentAction::Stay(KEY)], None),
    ];
    for (what, view, acts, wake_ms) in rows {
        let limited = limited(200, job(KEY));
        let step = step(Some(&document(vec![limited])), &view, NOW_MS);
        assert_eq!((step.acts.as_slice(), step.wake_ms), (acts, wake_ms), "{what}");
    }
    let in_place = Desired { jobs_in_place: vec![KEY.job], ..document(vec![job(KEY)]) };
    assert_eq!(step(Some(&in_place), &with(40_000, |_| ()), NOW_MS).acts, [], "it needs no lease");
    let mut held = with(99_000, frozen).held[&KEY].clone();
    held.record(&freeze(false), NOW_MS);
    assert_eq!((held.done.cut_off_ms, held.done.was_cut_off_ms), (None, 4_000));
    let mut held = with(40_000, in_vain).held[&KEY].clone();
    held.record(&AgentAction::Stay(KEY), NOW_MS);
    let view = View { held: [(KEY, held)].into(), ..with(40_000, |_| ()) };
    assert_eq!(step(Some(&document(vec![job(KEY)])), &view, NOW_MS).acts, [freeze(true)], "it stands still again");
}

#[test]
fn a_job_is_saved_to_return_or_stays() {
    let wanted = || DesiredJob { returns: true, ..job(KEY) };
    let done = |change: fn(&mut Sent)| {
        let mut held = at(RUNNING);
        held.wish.returns = true;
        held.done.released_ms = Some(90_000);
        change(&mut held.done);
        held
    };
    let release = AgentAction::Release { key: KEY, within_s: 120 };
    let rows: [(&str, Held, &[AgentAction], Option<u64>); 4] = [
        ("asked", at(RUNNING), &[release], None),
        ("is being saved", done(|_| ()), &[], Some(215_000)),
        ("can't be saved", done(|done| done.unsaved = true), &[AgentAction::Stay(KEY)], None),
        ("was tried", done(|done| (done.released_ms, done.stays) = (None, true)), &[], None),
    ];
    for (what, held, acts, wake_ms) in rows {
        check(what, Some(vec![wanted()]), &view([(KEY, held)]), acts, wake_ms);
    }
    check_one("no longer listed", Some(vec![]), done(|_| ()), &[kill(Cause::Unwanted)], None);
    let cut_off = View { answered_ms: 40_000, ..view([(KEY, at(RUNNING))]) };
    let leased = Desired { node_down_s: 60, ..document(vec![wanted()]) };
    assert_eq!(step(Some(&leased), &cut_off, NOW_MS).acts, [freeze(true)]);
    let mut held = done(|done| done.unsaved = true);
    held.record(&AgentAction::Stay(KEY), NOW_MS);
    assert!(held.done.stays && held.done.released_ms.is_none());
}

#[test]
fn a_withheld_return_begins_without_another_document() {
    let now = crate::Now { boot_ms: NOW_MS, wall: TimeMs(1) };
    let mut node = crate::Node::<()>::new(1, TimeMs(0), Vec::new(), 1);
    node.ledger.view = view([(KEY, at(RUNNING))]);
    node.on(crate::Event::Sync(document(vec![job(KEY)]), Vec::new()), now);
    assert!(step(node.desired(), &node.ledger.view, NOW_MS).acts.is_empty());

    node.allow_return(KEY);
    let release = AgentAction::Release { key: KEY, within_s: 120 };
    assert_eq!(step(node.desired(), &node.ledger.view, NOW_MS).acts, [release]);
}

/// Returns what a part of a job on several nodes is sent, and in which second. `leave` and `document_at` take the second.
fn departure_of(
    warning: Option<Warning>,
    leave: fn(u64) -> Option<Eviction>,
    document_at: fn(u64, DesiredJob) -> DesiredJob,
) -> Vec<String> {
    let mut held = Held { warning, ..at(Stage::Running { since_ms: 0 }) };
    let mut sent = Vec::new();
    for second in 0..100 {
        let wanted = document(vec![document_at(second, DesiredJob { relays_departure: true, ..job(KEY) })]);
        loop {
            let view = View { leave: leave(second), ..view([(KEY, held.clone())]) };
            let Some(act) = step(Some(&wanted), &view, second * 1000).acts.pop() else { break };
            held.record(&act, second * 1000);
            match act {
                // The supervisor refuses to save a job on several nodes.
                AgentAction::Release { .. } => held.done.unsaved = true,
                AgentAction::Announce { warning_s, .. } => sent.push(format!("{second} announce {warning_s}")),
                AgentAction::Warn { .. } => sent.push(format!("{second} warn")),
                AgentAction::Term { .. } => sent.push(format!("{second} term")),
                AgentAction::Kill { .. } => return [sent, vec![format!("{second} kill")]].concat(),
                _ => {}
            }
        }
    }
    sent
}

#[test]
fn the_parts_of_a_job_leave_together_and_the_owner_waits_for_no_controller() {
    fn relayed(second: u64, job: DesiredJob) -> DesiredJob {
        DesiredJob { departs_after_s: (second >= 2).then_some(25), ..job }
    }
    fn ended_elsewhere(second: u64, job: DesiredJob) -> DesiredJob {
        if second >= 9 { requeue(relayed(second, job)) } else { relayed(second, job) }
    }
    fn cancelled(second: u64, job: DesiredJob) -> DesiredJob {
        if second >= 9 { cancel(relayed(second, job)) } else { relayed(second, job) }
    }
    type Owner = fn(u64) -> Option<Eviction>;
    type Controller = fn(u64, DesiredJob) -> DesiredJob;
    let drained: Owner = |_| Some(Eviction::Saved { within_s: 60 });
    let hurried: Owner = |second| (second >= 4).then_some(Eviction::Saved { within_s: 10 });
    let resumed: Owner = |second| (second < 1).then_some(Eviction::Saved { within_s: 60 });
    let lent: Owner = |_| None;
    let silent: Controller = |_, job| job;
    let older: Controller = |_, job| DesiredJob { relays_departure: false, ..job };
    let warning = Some(Warning { signal: 10, before_s: 60, batch_only: false });
    let rows: [(&str, Option<Warning>, Owner, Controller, &str); 11] = [
        ("the drained part", warning, drained, relayed, "0 announce 25, 2 warn, 27 term, 57 kill"),
        ("another part", warning, lent, relayed, "2 warn, 27 term, 57 kill"),
        ("another component, with no warning of its own", None, lent, relayed, "27 term, 57 kill"),
        ("another part with a shorter drain", warning, hurried, relayed, "2 warn, 9 term, 14 kill"),
        ("no controller", warning, drained, silent, "0 announce 25, 5 warn, 30 term, 60 kill"),
        ("no controller and no warning", None, drained, silent, "0 announce 25, 5 term, 35 kill"),
        ("a controller that relays nothing", warning, drained, older, "0 warn, 30 term, 60 kill"),
        ("a part has ended", warning, drained, ended_elsewhere, "0 announce 25, 2 warn, 9 term, 39 kill"),
        ("cancelled", warning, drained, cancelled, "0 announce 25, 2 warn, 9 kill"),
        ("cancelled, on another node", warning, lent, cancelled, "2 warn, 9 term, 39 kill"),
        ("lent again", warning, resumed, relayed, "0 announce 25, 1 warn, 26 term, 56 kill"),
    ];
    for (what, warning, owner, controller, sent) in rows {
        assert_eq!(departure_of(warning, owner, controller).join(", "), sent, "{what}");
    }
}

#[test]
fn a_job_that_was_warned_leaves_although_the_machine_is_lent_again() {
    let mut held = Held { warning: Some(Warning { signal: 10, before_s: 60, batch_only: true }), ..at(RUNNING) };
    held.done = Sent { released_ms: Some(90_000), unsaved: true, warned_ms: Some(91_000), ..Sent::default() };
    let mut view = View { leave: Some(Eviction::Saved { within_s: 10 }), ..view([(KEY, held)]) };
    view.note_warning(KEY);
    view.leave = None;
    check("lent again", Some(vec![job(KEY)]), &view, &[AgentAction::Term { key: KEY, cause: Cause::Released }], None);
    check("and cancelled", Some(vec![cancel(job(KEY))]), &view, &[AgentAction::Stay(KEY)], None);
}

#[test]
fn a_job_that_stays_ends_by_itself_unless_it_was_warned() {
    use gpun_core::command::EndKind;

    use crate::phase::{ExitKind, ExitRecord};

    for (warned_ms, how) in
        [(None, EndKind::Exited), (Some(80_000), EndKind::Exited), (Some(91_000), EndKind::Released)]
    {
        let mut held = at(RUNNING);
        held.done = Sent { released_ms: Some(90_000), unsaved: true, warned_ms, ..Sent::default() };
        held.record(&AgentAction::Stay(KEY), NOW_MS);
        let exit = ExitRecord { started_ms: 1, ..ExitRecord::unstarted(KEY, ExitKind::Exited, String::new(), 2) };
        assert_eq!(crate::ledger::ended(&exit, &held.done, &[]).how, how, "{warned_ms:?}");
    }
}

#[test]
fn a_part_without_the_script_warns_of_the_time_limit_and_does_not_enforce_it() {
    let held = Held { warning: Some(Warning { signal: 10, before_s: 60, batch_only: false }), ..at(RUNNING) };
    let warn = AgentAction::Warn { key: KEY, signal: 10, scope: SignalScope::Steps };
    let rows: [(u64, &[AgentAction], Option<u64>); 3] =
        [(200, &[], Some(150_000)), (150, &[warn], None), (10, &[warn], None)];
    for (limit_s, acts, wake_ms) in rows {
        let wanted = DesiredJob { script_limit_s: Some(limit_s), ..job(KEY) };
        check_one(&format!("{limit_s} s"), Some(vec![wanted]), held.clone(), acts, wake_ms);
    }
}
