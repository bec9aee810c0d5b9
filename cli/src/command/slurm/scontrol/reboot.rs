//! `scontrol reboot` and `scontrol cancel_reboot`.

use gpun_compat::{
    names::error::{self, Operation},
    text::hostlist,
};
use gpun_proto::{
    core::{
        Outcome, Refusal,
        command::{Act, NodeChange},
        reboot::{NextState, RebootRequest},
    },
    quick::BlockingClient,
};

use super::{act, fail};
use crate::{controller, out::Out, slurm};

const ERROR_PREFIX: &str = "scontrol_reboot_nodes error: ";
const NO_NODES: &str = "Missing node list. Specify ALL|<NodeList>";

/// Runs `scontrol reboot`. Nodes without a reboot program are named, and the others are rebooted all the same.
pub(super) fn request(words: &[String]) -> u8 {
    let (request, host_list) = match parse(words) {
        Ok(parsed) => parsed,
        Err(text) => return fail(&text),
    };
    let mut client = match controller::connect() {
        Ok(client) => client,
        Err(error) => return slurm::failed(ERROR_PREFIX, &error),
    };
    let names = match act::resolve_nodes(&mut client, host_list) {
        Ok(Some(names)) => names,
        Ok(None) => return refuse_names(&mut client),
        Err(error) => return slurm::failed(ERROR_PREFIX, &error),
    };
    let mut without_program = Vec::new();
    for name in names {
        let act = Act::UpdateNode { name: name.clone(), change: NodeChange::Reboot(Box::new(request.clone())) };
        match controller::act(&mut client, &act) {
            Ok(Outcome::Refused(Refusal::NodeState)) => without_program.push(name),
            Ok(Outcome::Refused(Refusal::AccessDenied)) => return fail(&format!("{ERROR_PREFIX}Permission denied")),
            Ok(Outcome::Refused(refusal)) => {
                return fail(&format!("{ERROR_PREFIX}{}", error::of(&refusal, Operation::Change)));
            }
            Ok(_) => {}
            Err(error) => return slurm::failed(ERROR_PREFIX, &error),
        }
    }
    if without_program.is_empty() {
        return 0;
    }
    fail(&format!(
        "scontrol: error: RebootProgram isn't defined on {}: its owner can set reboot_program in gpund.toml\n\
         {ERROR_PREFIX}Unspecified error",
        hostlist::compress(without_program)
    ))
}

/// Refuses a host list with an unknown node. If no node has a reboot program, other names would not help, so that is
/// the error, as in Slurm.
fn refuse_names(client: &mut BlockingClient) -> u8 {
    match controller::list_nodes(client, Vec::new()) {
        Ok((views, _)) if views.iter().any(|view| view.node.inventory.boot.is_some()) => {
            fail(&format!("{ERROR_PREFIX}Invalid node name specified"))
        }
        Ok(_) => fail(&format!("scontrol: error: RebootProgram isn't defined\n{ERROR_PREFIX}Unspecified error")),
        Err(error) => slurm::failed(ERROR_PREFIX, &error),
    }
}

/// Runs `scontrol cancel_reboot`.
pub(crate) fn cancel(words: &[String], out: &mut Out) -> u8 {
    match words {
        [nodes] => act::update(&[format!("NodeName={nodes}"), "State=CANCEL_REBOOT".to_owned()], out),
        [] => fail("too few arguments for keyword:cancel_reboot"),
        _ => fail("too many arguments for keyword:cancel_reboot"),
    }
}

/// Returns the request and the host list. The error is the text for standard error.
fn parse(words: &[String]) -> Result<(RebootRequest, &str), String> {
    let mut request = RebootRequest::default();
    let mut host_list = None;
    for word in words {
        match word.split_once('=') {
            Some((key, value)) if key.eq_ignore_ascii_case("reason") && !value.is_empty() => {
                request.reason = Some(value.to_owned());
            }
            Some((key, value)) if key.eq_ignore_ascii_case("nextstate") => {
                request.next_state = Some(match value.to_ascii_uppercase().as_str() {
                    "DOWN" => NextState::Down,
                    "RESUME" => NextState::Resume,
                    _ => return Err(format!("Invalid state: {value}\nValid states: DOWN, RESUME")),
                });
            }
            Some(_) => return Err(format!("Invalid input: {word}")),
            None if word.eq_ignore_ascii_case("ASAP") => request.is_asap = true,
            None if host_list.is_none() => host_list = Some(word.as_str()),
            None => return Err("too many arguments for keyword:reboot".to_owned()),
        }
    }
    Ok((request, host_list.ok_or(NO_NODES)?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_words_of_a_reboot_are_read() {
        let full = RebootRequest { is_asap: true, next_state: Some(NextState::Down), reason: Some("a=b".to_owned()) };
        let rows = [
            ("n[1-2]", Ok((RebootRequest::default(), "n[1-2]"))),
            ("asap NextState=down reason=a=b ALL", Ok((full, "ALL"))),
            ("ASAP", Err(NO_NODES)),
            ("nextstate=x n1", Err("Invalid state: x\nValid states: DOWN, RESUME")),
            ("state=down n1", Err("Invalid input: state=down")),
            ("n1 n2", Err("too many arguments for keyword:reboot")),
        ];
        for (line, expected) in rows {
            let words: Vec<String> = line.split(' ').map(str::to_owned).collect();
            assert_eq!(parse(&words), expected.map_err(str::to_owned), "{line}");
        }
    }
}
