//! `sacctmgr delete`, also called `remove`.
//!
//! Unlike Slurm, this refuses a condition that it would not apply, such as `user=` in `delete account`. It also refuses
//! to delete the only account of a user who is an operator, has a default workload key or coordinates another account.

use std::collections::BTreeSet;

use gpun_core::{
    Shared,
    accounting::{AdminLevel, Association, Book, Change, User, change::AssociationKey},
};

use super::{
    AccountingContext, EarlyExit, Proposal,
    add::place_line,
    condition::{Condition, parse_qos_names, select_qos},
    name_lines, passes_filter,
    words::{Entity, Word, clauses, entity},
};

/// Returns the changes that `delete` with these words would make.
pub fn delete(context: &AccountingContext, words: &[String]) -> Result<Proposal, EarlyExit> {
    let Some(entity) = words.first().and_then(|word| entity(word)) else { return Err(no_entity()) };
    let clauses = clauses(words.get(1..).unwrap_or_default());
    let words: Vec<Word> = clauses.condition.into_iter().chain(clauses.set).collect();
    match entity {
        Entity::Account => delete_accounts(context, &words),
        Entity::User => delete_users(context, &words),
        Entity::Qos => delete_qos(context, &words),
        Entity::Coordinator => delete_coordinators(context, &words),
        Entity::Cluster => Err(EarlyExit::err(
            "sacctmgr: error: the controller keeps the accounting of its own cluster: it can't be deleted\n",
        )),
        Entity::Federation | Entity::Resource | Entity::Wckey => Err(nothing_deleted()),
        _ => Err(no_entity()),
    }
}

fn no_entity() -> EarlyExit {
    EarlyExit::err(
        "No valid entity in delete command\n\
         Input line must include \"Account\", \"Cluster\", \"Coordinator\",\n\
         \"Federation\", \"QOS\", \"Resource\", \"User\", or \"WCKey\"\n",
    )
}

fn nothing_deleted() -> EarlyExit {
    EarlyExit::out(" Nothing deleted\n")
}

fn no_conditions(kind: &str) -> EarlyExit {
    EarlyExit::err(format!(" No conditions given to remove {kind}, not executing.\n"))
}

/// Formats an association that prevents a deletion.
fn refused_line(cluster: &str, account: &str, user: &str) -> String {
    format!("  C = {cluster:<15.15} A = {account:<10.10} U = {user:<9.9}\n")
}

/// Refuses to remove the associations of users if any of them has unfinished jobs.
fn check_idle<'a>(
    context: &AccountingContext,
    removed: impl Iterator<Item = &'a Shared<Association>>,
) -> Result<(), EarlyExit> {
    let mut lines = String::new();
    for association in removed {
        if let Some(user) = &association.user
            && context.active.contains(&association.id)
        {
            lines.push_str(&refused_line(&context.cluster, &association.account, user));
        }
    }
    if lines.is_empty() {
        return Ok(());
    }
    Err(EarlyExit::err(format!(
        " Error with request: Job(s) active, cancel job(s) before remove\n{lines} Changes Discarded\n"
    )))
}

const DEFAULT_ACCOUNT_ERROR: &str = " Error with request: You can not remove the default account of a user\n";

/// Returns whether nothing but the name is left of a user once the accounts `removed` are deleted.
fn has_nothing_else(book: &Book, user: &User, removed: &[&str]) -> bool {
    let is_removed = |account: &String| removed.contains(&account.as_str());
    book.associations_of(&user.name).all(|association| is_removed(&association.account))
        && user.coordinates.iter().all(is_removed)
        && user.admin == AdminLevel::None
        && user.default_wckey.is_none()
}

/// Deletes the selected accounts with all their descendants, unless a user would have to choose another default
/// account.
fn delete_accounts(context: &AccountingContext, words: &[Word]) -> Result<Proposal, EarlyExit> {
    let condition = Condition::parse(context, Entity::Account, words)?;
    if !condition.restricts_accounts() {
        return Err(no_conditions("accounts"));
    }
    if condition.other_cluster {
        return Err(nothing_deleted());
    }
    let book = &context.book;
    let selected = condition.select_accounts(book);
    if selected.is_empty() {
        return Err(nothing_deleted());
    }
    let removed: Vec<&str> = selected.iter().flat_map(|name| book.below(name)).collect();
    let mut defaults = String::new();
    let mut changes = Vec::new();
    for user in book.users() {
        let Some(account) = user.default_account.as_deref().filter(|account| removed.contains(account)) else {
            continue;
        };
        if has_nothing_else(book, user, &removed) {
            // The user stays without a default account. No change clears one, so the record is made anew.
            changes.push(Change::RemoveUser { name: user.name.clone() });
            changes.push(Change::AddUser { name: user.name.clone(), uid: user.uid });
        } else {
            defaults.push_str(&refused_line(&context.cluster, account, &user.name));
        }
    }
    if !defaults.is_empty() {
        return Err(EarlyExit::err(format!(
            "{DEFAULT_ACCOUNT_ERROR}{defaults} Please either remove the accounts listed above from list and \
             resubmit,\n or change these users' default accounts to remove the account(s).\n Changes Discarded\n"
        )));
    }
    check_idle(context, removed.iter().flat_map(|name| book.associations_in(name)))?;
    for name in &selected {
        // Removing an account removes its descendants, so those need no change of their own.
        let has_selected_ancestor = selected.iter().any(|other| other != name && book.below(other).contains(name));
        if !has_selected_ancestor {
            changes.push(Change::RemoveAccount { name: (*name).to_owned() });
        }
    }
    let descendants: BTreeSet<&str> = removed.iter().copied().filter(|name| !selected.contains(name)).collect();
    let descendants: Vec<&str> = descendants.into_iter().collect();
    let text = format!(" Deleting accounts...\n{}{}", name_lines(&selected), name_lines(&descendants));
    Ok(Proposal { text, changes, trouble: " Error with request: " })
}

/// Returns whether `user` still has an association with `account` once those at `removed` are deleted. A user may have
/// one for each partition.
fn keeps_account(book: &Book, user: &str, account: &str, removed: &[AssociationKey]) -> bool {
    book.associations_of(user).filter(|association| association.account == account).any(|association| {
        !removed.iter().any(|place| {
            place.user.as_deref() == Some(user) && place.account == account && place.partition == association.partition
        })
    })
}

/// Deletes the selected users, or only some of their associations if the condition names accounts or partitions.
fn delete_users(context: &AccountingContext, words: &[Word]) -> Result<Proposal, EarlyExit> {
    let condition = Condition::parse(context, Entity::User, words)?;
    if !condition.restricts_users() {
        return Err(no_conditions("users"));
    }
    if condition.other_cluster {
        return Err(nothing_deleted());
    }
    let book = &context.book;
    let selected = condition.select_users(book);
    if condition.restricts_associations() {
        return delete_associations(context, condition.select_associations(book, &selected));
    }
    if selected.is_empty() {
        return Err(nothing_deleted());
    }
    check_idle(context, selected.iter().flat_map(|name| book.associations_of(name)))?;
    Ok(Proposal {
        text: format!(" Deleting users...\n{}", name_lines(&selected)),
        changes: selected.iter().map(|name| Change::RemoveUser { name: (*name).to_owned() }).collect(),
        trouble: " Error with request: ",
    })
}

/// Returns the users who have no association besides those at `places`.
fn users_left_without(book: &Book, places: &[AssociationKey]) -> Vec<String> {
    let mut users: Vec<String> = places.iter().filter_map(|place| place.user.clone()).collect();
    users.sort();
    users.dedup();
    users.retain(|user| !book.associations_of(user).any(|own| keeps_account(book, user, &own.account, places)));
    users
}

/// Deletes associations of users, and the users who are left with none. A user who stays must keep the default account.
fn delete_associations(context: &AccountingContext, places: Vec<AssociationKey>) -> Result<Proposal, EarlyExit> {
    if places.is_empty() {
        return Err(nothing_deleted());
    }
    let book = &context.book;
    let leaving = users_left_without(book, &places);
    let stays = |place: &&AssociationKey| !place.user.as_ref().is_some_and(|user| leaving.contains(user));
    let mut defaults = String::new();
    for place in places.iter().filter(stays) {
        let Some(user) = place.user.as_deref().and_then(|name| book.user(name)) else { continue };
        let is_default = user.default_account.as_ref() == Some(&place.account);
        if is_default && !keeps_account(book, &user.name, &place.account, &places) {
            defaults.push_str(&refused_line(&context.cluster, &place.account, &user.name));
        }
    }
    if !defaults.is_empty() {
        return Err(EarlyExit::err(format!(
            "{DEFAULT_ACCOUNT_ERROR}{defaults} You must change the default account of these users or remove the users \
             completely from the affected clusters to allow these changes.\n Changes Discarded\n"
        )));
    }
    check_idle(context, places.iter().filter_map(|place| book.at(place)))?;
    let lines: String = places.iter().map(|place| place_line(&context.cluster, place)).collect();
    let mut text = format!(" Deleting user associations...\n{lines}");
    if !leaving.is_empty() {
        text.push_str(&format!(" Deleting users (No Associations)...\n{}", name_lines(&leaving)));
    }
    let mut changes = Vec::new();
    for place in places.iter().filter(stays) {
        changes.push(Change::RemoveAssociation { place: place.clone() });
    }
    changes.extend(leaving.into_iter().map(|name| Change::RemoveUser { name }));
    Ok(Proposal { text, changes, trouble: " Error with request: " })
}

fn delete_qos(context: &AccountingContext, words: &[Word]) -> Result<Proposal, EarlyExit> {
    let names = parse_qos_names(words)?;
    if names.is_empty() {
        return Err(no_conditions("qos"));
    }
    let selected = select_qos(&context.book, &names);
    if selected.is_empty() {
        return Err(nothing_deleted());
    }
    Ok(Proposal {
        text: format!(" Deleting QOS(s)...\n{}", name_lines(&selected)),
        changes: selected.iter().map(|name| Change::RemoveQos { name: (*name).to_owned() }).collect(),
        trouble: " Error with request: ",
    })
}

fn delete_coordinators(context: &AccountingContext, words: &[Word]) -> Result<Proposal, EarlyExit> {
    let condition = Condition::parse(context, Entity::Coordinator, words)?;
    let names = condition.user_names();
    if names.is_empty() && condition.accounts.is_empty() {
        return Err(EarlyExit::err(" You need to specify a user or account to remove a coordinator\n"));
    }
    if condition.other_cluster {
        return Err(nothing_deleted());
    }
    let mut changes = Vec::new();
    for user in context.book.users().filter(|user| passes_filter(&names, &user.name)) {
        for account in user.coordinates.iter().filter(|account| passes_filter(&condition.accounts, account)) {
            changes.push(Change::RemoveCoordinator { account: account.clone(), user: user.name.clone() });
        }
    }
    if changes.is_empty() {
        return Err(nothing_deleted());
    }
    let users = if names.is_empty() { "  All users\n".to_owned() } else { name_lines(&names) };
    let accounts = if condition.accounts.is_empty() {
        " From all accounts\n".to_owned()
    } else {
        format!(" From Account(s)\n{}", name_lines(&condition.accounts))
    };
    Ok(Proposal {
        text: format!(" Removing Coordinators with user name\n{users}{accounts}"),
        changes,
        trouble: " Error with request: ",
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sacctmgr::add::add;

    fn words(line: &str) -> Vec<String> {
        line.split(' ').map(str::to_owned).collect()
    }

    fn commit(context: &mut AccountingContext, proposal: &Proposal) {
        for change in &proposal.changes {
            context.book.change(change).unwrap();
        }
    }

    #[test]
    fn only_a_user_with_another_account_keeps_the_default_one_from_being_deleted() {
        let mut context = AccountingContext { is_operator: true, ..AccountingContext::default() };
        for line in ["account lab,other", "user ann account=lab", "user bob account=other,lab defaultaccount=other"] {
            let proposal = add(&context, &words(line)).unwrap();
            commit(&mut context, &proposal);
        }
        assert!(delete(&context, &words("account other")).unwrap_err().err.contains("U = bob"));
        assert!(delete(&context, &words("user bob account=other")).unwrap_err().err.contains("U = bob"));
        let last = delete(&context, &words("user ann account=lab")).unwrap();
        assert_eq!(last.changes, [Change::RemoveUser { name: "ann".to_owned() }]);

        let proposal = delete(&context, &words("account lab")).unwrap();
        commit(&mut context, &proposal);
        assert!(context.book.account("lab").is_none());
        assert_eq!(context.book.user("ann").unwrap().default_account, None);
    }

    #[test]
    fn accounts_below_a_deleted_one_are_announced() {
        let mut context = AccountingContext { is_operator: true, ..AccountingContext::default() };
        for line in ["account lab", "account team parent=lab", "account pair parent=team"] {
            let proposal = add(&context, &words(line)).unwrap();
            commit(&mut context, &proposal);
        }
        let proposal = delete(&context, &words("account lab")).unwrap();
        assert_eq!(proposal.text, " Deleting accounts...\n  lab\n  pair\n  team\n");
    }

    #[test]
    fn a_qos_may_be_named_with_its_key() {
        let mut context = AccountingContext::default();
        let proposal = add(&context, &words("qos low,high")).unwrap();
        commit(&mut context, &proposal);
        let proposal = delete(&context, &words("qos where qos=low")).unwrap();
        assert_eq!(proposal.changes, [Change::RemoveQos { name: "low".to_owned() }]);
    }
}
