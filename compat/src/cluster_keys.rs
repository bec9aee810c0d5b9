//! The keys of `gpunion.toml` that hold for the whole cluster, and how the files of two machines differ in them.
//!
//! Each controller's machine has its own file. Its *base* is what it said when it last agreed with the cluster. A file
//! may replace the cluster's keys only if it has every change that was made since its base.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    str::FromStr,
};

use toml::{Table, Value};

/// Tables that concern only the machine on which they are written.
const MACHINE_TABLES: [&str; 5] = ["controller", "node", "login", "mail", "depot"];

/// A `gpunion.toml` without its comments and the tables of its machine. It prints as TOML.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct ClusterKeys(Table);

impl FromStr for ClusterKeys {
    type Err = toml::de::Error;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let mut table: Table = text.parse()?;
        table.retain(|name, _| !MACHINE_TABLES.contains(&name));
        Ok(Self(table))
    }
}

impl fmt::Display for ClusterKeys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// A key whose value in a file is not the cluster's. It prints as one line.
#[derive(Debug, Clone, PartialEq)]
pub struct Difference {
    key: String,
    in_cluster: Option<Value>,
    in_file: Option<Value>,
}

impl fmt::Display for Difference {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {} in the cluster, {} in the file", self.key, show(&self.in_cluster), show(&self.in_file))
    }
}

fn show(value: &Option<Value>) -> String {
    value.as_ref().map_or_else(|| "not set".to_owned(), Value::to_string)
}

impl ClusterKeys {
    /// Returns every key whose value differs between this file and the cluster.
    pub fn differences(&self, cluster: &Self) -> Vec<Difference> {
        self.undone(cluster, None)
    }

    /// Returns the changes that the cluster has had since `base`, and that this file would undo. Without a base, every
    /// difference counts as one.
    pub fn undone(&self, cluster: &Self, base: Option<&Self>) -> Vec<Difference> {
        // A partition that was added or removed does not change the order of the others.
        let mut common: BTreeSet<&str> = self.partition_names().collect();
        for other in [cluster].into_iter().chain(base) {
            common = other.partition_names().filter(|name| common.contains(name)).collect();
        }
        let in_file = self.flatten(&common);
        let in_cluster = cluster.flatten(&common);
        let in_base = base.map(|base| base.flatten(&common));
        let keys: BTreeSet<&String> = in_file.keys().chain(in_cluster.keys()).collect();
        let mut undone = Vec::new();
        for key in keys {
            let value = in_cluster.get(key);
            let has_changed = in_base.as_ref().is_none_or(|in_base| in_base.get(key) != value);
            if has_changed && in_file.get(key) != value {
                undone.push(Difference {
                    key: key.clone(),
                    in_cluster: value.cloned(),
                    in_file: in_file.get(key).cloned(),
                });
            }
        }
        undone
    }

    fn partition_names(&self) -> impl Iterator<Item = &str> {
        self.0.get("partition").and_then(Value::as_array).into_iter().flatten().map(name_of)
    }

    /// Returns each value under the name that messages show, and the order of the partitions in `ordered`.
    fn flatten(&self, ordered: &BTreeSet<&str>) -> BTreeMap<String, Value> {
        let mut values = BTreeMap::new();
        for (title, value) in &self.0 {
            match value {
                Value::Array(tables) => {
                    for table in tables {
                        insert_table(&mut values, &format!("[[{title}]] {}", name_of(table)), table);
                    }
                }
                table => insert_table(&mut values, &format!("[{title}]"), table),
            }
        }
        let order: Vec<&str> = self.partition_names().filter(|name| ordered.contains(name)).collect();
        values.insert("the order of partitions".to_owned(), order.into());
        values
    }
}

fn name_of(table: &Value) -> &str {
    table.get("name").and_then(Value::as_str).unwrap_or_default()
}

fn insert_table(values: &mut BTreeMap<String, Value>, title: &str, table: &Value) {
    match table.as_table() {
        Some(keys) if !keys.is_empty() => {
            for (key, value) in keys {
                values.insert(format!("{title} {key}"), value.clone());
            }
        }
        // An empty table may have an effect too.
        _ => {
            values.insert(title.to_owned(), table.clone());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn keys(text: &str) -> ClusterKeys {
        text.parse().unwrap()
    }

    #[test]
    fn a_file_undoes_the_changes_since_its_base_that_it_lacks() {
        let rows: [(&str, &str, &str, &[&str]); 10] = [
            ("cluster.a = 1", "cluster.a = 1", "cluster.a = 2", &[]),
            ("", "cluster.a = 7", "cluster.b = 1", &["[cluster] a: 7 in the cluster, not set in the file"]),
            ("", "cluster.a = 7", "cluster = { a = 7, b = 1 }", &[]),
            ("cluster.a = [1]", "", "cluster.a = [1, 2]", &["[cluster] a: not set in the cluster, [1, 2] in the file"]),
            ("", "[preempt]", "", &["[preempt]: {} in the cluster, not set in the file"]),
            ("", "mail.smtp = 'x'\ndepot.dir = 'y'\ncontroller.a = 1\n[[node]]", "", &[]),
            (
                "partition = [{ name = 'a' }]",
                "partition = [{ name = 'a', max_time = 5 }]",
                "partition = [{ name = 'b' }, { name = 'a' }]",
                &["[[partition]] a max_time: 5 in the cluster, not set in the file"],
            ),
            (
                "partition = [{ name = 'a' }]",
                "partition = [{ name = 'a' }, { name = 'b' }]",
                "partition = [{ name = 'a' }, { name = 'c' }]",
                &["[[partition]] b name: \"b\" in the cluster, not set in the file"],
            ),
            (
                "partition = [{ name = 'a' }]",
                "partition = [{ name = 'a' }, { name = 'b' }]",
                "partition = [{ name = 'a' }, { name = 'b' }, { name = 'c' }]",
                &[],
            ),
            (
                "partition = [{ name = 'a' }, { name = 'b' }]",
                "partition = [{ name = 'b' }, { name = 'a' }]",
                "partition = [{ name = 'a' }, { name = 'b' }]",
                &[r#"the order of partitions: ["b", "a"] in the cluster, ["a", "b"] in the file"#],
            ),
        ];
        for (base, cluster, file, expected) in rows {
            let undone = keys(file).undone(&keys(cluster), Some(&keys(base)));
            let lines: Vec<String> = undone.iter().map(Difference::to_string).collect();
            assert_eq!(lines, expected, "{base} | {cluster} | {file}");
            assert_eq!(keys(&keys(file).to_string()), keys(file));
        }
        assert_eq!(keys("cluster.a = 1").differences(&keys("cluster.b = 1")).len(), 2);
    }
}
