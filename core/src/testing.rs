//! Samples for the tests of other crates, which override the fields that matter to them.

use crate::{
    Attempt, Digest, JobId, Shared, State, TimeLimit, TimeMs,
    checkpoint::Checkpoint,
    job::{ExitStatus, Hold, Job, JobState, Reason},
};

/// Returns a pending job with id 1 and an empty request.
pub fn job() -> Job {
    Job {
        id: JobId(1),
        id_round: None,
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
        handover: None,
        first_name: None,
        shortage: None,
        training: None,
        runs_pytorch: false,
        slow_save: None,
        yielded: None,
        messages: Vec::new(),
        has_default_qos: false,
        was_throttled: false,
        earlier_energy_j: None,
        delivered: None,
        preempted: None,
        priority_is_most: false,
        sleep: None,
        dependency: None,
        het: None,
        suspension: None,
        gpu_unsavable: false,
        gpu_wait: None,
        gpu_wait_is_over: false,
        first_slice: None,
        special_exit: false,
    }
}

/// Returns a checkpoint of one byte, without steps or GPUs.
pub fn checkpoint() -> Checkpoint {
    Checkpoint {
        manifest: Digest([1; 32]),
        at: TimeMs(0),
        ran_s: 9,
        bytes: 1,
        node: None,
        failed: 0,
        steps: Vec::new(),
        kept: Vec::new(),
        before: None,
        processor: Vec::new(),
        gpus: None,
        took_ms: None,
        is_outdated: false,
    }
}

/// Plants a bug of version 31, whose index had only the name that was written last for each user id.
pub fn forget_other_names_of_new_users(before: &State, state: &mut State) {
    for user in state.book.users.values().filter(|user| before.book.user(&user.name).is_none()) {
        let kept = state.book.uids.iter().filter(|(uid, name)| Some(*uid) != user.uid || *name == user.name);
        state.book.uids = kept.cloned().collect();
    }
}
