//! Accounts, users and clusters in a body.

use gpun_core::accounting::{AdminLevel, Change, change::Place};

use super::{association, draft::Draft, read, unsupported};
use crate::{
    rest::{answer::Problem, fields::Fields},
    sacctmgr::show::admin_level,
};

/// Takes the cluster's own name, and no other.
pub fn clusters(draft: &mut Draft<'_>, all: Vec<Fields<'_>>) -> Result<(), Problem> {
    for mut one in all {
        draft.check_cluster(&read::required(&mut one, "name")?)?;
        read::skip(&mut one, &["associations", "controller", "flags", "nodes", "rpc_version", "select_plugin", "tres"]);
    }
    Ok(())
}

/// Adds or changes each account. Coordinators and associations that it lists are added; none are taken away.
pub fn accounts(draft: &mut Draft<'_>, all: Vec<Fields<'_>>) -> Result<(), Problem> {
    for mut one in all {
        let name = read::required(&mut one, "name")?;
        draft.account(&name, one.text("description")?, one.text("organization")?, None)?;
        places(draft, &mut one, Some(&name))?;
        for user in coordinators(draft, &mut one)? {
            draft.user(&user)?;
            draft.push(Change::AddCoordinator { account: name.clone(), user })?;
        }
        read::lacking(&mut one, &["flags"]);
    }
    Ok(())
}

/// The same for users.
pub fn users(draft: &mut Draft<'_>, all: Vec<Fields<'_>>) -> Result<(), Problem> {
    for mut one in all {
        let name = read::required(&mut one, "name")?;
        if read::name(&mut one, "old_name")?.is_some_and(|old| old != name) {
            return Err(unsupported("gpunion does not rename users").at(one.source("old_name")));
        }
        let mut change = UserChange { admin: admin(&mut one, "administrator_level")?, ..UserChange::default() };
        if let Some(mut default) = one.object("default")? {
            (change.account, change.wckey) = (read::name(&mut default, "account")?, read::name(&mut default, "wckey")?);
            read::lacking(&mut default, &["qos"]);
        }
        draft.user(&name)?;
        places(draft, &mut one, None)?;
        // As with `sacctmgr add user`, a user without any association gets one in the default account.
        if let Some(account) = change.account.clone().filter(|_| draft.book.associations_of(&name).next().is_none()) {
            draft.place(&Place { account, user: Some(name.clone()), partition: None })?;
        }
        change.make(draft, &name)?;
        for account in coordinators(draft, &mut one)? {
            draft.push(Change::AddCoordinator { account, user: name.clone() })?;
        }
        read::lacking(&mut one, &["flags", "wckeys"]);
    }
    Ok(())
}

fn places(draft: &mut Draft<'_>, one: &mut Fields<'_>, account: Option<&str>) -> Result<(), Problem> {
    let all = one.objects("associations")?;
    draft.count(all.len())?;
    for mut one in all {
        let place = association::place(draft, &mut one, account)?;
        draft.place(&place)?;
    }
    Ok(())
}

/// The names in `coordinators`, but for those that follow from an account above.
fn coordinators(draft: &mut Draft<'_>, one: &mut Fields<'_>) -> Result<Vec<String>, Problem> {
    let (all, mut names) = (one.objects("coordinators")?, Vec::new());
    draft.count(all.len())?;
    for mut one in all {
        let name = read::required(&mut one, "name")?;
        names.extend((one.flag("direct")? != Some(false)).then_some(name));
    }
    Ok(names)
}

/// A user's rights.
pub fn admin(one: &mut Fields<'_>, field: &str) -> Result<Option<AdminLevel>, Problem> {
    const LEVELS: [&str; 4] = ["Not Set", "None", "Operator", "Administrator"];
    Ok(one.words(field, &LEVELS)?.last().and_then(|at| admin_level(LEVELS.get(*at)?)))
}

/// What is said of a user.
#[derive(Default)]
pub struct UserChange {
    /// The default account.
    pub account: Option<String>,
    /// Rights.
    pub admin: Option<AdminLevel>,
    /// The default workload key.
    pub wckey: Option<String>,
}

impl UserChange {
    /// Changes only what differs, since each part needs other rights.
    pub fn make(&self, draft: &mut Draft<'_>, name: &str) -> Result<(), Problem> {
        let Some(old) = draft.book.user(name) else { return Ok(()) };
        let default_account = self.account.clone().filter(|_| self.account != old.default_account);
        let default_wckey = self.wckey.clone().filter(|_| self.wckey != old.default_wckey);
        let admin = self.admin.filter(|admin| *admin != old.admin);
        if default_account.is_none() && default_wckey.is_none() && admin.is_none() {
            return Ok(());
        }
        draft.push(Change::ChangeUser { name: name.to_owned(), uid: None, default_account, admin, default_wckey })
    }
}
