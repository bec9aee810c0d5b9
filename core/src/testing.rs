//! Samples for the tests of other crates, which override the fields that matter to them.

use crate::{
    Attempt, Digest, JobId, Shared, TimeLimit, TimeMs,
    job::{ExitStatus, Hold, Job, JobState, Reason},
};

/// A job that waits.
pub fn job() -> Job {
    Job {
        id: JobId(1),
        spec: Shared::default(),
        owner: Shared::default(),
        script: Digest([0; 32]),
        environment: Digest([0; 32]),
        submitted: TimeMs(0),
        eligible: None,
        state: JobState::Pending,
        reason: Reason::None,
        reason_text: None,
        hold: Hold::None,
        priority: 1,
        attempt: Attempt(0),
        restarts: 0,
        time_limit: TimeLimit::Infinite,
        array: None,
        array_shape: None,
        run: None,
        exit: ExitStatus::default(),
        ended: None,
        end_order: None,
        cancelled_by: None,
        signals: Vec::new(),
        launch_faults: 0,
        charge: None,
        footprint: Default::default(),
        checkpoint: None,
        saves: 0,
        unsaved: None,
        home: None,
        returns: false,
        post: Default::default(),
        full_limit: None,
        moved: None,
        undelivered: None,
        dependency: None,
        het: None,
        suspension: None,
        gpu_unsavable: false,
        gpu_wait: None,
        special_exit: false,
    }
}
