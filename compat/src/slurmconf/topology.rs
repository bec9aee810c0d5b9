//! Converts `topology.conf` into `[[switch]]` tables.
//!
//! Source: topology.conf(5) of Slurm 24.11.

use std::fmt::Write as _;

use gpun_core::topology::{Switch, subtrees};

use super::{
    ImportNote, ImportOutcome,
    convert::toml_string,
    lines::Line,
    setting::{self, Setting},
};
use crate::text::hostlist;

/// The most nodes and switches that all lines together may name.
const NAMES_MAX: u64 = 1 << 20;

/// Returns whether slurm.conf selects the plugin that reads switches.
pub(crate) fn is_tree(conf: &[Line]) -> bool {
    let plugin = conf.iter().rev().find_map(|line| line.get("TopologyPlugin"));
    plugin.is_some_and(|plugin| plugin.eq_ignore_ascii_case("topology/tree"))
}

/// Returns the switches of `topology`, and adds a note for each of its settings. A network is carried over whole or not
/// at all, because jobs would not span the parts of a broken one.
pub fn convert(conf: &[Line], topology: &[Line], notes: &mut Vec<ImportNote>) -> Vec<Switch> {
    let mut switches = Vec::new();
    let mut own_notes = Vec::new();
    let mut budget = NAMES_MAX;
    let is_used = is_tree(conf);
    for line in topology {
        if is_used && line.is("SwitchName") {
            switches.push(convert_switch(line, &mut budget, &mut own_notes));
        } else {
            own_notes.extend(setting::of(line).map(|setting| unused_note(&setting)));
        }
    }
    if let Err(error) = subtrees(&switches) {
        switches.clear();
        for note in own_notes.iter_mut().filter(|note| note.fate == ImportOutcome::Carried) {
            note.fate = ImportOutcome::NotCarried;
            note.text = format!("no switch is carried over, because {error}");
        }
    }
    notes.append(&mut own_notes);
    switches
}

fn unused_note(setting: &Setting<'_>) -> ImportNote {
    if setting.line.is("SwitchName") {
        setting.note(ImportOutcome::NotNeeded, "slurm.conf does not have TopologyPlugin=topology/tree")
    } else if setting.line.is("BlockName") || setting.line.is("BlockSizes") {
        setting.note(ImportOutcome::NotCarried, "only topology/tree is supported")
    } else {
        setting.note(ImportOutcome::Wrong, "a line of topology.conf begins with SwitchName")
    }
}

fn convert_switch(line: &Line, budget: &mut u64, notes: &mut Vec<ImportNote>) -> Switch {
    let mut switch = Switch::default();
    for setting in setting::of(line) {
        if setting.is("SwitchName") {
            notes.push(setting.note(ImportOutcome::Carried, "switch.name"));
            setting.value.clone_into(&mut switch.name);
        } else if setting.is("Nodes") {
            switch.nodes = setting.carry("switch.nodes", setting.hosts(budget), notes).unwrap_or_default();
        } else if setting.is("Switches") {
            switch.switches = setting.carry("switch.switches", setting.hosts(budget), notes).unwrap_or_default();
        } else if setting.is("LinkSpeed") {
            switch.link_speed = setting.carry("switch.link_speed", setting.number(), notes);
        } else {
            notes.push(setting.note(ImportOutcome::Wrong, "a switch has no such parameter"));
        }
    }
    switch
}

/// Returns the `[[switch]]` tables, each after an empty line.
pub fn to_toml(switches: &[Switch]) -> String {
    let mut out = String::new();
    for switch in switches {
        let _ = writeln!(out, "\n[[switch]]\nname = {}", toml_string(&switch.name));
        for (key, names) in [("nodes", &switch.nodes), ("switches", &switch.switches)] {
            if !names.is_empty() {
                let _ = writeln!(out, "{key} = {}", toml_string(&hostlist::compress(names)));
            }
        }
        if let Some(speed) = switch.link_speed {
            let _ = writeln!(out, "link_speed = {speed}");
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use super::{
        ImportOutcome::{Carried, NotCarried, NotNeeded, Wrong},
        *,
    };
    use crate::slurmconf::read;

    #[test]
    fn a_tree_is_carried_over_whole_or_not_at_all() {
        const TREE: &str = "TopologyPlugin=topology/tree";
        let rows: [(&str, &str, &str, &[ImportOutcome]); 6] = [
            (
                TREE,
                "SwitchName=s0 Nodes=n[1-4] LinkSpeed=9\nswitchname=top Switches=s0",
                "\n[[switch]]\nname = \"s0\"\nnodes = \"n[1-4]\"\nlink_speed = 9\n\
                 \n[[switch]]\nname = \"top\"\nswitches = \"s0\"\n",
                &[Carried; 5],
            ),
            (
                TREE,
                "SwitchName=s0 Nodes=n1 Colour=red",
                "\n[[switch]]\nname = \"s0\"\nnodes = \"n1\"\n",
                &[Carried, Carried, Wrong],
            ),
            (TREE, "SwitchName=s0 Nodes=n1\nSwitchName=top Switches=s[0-1]", "", &[NotCarried; 4]),
            (TREE, "SwitchName=s0 Nodes=n[1-", "", &[NotCarried, Wrong]),
            ("TopologyPlugin=topology/block", "BlockName=b Nodes=n1", "", &[NotCarried; 2]),
            ("ClusterName=c", "SwitchName=s0 Nodes=n1", "", &[NotNeeded; 2]),
        ];
        let lines = |text: &str| read("f", text, &mut |_| Err(String::new())).unwrap();
        for (conf, topology, expected, outcomes) in rows {
            let mut notes = Vec::new();
            assert_eq!(to_toml(&convert(&lines(conf), &lines(topology), &mut notes)), expected, "{topology}");
            assert_eq!(notes.iter().map(|note| note.fate).collect::<Vec<_>>(), outcomes, "{topology}");
        }
    }
}
