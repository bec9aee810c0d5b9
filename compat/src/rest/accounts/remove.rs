//! The changes and answers of DELETE.

use std::collections::{BTreeMap, BTreeSet};

use gpun_core::{
    Refusal,
    accounting::{Association, Change, User, change::AssociationKey},
};
use serde_json::json;

use super::{
    draft::{Draft, check_at_most},
    problem,
    records::UserChange,
};
use crate::rest::{
    answer::{Answer, Problem},
    query::Query,
};

/// A request to remove associations must use one of these filters. `cluster` does not count, as it selects everything.
///
/// Without this check, a forgotten query would remove every association.
const FILTERS: [&str; 7] = ["account", "user", "id", "partition", "parent_account", "qos", "default_qos"];

/// Removes an account and the accounts below it.
pub(super) fn account(draft: &mut Draft<'_>, name: String) -> Result<Answer, Problem> {
    if draft.book.account(&name).is_none() {
        return Ok(Answer::unchanged());
    }
    let done = Answer::of(json!({"removed_accounts": draft.book.below(&name)}));
    draft.push(Change::RemoveAccount { name })?;
    Ok(done)
}

/// Removes a user and all their associations.
pub(super) fn user(draft: &mut Draft<'_>, name: String) -> Result<Answer, Problem> {
    if draft.book.user(&name).is_none() {
        return Ok(Answer::unchanged());
    }
    let done = Answer::of(json!({"removed_users": [name]}));
    draft.push(Change::RemoveUser { name })?;
    Ok(done)
}

/// Removes a quality of service.
pub(super) fn qos(draft: &mut Draft<'_>, name: String) -> Result<Answer, Problem> {
    if draft.book.qos_named(&name).is_none() {
        return Ok(Answer::of(json!({"removed_qos": []})).warned("slurmdb_qos_remove() found nothing"));
    }
    let done = Answer::of(json!({"removed_qos": [name]}));
    draft.push(Change::RemoveQos { name })?;
    Ok(done)
}

/// Removes the selected associations, of which there may be at most `max`.
///
/// Removing an account's own association removes the account, which must have no users or accounts left.
pub(super) fn associations(
    draft: &mut Draft<'_>,
    query: &Query,
    selected: &[&Association],
    max: usize,
) -> Result<Answer, Problem> {
    if FILTERS.iter().flat_map(|name| query.list(name)).all(|value| value.trim_matches(['"', ' ']).is_empty()) {
        return Err(Problem::invalid(format!(
            "Removing associations needs one of these filters: {}",
            FILTERS.join(", ")
        )));
    }
    if selected.is_empty() {
        return Ok(Answer::unchanged());
    }
    check_at_most(selected.len(), max, "matching association(s)")?;
    let mut by_user: BTreeMap<_, Vec<_>> = BTreeMap::new();
    let mut accounts = BTreeSet::new();
    for association in selected {
        if let Some(user) = &association.user {
            by_user.entry(user).or_default().push(*association);
        } else {
            accounts.insert(&association.account);
        }
    }
    for (user, removed) in by_user {
        remove_from_user(draft, user, &removed)?;
    }
    let world = draft.world;
    // Walking the tree backwards removes children before their parents.
    for (_, association) in world.book.tree().iter().rev().filter(|(_, association)| association.user.is_none()) {
        let name = &association.account;
        if !accounts.contains(name) {
            continue;
        }
        // One association always remains: the account's own.
        if draft.book.associations_in(name).nth(1).is_some() || draft.book.children(name).next().is_some() {
            return Err(problem(&Refusal::RecordInUse {
                what: format!("account {name}, which has users or accounts"),
            }));
        }
        draft.push(Change::RemoveAccount { name: name.clone() })?;
    }
    let lines: Vec<String> = selected.iter().map(|association| removed_line(&world.cluster, association)).collect();
    Ok(Answer::of(json!({"removed_associations": lines})))
}

/// Removes some or all associations of one user.
fn remove_from_user(draft: &mut Draft<'_>, name: &str, removed: &[&Association]) -> Result<(), Problem> {
    let loses_all = draft.book.associations_of(name).nth(removed.len()).is_none();
    if loses_all && let Some(old) = draft.book.user(name).cloned() {
        return recreate_without_associations(draft, name, &old);
    }
    for association in removed {
        let place = AssociationKey {
            account: association.account.clone(),
            user: association.user.clone(),
            partition: association.partition.clone(),
        };
        draft.push(Change::RemoveAssociation { place })?;
    }
    Ok(())
}

/// Removes a user and adds them again, because the book refuses to remove the association of a default account.
fn recreate_without_associations(draft: &mut Draft<'_>, name: &str, old: &User) -> Result<(), Problem> {
    draft.push(Change::RemoveUser { name: name.to_owned() })?;
    draft.ensure_user(name)?;
    UserChange { account: None, admin: Some(old.admin), wckey: old.default_wckey.clone() }.apply(draft, name)?;
    for account in &old.coordinates {
        draft.push(Change::AddCoordinator { account: account.clone(), user: name.to_owned() })?;
    }
    Ok(())
}

fn removed_line(cluster: &str, association: &Association) -> String {
    let user = association.user.as_ref().map(|user| format!(" U = {user:<9}")).unwrap_or_default();
    let partition = association.partition.as_ref().map(|name| format!(" P = {name}")).unwrap_or_default();
    format!("C = {cluster:<10} A = {:<10}{user}{partition}", association.account)
}
