//! Formats the switches for `scontrol show topology`.

use std::fmt::Write as _;

use gpun_core::topology::{Switch, subtrees};

use crate::text::hostlist;

/// Returns a line for each switch, or Slurm's message. `name` selects one switch, or else the switches above a node.
pub fn show(switches: &[Switch], name: Option<&str>) -> Result<String, String> {
    let trees = subtrees(switches).map_err(|error| format!("scontrol: error: {error}"))?;
    let names_switch = switches.iter().any(|switch| Some(switch.name.as_str()) == name);
    let mut text = String::new();
    for (switch, tree) in switches.iter().zip(trees) {
        let nodes: Vec<&String> = tree.leaves.iter().flat_map(|leaf| &switches[*leaf].nodes).collect();
        let is_selected = match name {
            None => true,
            Some(name) if names_switch => switch.name == name,
            Some(name) => nodes.iter().any(|node| *node == name),
        };
        if !is_selected {
            continue;
        }
        let speed = switch.link_speed.unwrap_or(1);
        let nodes = hostlist::compress(nodes);
        let _ = write!(text, "SwitchName={} Level={} LinkSpeed={speed} Nodes={nodes}", switch.name, tree.level);
        if !switch.switches.is_empty() {
            let _ = write!(text, " Switches={}", hostlist::compress(&switch.switches));
        }
        text.push('\n');
    }
    match name {
        Some(name) if text.is_empty() && !switches.is_empty() => {
            Err(format!("scontrol: error: Topology information contains no switch or node named {name}"))
        }
        _ => Ok(text),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The expected lines are those of Slurm 24.11.
    #[test]
    fn switches_are_shown_as_slurm_shows_them() {
        let names = |list| hostlist::expand(list).unwrap();
        let switches = [
            Switch { name: "s0".into(), nodes: names("n[1,5]"), ..Switch::default() },
            Switch { name: "s1".into(), nodes: names("n[2,6]"), link_speed: Some(100), ..Switch::default() },
            Switch { name: "s2".into(), nodes: names("n[3,4,7]"), ..Switch::default() },
            Switch { name: "top".into(), switches: names("s[0-2]"), ..Switch::default() },
        ];
        let s0 = "SwitchName=s0 Level=0 LinkSpeed=1 Nodes=n[1,5]\n";
        let s1 = "SwitchName=s1 Level=0 LinkSpeed=100 Nodes=n[2,6]\n";
        let top = "SwitchName=top Level=1 LinkSpeed=1 Nodes=n[1-7] Switches=s[0-2]\n";
        let all = show(&switches, None).unwrap();
        assert!(all.starts_with(&[s0, s1].concat()) && all.ends_with(top) && all.lines().count() == 4, "{all}");
        assert_eq!(show(&switches, Some("s1")).as_deref(), Ok(s1));
        assert_eq!(show(&switches, Some("n5")), Ok([s0, top].concat()));
        assert!(show(&switches, Some("zz")).unwrap_err().ends_with("no switch or node named zz"));
        assert_eq!(show(&[], None), Ok(String::new()));
    }
}
