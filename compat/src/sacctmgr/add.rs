//! `sacctmgr add`, also called `create`.

use gpun_core::accounting::{AdminLevel, AssociationChange, Change, QosChange, ROOT, change::AssociationKey};

use super::{
    AccountingContext, EarlyExit, Proposal, account_place, association_change, association_line, name_lines, settings,
    show::{admin_level, admin_name},
    words::{Entity, Word, clauses, entity},
};

/// Returns the changes that `add` with these words would make.
pub fn add(context: &AccountingContext, words: &[String]) -> Result<Proposal, EarlyExit> {
    let Some(entity) = words.first().and_then(|word| entity(word)) else { return Err(no_entity()) };
    let words = clauses(words.get(1..).unwrap_or_default());
    // `add` selects no records, so the keywords `where` and `set` make no difference.
    let words: Vec<Word> = words.condition.into_iter().chain(words.set).collect();
    match entity {
        Entity::Account => add_accounts(context, &words),
        Entity::User => add_users(context, &words),
        Entity::Qos => add_qos(context, &words),
        Entity::Coordinator => add_coordinators(context, &words),
        Entity::Cluster => add_cluster(context, &words),
        Entity::Federation | Entity::Resource | Entity::Wckey => Err(EarlyExit::err(
            "sacctmgr: error: gpunion keeps accounts, users, associations and qualities of service only\n",
        )),
        _ => Err(no_entity()),
    }
}

fn no_entity() -> EarlyExit {
    EarlyExit::err(
        "No valid entity in add command\n\
         Input line must include \"Account\", \"Cluster\", \"Coordinator\",\n\
         \"Federation\", \"QOS\", \"Resource\", \"User\", or \"WCKey\"\n",
    )
}

pub(super) fn unknown_option(word: &Word) -> EarlyExit {
    EarlyExit::out(format!(" Unknown option: {}\n", word.text))
}

pub(super) fn parse_admin_level(word: &Word) -> Result<AdminLevel, EarlyExit> {
    admin_level(&word.value).ok_or_else(|| EarlyExit::out(format!(" Bad admin level: {}\n", word.value)))
}

/// Refuses a `cluster=` that names another cluster.
fn check_cluster(context: &AccountingContext, word: &Word) -> Result<(), EarlyExit> {
    match word.names().into_iter().find(|name| *name != context.cluster.to_lowercase()) {
        Some(other) => Err(EarlyExit::err(format!(
            " The cluster '{other}' doesn't exist. Please add cluster before adding to it.\n"
        ))),
        None => Ok(()),
    }
}

/// Refuses a parent account that does not exist.
pub(super) fn check_parent(context: &AccountingContext, parent: Option<&str>) -> Result<(), EarlyExit> {
    match parent {
        Some(parent) if context.book.account(parent).is_none() => {
            Err(EarlyExit::err(format!(" error: No parent account '{parent}' on cluster '{}'\n", context.cluster)))
        }
        _ => Ok(()),
    }
}

/// Sets up accounting for this cluster. Limits given for the cluster are stored on the root account.
fn add_cluster(context: &AccountingContext, words: &[Word]) -> Result<Proposal, EarlyExit> {
    let mut names = Vec::new();
    let mut change = AssociationChange::default();
    for word in words {
        if word.gives_names() {
            names.extend(word.names());
        } else {
            settings::parse_association_setting(&context.book, word, &mut change).or_stop(|| unknown_option(word))?;
        }
    }
    if names.is_empty() {
        return Err(EarlyExit::err(" Need name of cluster to add.\n"));
    }
    if let Some(other) = names.iter().find(|name| **name != context.cluster.to_lowercase()) {
        return Err(EarlyExit::err(format!(
            "sacctmgr: error: this is the accounting of cluster {}; {other} keeps its own\n",
            context.cluster
        )));
    }
    if context.book.is_founded() {
        return Err(EarlyExit::out(format!(" This cluster {} already exists.  Not adding.\n", context.cluster)));
    }
    let mut changes = vec![Change::Found];
    changes.extend(association_change(account_place(ROOT), &change));
    let mut text = format!(" Adding Cluster(s)\n  Name           = {}\n", context.cluster);
    let lines = settings::rule_lines(&change);
    if !lines.is_empty() {
        text.push_str(&format!(" Setting\n  Default Limits:\n{lines}"));
    }
    Ok(Proposal { text, changes, trouble: " Problem adding clusters: " })
}

/// The parsed arguments of `add account`.
#[derive(Default)]
struct NewAccounts {
    names: Vec<String>,
    parent: Option<String>,
    description: Option<String>,
    organization: Option<String>,
    rules: AssociationChange,
    /// Whether any word specifies more than names and the cluster. Slurm then prints a second `Settings` heading.
    has_settings: bool,
}

impl NewAccounts {
    fn parse(context: &AccountingContext, words: &[Word]) -> Result<Self, EarlyExit> {
        let mut new = Self::default();
        for word in words {
            if word.gives_names() || word.is("accounts", 2) {
                new.names.extend(word.names());
                continue;
            }
            if word.is("clusters", 1) {
                check_cluster(context, word)?;
                continue;
            }
            new.has_settings = true;
            if word.is("parents", 1) && !word.is("partition", 4) {
                new.parent = word.first_name();
            } else if word.is("description", 3) {
                new.description = Some(word.value.clone());
            } else if word.is("organization", 1) {
                new.organization = Some(word.value.clone());
            } else {
                settings::parse_association_setting(&context.book, word, &mut new.rules)
                    .or_stop(|| unknown_option(word))?;
            }
        }
        Ok(new)
    }

    /// Returns the text that announces the accounts `added`.
    fn describe(&self, cluster: &str, added: &[&String]) -> String {
        let associations: String = added.iter().map(|name| association_line(cluster, name, None)).collect();
        let mut text = format!(
            " Adding Account(s)\n{} Settings\n  Description     = {}\n  Organization    = {}\n \
             Associations =\n{associations}",
            name_lines(added),
            self.description.as_deref().unwrap_or("Account Name"),
            self.organization.as_deref().unwrap_or("Parent/Account Name"),
        );
        if self.has_settings {
            text.push_str(&format!(" Settings\n{}", settings::rule_lines(&self.rules)));
            if let Some(parent) = &self.parent {
                text.push_str(&format!("  {:<14}= {parent}\n", "Parent"));
            }
        }
        text
    }
}

fn add_accounts(context: &AccountingContext, words: &[Word]) -> Result<Proposal, EarlyExit> {
    let new = NewAccounts::parse(context, words)?;
    if new.names.is_empty() {
        return Err(EarlyExit::err(" Need name of account to add.\n"));
    }
    // This only produces Slurm's message. The controller checks the caller's rights for each change.
    if !context.is_operator && !context.is_coordinator() {
        return Err(EarlyExit::err(" error: Only admins/operators/coordinators can add accounts\n"));
    }
    check_parent(context, new.parent.as_deref())?;
    let added: Vec<&String> = new.names.iter().filter(|name| context.book.account(name).is_none()).collect();
    if added.is_empty() {
        let mut text = String::new();
        for name in &new.names {
            text.push_str(&format!(" Already existing account {name} on cluster {}\n", context.cluster));
        }
        return Err(EarlyExit::out(text));
    }
    let text = new.describe(&context.cluster, &added);
    let mut changes = Vec::new();
    for name in added {
        changes.push(Change::AddAccount {
            name: name.clone(),
            description: new.description.as_ref().unwrap_or(name).clone(),
            organization: new.organization.as_ref().or(new.parent.as_ref()).unwrap_or(name).clone(),
            parent: new.parent.clone(),
        });
        changes.extend(association_change(account_place(name), &new.rules));
    }
    Ok(Proposal { text, changes, trouble: " Problem adding accounts: " })
}

const NO_USER_ADDED: &str = "Nothing added.\n\
    Make sure the accounts requested here have been added to the system/cluster. (sacctmgr add account...)\n";

/// The parsed arguments of `add user`.
#[derive(Default)]
struct NewUsers {
    names: Vec<String>,
    /// The accounts to associate the users with, including the default account.
    accounts: Vec<String>,
    /// Each partition gets an association of its own. Without any, the association covers all partitions.
    partitions: Vec<String>,
    default_account: Option<String>,
    default_wckey: Option<String>,
    has_wckey: bool,
    admin: Option<AdminLevel>,
    rules: AssociationChange,
}

impl NewUsers {
    fn parse(context: &AccountingContext, words: &[Word]) -> Result<Self, EarlyExit> {
        let mut new = Self::default();
        for word in words {
            if word.gives_names() || word.is("users", 1) {
                new.names.extend(word.names());
            } else if word.is("accounts", 2) {
                new.accounts.extend(word.names());
            } else if word.is("adminlevel", 2) {
                new.admin = Some(parse_admin_level(word)?);
            } else if word.is("clusters", 1) {
                check_cluster(context, word)?;
            } else if word.is("defaultaccount", 8) {
                new.default_account = word.first_name();
            } else if word.is("defaultwckey", 8) {
                new.default_wckey = word.first_name();
                new.has_wckey = true;
            } else if word.is("partitions", 4) {
                new.partitions.extend(word.value.split(',').map(str::to_owned));
            } else if word.is("wckeys", 1) {
                new.has_wckey = true;
            } else {
                settings::parse_association_setting(&context.book, word, &mut new.rules)
                    .or_stop(|| unknown_option(word))?;
            }
        }
        if let Some(account) = &new.default_account
            && !new.accounts.contains(account)
        {
            new.accounts.push(account.clone());
        }
        Ok(new)
    }

    /// Returns the associations that `user` still lacks: one for each of `accounts` and each requested partition.
    fn missing_places(&self, context: &AccountingContext, user: &str, accounts: &[&String]) -> Vec<AssociationKey> {
        let mut places = Vec::new();
        for account in accounts {
            let place = AssociationKey { user: Some(user.to_owned()), ..account_place(account) };
            for partition in &self.partitions {
                places.push(AssociationKey { partition: Some(partition.clone()), ..place.clone() });
            }
            if self.partitions.is_empty() {
                places.push(place);
            }
        }
        places.retain(|place| context.book.at(place).is_none());
        places
    }

    /// Returns the change to the record of `user`, if the command makes one. The default account is set only if it is
    /// among `known_accounts`.
    fn user_change(&self, user: &str, known_accounts: &[&String]) -> Option<Change> {
        if self.default_account.is_none() && self.admin.is_none() && self.default_wckey.is_none() {
            return None;
        }
        Some(Change::ChangeUser {
            name: user.to_owned(),
            uid: None,
            default_account: self.default_account.clone().filter(|account| known_accounts.contains(&account)),
            admin: self.admin,
            default_wckey: self.default_wckey.clone(),
        })
    }

    /// Returns the text that announces the users `added` and their associations.
    fn describe(&self, added: &[&String], association_lines: &str) -> String {
        let mut text = String::new();
        if !added.is_empty() {
            text.push_str(&format!(" Adding User(s)\n{} Settings\n", name_lines(added)));
            if let Some(account) = &self.default_account {
                text.push_str(&format!("  Default Account = {account}\n"));
            }
            if let Some(key) = &self.default_wckey {
                text.push_str(&format!("  Default WCKey   = {key}\n"));
            }
            if let Some(level) = self.admin {
                text.push_str(&format!("  Admin Level     = {}\n", admin_name(level)));
            }
        }
        text.push_str(&format!(" Associations =\n{association_lines}"));
        let rule_lines = settings::rule_lines(&self.rules);
        if !rule_lines.is_empty() {
            text.push_str(&format!(" Non Default Settings\n{rule_lines}"));
        }
        text
    }
}

/// Adds users and their associations. A user is only created together with at least one association.
fn add_users(context: &AccountingContext, words: &[Word]) -> Result<Proposal, EarlyExit> {
    let new = NewUsers::parse(context, words)?;
    if new.names.is_empty() {
        return Err(EarlyExit::err(" Need name of user to add.\n"));
    }
    if new.accounts.is_empty() && !new.has_wckey {
        return Err(EarlyExit::err(" Need name of account or wckey to add.\n"));
    }
    if !context.is_operator && !context.is_coordinator() {
        return Err(EarlyExit::err(" error: Only admins/operators/coordinators can add users\n"));
    }
    let (known_accounts, unknown_accounts): (Vec<&String>, Vec<&String>) =
        new.accounts.iter().partition(|name| context.book.account(name).is_some());
    let mut text = String::new();
    for name in &unknown_accounts {
        text.push_str(&format!("No account {name} on cluster {}, skipping.\n", context.cluster));
    }

    let mut changes = Vec::new();
    let mut added_users = Vec::new();
    let mut association_lines = String::new();
    for name in &new.names {
        let places = new.missing_places(context, name, &known_accounts);
        if context.book.user(name).is_none() {
            if places.is_empty() {
                continue;
            }
            added_users.push(name);
            // The controller looks up the uid.
            changes.push(Change::AddUser { name: name.clone(), uid: None });
        }
        for place in places {
            association_lines.push_str(&place_line(&context.cluster, &place));
            changes.push(Change::AddAssociation { place: place.clone() });
            changes.extend(association_change(place, &new.rules));
        }
        changes.extend(new.user_change(name, &known_accounts));
    }

    if association_lines.is_empty() {
        if unknown_accounts.is_empty() {
            text.push_str("Request didn't affect anything\n");
        }
        return Err(EarlyExit::out(format!("{text}{NO_USER_ADDED}")));
    }
    text.push_str(&new.describe(&added_users, &association_lines));
    Ok(Proposal { text, changes, trouble: " Problem adding users: " })
}

/// Formats an association, with its partition if it has one, as a line in the description of a change.
pub(crate) fn place_line(cluster: &str, place: &AssociationKey) -> String {
    let mut line = association_line(cluster, &place.account, place.user.as_deref());
    if let Some(partition) = &place.partition {
        // The partition goes before the final newline.
        line.pop();
        line.push_str(&format!(" P = {partition:<9.9}\n"));
    }
    line
}

fn add_qos(context: &AccountingContext, words: &[Word]) -> Result<Proposal, EarlyExit> {
    let mut names = Vec::new();
    let mut change = QosChange::default();
    // The first quality of service that is added also creates `normal`, so its settings may name that one already.
    let mut founded = context.book.clone();
    founded.change(&Change::Found).map_err(|refusal| EarlyExit::err(format!(" Problem adding QOS: {refusal}\n")))?;
    for word in words {
        if word.gives_names() {
            names.extend(word.names());
        } else {
            settings::parse_qos_setting(&founded, word, &mut change).or_stop(|| unknown_option(word))?;
        }
    }
    if names.is_empty() {
        return Err(EarlyExit::err(" Need name of qos to add.\n"));
    }
    let new: Vec<&String> = names.iter().filter(|name| context.book.qos_named(name).is_none()).collect();
    if new.is_empty() {
        return Err(EarlyExit::out(" Nothing new added.\n"));
    }
    let mut text = format!(" Adding QOS(s)\n{} Settings\n", name_lines(&new));
    if let Some(first) = new.first() {
        text.push_str(&format!("  Description    = {}\n", change.description.as_ref().unwrap_or(first)));
    }
    text.push_str(&settings::qos_lines(&change));
    let mut changes = Vec::new();
    for name in new {
        changes.push(Change::AddQos { name: name.clone() });
        if change != QosChange::default() {
            changes.push(Change::ChangeQos { name: name.clone(), change: Box::new(change.clone()) });
        }
    }
    Ok(Proposal { text, changes, trouble: " Problem adding QOS: " })
}

fn add_coordinators(context: &AccountingContext, words: &[Word]) -> Result<Proposal, EarlyExit> {
    let mut names = Vec::new();
    let mut accounts = Vec::new();
    for word in words {
        if word.is("accounts", 2) {
            accounts.extend(word.names());
        } else if word.gives_names() || word.is("users", 1) {
            names.extend(word.names());
        } else {
            return Err(unknown_option(word));
        }
    }
    if names.is_empty() || accounts.is_empty() {
        return Err(EarlyExit::err(" Both users and accounts must be specified to add coordinators\n"));
    }
    if let Some(account) = accounts.iter().find(|name| context.book.account(name).is_none()) {
        return Err(EarlyExit::err(format!(" You specified a bad account: {account}\n")));
    }
    if let Some(user) = names.iter().find(|name| context.book.user(name).is_none()) {
        return Err(EarlyExit::err(format!(" You specified a bad user: {user}\n")));
    }
    let text = format!(
        " Adding Coordinator User(s)\n{} To Account(s) and all sub-accounts\n{}",
        name_lines(&names),
        name_lines(&accounts)
    );
    let mut changes = Vec::new();
    for account in &accounts {
        for user in &names {
            changes.push(Change::AddCoordinator { account: account.clone(), user: user.clone() });
        }
    }
    Ok(Proposal { text, changes, trouble: " Problem adding coordinator: " })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn other_spellings_propose_the_same() {
        let mut context = AccountingContext { is_operator: true, ..AccountingContext::default() };
        let propose = |context: &AccountingContext, line: &str| {
            let words: Vec<String> = line.split(' ').map(str::to_owned).collect();
            add(context, &words).unwrap()
        };
        for line in ["account lab", "user ann account=lab"] {
            for change in &propose(&context, line).changes {
                context.book.change(change).unwrap();
            }
        }
        for (line, usual) in [
            ("user user=bob account=lab", "user bob account=lab"),
            ("coordinator users=ann account=lab", "coordinator name=ann account=lab"),
            ("qos half UsageFactor=.5", "qos half UsageFactor=0.5"),
        ] {
            assert_eq!(propose(&context, line), propose(&context, usual), "{line}");
        }
    }

    #[test]
    fn the_first_qos_may_preempt_normal() {
        let mut context = AccountingContext::default();
        assert!(add(&context, &["qos", "urgent", "preempt=nosuch"].map(str::to_owned)).is_err());

        let proposal = add(&context, &["qos", "urgent", "preempt=normal"].map(str::to_owned)).unwrap();
        for change in &proposal.changes {
            context.book.change(change).unwrap();
        }
        assert!(context.book.qos_named("urgent").is_some());
    }
}
