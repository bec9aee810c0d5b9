//! `sacctmgr modify`, also called `update`.

use std::collections::BTreeSet;

use gpun_core::accounting::{Association, AssociationChange, Book, Change, Limits, QosChange, ROOT};

use super::{
    AccountingContext, EarlyExit, Proposal, account_place,
    add::{check_parent, parse_admin_level, place_line, unknown_option},
    association_change, association_line,
    condition::{Condition, parse_qos_names, select_qos},
    name_lines, passes_filter, settings,
    show::qos_names,
    words::{Clauses, Entity, Word, clauses, entity},
};

/// Returns the error for a condition that selects no record.
fn nothing_affected() -> EarlyExit {
    EarlyExit::err(
        "sacctmgr: error: Request didn't affect anything\n Error with request: Data has not changed since time specified\n",
    )
}

fn nothing_modified() -> EarlyExit {
    EarlyExit::out(" Nothing modified\n")
}

/// Returns the changes that `modify` with these words would make.
pub fn modify(context: &AccountingContext, words: &[String]) -> Result<Proposal, EarlyExit> {
    let Some(entity) = words.first().and_then(|word| entity(word)) else { return Err(no_entity()) };
    let mut clauses = clauses(words.get(1..).unwrap_or_default());
    let has_usage = matches!(entity, Entity::Account | Entity::User | Entity::Qos);
    let usage_words: Vec<Word> = clauses.set.extract_if(.., |word| has_usage && word.is("rawusage", 7)).collect();
    if usage_words.is_empty() {
        return modify_records(context, entity, &clauses);
    }
    if usage_words.iter().any(|word| word.value.parse() != Ok(0.0)) {
        return Err(EarlyExit::err("sacctmgr: error: Raw usage can only be set to 0 (zero)\n"));
    }
    let mut proposal = if clauses.set.is_empty() {
        Proposal { trouble: " Error with request: ", ..Proposal::default() }
    } else {
        modify_records(context, entity, &clauses)?
    };
    proposal.changes.extend(usage_resets(context, entity, &clauses)?);
    if !clauses.condition.iter().any(|word| word.is("clusters", 2)) {
        proposal.text.push_str(&format!("No cluster specified, resetting on local cluster {}\n", context.cluster));
    }
    Ok(proposal)
}

/// Returns the changes that set the usage of the selected accounts, users or qualities of service to zero.
fn usage_resets(context: &AccountingContext, entity: Entity, clauses: &Clauses) -> Result<Vec<Change>, EarlyExit> {
    let book = &context.book;
    let mut changes = Vec::new();
    if entity == Entity::Qos {
        let names = parse_qos_names(&clauses.condition)?;
        let selected = select_qos(book, &names);
        changes.extend(selected.iter().map(|name| Change::ResetQosUsage { name: (*name).to_owned() }));
    } else {
        let condition = Condition::parse(context, entity, &clauses.condition)?;
        let places = if condition.other_cluster {
            Vec::new()
        } else if entity == Entity::User {
            condition.select_associations(book, &condition.select_users(book))
        } else {
            condition.select_accounts(book).into_iter().map(account_place).collect()
        };
        changes.extend(places.into_iter().map(|place| Change::ResetAssociationUsage { place }));
    }
    if changes.is_empty() { Err(nothing_affected()) } else { Ok(changes) }
}

fn modify_records(context: &AccountingContext, entity: Entity, clauses: &Clauses) -> Result<Proposal, EarlyExit> {
    match entity {
        Entity::Account => modify_accounts(context, clauses),
        Entity::User => modify_users(context, clauses),
        Entity::Qos => modify_qos(context, clauses),
        Entity::Cluster => modify_cluster(context, clauses),
        Entity::Job | Entity::Resource | Entity::Federation => Err(EarlyExit::err(
            "sacctmgr: error: gpunion keeps accounts, users, associations and qualities of service only\n",
        )),
        _ => Err(no_entity()),
    }
}

fn no_entity() -> EarlyExit {
    EarlyExit::err(
        "No valid entity in modify command\n\
         Input line must include \"Account\", \"Cluster\", \"Federation\", \"Job\",\n\
         \"QOS\", \"Resource\", or \"User\"\n",
    )
}

fn unknown_setting(word: &Word) -> EarlyExit {
    EarlyExit::out(format!(" Unknown option: {}\n Use keyword 'where' to modify condition\n", word.text))
}

fn nothing_to_set() -> EarlyExit {
    EarlyExit::err(" You didn't give me anything to set\n")
}

fn modify_accounts(context: &AccountingContext, clauses: &Clauses) -> Result<Proposal, EarlyExit> {
    let condition = Condition::parse(context, Entity::Account, &clauses.condition)?;
    let mut description = None;
    let mut organization = None;
    let mut parent = None;
    let mut rules = AssociationChange::default();
    for word in &clauses.set {
        if word.is("description", 3) {
            description = Some(word.value.clone());
        } else if word.is("organization", 1) {
            organization = Some(word.value.clone());
        } else if word.is("parents", 1) && !word.is("partition", 4) {
            parent = word.first_name();
        } else {
            settings::parse_association_setting(&context.book, word, &mut rules).or_stop(|| unknown_setting(word))?;
        }
    }
    let changes_record = description.is_some() || organization.is_some();
    let changes_association = parent.is_some() || rules != AssociationChange::default();
    if !changes_record && !changes_association {
        return Err(nothing_to_set());
    }
    let selected = condition.select_accounts(&context.book);
    if selected.is_empty() || condition.other_cluster {
        return Err(nothing_affected());
    }
    check_parent(context, parent.as_deref())?;

    let mut changes = Vec::new();
    for name in &selected {
        if changes_record || parent.is_some() {
            changes.push(Change::ChangeAccount {
                name: (*name).to_owned(),
                description: description.clone(),
                organization: organization.clone(),
                parent: parent.clone(),
            });
        }
        changes.extend(association_change(account_place(name), &rules));
    }
    let mut text = String::new();
    if changes_record {
        text.push_str(&format!(" Modified accounts...\n{}", name_lines(&selected)));
    }
    if changes_association {
        text.push_str(" Modified account associations...\n");
        text.push_str(&affected_association_lines(context, &changes, &selected));
    }
    Ok(Proposal { text, changes, trouble: " Error with request: " })
}

/// The settings that apply to an association, including those that it inherits.
#[derive(PartialEq)]
struct EffectiveSettings {
    limits: Limits,
    qos: Vec<String>,
    default_qos: Option<String>,
}

impl EffectiveSettings {
    fn of(book: &Book, association: &Association) -> Self {
        Self {
            limits: book.limits_of(association),
            qos: qos_names(book, &book.qos_of(association)),
            default_qos: book.default_qos_of(association).and_then(|id| book.qos(id)).map(|qos| qos.name.clone()),
        }
    }
}

/// Lists each of `accounts`, followed by the associations below it whose effective settings `changes` would alter.
fn affected_association_lines(context: &AccountingContext, changes: &[Change], accounts: &[&str]) -> String {
    let before = &context.book;
    let mut after = before.clone();
    for change in changes {
        // The controller will refuse this change too, and report why.
        if after.change(change).is_err() {
            break;
        }
    }
    let mut out = String::new();
    let mut listed = BTreeSet::new();
    for name in accounts {
        let parent = before.account(name).and_then(|account| account.parent.as_deref()).unwrap_or_default();
        let of_parent = if parent.is_empty() { String::new() } else { format!(" of {parent}") };
        out.push_str(&format!("  C = {:<10.10} A = {name}{of_parent}\n", context.cluster));
        for account in before.below(name) {
            for old in before.associations_in(account) {
                let is_own = old.user.is_none() && account == *name;
                let is_affected = after
                    .association(old.id)
                    .is_some_and(|new| EffectiveSettings::of(&after, new) != EffectiveSettings::of(before, old));
                if !is_own && is_affected && listed.insert(old.id) {
                    out.push_str(&association_line(&context.cluster, account, old.user.as_deref()));
                }
            }
        }
    }
    out
}

fn modify_users(context: &AccountingContext, clauses: &Clauses) -> Result<Proposal, EarlyExit> {
    let condition = Condition::parse(context, Entity::User, &clauses.condition)?;
    let mut admin = None;
    let mut default_account = None;
    let mut default_wckey = None;
    let mut rules = AssociationChange::default();
    for word in &clauses.set {
        if word.is("adminlevel", 2) {
            admin = Some(parse_admin_level(word)?);
        } else if word.is("defaultaccount", 8) {
            default_account = word.first_name();
        } else if word.is("defaultwckey", 8) {
            default_wckey = word.first_name();
        } else {
            settings::parse_association_setting(&context.book, word, &mut rules).or_stop(|| unknown_setting(word))?;
        }
    }
    let changes_record = admin.is_some() || default_account.is_some() || default_wckey.is_some();
    let changes_association = rules != AssociationChange::default();
    if !changes_record && !changes_association {
        return Err(nothing_to_set());
    }
    let book = &context.book;
    let selected = if condition.other_cluster { Vec::new() } else { condition.select_users(book) };
    let places = condition.select_associations(book, &selected);
    let mut changes = Vec::new();
    let mut text = String::new();
    if changes_record {
        let mut users = selected.clone();
        if condition.restricts_associations() {
            users.retain(|user| places.iter().any(|place| place.user.as_deref() == Some(*user)));
        }
        // Only an account that the user is associated with can become the default.
        if let Some(account) = &default_account {
            users.retain(|user| book.associations_of(user).any(|association| association.account == *account));
        }
        if users.is_empty() && !changes_association {
            return Err(nothing_modified());
        }
        text.push_str(&format!(" Modified users...\n{}", name_lines(&users)));
        changes.extend(users.iter().map(|name| Change::ChangeUser {
            name: (*name).to_owned(),
            uid: None,
            default_account: default_account.clone(),
            admin,
            default_wckey: default_wckey.clone(),
        }));
    }
    if changes_association {
        if places.is_empty() {
            return Err(nothing_affected());
        }
        text.push_str(" Modified user associations...\n");
        for place in places {
            text.push_str(&place_line(&context.cluster, &place));
            changes.push(Change::ChangeAssociation { place, change: Box::new(rules.clone()) });
        }
    }
    Ok(Proposal { text, changes, trouble: " Error with request: " })
}

fn modify_qos(context: &AccountingContext, clauses: &Clauses) -> Result<Proposal, EarlyExit> {
    let names = parse_qos_names(&clauses.condition)?;
    let mut change = QosChange::default();
    for word in &clauses.set {
        settings::parse_qos_setting(&context.book, word, &mut change).or_stop(|| unknown_setting(word))?;
    }
    if change == QosChange::default() {
        return Err(nothing_to_set());
    }
    let selected = select_qos(&context.book, &names);
    if selected.is_empty() {
        return Err(nothing_affected());
    }
    let changes = selected
        .iter()
        .map(|name| Change::ChangeQos { name: (*name).to_owned(), change: Box::new(change.clone()) })
        .collect();
    Ok(Proposal {
        text: format!(" Modified qos...\n{}", name_lines(&selected)),
        changes,
        trouble: " Error with request: ",
    })
}

/// Changes the cluster's settings, which are stored on the root account.
fn modify_cluster(context: &AccountingContext, clauses: &Clauses) -> Result<Proposal, EarlyExit> {
    let condition = Condition::parse(context, Entity::Cluster, &clauses.condition)?;
    let mut rules = AssociationChange::default();
    for word in &clauses.set {
        settings::parse_association_setting(&context.book, word, &mut rules).or_stop(|| unknown_option(word))?;
    }
    if rules == AssociationChange::default() {
        return Err(nothing_to_set());
    }
    if condition.other_cluster
        || !passes_filter(&condition.names, &context.cluster.to_lowercase())
        || !context.book.is_founded()
    {
        return Err(nothing_affected());
    }
    let place = account_place(ROOT);
    let text = format!(
        " Setting\n  Default Limits:\n{} Modified cluster...\n  {}\n",
        settings::rule_lines(&rules),
        context.cluster
    );
    let changes = vec![Change::ChangeAssociation { place, change: Box::new(rules) }];
    Ok(Proposal { text, changes, trouble: " Error with request: " })
}
