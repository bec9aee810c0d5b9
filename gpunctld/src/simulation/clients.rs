//! The users of a controller's machine.

use std::sync::Arc;

use futures_util::future::join_all;
use gpun_core::{
    Command, Digest, Outcome, RequestId, TimeLimit,
    command::{Blob, Submit},
    job::Owner,
    spec::JobSpec,
};
use gpun_sim::commands;

use super::{
    network::call_leader,
    world::{draw, machine, now, pause, world},
};
use crate::leadership::Leadership;

pub(super) fn submission(request: RequestId) -> Command {
    let blobs =
        [(7, "#!/bin/sh\n"), (8, "")].map(|(byte, text)| Blob { digest: Digest([byte; 32]), bytes: text.into() });
    // A few jobs are long enough to outlast their node's connection.
    let limit_s = if draw(0, 5) == 0 { 40 } else { 1 };
    Command::Submit(Box::new(Submit {
        request,
        owner: Owner::default(),
        spec: JobSpec { work_dir: "/".to_owned(), time_limit: Some(TimeLimit::Seconds(limit_s)), ..JobSpec::default() },
        script: blobs[0].digest,
        environment: blobs[1].digest,
        blobs: blobs.into(),
        components: Vec::new(),
        submitter: None,
    }))
}

/// Submits each job until an answer comes. Then reads the state, which must have each acknowledged job.
pub(super) async fn submit_and_list(controller: Arc<Leadership>) {
    let mut unanswered = None;
    while world(|world| world.is_loaded) {
        pause(draw(200, 2500)).await;
        let began = now();
        let request = *unanswered.get_or_insert_with(|| RequestId(rand::random()));
        world(|world| world.requests.insert(request));
        match call_leader(&controller, async move |leader| leader.proposer.propose(submission(request)).await.ok())
            .await
        {
            None => continue,
            Some(Outcome::Submitted { job }) => world(|world| world.acknowledged.push((request, job))),
            Some(_) => {}
        }
        unanswered = None;
        let acknowledged = world(|world| world.acknowledged.clone());
        if let Some(read) = call_leader(&controller, async |leader| leader.store.linearizable_view().await.ok()).await {
            for (request, job) in acknowledged {
                assert_eq!(read.view.request(request), Some(job), "a read lacks an acknowledged job");
            }
            machine(controller.member.node_id, |machine| machine.last_served = began);
        }
    }
}

pub(super) async fn send_every_command(controller: Arc<Leadership>) {
    while world(|world| world.is_loaded && world.has_every_command) {
        pause(draw(100, 1500)).await;
        let state = controller.store.view().view.clone();
        let commands = world(|world| match state.book().is_founded() {
            true => std::iter::repeat_with(|| commands::draw(&state, &mut world.dice)).take(6).collect(),
            false => commands::draw_cluster(&mut world.dice),
        });
        call_leader(&controller, async move |leader| {
            Some(join_all(commands.into_iter().map(|command| leader.proposer.propose(command))).await)
        })
        .await;
    }
}
