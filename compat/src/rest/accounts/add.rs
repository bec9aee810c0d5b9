//! POST `accounts_association` and `users_association`, which apply one set of settings to combinations of lists.

use gpun_core::accounting::{AssociationChange, QosListChange, change::AssociationKey};
use serde_json::json;

use super::{
    ITEMS_MAX, association,
    draft::{Draft, check_at_most},
    read,
    records::{self, UserChange},
};
use crate::{
    rest::{
        answer::{Answer, Problem},
        fields::Fields,
    },
    sacctmgr::{add::place_line, settings::rule_lines},
};

/// The object `association_condition`, which both requests have.
struct Condition<'a> {
    /// The fields that have not been read yet.
    rest: Fields<'a>,
    rules: AssociationChange,
    parent: Option<String>,
}

impl<'a> Condition<'a> {
    fn read(draft: &Draft<'_>, body: &mut Fields<'a>) -> Result<Self, Problem> {
        const FIELD: &str = "association_condition";
        let mut rest = body.object(FIELD)?.ok_or_else(|| read::missing(FIELD, body.source(FIELD)))?;
        for cluster in read::names(&mut rest, "clusters")?.unwrap_or_default() {
            draft.check_cluster(&cluster)?;
        }
        let (rules, parent) = match rest.object("association")? {
            Some(mut fields) => (association::settings(&mut fields)?, read::name(&mut fields, "parent")?),
            None => Default::default(),
        };
        Ok(Self { rest, rules, parent })
    }

    /// Reads a list of names and adds `extra` to it. The result must not be empty.
    fn required(&mut self, field: &str, extra: Option<&String>) -> Result<Vec<String>, Problem> {
        let mut names = read::names(&mut self.rest, field)?.unwrap_or_default();
        names.extend(extra.filter(|extra| !names.contains(extra)).cloned());
        if names.is_empty() { Err(read::missing(field, self.rest.source(field))) } else { Ok(names) }
    }

    /// Checks the size of a request for `places` associations, each of which gets a copy of the settings.
    fn count(&self, draft: &mut Draft<'_>, places: usize) -> Result<(), Problem> {
        let qos = if let QosListChange::Exactly(names) = &self.rules.qos { names.len() } else { 0 };
        draft.count_records(places)?;
        check_at_most(places.saturating_mul(self.rules.limits.len() + qos), ITEMS_MAX, "settings in its associations")
    }

    /// Returns the answer, whose `field` holds the text that `sacctmgr` would print: `head`, `places` and the settings.
    fn answer(&self, draft: &Draft<'_>, field: &str, head: &str, places: &str) -> Answer {
        if draft.book == draft.world.book {
            return Answer::unchanged();
        }
        let lines = rule_lines(&self.rules);
        let title = if lines.is_empty() { "" } else { " Non Default Settings\n" };
        Answer::of(json!({field: format!("{head} Associations =\n{places}{title}{lines}")}))
    }
}

/// Adds accounts. An existing account is changed instead, since it has had its association since it was added.
pub(super) fn accounts(draft: &mut Draft<'_>, body: &mut Fields<'_>) -> Result<Answer, Problem> {
    let mut condition = Condition::read(draft, body)?;
    let names = condition.required("accounts", None)?;
    let (description, organization) = match body.object("account")? {
        Some(mut fields) => (fields.text("description")?, fields.text("organization")?),
        None => (None, None),
    };
    condition.count(draft, names.len())?;
    let mut added = String::new();
    let mut places = String::new();
    for account in names {
        draft.write_account(&account, description.clone(), organization.clone(), condition.parent.clone())?;
        added.push_str(&format!("  {account}\n"));
        let place = AssociationKey { account, ..AssociationKey::default() };
        places.push_str(&place_line(&draft.world.cluster, &place));
        draft.change_association(place, &condition.rules)?;
    }
    let head = format!(
        " Adding Account(s)\n{added} Settings\n  Description     = {}\n  Organization    = {}\n",
        description.as_deref().unwrap_or("Account Name"),
        organization.as_deref().unwrap_or("Parent/Account Name"),
    );
    Ok(condition.answer(draft, "added_accounts", &head, &places))
}

/// Adds users to accounts. Existing associations are left unchanged.
pub(super) fn users(draft: &mut Draft<'_>, body: &mut Fields<'_>) -> Result<Answer, Problem> {
    let mut condition = Condition::read(draft, body)?;
    let mut change = UserChange::default();
    if let Some(mut fields) = body.object("user")? {
        change.admin = records::admin(&mut fields, "adminlevel")?;
        change.account = read::name(&mut fields, "defaultaccount")?;
        change.wckey = read::name(&mut fields, "defaultwckey")?;
        read::skip_unsupported(&mut fields, &["defaultqos"]);
    }
    let users = condition.required("users", None)?;
    let accounts = condition.required("accounts", change.account.as_ref())?;
    let partitions = match read::exact_names(&mut condition.rest, "partitions")? {
        Some(names) if !names.is_empty() => names.into_iter().map(Some).collect(),
        _ => vec![None],
    };
    read::skip_unsupported(&mut condition.rest, &["wckeys"]);
    condition.count(draft, users.len().saturating_mul(accounts.len()).saturating_mul(partitions.len()))?;
    let mut added = String::new();
    let mut places = String::new();
    for user in &users {
        if draft.book.user(user).is_none() {
            added.push_str(&format!("  {user}\n"));
        }
        for account in &accounts {
            for partition in &partitions {
                let place =
                    AssociationKey { account: account.clone(), user: Some(user.clone()), partition: partition.clone() };
                if draft.book.at(&place).is_none() {
                    places.push_str(&place_line(&draft.world.cluster, &place));
                    draft.ensure_association(&place)?;
                    draft.change_association(place, &condition.rules)?;
                }
            }
        }
        change.apply(draft, user)?;
    }
    let head = if added.is_empty() { added } else { format!(" Adding User(s)\n{added} Settings\n") };
    Ok(condition.answer(draft, "added_users", &head, &places))
}
