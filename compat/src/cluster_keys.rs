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

/// A table in which some keys are the machine's own. Its other keys are the *service keys*, which earlier versions
/// left to each machine too.
const MIXED_TABLES: [&str; 4] = ["controller", "login", "mail", "depot"];

/// The first line of a text that has the service keys. In such a text, a service key that is absent is not set.
const SERVICES_MARK: &str = "# with service keys\n";

/// Returns whether a key names an address, a path, a program or a secret of one machine.
pub fn is_machine_key(table: &str, key: &str, value: &Value) -> bool {
    match table {
        "controller" => !matches!(key, "rest_url" | "rest_slurm_user" | "rest_token_max_s"),
        "login" => matches!(key, "socket" | "create"),
        "mail" => key == "program" || (key == "smtp" && value.as_str().is_none_or(|url| url.contains('@'))),
        "depot" => {
            let place = key.strip_suffix("_options_file").unwrap_or(key);
            matches!(key, "folder" | "logins") || matches!(place, "store" | "former_store" | "copy")
        }
        _ => false,
    }
}

/// Returns the table, the name and the value of each key of a file that is a service key or the machine's own.
pub fn mixed_keys(file: &Table) -> impl Iterator<Item = (&'static str, &str, &Value)> {
    MIXED_TABLES.into_iter().flat_map(|title| {
        let keys = file.get(title).and_then(Value::as_table).into_iter().flatten();
        keys.map(move |(key, value)| (title, key.as_str(), value))
    })
}

/// Sets a key in the table `title`, which is added if the file lacks it.
pub fn set_key(file: &mut Table, title: &str, key: &str, value: Value) {
    if let Value::Table(table) = file.entry(title).or_insert_with(|| Table::new().into()) {
        table.insert(key.to_owned(), value);
    }
}

/// A `gpunion.toml` without its comments and the keys of its machine. It prints as TOML, and parses from that.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct ClusterKeys {
    tables: Table,
    has_services: bool,
}

impl FromStr for ClusterKeys {
    type Err = toml::de::Error;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        Ok(Self::of_file(&text.parse()?, text.starts_with(SERVICES_MARK)))
    }
}

impl fmt::Display for ClusterKeys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{}", if self.has_services { SERVICES_MARK } else { "" }, self.tables)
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

impl Difference {
    /// Describes the difference as the change that the file makes to the cluster.
    pub fn as_change(&self) -> String {
        format!("{}: {} -> {}", self.key, show(&self.in_cluster), show(&self.in_file))
    }
}

fn show(value: &Option<Value>) -> String {
    value.as_ref().map_or_else(|| "not set".to_owned(), Value::to_string)
}

impl ClusterKeys {
    /// Returns the keys of a whole file, with or without its service keys.
    pub fn of_file(file: &Table, has_services: bool) -> Self {
        let mut tables = file.clone();
        tables.retain(|name, _| name != "node" && !MIXED_TABLES.contains(&name));
        for (title, key, value) in mixed_keys(file) {
            if has_services && !is_machine_key(title, key, value) {
                set_key(&mut tables, title, key, value.clone());
            }
        }
        Self { tables, has_services }
    }

    /// Returns false for a cluster of an earlier version, until its first `gpun reload`.
    pub fn has_services(&self) -> bool {
        self.has_services
    }

    /// Returns `file` with these keys in place of its own. The machine's keys stay.
    pub fn put_into(&self, file: &Table) -> Table {
        let mut whole = self.tables.clone();
        whole.extend(file.get("node").map(|nodes| ("node".to_owned(), nodes.clone())));
        let has_mail_server = whole.get("mail").is_some_and(|mail| mail.get("smtp").is_some());
        for (title, key, value) in mixed_keys(file) {
            // A file may name only one way to send mail.
            let is_replaced = title == "mail" && has_mail_server;
            if !self.has_services || (is_machine_key(title, key, value) && !is_replaced) {
                set_key(&mut whole, title, key, value.clone());
            }
        }
        whole
    }

    /// Reads the text of this file's base. Service keys that the base does not cover count as unchanged.
    pub fn parse_base(&self, text: &str) -> Option<Self> {
        let base: Self = text.parse().ok()?;
        Some(Self::of_file(&base.put_into(&self.tables), self.has_services))
    }

    /// Returns the cluster's keys with this file's edits since `base`. A key that both changed has the cluster's value.
    #[must_use]
    pub fn merged(&self, cluster: &Self, base: &Self) -> Self {
        Self { tables: merge(&self.tables, &cluster.tables, &base.tables), has_services: cluster.has_services }
    }

    /// Returns this file's edits since `base` that are not in `merged`, the result of [`Self::merged`].
    pub fn conflicts(&self, merged: &Self, base: &Self) -> Vec<Difference> {
        let edits = self.differences(base);
        let mut replaced = self.differences(merged);
        replaced.retain(|difference| edits.iter().any(|edit| edit.key == difference.key));
        replaced
    }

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
        self.tables.get("partition").and_then(Value::as_array).into_iter().flatten().map(name_of)
    }

    /// Returns each value under the name that messages show, and the order of the partitions in `ordered`.
    fn flatten(&self, ordered: &BTreeSet<&str>) -> BTreeMap<String, Value> {
        let mut values = BTreeMap::new();
        for (title, value) in &self.tables {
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

fn merge(file: &Table, cluster: &Table, base: &Table) -> Table {
    let mut merged = Table::new();
    for key in cluster.keys().chain(file.keys()) {
        let in_base = base.get(key);
        let value = match (file.get(key), cluster.get(key)) {
            (edited, current) if current == in_base => edited.cloned(),
            (Some(Value::Table(edited)), Some(Value::Table(current))) => {
                Some(merge(edited, current, in_base.and_then(Value::as_table).unwrap_or(&Table::new())).into())
            }
            (Some(Value::Array(edited)), Some(Value::Array(current))) if current.iter().any(Value::is_table) => {
                let in_base = in_base.and_then(Value::as_array).map(|tables| by_name(tables)).unwrap_or_default();
                let mut tables = merge(&by_name(edited), &by_name(current), &in_base);
                Some(Value::Array(
                    current.iter().chain(edited).filter_map(|table| tables.remove(name_of(table))).collect(),
                ))
            }
            (_, current) => current.cloned(),
        };
        merged.extend(value.map(|value| (key.clone(), value)));
    }
    merged
}

fn by_name(tables: &[Value]) -> Table {
    tables.iter().map(|table| (name_of(table).to_owned(), table.clone())).collect()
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
    fn programs_and_secrets_stay_with_their_machine() {
        let file = "mail = { smtp = 'smtp://u:pw@a', from = 'f' }\nlogin = { create = '/c', header = 'H' }\n[[node]]";
        let file = file.parse().unwrap();
        let shared = ClusterKeys::of_file(&file, true);
        assert_eq!(shared.tables, "mail.from = 'f'\nlogin.header = 'H'".parse().unwrap());
        assert_eq!(keys(&shared.to_string()), shared);
        assert_eq!(shared.put_into(&file), file);
        assert_eq!(keys("").put_into(&file), file);
        let other = ClusterKeys::of_file(&"mail.smtp = 'smtp://b'".parse().unwrap(), true);
        assert_eq!(other.put_into(&file), "mail.smtp = 'smtp://b'\nlogin.create = '/c'\n[[node]]".parse().unwrap());
    }

    #[test]
    fn a_merge_keeps_the_edits_that_undo_nothing() {
        let base = keys("cluster = { a = 1, b = 1, c = 1 }\npreset = [{ name = 'z' }]");
        let cluster = keys("cluster = { a = 2, b = 1 }\npreset = [{ name = 'z' }, { name = 'y' }]");
        let file = keys("cluster = { a = 3, b = 3, c = 1 }\npreset = [{ name = 'z', gpus = 1 }, { name = 'x' }]");
        let merged = "cluster = { a = 2, b = 3 }\npreset = [{ name = 'z', gpus = 1 }, { name = 'y' }, { name = 'x' }]";
        assert_eq!(file.merged(&cluster, &base), keys(merged));
        let conflicts: Vec<String> = file.conflicts(&keys(merged), &base).iter().map(Difference::to_string).collect();
        assert_eq!(conflicts, ["[cluster] a: 2 in the cluster, 3 in the file"]);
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
