//! The `[[switch]]` tables of `gpunion.toml`.

use anyhow::Context;
use gpun_compat::text::hostlist;
use gpun_core::topology::{Switch, subtrees};
use serde::Deserialize;

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct SwitchTable {
    name: String,
    /// A host list.
    nodes: Option<String>,
    /// A host list.
    switches: Option<String>,
    link_speed: Option<u32>,
}

impl SwitchTable {
    fn expand(&self, key: &str, list: Option<&str>) -> anyhow::Result<Vec<String>> {
        let Some(list) = list else { return Ok(Vec::new()) };
        hostlist::expand(list).with_context(|| format!("{key} of switch `{}`", self.name))
    }
}

/// Returns the switches, which must form trees.
pub(super) fn switches(tables: &[SwitchTable]) -> anyhow::Result<Vec<Switch>> {
    let mut switches = Vec::new();
    for table in tables {
        switches.push(Switch {
            name: table.name.clone(),
            nodes: table.expand("nodes", table.nodes.as_deref())?,
            switches: table.expand("switches", table.switches.as_deref())?,
            link_speed: table.link_speed,
        });
    }
    subtrees(&switches).context("the [[switch]] tables are invalid")?;
    Ok(switches)
}

#[cfg(test)]
mod tests {
    use gpun_compat::slurmconf::{read, topology};

    use crate::config::Config;

    #[test]
    fn imported_switches_are_read_back() {
        let lines = |text: &str| read("f", text, &mut |_| Err(String::new())).unwrap();
        let file = lines("SwitchName=s0 Nodes=n[1-2],g1 LinkSpeed=9\nSwitchName=top Switches=s0");
        let switches = topology::convert(&lines("TopologyPlugin=topology/tree"), &file, &mut Vec::new());
        let read_back = Config::parse(&topology::to_toml(&switches)).unwrap().settings.switches;
        assert_eq!(read_back[0].nodes, ["g1", "n1", "n2"]);
        assert_eq!((read_back[0].link_speed, &read_back[1]), (Some(9), &switches[1]));
    }

    #[test]
    fn a_wrong_switch_is_named() {
        let rows = [
            ("name = \"a\"\nnodes = \"n[1-\"", "nodes of switch `a`"),
            ("name = \"a\"", "switch a must have either nodes or switches"),
            ("name = \"a\"\nswitches = \"b\"", "names the switch b, which is not described"),
        ];
        for (table, words) in rows {
            let error = format!("{:#}", Config::parse(&format!("[[switch]]\n{table}\n")).unwrap_err());
            assert!(error.contains(words), "{error}");
        }
    }
}
