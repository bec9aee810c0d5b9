//! `accounts_association` and `users_association`: the same settings for every combination of some lists.

use gpun_core::accounting::{QosListChange, RuleChange, change::Place};
use serde_json::json;

use super::{
    ITEMS_MAX, association,
    draft::{Draft, at_most},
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

/// What both requests have.
struct Condition<'a> {
    rest: Fields<'a>,
    rules: RuleChange,
    parent: Option<String>,
}

impl<'a> Condition<'a> {
    fn read(draft: &Draft<'_>, body: &mut Fields<'a>) -> Result<Self, Problem> {
        const FIELD: &str = "association_condition";
        let mut rest = body.object(FIELD)?.ok_or_else(|| read::missing(FIELD, body.source(FIELD)))?;
        read::names(&mut rest, "clusters")?.iter().flatten().try_for_each(|name| draft.check_cluster(name))?;
        let (rules, parent) = match rest.object("association")? {
            Some(mut one) => (association::settings(&mut one)?, read::name(&mut one, "parent")?),
            None => Default::default(),
        };
        Ok(Self { rest, rules, parent })
    }

    /// Names of which there has to be one; `other` counts among them.
    fn required(&mut self, field: &str, other: Option<&String>) -> Result<Vec<String>, Problem> {
        let mut names = read::names(&mut self.rest, field)?.unwrap_or_default();
        names.extend(other.filter(|other| !names.contains(other)).cloned());
        if names.is_empty() { Err(read::missing(field, self.rest.source(field))) } else { Ok(names) }
    }

    /// Counts the associations, each of which gets a copy of the settings.
    fn count(&self, draft: &mut Draft<'_>, places: usize) -> Result<(), Problem> {
        let qos = if let QosListChange::Exactly(names) = &self.rules.qos { names.len() } else { 0 };
        draft.count(places)?;
        at_most(places.saturating_mul(self.rules.limits.len() + qos), ITEMS_MAX, "settings in its associations")
    }

    /// The answer, with `head` and the lines of the associations as its text.
    fn answer(&self, draft: &Draft<'_>, field: &str, head: &str, places: &str) -> Answer {
        if draft.book == draft.world.book {
            return Answer::unchanged();
        }
        let lines = rule_lines(&self.rules);
        let title = if lines.is_empty() { "" } else { " Non Default Settings\n" };
        Answer::of(json!({field: format!("{head} Associations =\n{places}{title}{lines}")}))
    }
}

/// Adds accounts. One that is there is changed: it has had its association since it was added.
pub fn accounts(draft: &mut Draft<'_>, body: &mut Fields<'_>) -> Result<Answer, Problem> {
    let mut condition = Condition::read(draft, body)?;
    let names = condition.required("accounts", None)?;
    let (description, organization) = match body.object("account")? {
        Some(mut one) => (one.text("description")?, one.text("organization")?),
        None => (None, None),
    };
    condition.count(draft, names.len())?;
    let (mut added, mut places) = (String::new(), String::new());
    for account in names {
        draft.account(&account, description.clone(), organization.clone(), condition.parent.clone())?;
        added.push_str(&format!("  {account}\n"));
        let place = Place { account, ..Place::default() };
        places.push_str(&place_line(&draft.world.cluster, &place));
        draft.rules(place, &condition.rules)?;
    }
    let head = format!(
        " Adding Account(s)\n{added} Settings\n  Description     = {}\n  Organization    = {}\n",
        description.as_deref().unwrap_or("Account Name"),
        organization.as_deref().unwrap_or("Parent/Account Name"),
    );
    Ok(condition.answer(draft, "added_accounts", &head, &places))
}

/// Adds users to accounts. Associations that are there stay as they are.
pub fn users(draft: &mut Draft<'_>, body: &mut Fields<'_>) -> Result<Answer, Problem> {
    let mut condition = Condition::read(draft, body)?;
    let mut change = UserChange::default();
    if let Some(mut one) = body.object("user")? {
        change.admin = records::admin(&mut one, "adminlevel")?;
        change.account = read::name(&mut one, "defaultaccount")?;
        change.wckey = read::name(&mut one, "defaultwckey")?;
        read::lacking(&mut one, &["defaultqos"]);
    }
    let users = condition.required("users", None)?;
    let accounts = condition.required("accounts", change.account.as_ref())?;
    let partitions = read::exact_names(&mut condition.rest, "partitions")?.filter(|all| !all.is_empty());
    let partitions = partitions.map_or(vec![None], |all| all.into_iter().map(Some).collect());
    read::lacking(&mut condition.rest, &["wckeys"]);
    condition.count(draft, users.len().saturating_mul(accounts.len()).saturating_mul(partitions.len()))?;
    let (mut added, mut places) = (String::new(), String::new());
    for user in &users {
        if draft.book.user(user).is_none() {
            added.push_str(&format!("  {user}\n"));
        }
        for (account, partition) in accounts.iter().flat_map(|one| partitions.iter().map(move |other| (one, other))) {
            let place = Place { account: account.clone(), user: Some(user.clone()), partition: partition.clone() };
            if draft.book.at(&place).is_none() {
                places.push_str(&place_line(&draft.world.cluster, &place));
                draft.place(&place)?;
                draft.rules(place, &condition.rules)?;
            }
        }
        change.make(draft, user)?;
    }
    let head = if added.is_empty() { added } else { format!(" Adding User(s)\n{added} Settings\n") };
    Ok(condition.answer(draft, "added_users", &head, &places))
}
