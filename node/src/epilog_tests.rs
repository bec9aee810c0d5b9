//! Tests when a supervisor is told to run its epilog.

use gpun_core::command::EndKind;
use gpun_core::desired::JobExits;
use gpun_core::job::ExitStatus;

use super::*;
use crate::agent::Instructions;
use crate::ledger::Notices;

const NOW: Now = Now { boot_ms: 1, wall: TimeMs(1) };

fn key() -> Key {
    Key::new(7, 1)
}

fn script_end() -> ExitRecord {
    ExitRecord { code: 3, started_ms: 1, ..ExitRecord::unstarted(key(), ExitKind::Exited, String::new(), 2) }
}

fn epilog_orders(acts: Vec<Act<()>>) -> Vec<KnownExits> {
    let orders = acts.into_iter().filter_map(|act| match act {
        Act::Order(_, ShimCommand::RunEpilog(exits)) => Some(exits),
        _ => None,
    });
    orders.collect()
}

#[test]
fn an_epilog_starts_when_the_controller_has_the_scripts_end() {
    let mut node = Node::<()>::new(1, TimeMs(0), Vec::new(), 1);
    node.on(Event::Linked, NOW);
    let exits = JobExits { job: key().job, script: ExitStatus::default(), steps: ExitStatus { code: 5, signal: 0 } };
    node.on(Event::Sync(Desired { as_of: TimeMs(1), exits: vec![exits], ..Desired::default() }, Vec::new()), NOW);

    assert!(node.on(Event::AwaitsEpilog(key(), Some(script_end())), NOW).is_empty());
    let (number, reports) = node.next_message().unwrap();
    assert!(matches!(&reports[0].event, JobEvent::InEpilog(end) if end.exit.code == 3), "{reports:?}");
    assert_eq!(epilog_orders(node.on(Event::Taken(number), NOW)), [KnownExits { script: (0, 0), steps: (5, 0) }]);
}

#[test]
fn an_epilog_starts_at_once_without_a_controller_or_a_script() {
    let mut node = Node::<()>::new(1, TimeMs(0), Vec::new(), 1);
    assert_eq!(epilog_orders(node.on(Event::AwaitsEpilog(key(), Some(script_end())), NOW)).len(), 1);
    node.on(Event::Linked, NOW);
    assert_eq!(epilog_orders(node.on(Event::AwaitsEpilog(key(), None), NOW)).len(), 1);
    assert!(!node.has_message());
}

#[test]
fn a_time_limit_or_an_eviction_during_the_epilog_leaves_the_scripts_result() {
    for cause in [Cause::TimeLimit, Cause::Released] {
        let record =
            Record { wish: Instructions::default(), warning: None, notices: Notices::default(), done: Sent::default() };
        let mut node = Node::<()>::new(1, TimeMs(0), vec![Saved { key: key(), record, exit: None }], 1);
        node.on(Event::AwaitsEpilog(key(), Some(script_end())), NOW);
        let held = node.ledger.view.held.get_mut(&key()).unwrap();
        held.done = Sent { term_ms: Some(1), cause: Some(cause), ..held.done };
        node.on(Event::Ended(key(), script_end()), NOW);
        let reports = node.ledger.reports(key());
        let last = &reports.last().unwrap().event;
        assert!(matches!(last, JobEvent::Ended(end) if end.how == EndKind::Exited), "{cause:?}: {reports:?}");
    }
}
