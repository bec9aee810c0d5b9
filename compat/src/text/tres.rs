//! Trackable resources: `cpu=2,mem=400M,node=2,billing=2,gres/gpu=2`.

use super::{count::parse_digits, memory};

/// The resources of a job, node or partition, collected for printing.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Tres {
    pub cpus: u64,
    pub memory_mib: u64,
    pub nodes: u64,
    /// The billing weight. Unlike the counts, it is printed even if it is 0.
    pub billing: Option<u64>,
    /// The count of each generic resource, without types, in the order of printing.
    pub gres: Vec<(String, u64)>,
}

impl Tres {
    /// Formats the resources as a comma-separated list. Counts of 0 are left out, as in Slurm, so it may be empty.
    pub fn show(&self) -> String {
        let mut parts = Vec::new();
        if self.cpus > 0 {
            parts.push(format!("cpu={}", self.cpus));
        }
        if self.memory_mib > 0 {
            parts.push(format!("mem={}", memory::listed(self.memory_mib)));
        }
        if self.nodes > 0 {
            parts.push(format!("node={}", self.nodes));
        }
        if let Some(billing) = self.billing {
            parts.push(format!("billing={billing}"));
        }
        for (name, count) in &self.gres {
            if *count > 0 {
                parts.push(format!("gres/{name}={count}"));
            }
        }
        parts.join(",")
    }

    /// Adds to the count of a generic resource.
    pub(crate) fn add_gres(&mut self, name: &str, count: u64) {
        match self.gres.iter_mut().find(|(existing, _)| existing == name) {
            Some((_, total)) => *total = total.saturating_add(count),
            None => self.gres.push((name.to_owned(), count)),
        }
    }
}

/// A `name=value` pair in a TRES list.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Item {
    /// The resource, such as `cpu` or `gres/gpu:a100`.
    pub name: String,
    /// The count, or mebibytes for memory.
    pub value: u64,
}

/// The item of a TRES list that is not valid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("Invalid Trackable RESource (TRES) specification")]
pub struct TresError(pub String);

/// Parses `name=value,...`. Memory may have a unit. After `gres/` and `license/` names, `:` may replace `=`.
pub fn parse(text: &str) -> Result<Vec<Item>, TresError> {
    let parts = text.split(',').filter(|part| !part.is_empty());
    parts.map(|part| parse_item(part).ok_or_else(|| TresError(part.to_owned()))).collect()
}

fn parse_item(part: &str) -> Option<Item> {
    let (name, value) = match part.split_once('=') {
        Some(pair) => pair,
        None if part.starts_with("gres/") || part.starts_with("license/") => part.rsplit_once(':')?,
        None => return None,
    };
    let value = match name {
        "mem" | "vmem" => memory::parse_mib(value).ok()?,
        _ if is_counted_resource(name) => parse_digits(value)?,
        _ => return None,
    };
    Some(Item { name: name.to_owned(), value })
}

fn is_counted_resource(name: &str) -> bool {
    match name.split_once('/') {
        Some((class, rest)) => matches!(class, "gres" | "license" | "fs" | "bb" | "ic") && !rest.is_empty(),
        None => matches!(name, "cpu" | "node" | "billing" | "energy" | "pages"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn totals_are_shown() {
        let mut t = Tres { cpus: 2, memory_mib: 400, nodes: 2, billing: Some(2), gres: Vec::new() };
        assert_eq!(t.show(), "cpu=2,mem=400M,node=2,billing=2");
        t.add_gres("gpu", 1);
        t.add_gres("gpu", 1);
        assert_eq!(t.show(), "cpu=2,mem=400M,node=2,billing=2,gres/gpu=2");
        assert_eq!(Tres::default().show(), "");
        let node = Tres { cpus: 8, memory_mib: 16_000, billing: Some(8), ..Tres::default() };
        assert_eq!(node.show(), "cpu=8,mem=16000M,billing=8");
    }

    #[test]
    fn lists_are_read() {
        for (text, want) in [
            ("cpu=2,mem=1G", Some(vec![("cpu", 2), ("mem", 1024)])),
            ("gres/gpu=1", Some(vec![("gres/gpu", 1)])),
            ("gres/gpu:1", Some(vec![("gres/gpu", 1)])),
            ("gres/gpu:a100=2", Some(vec![("gres/gpu:a100", 2)])),
            ("", Some(vec![])),
            ("foo=1", None),
            ("cpu", None),
            ("cpu=x", None),
            ("gres/=1", None),
        ] {
            let got = parse(text).ok().map(|l| l.into_iter().map(|i| (i.name, i.value)).collect::<Vec<_>>());
            let want = want.map(|l| l.into_iter().map(|(n, v)| (n.to_owned(), v)).collect::<Vec<_>>());
            assert_eq!(got, want, "{text}");
        }
    }
}
