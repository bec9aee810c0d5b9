//! This controller's copy of the cluster's key, and the protocol that replaces the key on all controllers.
//!
//! A replacement has two steps ([`Authority::steps_to_new_key`]), and every member takes the first before any takes the
//! second. In the first, members learn the new key. In the second, they begin to sign with it. So they can reach each
//! other wherever a replacement is interrupted.

use std::{
    io,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use anyhow::Context;
use arc_swap::ArcSwap;
use gpun_host::folders::{CLUSTER_KEY_FILE, CLUSTER_PUBLIC_FILE};
use gpun_proto::{
    preamble::{Preamble, dial},
    trust::{Authority, RemoteStream, Tls},
};
use gpun_raft_store::Member;
use tokio::{
    sync::Mutex,
    task::block_in_place,
    time::{sleep, timeout},
};

use crate::network::peers::{read_message, write_message};

/// How long a controller may take to store a key.
const HAND_OVER_TIMEOUT: Duration = Duration::from_secs(20);
/// How long connections from controllers outlive a change of the key. The call that asked for it may be among them.
const OLD_KEY_GRACE: Duration = Duration::from_secs(2);

/// The cluster's key, and this controller's certificate that is signed with it.
pub(crate) struct Keys {
    cluster_dir: PathBuf,
    /// The name in this controller's certificate, which is its number.
    name: String,
    authority: ArcSwap<Authority>,
    /// The TLS identity with which this controller dials and accepts. It follows each change of the key.
    pub tls: Tls,
    /// Held during a replacement, so that only one runs at a time.
    replacing: Mutex<()>,
}

impl Keys {
    /// Reads the key, or creates it at the cluster's first start. Refuses to create one in place of a lost key.
    pub(crate) fn open(cluster: &Path, number: u64) -> anyhow::Result<Self> {
        let path = cluster.join(CLUSTER_KEY_FILE);
        let public = cluster.join(CLUSTER_PUBLIC_FILE);
        anyhow::ensure!(
            path.exists() || !public.exists(),
            "{} is missing, and a new key would lock all other machines out: copy it from another controller's \
             machine or from a backup. If there is none, remove {} and invite the machines again",
            path.display(),
            public.display()
        );
        let authority = Authority::open(&path).with_context(|| format!("cannot read or create {}", path.display()))?;
        authority.public().write(&public).with_context(|| format!("cannot write {}", public.display()))?;
        let name = number.to_string();
        let tls = authority.controller(&name).context("cannot create the controller's certificate")?;
        let authority = ArcSwap::from_pointee(authority);
        Ok(Self { cluster_dir: cluster.to_owned(), name, authority, tls, replacing: Mutex::default() })
    }

    /// Returns the current key.
    pub(crate) fn authority(&self) -> Arc<Authority> {
        self.authority.load_full()
    }

    /// Returns a future that completes shortly after the key's next change. A controller's connection that is accepted
    /// now must be closed then, because its certificate may no longer be valid.
    pub(crate) fn outdated(&self) -> impl Future<Output = ()> + Send + use<> {
        let replaced = self.tls.replaced();
        async move {
            replaced.await;
            sleep(OLD_KEY_GRACE).await;
        }
    }

    /// Replaces the key on all `members`, which must include this one.
    ///
    /// # Errors
    /// If a member does not take the key, all can still reach each other. Calling this again continues from there.
    pub(crate) async fn replace(&self, members: &[Member]) -> anyhow::Result<()> {
        let _replacing = self.replacing.lock().await;
        for step in self.authority().steps_to_new_key()? {
            for member in members {
                let result = match timeout(HAND_OVER_TIMEOUT, self.hand_over(member, &step)).await {
                    Ok(result) => result,
                    Err(elapsed) => Err(elapsed.into()),
                };
                result.with_context(|| format!("controller {} has not accepted the new key", member.node_id))?;
            }
        }
        Ok(())
    }

    async fn hand_over(&self, member: &Member, authority: &Authority) -> anyhow::Result<()> {
        let mut stream = dial(&member.addr, &self.tls, &Preamble::Keys).await?;
        write_message(&mut stream, authority.to_text().as_bytes()).await?;
        let problem = read_message(&mut stream).await?;
        anyhow::ensure!(problem.is_empty(), "{}", String::from_utf8_lossy(&problem));
        Ok(())
    }

    /// Installs the key that a controller hands over. The answer is empty on success, and otherwise the error's text.
    pub(crate) async fn receive(&self, mut stream: RemoteStream) -> io::Result<()> {
        let text = read_message(&mut stream).await?;
        let problem = match block_in_place(|| self.install(&String::from_utf8_lossy(&text))) {
            Ok(()) => String::new(),
            Err(error) => error.to_string(),
        };
        write_message(&mut stream, problem.as_bytes()).await
    }

    /// Writes a key to disk, and only then begins to use it.
    fn install(&self, text: &str) -> io::Result<()> {
        let authority = Authority::parse(text)?;
        let tls = authority.controller(&self.name)?;
        authority.write(&self.cluster_dir.join(CLUSTER_KEY_FILE))?;
        authority.public().write(&self.cluster_dir.join(CLUSTER_PUBLIC_FILE))?;
        self.authority.store(Arc::new(authority));
        self.tls.replace(&tls);
        Ok(())
    }
}
