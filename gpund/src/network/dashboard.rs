//! Answers the requests that the controller passes on from the dashboard: an owner's orders, a job's output and GPU
//! use, and a link to a notebook. It also answers `gpun logs`.
//!
//! The controller cannot speak for the owner by itself. It has to show a ticket, which this daemon has issued to an
//! owner on its local socket.

use std::io;
use std::path::PathBuf;
use std::sync::LazyLock;

use gpun_core::lending::{ActivePolicy, LendingPolicy};
use gpun_node::agent::Key;
use gpun_proto::pb::{
    ByTicket, NodeAnswer, NodeAsk, OutputPart, OwnerAnswer, OwnerLook, Publish, ReadGpuHistory, node_answer::Answer,
    node_ask, owner_ask::Ask,
};
use gpun_proto::{decode, encode, gate, log, token};
use serde_json::json;
use tokio::sync::Semaphore;
use tokio::sync::mpsc::UnboundedSender;

use crate::event::{Event, OwnerRequest};
use crate::gpu::monitor;
use crate::launch::folder::{JobDir, SUPERVISORS_LOG};
use crate::sys::probe;
use crate::{output, sync_agents};

const TICKET_LIFETIME_S: u64 = 12 * 3600;

/// The key that signs tickets. It is not stored, so a restart of the daemon invalidates all tickets.
static TICKET_KEY: LazyLock<[u8; 32]> = LazyLock::new(rand::random);

/// Limits the requests that wait for a file or another process at the same time.
static SLOW_REQUESTS: Semaphore = Semaphore::const_new(16);

/// Limits the requests to the web proxy. They are quick, but a whole class may send them at once.
static PROXY_REQUESTS: Semaphore = Semaphore::const_new(128);

/// Issues a ticket to a user who may act as the machine's owner.
pub(crate) fn ticket(uid: u32) -> String {
    token::sign(&*TICKET_KEY, &json!({"uid": uid, "exp": probe::now().as_s() + TICKET_LIFETIME_S}))
}

/// Returns the user to whom a ticket was issued, if it is genuine and has not expired.
fn verify_ticket(ticket: &str) -> Option<u32> {
    let claims = token::verify(&*TICKET_KEY, ticket, probe::now().as_s()).ok()?;
    claims["uid"].as_u64()?.try_into().ok()
}

/// The handler of one request from the dashboard.
pub(crate) struct Dashboard {
    /// The channel to the daemon's loop.
    pub news: UnboundedSender<Event>,
    /// The path of the `gpund-shim` program.
    pub shim: PathBuf,
    pub cluster_dir: PathBuf,
    pub node_dir: PathBuf,
    /// True if the machine's users are not the cluster's.
    pub apart: bool,
}

impl Dashboard {
    /// Answers a request. An error becomes a refusal, whose text speaks of this node as "it".
    pub(crate) async fn answer(self, NodeAsk { number, ask }: NodeAsk) -> NodeAnswer {
        let turns = if matches!(ask, Some(node_ask::Ask::App(_))) { &PROXY_REQUESTS } else { &SLOW_REQUESTS };
        let turn = turns.try_acquire();
        let answer = match ask {
            // The owner needs no turn, so that users' requests cannot keep a machine from being taken back.
            Some(node_ask::Ask::Owner(request)) => self.for_owner(request).await.map(Answer::Owner),
            Some(_) if turn.is_err() => Err(io::Error::other("it is busy; try again")),
            Some(node_ask::Ask::GpuHistory(request)) => self.gpu_history(&request).await,
            Some(node_ask::Ask::JobLog(job)) => {
                log::job_log(job, Some(self.node_dir.join(SUPERVISORS_LOG))).await.map(Answer::JobLog)
            }
            Some(node_ask::Ask::SyncAgentProblem(uid)) => {
                Ok(Answer::Output(OutputPart { from: 0, bytes: sync_agents::problem_of(uid) }))
            }
            Some(_) if self.apart => Err(io::Error::other("it has none of the cluster's users")),
            Some(node_ask::Ask::Output(request)) => output::read(&self.shim, &request).await.map(Answer::Output),
            Some(node_ask::Ask::App(request)) => self.link_to_app(request).await,
            None => Err(io::Error::other("this version of gpund does not support the request")),
        };
        NodeAnswer { number, answer: Some(answer.unwrap_or_else(|error| Answer::Refused(error.to_string()))) }
    }

    async fn gpu_history(self, request: &ReadGpuHistory) -> io::Result<Answer> {
        let key = Key::new(request.job_id, request.attempt);
        let dir = JobDir::new(self.node_dir.join("jobs").join(key.to_string()));
        let recorder = tokio::task::spawn_blocking(move || monitor::read_history(&dir)).await?;
        let recorder = recorder.ok_or_else(|| io::Error::other("it has no samples of the job's GPUs"))?;
        Ok(Answer::GpuHistory(encode(&recorder.report())))
    }

    /// Passes a request on to this machine's web proxy. It must name the user whom it concerns.
    async fn link_to_app(self, request: Publish) -> io::Result<Answer> {
        if request.again.is_none() {
            return Err(io::Error::other("only users can publish apps"));
        }
        let answer = tokio::task::spawn_blocking(move || gate::ask(&self.cluster_dir, &request)).await??;
        answer.map(Answer::App).ok_or_else(|| io::Error::other(gate::ABSENT))
    }

    /// Carries out an owner's request. A shutdown, and any change of the policy beyond its hours, is refused.
    async fn for_owner(&self, ByTicket { ticket, ask }: ByTicket) -> io::Result<OwnerAnswer> {
        let Some(uid) = verify_ticket(&ticket) else {
            return Err(io::Error::other(
                "its daemon has restarted, or this login is out of date: run `gpun web` there again",
            ));
        };
        match ask.and_then(|ask| ask.ask) {
            Some(ask) if self.is_allowed(uid, &ask).await? => OwnerRequest::send(&self.news, uid, ask).await,
            _ => Err(io::Error::other("that can only be done on the machine itself")),
        }
    }

    async fn is_allowed(&self, uid: u32, ask: &Ask) -> io::Result<bool> {
        match ask {
            Ask::Look(_) | Ask::Drain(_) | Ask::Resume(_) => Ok(true),
            Ask::Policy(sent) => {
                let status = OwnerRequest::send(&self.news, uid, Ask::Look(OwnerLook {})).await?;
                Ok(changes_only_hours(&status.policy, &sent.policy))
            }
            Ask::Shutdown(_) | Ask::Fault(_) | Ask::Claim(_) | Ask::Release(_) => Ok(false),
        }
    }
}

/// Returns true if two encoded policies differ at most in their hours, and in the text that they were parsed from.
fn changes_only_hours(in_force: &[u8], sent: &[u8]) -> bool {
    let Ok(ActivePolicy { policy, .. }) = decode(in_force) else { return false };
    let Ok(sent) = decode::<LendingPolicy>(sent) else { return false };
    policy == LendingPolicy { text: policy.text.clone(), hours: policy.hours.clone(), ..sent }
}

#[cfg(test)]
mod tests {
    use gpun_proto::pb::{OwnerAsk, OwnerDrain, OwnerPolicy, OwnerResume};

    use super::*;

    #[tokio::test]
    async fn the_controller_needs_a_ticket_and_changes_only_the_hours_of_a_policy() {
        let (news, mut events) = tokio::sync::mpsc::unbounded_channel();
        tokio::spawn(async move {
            while let Some(Event::Owner(request)) = events.recv().await {
                let node = request.uid.to_string();
                let policy = encode(&ActivePolicy::default());
                let _ = request.answer.send(OwnerAnswer { node, policy, ..OwnerAnswer::default() });
            }
        });
        let dashboard = Dashboard {
            news,
            shim: PathBuf::new(),
            cluster_dir: PathBuf::new(),
            node_dir: PathBuf::new(),
            apart: true,
        };
        let policy = |policy: LendingPolicy| Ask::Policy(OwnerPolicy { policy: encode(&policy), is_test: false });
        let forged = token::sign(b"another key", &json!({"uid": 0, "exp": u64::MAX}));
        let rows = [
            (ticket(7), Ask::Resume(OwnerResume {}), true),
            (ticket(7), policy(LendingPolicy { hours: vec![(0, 60)], ..LendingPolicy::default() }), true),
            (ticket(7), policy(LendingPolicy { cpus: Some(1), ..LendingPolicy::default() }), false),
            (ticket(7), Ask::Shutdown(OwnerDrain::default()), false),
            (forged, Ask::Resume(OwnerResume {}), false),
            (String::new(), Ask::Look(OwnerLook {}), false),
        ];
        for (ticket, ask, is_done) in rows {
            let answer = dashboard.for_owner(ByTicket { ticket, ask: Some(OwnerAsk { ask: Some(ask.clone()) }) }).await;
            assert_eq!(answer.ok().map(|answer| answer.node), is_done.then(|| "7".to_owned()), "{ask:?}");
        }
    }
}
