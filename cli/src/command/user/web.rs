//! `gpun web` prints a one-time link to the dashboard.

use std::collections::HashMap;

use clap::Args;
use gpun_compat::text::printable::printable;
use gpun_proto::pb::{MakeLinkRequest, OwnerLook, owner_ask::Ask};

use crate::{catalog::examples, cluster, controller, machine::eviction::NodeSocket, out::Out};

/// Print a link that logs one browser into the dashboard.
///
/// The dashboard shows the campus and your jobs. If you run this as the owner of this machine, it also shows the
/// guests, and lets you take the machine back. The login lasts 12 hours. A controller serves the dashboard if
/// gpunion.toml has `rest_address`.
#[derive(Args)]
#[command(after_help = examples(&[
    ("gpun web", "see the campus and your jobs"),
    ("sudo gpun web", "as the owner of this machine"),
]))]
pub(crate) struct Options {}

/// Runs the command and returns its exit status.
pub(crate) fn run(_: &Options, out: &mut Out) -> anyhow::Result<u8> {
    let mut tickets = HashMap::new();
    for node in cluster::local_nodes(&cluster::dir()).unwrap_or_default() {
        // A node daemon answers only its machine's owner, so its ticket proves that the caller owns the machine.
        if let Ok(state) = NodeSocket::open(&node).and_then(|mut socket| socket.ask(Ask::Look(OwnerLook {}))) {
            tickets.insert(node, state.ticket);
        }
    }
    let mut client = controller::connect().inspect_err(controller::hint)?;
    let reply = client.make_link(&MakeLinkRequest { tickets })?;
    // A dashboard on the controller's loopback needs a forwarded port, unless the user sits at that machine.
    let local_port = reply.link.strip_prefix("http://127.0.0.1:").and_then(|rest| rest.split('/').next());
    if let Some(port) = local_port {
        let host = controller::show_cluster(&mut client)?.host;
        if std::env::var_os("SSH_CONNECTION").is_some() || host != gpun_proto::host_name() {
            out.line(&printable(&format!("On your own computer, first run: ssh -N -L {port}:127.0.0.1:{port} {host}")));
        }
    }
    // No browser is started: other users could read the link in its command line, and use it first.
    out.line(&format!("Open this link within {} minutes. It works once.", reply.valid_s / 60));
    out.line(&printable(&format!("  {}", reply.link)));
    Ok(0)
}
