//! `gpun machines` lists the machines of the cluster, or removes one.

use anyhow::bail;
use clap::Args;
use gpun_compat::text::moment;
use gpun_proto::{core::command::Act, pb, quick::BlockingClient};

use crate::{catalog::examples, controller, machine::membership, out::Out};

#[doc(hidden)]
pub use crate::former::command::machines::*;

/// List the machines of the cluster, or remove one.
///
/// `remove NAME` shuts a machine out at once: it gets no more jobs, and its messages are refused. Its jobs start
/// elsewhere after the usual timeout for a silent node. On the machine itself use `gpun leave`, which saves them.
#[derive(Args)]
#[command(after_help = examples(&[
    ("gpun machines remove lab-gpu3", "the machine is compromised"),
]))]
pub struct Options {
    /// The action `remove`; without it, the machines are listed
    action: Option<String>,
    /// The machine to remove
    name: Option<String>,
}

/// Runs the command and returns its exit status.
pub fn run(args: &Options, out: &mut Out) -> anyhow::Result<u8> {
    let mut client = controller::connect()?;
    match (args.action.as_deref(), &args.name) {
        (None, _) => list(&mut client, out)?,
        (Some("remove"), Some(name)) => {
            membership::change(&mut client, &Act::Dismiss { name: name.clone() })?;
            out.line(&format!("{name} no longer belongs to the cluster"));
        }
        (Some("remove"), None) => bail!("`gpun machines remove` needs a machine's name: see `gpun machines`"),
        (Some(other), _) => bail!("unknown action `{other}`: the only action is `remove NAME`"),
    }
    Ok(0)
}

fn list(client: &mut BlockingClient, out: &mut Out) -> anyhow::Result<()> {
    let machines = client.show_members(&pb::ShowMembersRequest {})?.machines;
    let name_width = machines.iter().map(|machine| machine.name.len()).max().unwrap_or(0).max("NAME".len());
    out.line(&format!("{:<name_width$} {:<10} {:<19} VERSION", "NAME", "ROLE", "SINCE"));
    // A leader of an earlier version does not know this request. The versions are then left out.
    let contacts = client.show_contact(&pb::ShowContactRequest {}).unwrap_or_default().nodes;
    let zone = crate::zone::local();
    for machine in machines {
        let since = moment::show((machine.since_ms / 1000) as i64, 0, &zone, &moment::Style::Standard);
        let version = contacts.get(&machine.name).map_or("-".to_owned(), |contact| contact.version.to_string());
        out.line(&format!("{:<name_width$} {:<10} {since} {version}", machine.name, machine.role));
    }
    Ok(())
}
