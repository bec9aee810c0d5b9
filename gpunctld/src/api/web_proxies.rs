//! Finds the site's web proxies, and passes requests on to them.
//!
//! A proxy may run on any login node or controller's machine. It is not registered anywhere: the leader asks all those
//! machines, so a proxy that has failed is never chosen. Each proxy has an address of its own, and they share nothing.

use std::collections::BTreeSet;

use futures_util::future::join_all;
use gpun_core::{NodeId, State, job::Job, machine::Role, node::Node};
use gpun_proto::{
    gate,
    pb::{self, node_answer::Answer, node_ask::Ask},
};

use super::{Error, blocking, service::Service};

/// A machine on which a web proxy may run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum ProxyHost {
    /// The leader's machine, which need not have a node.
    Own,
    Node(NodeId),
}

/// A web proxy that has answered. One that is reached in several ways counts once for each.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct WebProxy {
    /// The wildcard address, such as `https://*.apps.example.edu`.
    pub site: String,
    pub host: ProxyHost,
}

/// Returns the machines that may serve everybody's notebooks. A lent machine may not, because it could send browsers
/// to any address.
fn trusted_hosts(state: &State) -> Vec<ProxyHost> {
    let mut hosts = vec![ProxyHost::Own];
    for (name, machine) in &state.machines().members {
        if matches!(machine.role, Role::Submit | Role::Controller)
            && let Some(node) = state.node_named(name)
        {
            hosts.push(ProxyHost::Node(node.id));
        }
    }
    hosts
}

/// Returns the node on the machine where a job was submitted, provided that it has the users' homes.
pub(crate) fn submitted_on<'a>(state: &'a State, job: &Job) -> Option<&'a Node> {
    let host = job.spec.submit_host.as_ref()?;
    state.nodes().map(|node| &**node).find(|node| node.inventory.host_name == *host && !node.inventory.apart)
}

impl Service {
    /// Shuts browsers out of a user's notebooks, at every proxy that may have one. Returns why any was not reached.
    pub(crate) async fn shut_out(&self, request: pb::PublishAgain) -> Vec<String> {
        let state = self.view();
        let started = state.jobs().filter(|job| job.owner.uid == request.uid && job.attempt.0 > 0 && !job.is_over());
        let mut hosts = trusted_hosts(&state);
        hosts.extend(started.filter_map(|job| submitted_on(&state, job)).map(|node| ProxyHost::Node(node.id)));
        let again = Some(pb::PublishAgain { logs_out: true, ..request });
        let mut problems = Vec::new();
        for (host, answer) in self.ask_each(hosts, &pb::Publish { again, ..Default::default() }).await {
            match (host, answer) {
                (_, Ok(_)) | (ProxyHost::Own, Err(Error::NotFound(_))) => {}
                (ProxyHost::Own, Err(error)) => problems.push(format!("{}: {error}", self.about.host)),
                (_, Err(error)) => problems.extend(Some(error.to_string()).filter(|why| !why.contains(gate::ABSENT))),
            }
        }
        problems
    }

    /// Ends the links, cookies and keys of all apps in a person's jobs. Returns why any proxy was not reached.
    pub(super) async fn revoke_at_proxies(&self, name: &str) -> BTreeSet<String> {
        let uids: BTreeSet<u32> =
            self.view().jobs().filter(|job| job.owner.user == name).map(|job| job.owner.uid).collect();
        let mut problems = BTreeSet::new();
        for uid in uids {
            problems.extend(self.shut_out(pb::PublishAgain { uid, revokes_all: true, ..Default::default() }).await);
        }
        problems
    }

    pub(crate) async fn ask_proxy(&self, host: ProxyHost, request: pb::Publish) -> Result<pb::Published, Error> {
        let absent = || Error::NotFound("The web proxy has stopped. Try again.".to_owned());
        let ProxyHost::Node(id) = host else {
            let cluster_dir = self.about.cluster_dir.clone();
            let answer = blocking(move || gate::ask(cluster_dir.as_ref(), &request)).await?;
            return answer.map_err(Error::internal)?.ok_or_else(absent);
        };
        let state = self.view();
        match self.ask_node(state.node(id).ok_or_else(absent)?, Ask::App(request)).await? {
            Answer::App(published) => Ok(published),
            _ => Err(absent()),
        }
    }

    async fn ask_each(
        &self,
        mut hosts: Vec<ProxyHost>,
        request: &pb::Publish,
    ) -> Vec<(ProxyHost, Result<pb::Published, Error>)> {
        hosts.sort();
        hosts.dedup();
        join_all(hosts.into_iter().map(|host| async move { (host, self.ask_proxy(host, request.clone()).await) })).await
    }

    /// Sends a request to several machines at once, and returns the answers of the proxies that have carried it out.
    pub(crate) async fn ask_proxies(
        &self,
        hosts: Vec<ProxyHost>,
        request: &pb::Publish,
    ) -> Vec<(ProxyHost, pb::Published)> {
        let mut done = Vec::new();
        for (host, answer) in self.ask_each(hosts, request).await {
            match answer {
                Ok(published) => done.push((host, published)),
                Err(error) => tracing::trace!(?host, %error, "no web proxy has carried out a request"),
            }
        }
        done
    }

    /// Returns the proxies that run now. They are sorted by address, so every leader chooses the same.
    pub(crate) async fn web_proxies(&self) -> Vec<WebProxy> {
        let again = Some(pb::PublishAgain { wants_site: true, ..Default::default() });
        let answers = self.ask_proxies(trusted_hosts(&self.view()), &pb::Publish { again, ..Default::default() }).await;
        let mut proxies: Vec<_> =
            answers.into_iter().map(|(host, published)| WebProxy { site: published.address, host }).collect();
        proxies.sort();
        proxies
    }
}
