//! What the controller asks for the dashboard: an owner's orders, a job's output, and a link to a notebook.
//!
//! The controller cannot speak for the owner by itself. It has to show a ticket, which this daemon gave to an owner on its socket.

use std::io;
use std::path::PathBuf;
use std::sync::LazyLock;

use gpun_core::lending::{InForce, Policy};
use gpun_proto::pb::{
    ByTicket, NodeAnswer, NodeAsk, OwnerAnswer, OwnerLook, Publish, node_answer::Answer, node_ask, owner_ask::Ask,
};
use gpun_proto::{decode, gate, token};
use serde_json::json;
use tokio::sync::Semaphore;
use tokio::sync::mpsc::UnboundedSender;

use crate::event::{Event, OwnerRequest};
use crate::output;
use crate::sys::probe;

/// How long a ticket counts, in seconds.
const TICKET_S: u64 = 12 * 3600;

/// Signs tickets. So a restart of the daemon ends them all.
static KEY: LazyLock<[u8; 32]> = LazyLock::new(rand::random);

/// Questions that may wait for a file or another process at a time.
static WAITING: Semaphore = Semaphore::const_new(16);

/// A ticket for a user who may speak for the owner.
pub fn ticket(uid: u32) -> String {
    token::sign(&*KEY, &json!({"uid": uid, "exp": probe::now().as_s() + TICKET_S}))
}

/// What answers.
pub struct Dashboard {
    /// The daemon.
    pub news: UnboundedSender<Event>,
    /// `gpund-shim`.
    pub shim: PathBuf,
    /// The cluster's folder.
    pub cluster_dir: PathBuf,
    /// The machine's users are not the cluster's.
    pub apart: bool,
}

impl Dashboard {
    /// Answers one question.
    pub async fn answer(self, NodeAsk { number, ask }: NodeAsk) -> NodeAnswer {
        let turn = WAITING.try_acquire();
        let answer = match ask {
            Some(node_ask::Ask::Owner(asked)) => self.for_owner(asked).await.map(Answer::Owner),
            Some(_) if self.apart => Err(io::Error::other("it has none of the cluster's users")),
            Some(_) if turn.is_err() => Err(io::Error::other("it is busy; try again")),
            Some(node_ask::Ask::Output(asked)) => output::read(&self.shim, &asked).await.map(Answer::Output),
            Some(node_ask::Ask::App(asked)) => self.app(asked).await,
            None => Err(io::Error::other("this version of gpund does not know what was asked")),
        };
        NodeAnswer { number, answer: Some(answer.unwrap_or_else(|error| Answer::Refused(error.to_string()))) }
    }

    async fn app(self, asked: Publish) -> io::Result<Answer> {
        if asked.again.is_none() {
            return Err(io::Error::other("only users publish apps"));
        }
        let answer = tokio::task::spawn_blocking(move || gate::ask(&self.cluster_dir, &asked)).await??;
        answer.map(Answer::App).ok_or_else(|| io::Error::other("no web proxy runs there"))
    }

    async fn for_owner(&self, ByTicket { ticket, ask }: ByTicket) -> io::Result<OwnerAnswer> {
        let claims = token::verify(&*KEY, &ticket, probe::now().as_s()).ok();
        let uid = claims.and_then(|claims| claims["uid"].as_u64()?.try_into().ok()).ok_or_else(|| {
            io::Error::other("its daemon has restarted, or this login is old: run `gpun web` there again")
        })?;
        let send = |ask| OwnerRequest::send(&self.news, uid, ask);
        let ask = ask.and_then(|ask| ask.ask);
        let is_allowed = match &ask {
            Some(Ask::Look(_) | Ask::Drain(_) | Ask::Resume(_)) => true,
            Some(Ask::Policy(sent)) => changes_only_hours(&send(Ask::Look(OwnerLook {})).await?.policy, &sent.policy),
            Some(Ask::Shutdown(_)) | None => false,
        };
        send(ask.filter(|_| is_allowed).ok_or_else(|| io::Error::other("that is done only on the machine itself"))?)
            .await
    }
}

fn changes_only_hours(in_force: &[u8], sent: &[u8]) -> bool {
    let (Ok(InForce { policy, .. }), Ok(sent)) = (decode(in_force), decode::<Policy>(sent)) else { return false };
    policy == Policy { text: policy.text.clone(), hours: policy.hours.clone(), ..sent }
}

#[cfg(test)]
mod tests {
    use gpun_proto::encode;
    use gpun_proto::pb::{OwnerAsk, OwnerDrain, OwnerPolicy, OwnerResume};

    use super::*;

    #[tokio::test]
    async fn the_controller_needs_a_ticket_and_changes_only_the_hours_of_a_policy() {
        let (news, mut events) = tokio::sync::mpsc::unbounded_channel();
        tokio::spawn(async move {
            while let Some(Event::Owner(asked)) = events.recv().await {
                let (node, policy) = (asked.uid.to_string(), encode(&InForce::default()));
                let _ = asked.answer.send(OwnerAnswer { node, policy, ..OwnerAnswer::default() });
            }
        });
        let dashboard = Dashboard { news, shim: PathBuf::new(), cluster_dir: PathBuf::new(), apart: true };
        let policy = |policy: Policy| Ask::Policy(OwnerPolicy { policy: encode(&policy), is_test: false });
        let forged = token::sign(b"another key", &json!({"uid": 0, "exp": u64::MAX}));
        let rows = [
            (ticket(7), Ask::Resume(OwnerResume {}), true),
            (ticket(7), policy(Policy { hours: vec![(0, 60)], ..Policy::default() }), true),
            (ticket(7), policy(Policy { cpus: Some(1), ..Policy::default() }), false),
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
