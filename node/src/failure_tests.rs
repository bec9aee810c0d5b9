//! Tests that a failed checkpoint is repeated to the controller, but never as the answer to a later request.

use gpun_core::desired::DesiredJob;

use super::*;
use crate::agent::Instructions;
use crate::agent::tests::{document, job};
use crate::ledger::Notices;

const NOW: Now = Now { boot_ms: 1, wall: TimeMs(1) };

fn key() -> Key {
    Key::new(7, 1)
}

#[derive(Clone, Copy, Debug)]
enum Input {
    NewStream,
    /// A document arrives in which the job has been asked to save this many times.
    Document(u32),
    /// The node carries out what is due.
    Turn,
    Failure,
    PastFailure,
}

/// Passes the inputs to a restarted node with a running job, and counts the failures reported on its last stream.
fn reported_failures(inputs: &[Input]) -> usize {
    let record =
        Record { wish: Instructions::default(), warning: None, notices: Notices::default(), done: Sent::default() };
    let mut node = Node::<()>::new(1, TimeMs(0), vec![Saved { key: key(), record, exit: None }], 1);
    node.on(Event::Running { key: key(), started: TimeMs(1), since_ms: 1 }, NOW);
    for input in inputs {
        let why = "no space".to_owned();
        match *input {
            Input::NewStream => drop(node.on(Event::Linked, NOW)),
            Input::Document(saves) => {
                node.on(Event::Sync(document(vec![DesiredJob { saves, ..job(key()) }]), Vec::new()), NOW);
            }
            Input::Turn => drop(node.turn(NOW)),
            Input::Failure => drop(node.on(Event::Kept(key(), JobEvent::NotSaved { why }), NOW)),
            Input::PastFailure => node.report_past_failure(key(), why),
        }
    }
    let (_, reports) = node.next_message().unwrap();
    reports.iter().filter(|report| matches!(report.event, JobEvent::NotSaved { .. })).count()
}

#[test]
fn a_failure_is_repeated_unless_a_new_checkpoint_was_requested() {
    use Input::{Document, Failure, NewStream, PastFailure, Turn};
    let rows: [(&[Input], usize); 9] = [
        (&[PastFailure, NewStream, Document(0), Document(0)], 1),
        (&[NewStream, Document(0), PastFailure], 1),
        (&[NewStream, Document(1), Turn, Failure], 1),
        (&[NewStream, Document(1), Turn, Failure, NewStream, Document(1)], 1),
        (&[PastFailure, NewStream, Document(1)], 0),
        (&[NewStream, Document(1), PastFailure], 0),
        (&[NewStream, Document(1), Turn, PastFailure], 0),
        (&[Failure, NewStream, Document(1)], 0),
        (&[Failure, NewStream, Document(1), Turn, NewStream, Document(1)], 0),
    ];
    for (inputs, expected) in rows {
        assert_eq!(reported_failures(inputs), expected, "{inputs:?}");
    }
}
