//! Hears from the controllers which of them leads. A stream to a machine that is gone stays silent for many seconds before it
//! breaks, and jobs would wait for that.

use std::io;
use std::time::Duration;

use gpun_proto::errand::{Errand, dial};
use gpun_proto::trust::Tls;
use tokio::io::AsyncReadExt;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::sleep;

/// Between two tries to reach a controller.
const PAUSE: Duration = Duration::from_secs(1);

/// The controller that has named the latest term.
#[derive(Debug, Clone, Default)]
pub struct Leader {
    term: u64,
    /// Where it is; empty if none has.
    pub address: String,
}

impl Leader {
    /// These addresses, its own first.
    pub fn first(&self, addresses: &[String]) -> Vec<String> {
        let mut addresses = addresses.to_vec();
        addresses.sort_by_key(|address| *address != self.address);
        addresses
    }
}

/// Keeps a connection to each of several controllers, for as long as the runtime lives.
pub fn follow(mut controllers: watch::Receiver<Vec<String>>, tls: Tls) -> watch::Receiver<Leader> {
    let (leader, heard) = watch::channel(Leader::default());
    tokio::spawn(async move {
        loop {
            let addresses = controllers.borrow_and_update().clone();
            let mut listening = JoinSet::new();
            for address in addresses.iter().filter(|_| addresses.len() > 1) {
                let (address, tls, leader) = (address.clone(), tls.clone(), leader.clone());
                listening.spawn(async move {
                    loop {
                        let Err(error) = listen(&address, &tls, &leader).await;
                        tracing::debug!(address, %error, "a controller does not say whether it leads");
                        sleep(PAUSE).await;
                    }
                });
            }
            let is_same =
                |now: &[String]| now.len() == addresses.len() && now.iter().all(|one| addresses.contains(one));
            if controllers.wait_for(|now| !is_same(now)).await.is_err() {
                return;
            }
            // A cluster that was restored counts its terms from the backup's.
            leader.send_if_modified(|leader| {
                leader.term = 0;
                false
            });
        }
    });
    heard
}

async fn listen(address: &str, tls: &Tls, leader: &watch::Sender<Leader>) -> io::Result<std::convert::Infallible> {
    let mut stream = dial(address, tls, &Errand::Terms).await?;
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

/// Ends when a controller other than the one at `address` begins to lead.
pub async fn other_than(leader: &mut watch::Receiver<Leader>, address: &str) {
    while leader.changed().await.is_ok() {
        if leader.borrow_and_update().address != address {
            return;
        }
    }
    std::future::pending().await
}
