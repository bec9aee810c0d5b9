//! The cluster's key as this controller has it, and its replacement.

use std::{
    io,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use anyhow::Context;
use arc_swap::ArcSwap;
use gpun_proto::{
    errand::{Errand, dial},
    folders::{CLUSTER_KEY_FILE, CLUSTER_PUBLIC_FILE},
    trust::{Authority, Far, Tls},
};
use gpun_raft_store::Member;
use tokio::{
    sync::Mutex,
    task::block_in_place,
    time::{sleep, timeout},
};

use crate::network::peers::{read_message, write_message};

/// How long a controller may take to keep a key.
const TAKE_WAIT: Duration = Duration::from_secs(20);
/// Connections of controllers outlive a change of the key by this much: the call that asks for it may be among them.
const GRACE: Duration = Duration::from_secs(2);

/// The key, and this controller's certificate by it.
pub struct Keys {
    cluster: PathBuf,
    name: String,
    authority: ArcSwap<Authority>,
    /// What this controller shows to others.
    pub tls: Tls,
    /// Held by the one change at a time.
    changing: Mutex<()>,
}

impl Keys {
    /// Reads the key; it is made at the cluster's first start.
    ///
    /// # Errors
    /// It can't be read or made, or is lost.
    pub fn open(cluster: &Path, number: u64) -> anyhow::Result<Self> {
        let (path, public) = (cluster.join(CLUSTER_KEY_FILE), cluster.join(CLUSTER_PUBLIC_FILE));
        anyhow::ensure!(
            path.exists() || !public.exists(),
            "{} is gone, and a new key would lock all other machines out: copy it from another controller's machine or from a \
             backup. If there is none, remove {} and invite the machines again",
            path.display(),
            public.display()
        );
        let authority = Authority::open(&path).with_context(|| format!("cannot read or make {}", path.display()))?;
        authority.public().write(&public).with_context(|| format!("cannot write {}", public.display()))?;
        let name = number.to_string();
        let tls = authority.controller(&name).context("cannot make the controller's certificate")?;
        let authority = ArcSwap::from_pointee(authority);
        Ok(Self { cluster: cluster.to_owned(), name, authority, tls, changing: Mutex::default() })
    }

    /// The key as it is now.
    pub fn authority(&self) -> Arc<Authority> {
        self.authority.load_full()
    }

    /// Ends when a controller's connection that is made now has to be closed: its certificate may count no more.
    pub fn outdated(&self) -> impl Future<Output = ()> + Send + use<> {
        let replaced = self.tls.replaced();
        async move {
            replaced.await;
            sleep(GRACE).await;
        }
    }

    /// Gives all `members`, this one among them, a new key.
    ///
    /// # Errors
    /// One has not taken it. All still speak with each other, and the next call goes on from there.
    pub async fn replace(&self, members: &[Member]) -> anyhow::Result<()> {
        let _one_at_a_time = self.changing.lock().await;
        for step in self.authority().steps_to_new_key()? {
            for member in members {
                let hand_over = async {
                    let mut stream = dial(&member.addr, &self.tls, &Errand::Keys).await?;
                    write_message(&mut stream, step.to_text().as_bytes()).await?;
                    let problem = read_message(&mut stream).await?;
                    anyhow::ensure!(problem.is_empty(), "{}", String::from_utf8_lossy(&problem));
                    Ok(())
                };
                let taken = timeout(TAKE_WAIT, hand_over).await.unwrap_or_else(|late| Err(late.into()));
                taken.with_context(|| format!("controller {} has not taken the new key", member.node_id))?;
            }
        }
        Ok(())
    }

    /// Takes what another controller hands over, and answers with what went wrong, if anything.
    ///
    /// # Errors
    /// The connection broke.
    pub async fn take(&self, mut stream: Far) -> io::Result<()> {
        let text = read_message(&mut stream).await?;
        let kept = block_in_place(|| self.keep(&String::from_utf8_lossy(&text)));
        write_message(&mut stream, kept.err().map(|error| error.to_string()).unwrap_or_default().as_bytes()).await
    }

    fn keep(&self, text: &str) -> io::Result<()> {
        let authority = Authority::parse(text)?;
        let tls = authority.controller(&self.name)?;
        authority.write(&self.cluster.join(CLUSTER_KEY_FILE))?;
        authority.public().write(&self.cluster.join(CLUSTER_PUBLIC_FILE))?;
        self.authority.store(Arc::new(authority));
        self.tls.replace(&tls);
        Ok(())
    }
}
