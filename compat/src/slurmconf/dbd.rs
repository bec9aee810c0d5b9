//! Carries `PrivateData` of slurmdbd.conf, with which a site hides past jobs, accounts and usage.
//!
//! No other line of that file is used or reported, because it holds the database's password.

use super::{
    ImportNote, ImportOutcome,
    cluster::{convert_private_data, key_location},
    lines::Line,
    partitions::Value,
    setting::{self, Setting},
};

const KEY: &str = "private_data";
const NOT_READ: &str = "no slurmdbd.conf could be read beside slurm.conf; if it has PrivateData, add those words to \
                        private_data in [cluster], or that data will be public";

/// Adds what slurmdbd hides to `private_data` in `keys`. `dbd` is `None` if slurmdbd.conf was not read.
pub(super) fn add_private_data(
    conf: &[Line],
    dbd: Option<&[Line]>,
    keys: &mut Vec<(&'static str, Value)>,
    notes: &mut Vec<ImportNote>,
) {
    let storage = last_setting(conf, "AccountingStorageType");
    let Some(storage) = storage.filter(|storage| storage.says(&["accounting_storage/slurmdbd"])) else { return };
    let Some(dbd) = dbd else {
        notes.push(storage.note(ImportOutcome::NotCarried, NOT_READ));
        return;
    };
    let Some(private) = last_setting(dbd, "PrivateData") else { return };
    let mut differences = Vec::new();
    if let Some(Value::List(kinds)) = convert_private_data(&private, &mut differences) {
        notes.push(private.note(ImportOutcome::Carried, key_location(KEY)));
        let added = add_kinds(keys, kinds);
        if added.iter().any(|kind| kind == "jobs") {
            differences.push("jobs are then private in squeue too, not only in sacct");
        }
    }
    notes.extend(differences.into_iter().map(|text| private.note(ImportOutcome::NotCarried, text)));
}

/// Adds kinds of data to `private_data`, and returns those that it did not have.
fn add_kinds(keys: &mut Vec<(&'static str, Value)>, mut kinds: Vec<String>) -> Vec<String> {
    if let Some((_, Value::List(all))) = keys.iter_mut().find(|(key, _)| *key == KEY) {
        kinds.retain(|kind| !all.contains(kind));
        all.extend_from_slice(&kinds);
    } else {
        keys.push((KEY, Value::List(kinds.clone())));
    }
    kinds
}

fn last_setting<'a>(lines: &'a [Line], key: &str) -> Option<Setting<'a>> {
    lines.iter().flat_map(setting::of).filter(|setting| setting.is(key)).last()
}
