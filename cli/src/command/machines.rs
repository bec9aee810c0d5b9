//! `gpun machines`: the machines of the cluster, and the removal of one.

use anyhow::bail;
use clap::Args;
use gpun_compat::text::moment;
use gpun_proto::{core::command::Act, pb};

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
    /// remove; without it the machines are listed
    action: Option<String>,
    /// The machine to remove
    name: Option<String>,
}

/// Lists the machines, or removes one.
///
/// # Errors
/// No controller answers, or the caller may not.
pub fn run(args: &Options, out: &mut Out) -> anyhow::Result<u8> {
    let mut quick = controller::connect()?;
    match (args.action.as_deref(), &args.name) {
        (None, _) => {
            let machines = quick.show_members(&pb::ShowMembersRequest {})?.machines;
            let widest = machines.iter().map(|one| one.name.len()).max().unwrap_or(0).max(4);
            out.line(&format!("{:<widest$} {:<10} {:<19} VERSION", "NAME", "ROLE", "SINCE"));
            // A leader of an earlier version does not say.
            let nodes = quick.show_contact(&pb::ShowContactRequest {}).unwrap_or_default().nodes;
            let zone = crate::zone::local();
            for one in machines {
                let since = moment::show((one.since_ms / 1000) as i64, 0, &zone, &moment::Style::Standard);
                let version = nodes.get(&one.name).map_or("-".to_owned(), |node| node.version.to_string());
                out.line(&format!("{:<widest$} {:<10} {since} {version}", one.name, one.role));
            }
        }
        (Some("remove"), Some(name)) => {
            membership::change(&mut quick, &Act::Dismiss { name: name.clone() })?;
            out.line(&format!("{name} does not belong to the cluster any more"));
        }
        (Some("remove"), None) => bail!("`gpun machines remove` needs a name, as `gpun machines` has it"),
        (Some(other), _) => bail!("there is no action `{other}`: write nothing, or remove NAME"),
    }
    Ok(0)
}
