//! Parses the keys of `scontrol update nodename=…`.

use gpun_core::command::{NodeChange, NodeSettings};

use super::{Assignment, FixedKey, Update, UpdateError, refuse, refuse_unsupported, split_list};

const FIXED_KEYS: &[FixedKey] = &[
    ("CertToken", 2, "nodes show themselves with their own key"),
    ("CpuBind", 3, "tasks are not bound by node"),
    ("InstanceId", 9, "the node's daemon states what it is"),
    ("InstanceType", 9, "the node's daemon states what it is"),
    ("NodeAddr", 5, "the node's daemon states its address"),
    ("NodeHostName", 5, "the node's daemon states its name"),
];

pub(super) fn parse(words: &[String]) -> Result<Update, UpdateError> {
    let mut names = String::new();
    let mut state = None;
    let mut reason = None;
    let mut settings = NodeSettings::default();
    for word in words {
        let arg = Assignment::parse(word)?;
        let Assignment { key, value, .. } = arg;
        match key {
            _ if arg.is("NodeName", 4) && !arg.is("NodeAddr", 5) && !arg.is("NodeHostName", 5) => {
                value.clone_into(&mut names)
            }
            _ if arg.is("State", 1) => state = Some(value),
            _ if arg.is("Reason", 1) && !arg.is("ResumeAfter", 4) => reason = Some(value.to_owned()),
            _ if arg.is("Weight", 1) => match value.parse() {
                Ok(weight) => settings.weight = Some(weight),
                Err(_) => return refuse(format!("scontrol: error: Invalid value {word} for Weight")),
            },
            _ if arg.is("Features", 1) || arg.is("AvailableFeatures", 2) => {
                settings.available_features = Some(split_list(value))
            }
            _ if arg.is("ActiveFeatures", 2) => settings.active_features = Some(split_list(value)),
            _ if arg.is("Comment", 2) => settings.comment = Some(value.to_owned()),
            _ if arg.is("Extra", 1) => settings.extra = Some(value.to_owned()),
            // Only the node's daemon sets generic resources, from the devices that it discovers.
            _ if arg.is("Gres", 1) => {
                return refuse("slurm_update error: Invalid generic resource (gres) specification");
            }
            _ if arg.is("ResumeAfter", 4) => {
                return refuse(match value.parse::<u32>() {
                    Ok(_) if state.is_none() => {
                        "You can only specify a resume time when DOWNING or DRAINING a node. Request denied".to_owned()
                    }
                    Ok(_) => "scontrol: error: ResumeAfter cannot be set: resume the node when it is time".to_owned(),
                    Err(_) => format!("scontrol: error: Invalid value {word} for ResumeAfter"),
                });
            }
            _ => match arg.find_in(FIXED_KEYS) {
                Some((name, _, why)) => return refuse(format!("scontrol: error: {name} cannot be changed: {why}")),
                None => return refuse_unsupported(word),
            },
        }
    }
    let mut changes = Vec::new();
    if settings != NodeSettings::default() {
        changes.push(NodeChange::Set(Box::new(settings)));
    }
    match state {
        Some(state) => changes.push(state_change(state, reason)?),
        None => changes.extend(reason.map(|reason| NodeChange::Reason { reason })),
    }
    if changes.is_empty() {
        return refuse("No changes specified");
    }
    Ok(Update::Nodes { names, changes })
}

fn required_reason(reason: Option<String>) -> Result<String, UpdateError> {
    match reason {
        Some(reason) if !reason.is_empty() => Ok(reason),
        _ => refuse("You must specify a reason when DOWNING or DRAINING a node. Request denied"),
    }
}

/// Returns the change that `State=` requests.
fn state_change(state: &str, reason: Option<String>) -> Result<NodeChange, UpdateError> {
    Ok(match state.to_ascii_uppercase().as_str() {
        "DRAIN" => NodeChange::Drain { reason: required_reason(reason)? },
        "FAIL" => NodeChange::Fail { reason: required_reason(reason)? },
        "DOWN" => NodeChange::Down { reason: required_reason(reason)? },
        "RESUME" => NodeChange::Resume,
        "UNDRAIN" => NodeChange::Undrain,
        "IDLE" => NodeChange::Idle,
        "CANCEL_REBOOT" => NodeChange::CancelReboot,
        // There is no power management and there are no future nodes. Only the controller marks a node as silent.
        "ALLOC" | "ALLOCATED" | "FUTURE" | "MIXED" | "NORESP" | "POWER_DOWN" | "POWER_DOWN_ASAP"
        | "POWER_DOWN_FORCE" | "POWER_UP" | "UNKNOWN" => {
            return refuse("slurm_update error: Invalid node state specified");
        }
        _ => {
            return refuse(format!(
                "Invalid input: state={state}\nRequest aborted\nValid states are: NoResp DRAIN FAIL FUTURE RESUME \
                 POWER_DOWN POWER_UP UNDRAIN\nNot all states are valid given a node's prior state"
            ));
        }
    })
}
