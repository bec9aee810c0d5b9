//! Learns from the controllers which of them leads. A stream to a machine that has crashed stays silent for many
//! seconds before it breaks, and jobs would have to wait for that.

use std::convert::Infallible;
use std::io;
use std::time::Duration;

use gpun_proto::preamble::{Preamble, dial};
use gpun_proto::trust::Tls;
use tokio::io::AsyncReadExt;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::sleep;

const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The controller that has announced the latest Raft term.
#[derive(Debug, Clone, Default)]
pub(super) struct Leader {
    term: u64,
    /// The controller's address. It is empty until one has announced a term.
    pub address: String,
}

impl Leader {
    /// Returns the addresses with the leader's moved to the front.
    pub(crate) fn put_first(&self, addresses: &[String]) -> Vec<String> {
        let mut addresses = addresses.to_vec();
        addresses.sort_by_key(|address| *address != self.address);
        addresses
    }
}

/// Spawns a task that keeps a connection to each controller, and returns a receiver of the leader.
pub(crate) fn follow(controllers: watch::Receiver<Vec<String>>, tls: Tls) -> watch::Receiver<Leader> {
    let (sender, receiver) = watch::channel(Leader::default());
    tokio::spawn(follow_all(controllers, tls, sender));
    receiver
}

/// Listens to all controllers, and starts over whenever the set of controllers changes.
async fn follow_all(mut controllers: watch::Receiver<Vec<String>>, tls: Tls, leader: watch::Sender<Leader>) {
    loop {
        let addresses = controllers.borrow_and_update().clone();
        // These tasks are aborted at the end of each round.
        let mut listeners = JoinSet::new();
        // A single controller needs no watching.
        if addresses.len() > 1 {
            for address in &addresses {
                listeners.spawn(follow_one(address.clone(), tls.clone(), leader.clone()));
            }
        }
        if controllers.wait_for(|current| !has_same_members(current, &addresses)).await.is_err() {
            return;
        }
        // A cluster that was restored counts its terms from the backup's.
        leader.send_if_modified(|leader| {
            leader.term = 0;
            false
        });
    }
}

fn has_same_members(current: &[String], previous: &[String]) -> bool {
    current.len() == previous.len() && current.iter().all(|address| previous.contains(address))
}

async fn follow_one(address: String, tls: Tls, leader: watch::Sender<Leader>) {
    loop {
        let Err(error) = read_terms(&address, &tls, &leader).await;
        tracing::debug!(address, %error, "cannot find out whether a controller is the leader; retrying");
        sleep(RETRY_INTERVAL).await;
    }
}

/// Reads the terms in which one controller leads, until the connection fails.
async fn read_terms(address: &str, tls: &Tls, leader: &watch::Sender<Leader>) -> io::Result<Infallible> {
    let mut stream = dial(address, tls, &Preamble::Terms).await?;
    loop {
        let term = stream.read_u64().await?;
        leader.send_if_modified(|leader| {
            let is_later = term > leader.term;
            if is_later {
                *leader = Leader { term, address: address.to_owned() };
            }
            is_later
        });
    }
}

/// Waits until a controller other than the one at `address` begins to lead.
pub(crate) async fn wait_for_other_than(leader: &mut watch::Receiver<Leader>, address: &str) {
    while leader.changed().await.is_ok() {
        if leader.borrow_and_update().address != address {
            return;
        }
    }
    // The caller would take a return for a change of leader, and end its stream.
    std::future::pending().await
}
