//! What DELETE takes away.

use std::collections::{BTreeMap, BTreeSet};

use gpun_core::{
    Refusal,
    accounting::{Association, Change, change::Place},
};
use serde_json::json;

use super::{
    draft::{Draft, at_most},
    problem,
    records::UserChange,
};
use crate::rest::{
    answer::{Answer, Problem},
    query::Query,
};

/// Filters of which one needs a value. `cluster` is none: it selects everything.
const FILTERS: [&str; 7] = ["account", "user", "id", "partition", "parent_account", "qos", "default_qos"];

/// An account, with those below it.
pub fn account(draft: &mut Draft<'_>, name: String) -> Result<Answer, Problem> {
    if draft.book.account(&name).is_none() {
        return Ok(Answer::unchanged());
    }
    let done = Answer::of(json!({"removed_accounts": draft.book.below(&name)}));
    draft.push(Change::RemoveAccount { name }).map(|()| done)
}

/// A user, with all associations.
pub fn user(draft: &mut Draft<'_>, name: String) -> Result<Answer, Problem> {
    if draft.book.user(&name).is_none() {
        return Ok(Answer::unchanged());
    }
    let done = Answer::of(json!({"removed_users": [name]}));
    draft.push(Change::RemoveUser { name }).map(|()| done)
}

/// A quality of service.
pub fn qos(draft: &mut Draft<'_>, name: String) -> Result<Answer, Problem> {
    if draft.book.qos_named(&name).is_none() {
        return Ok(Answer::of(json!({"removed_qos": []})).warned("slurmdb_qos_remove() found nothing"));
    }
    let done = Answer::of(json!({"removed_qos": [name]}));
    draft.push(Change::RemoveQos { name }).map(|()| done)
}

/// At most `most` associations. An account goes with its own, if nothing is left in it.
pub fn associations(
    draft: &mut Draft<'_>,
    query: &Query,
    meant: &[&Association],
    most: usize,
) -> Result<Answer, Problem> {
    if FILTERS.iter().flat_map(|name| query.list(name)).all(|value| value.trim_matches(['"', ' ']).is_empty()) {
        return Err(Problem::invalid(format!(
            "Removing associations needs one of these filters: {}",
            FILTERS.join(", ")
        )));
    }
    if meant.is_empty() {
        return Ok(Answer::unchanged());
    }
    at_most(meant.len(), most, "matching association(s)")?;
    let (mut users, mut accounts) = (BTreeMap::<_, Vec<_>>::new(), BTreeSet::new());
    for one in meant {
        match &one.user {
            Some(user) => users.entry(user).or_default().push(*one),
            None => drop(accounts.insert(&one.account)),
        }
    }
    users.into_iter().try_for_each(|(user, gone)| of_user(draft, user, &gone))?;
    let world = draft.world;
    for (_, one) in world.book.tree().iter().rev().filter(|(_, one)| one.user.is_none()) {
        let name = &one.account;
        if !accounts.contains(name) {
            continue;
        }
        if draft.book.associations_in(name).nth(1).is_some() || draft.book.children(name).next().is_some() {
            return Err(problem(&Refusal::RecordInUse {
                what: format!("account {name}, which has users or accounts"),
            }));
        }
        draft.push(Change::RemoveAccount { name: name.clone() })?;
    }
    let lines: Vec<String> = meant.iter().map(|one| line(&world.cluster, one)).collect();
    Ok(Answer::of(json!({"removed_associations": lines})))
}

/// The book never drops the association of a default account, so a user who loses all is removed and added again.
fn of_user(draft: &mut Draft<'_>, name: &str, gone: &[&Association]) -> Result<(), Problem> {
    let loses_all = draft.book.associations_of(name).nth(gone.len()).is_none();
    let Some(old) = draft.book.user(name).filter(|_| loses_all).cloned() else {
        return gone.iter().try_for_each(|one| {
            let place =
                Place { account: one.account.clone(), user: one.user.clone(), partition: one.partition.clone() };
            draft.push(Change::RemoveAssociation { place })
        });
    };
    draft.push(Change::RemoveUser { name: name.to_owned() })?;
    draft.user(name)?;
    UserChange { account: None, admin: Some(old.admin), wckey: old.default_wckey.clone() }.make(draft, name)?;
    let again = |account: &String| Change::AddCoordinator { account: account.clone(), user: name.to_owned() };
    old.coordinates.iter().map(again).try_for_each(|change| draft.push(change))
}

fn line(cluster: &str, one: &Association) -> String {
    let user = one.user.as_ref().map(|user| format!(" U = {user:<9}")).unwrap_or_default();
    let partition = one.partition.as_ref().map(|name| format!(" P = {name}")).unwrap_or_default();
    format!("C = {cluster:<10} A = {:<10}{user}{partition}", one.account)
}
