//! `gpun machines`: the machines of the cluster, and the removal of one.

use anyhow::bail;
use gpun_compat::text::moment;
use gpun_proto::{core::command::Act, pb};
use jiff::tz::TimeZone;

use crate::{
    args::{Args, Usage},
    controller,
    machine::membership::change,
    out::Out,
};

#[doc(hidden)]
pub use crate::former::command::machines::*;

/// Of `gpun machines`.
pub const USAGE: Usage = Usage {
    command: "gpun machines",
    operands: "[remove NAME]",
    count: (0, 2),
    about: "Lists the machines that belong to the cluster.\n\
            `remove` shuts one out at once, wherever it is: it gets no more jobs and is not listened to. Those that run there start\n\
            elsewhere when the node has been silent for as long as any other. On the machine itself `gpun leave` is kinder.",
    options: &[],
    examples: &[("gpun machines remove lab-gpu3", "its root can't be trusted any more")],
};

/// Lists the machines, or removes one.
///
/// # Errors
/// No controller answers, or the caller may not.
pub fn run(args: &Args, out: &mut Out) -> anyhow::Result<u8> {
    let mut quick = controller::connect()?;
    match (args.operands.first().map(String::as_str), args.operands.get(1)) {
        (None, _) => {
            let machines = quick.show_members(&pb::ShowMembersRequest {})?.machines;
            let widest = machines.iter().map(|one| one.name.len()).max().unwrap_or(0).max(4);
            out.line(&format!("{:<widest$} {:<10} SINCE", "NAME", "ROLE"));
            let zone = TimeZone::system();
            for one in machines {
                let since = moment::show((one.since_ms / 1000) as i64, 0, &zone, &moment::Style::Standard);
                out.line(&format!("{:<widest$} {:<10} {since}", one.name, one.role));
            }
        }
        (Some("remove"), Some(name)) => {
            change(&mut quick, &Act::Dismiss { name: name.clone() })?;
            out.line(&format!("{name} does not belong to the cluster any more"));
        }
        (Some("remove"), None) => bail!("`gpun machines remove` needs a name, as `gpun machines` has it"),
        (Some(other), _) => bail!("there is no action `{other}`: write nothing, or remove NAME"),
    }
    Ok(0)
}
