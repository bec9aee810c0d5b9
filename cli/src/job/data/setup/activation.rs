//! Reads which variables an environment sets when it is activated.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::{Path, PathBuf},
};

use serde_json::Value;

use super::{
    shell::{self, Start, is_known},
    variables::suggests_secret,
};
use crate::job::data::python::read_start;

fn files_in(folder: &Path) -> BTreeSet<PathBuf> {
    fs::read_dir(folder).into_iter().flatten().flatten().map(|entry| entry.path()).collect()
}

/// Returns the variables of a conda environment's packages, and those of `conda env config vars`.
pub(super) fn declared_variables(prefix: &Path) -> BTreeMap<String, String> {
    let read = |path: &Path| serde_json::from_str::<Value>(&read_start(path)).unwrap_or_default();
    let mut objects: Vec<Value> =
        files_in(&prefix.join("etc/conda/env_vars.d")).iter().map(|path| read(path)).collect();
    objects.push(read(&prefix.join("conda-meta/state"))["env_vars"].clone());
    let pairs = objects.iter().filter_map(Value::as_object).flatten();
    let mut declared: BTreeMap<String, String> =
        pairs.filter_map(|(name, value)| Some((name.clone(), value.as_str()?.to_owned()))).collect();
    declared.retain(|name, value| name != "PATH" && value != "***unset***");
    declared
}

/// Returns the last value that a file of the shell gives each variable.
pub(super) fn assignments_in(file: &Path) -> BTreeMap<String, String> {
    let start = Start {
        folder: Path::new("/"),
        repository: None,
        args: &[],
        variables: &BTreeMap::new(),
        read_file: &|_| None,
    };
    shell::read(&read_start(file), &start).assigned
}

/// Returns the name of a token that the user has written into an environment's settings or activation scripts.
pub(super) fn find_secret(prefix: &Path) -> Option<String> {
    let scripts = files_in(&prefix.join("etc/conda/activate.d")).into_iter().chain([prefix.join("bin/activate")]);
    let assigned = scripts.flat_map(|script| assignments_in(&script));
    let may_be_token = |value: &str| is_known(value) && !value.starts_with('/') && value.len() > 5;
    let mut variables = declared_variables(prefix).into_iter().chain(assigned);
    variables.find(|(name, value)| suggests_secret(name) && may_be_token(value)).map(|(name, _)| name)
}
