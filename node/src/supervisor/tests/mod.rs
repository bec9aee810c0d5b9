//! Checks every short order of events against the invariants of this module and of `gpund`'s checkpoints.
//!
//! Those that concern one action are asserted in [`job`]. The others are checked here, once the node has come to rest.

mod job;
mod machine;

use std::collections::HashSet;
use std::hash::{BuildHasher as _, RandomState};
use std::panic::{AssertUnwindSafe, catch_unwind};

use self::job::{Child, Gpus};
use self::machine::Input::{self, *};
use self::machine::Machine;
use super::{ChildExit, Departure, EndFacts, Event, Supervision};
use crate::phase::{ExitCause, Leaving};
use crate::shimlink;

const INPUTS: [Input; 14] = [
    Start,
    Drain,
    Resume,
    Cancel,
    TimeLimit,
    Checkpoint,
    FullDisk,
    Suspension,
    JobExits,
    ChildAdvances,
    ChildFails,
    ChildDies,
    Delay,
    Daemon,
];

/// The inputs that lead to the states from which the orders begin.
const BEGINNINGS: [&[Input]; 5] = [
    &[],
    &[Start],
    &[Start, Checkpoint, ChildAdvances],
    &[Start, Checkpoint, ChildAdvances, ChildAdvances],
    &[Start, Drain, ChildAdvances],
];

fn after(mut machine: Machine, inputs: &[Input]) -> Machine {
    inputs.iter().for_each(|input| machine.apply(*input));
    machine
}

fn check(machine: &Machine) {
    if machine.job.child == Some(Child::Storing) && machine.supervision.is_paused() {
        assert!(machine.job.is_frozen, "a paused job runs while its checkpoint is stored");
    }
    let mut machine = machine.clone();
    machine.settle();
    let is_dumped = matches!(machine.departure(), Some(Departure::Dumped { .. }));
    assert!(!is_dumped || machine.job.is_dump_current, "the job leaves with a dump since which it has run");
    if !machine.has_exited {
        assert!(!machine.has_to_leave() && !machine.is_ordered_to_end(), "the job does not end");
        assert!(!machine.job.facts.is_off_gpus && !machine.job.facts.is_dump_under_way, "the job is not resumed");
        assert_eq!(machine.job.is_frozen, machine.desired.suspended, "the job is frozen exactly if it is suspended");
    } else if !machine.is_ordered_to_end() && machine.job.is_killed && !is_dumped {
        assert!(machine.has_had_fault || machine.desired.checkpoint.by_itself, "the job leaves unsaved for no reason");
        // A signal is lost if the daemon dies between storing and sending it.
        let is_warned = machine.has_had_sigterm || machine.may_have_lost_signal;
        assert!(is_warned || machine.departure().is_some(), "an unsaved job is killed without SIGTERM");
    }
}

/// Visits each state that at most `depth` inputs lead to from one of [`BEGINNINGS`].
fn check_all_orders(gpus: Gpus, saves_itself: bool) {
    let depth = std::env::var("GPUN_ORDER_LENGTH").map_or(5, |length| length.parse().unwrap());
    let hasher = RandomState::new();
    let mut seen = HashSet::new();
    let beginnings = BEGINNINGS.into_iter().filter(|inputs| !saves_itself || !inputs.contains(&ChildAdvances));
    let mut level: Vec<_> =
        beginnings.map(|inputs| (inputs.to_vec(), after(Machine::new(gpus, saves_itself), inputs))).collect();
    for _ in 0..depth {
        for (earlier, machine) in std::mem::take(&mut level) {
            for input in INPUTS.into_iter().filter(|input| machine.allows(*input)) {
                let inputs = [&earlier[..], &[input]].concat();
                let visit = AssertUnwindSafe(|| {
                    let next = after(machine.clone(), &[input]);
                    seen.insert(hasher.hash_one(format!("{next:?}"))).then_some(next).inspect(check)
                });
                let next = catch_unwind(visit).unwrap_or_else(|_| panic!("after {inputs:?}"));
                level.extend(next.map(|next| (inputs, next)));
            }
        }
    }
    println!("{} states", seen.len());
    assert!(!level.is_empty());
}

#[test]
fn every_order_for_a_job_without_gpus() {
    check_all_orders(Gpus::None, false);
}

#[test]
fn every_order_for_a_job_with_gpus() {
    check_all_orders(Gpus::Kept, false);
}

#[test]
fn every_order_for_a_job_whose_gpus_the_owner_waits_for() {
    check_all_orders(Gpus::Claimed, false);
}

#[test]
fn every_order_for_a_job_that_saves_itself() {
    check_all_orders(Gpus::None, true);
}

#[test]
fn each_order_has_its_outcome() {
    let dumped =
        |gpu_failure: Option<&str>| Some(Departure::Dumped { at_ms: 1, gpu_failure: gpu_failure.map(str::to_owned) });
    let unsaved = |leaving, cause| Some(Departure::Unsaved { leaving, cause, why: "it has failed".to_owned() });
    let rows: [(Gpus, &[Input], _); 11] = [
        (Gpus::None, &[Drain, Start], dumped(None)),
        (Gpus::None, &[Start, Delay, Drain, Daemon], dumped(None)),
        (Gpus::None, &[Start, Checkpoint, Delay, ChildFails, Drain], dumped(None)),
        (Gpus::None, &[Start, Drain, ChildAdvances, Resume], None),
        (Gpus::Kept, &[Start, Drain, ChildAdvances, Resume], dumped(None)),
        (Gpus::Kept, &[Start, Checkpoint, ChildAdvances, Drain, ChildFails], dumped(None)),
        (Gpus::Kept, &[Start, Checkpoint, ChildAdvances, ChildAdvances, ChildFails], dumped(Some("it has failed"))),
        (Gpus::Kept, &[Start, Checkpoint, ChildAdvances, ChildAdvances, JobExits], dumped(Some("it ended on the way"))),
        (
            Gpus::Kept,
            &[Start, Drain, ChildAdvances, ChildFails, ChildFails],
            unsaved(Leaving::Lost, ExitCause::NotBackOnGpu),
        ),
        (
            Gpus::Kept,
            &[Start, Drain, ChildAdvances, ChildFails, ChildDies, ChildDies, ChildDies],
            unsaved(Leaving::GpuUnsavable, ExitCause::Other),
        ),
        (Gpus::Claimed, &[Start, Drain, ChildAdvances, ChildFails], unsaved(Leaving::Lost, ExitCause::Other)),
    ];
    for (gpus, inputs, expected) in rows {
        let mut machine = after(Machine::new(gpus, false), inputs);
        machine.settle();
        assert_eq!((machine.has_exited, machine.departure()), (expected.is_some(), expected), "{gpus:?} {inputs:?}");
    }
}

#[test]
fn a_new_connection_is_told_which_failure_concerns_its_eviction() {
    let rows: [(&[Input], bool); 3] = [
        (&[Start, Checkpoint, ChildFails], true),
        (&[Start, Drain, ChildFails], false),
        (&[Start, Delay, Drain, Delay, Delay, ChildFails, Resume, Delay], true),
    ];
    for (inputs, is_past) in rows {
        let greeting = after(Machine::new(Gpus::None, false), inputs).supervision.greeting();
        assert_eq!(greeting, [shimlink::Event::NotSaved { why: "it has failed".to_owned(), is_past }], "{inputs:?}");
    }
}

#[test]
fn a_dump_counts_for_nothing_if_the_machine_has_killed_a_process() {
    for is_noticed_at_exit in [false, true] {
        let mut machine = after(Machine::new(Gpus::None, false), &[Start, Drain, ChildAdvances]);
        machine.job.facts.is_starved = !is_noticed_at_exit;
        machine.apply(ChildAdvances);
        machine.job.facts.is_starved = true;
        assert_eq!((machine.has_exited, machine.departure()), (true, None));
    }
}

#[test]
fn a_dump_that_is_cut_off_at_its_deadline_says_so() {
    for (now_ms, expected) in [(30_000, None), (60_000, Some("saving it took too long"))] {
        let mut machine = after(Machine::new(Gpus::None, false), &[Start, Drain, ChildAdvances]);
        machine.job.now_ms = now_ms;
        machine.supervision.handle(Event::Kill, &mut machine.job).unwrap();
        assert_eq!(machine.supervision.eviction_failure(), expected);
    }
}

#[test]
fn only_a_job_that_has_failed_by_itself_blames_a_faulty_gpu() {
    let failed_gpu = Departure::unsaved(Leaving::GpuFailed, "Xid 79".to_owned());
    let rows = [(Event::Tick, true, Some(failed_gpu)), (Event::Tick, false, None), (Event::Kill, true, None)];
    for (event, has_failed, expected) in rows {
        let (mut supervision, mut job) = (Supervision::default(), job::Job::default());
        for event in [Event::Started, event, Event::Exited, Event::ChildExited(ChildExit::Succeeded)] {
            supervision.handle(event, &mut job).unwrap();
        }
        let end = EndFacts { has_failed, gpu_fault: Some("Xid 79".to_owned()) };
        assert_eq!(supervision.departure(&job.facts, end), expected);
    }
}

#[test]
fn a_paused_job_runs_after_an_eviction_that_has_tried_no_dump() {
    let mut machine = after(Machine::new(Gpus::None, false), &[Start, Suspension]);
    let release = Event::Release { within_s: 60, obstacle: Some("its training has saved it".to_owned()) };
    machine.supervision.handle(release, &mut machine.job).unwrap();
    assert!(!machine.job.is_frozen && !machine.supervision.is_paused());
}
