//! Tests which of the listed jobs `scancel` selects, and what it requests for them.

use gpun_compat::scancel;
use gpun_core::{
    Shared,
    command::Act,
    cron::{Recurrence, Schedule},
    job::{Job, JobState, SignalScope},
    spec::JobSpec,
    testing,
};

use crate::common::{job_view, option_context, words};

fn selects(line: &str, state: JobState, spec: JobSpec) -> bool {
    let options = scancel::parse(&words(line), &|_| None, &option_context(0)).unwrap();
    options.lets_through(&job_view(Job { state, spec: Shared::new(spec), ..testing::job() }, Vec::new()))
}

#[test]
fn a_reservation_selects_only_its_own_jobs() {
    for (reservation, wanted) in [(Some("course"), true), (Some("other"), false), (None, false)] {
        let spec = JobSpec { reservation: reservation.map(str::to_owned), ..JobSpec::default() };
        assert_eq!(selects("-R course", JobState::Pending, spec), wanted, "{reservation:?}");
    }
}

#[test]
fn a_job_with_a_result_is_selected_only_if_it_would_recur() {
    for is_active in [true, false] {
        let cron = Some(Box::new(Recurrence { schedule: Schedule::default(), is_active }));
        assert_eq!(selects("--me", JobState::Completed, JobSpec { cron, ..JobSpec::default() }), is_active);
    }
}

#[test]
fn a_signal_to_the_step_batch_reaches_only_the_script() {
    let act = |line: &str| {
        let options = scancel::parse(&words(line), &|_| None, &option_context(0)).unwrap();
        options.act_on_script(options.jobs[0].reference())
    };
    for line in ["-s USR1 7.batch", "-f -s USR1 7.batch", "-b -s USR1 7.batch"] {
        assert!(matches!(act(line), Act::Signal { scope: SignalScope::Batch, .. }), "{line}");
    }
    assert!(matches!(act("7.batch"), Act::Cancel(_)));
}
