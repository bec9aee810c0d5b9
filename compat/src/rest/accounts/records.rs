//! Reads the accounts, users and clusters in a body.

use gpun_core::accounting::{AdminLevel, Change, change::AssociationKey};

use super::{association, draft::Draft, read, unsupported};
use crate::{
    rest::{answer::Problem, fields::Fields},
    sacctmgr::show::admin_level,
};

/// Accepts only records of this cluster, and changes nothing.
pub(super) fn check_clusters(draft: &mut Draft<'_>, records: Vec<Fields<'_>>) -> Result<(), Problem> {
    for mut record in records {
        draft.check_cluster(&read::required(&mut record, "name")?)?;
        read::skip(
            &mut record,
            &["associations", "controller", "flags", "nodes", "rpc_version", "select_plugin", "tres"],
        );
    }
    Ok(())
}

/// Adds or changes each account. The coordinators and associations that it lists are added; none are removed.
pub(crate) fn write_accounts(draft: &mut Draft<'_>, records: Vec<Fields<'_>>) -> Result<(), Problem> {
    for mut record in records {
        let name = read::required(&mut record, "name")?;
        draft.write_account(&name, record.text("description")?, record.text("organization")?, None)?;
        add_associations(draft, &mut record, Some(&name))?;
        for user in read_coordinators(draft, &mut record)? {
            draft.ensure_user(&user)?;
            draft.push(Change::AddCoordinator { account: name.clone(), user })?;
        }
        read::skip_unsupported(&mut record, &["flags"]);
    }
    Ok(())
}

/// Adds or changes each user. The coordinated accounts and associations that it lists are added; none are removed.
pub(super) fn write_users(draft: &mut Draft<'_>, records: Vec<Fields<'_>>) -> Result<(), Problem> {
    for mut record in records {
        let name = read::required(&mut record, "name")?;
        if read::name(&mut record, "old_name")?.is_some_and(|old| old != name) {
            return Err(unsupported("gpunion does not rename users").at(record.source("old_name")));
        }
        let mut change = UserChange { admin: admin(&mut record, "administrator_level")?, ..UserChange::default() };
        if let Some(mut default) = record.object("default")? {
            change.account = read::name(&mut default, "account")?;
            change.wckey = read::name(&mut default, "wckey")?;
            read::skip_unsupported(&mut default, &["qos"]);
        }
        draft.ensure_user(&name)?;
        add_associations(draft, &mut record, None)?;
        // As with `sacctmgr add user`, a user without any association gets one in the default account.
        if let Some(account) = &change.account
            && draft.book.associations_of(&name).next().is_none()
        {
            draft.ensure_association(&AssociationKey {
                account: account.clone(),
                user: Some(name.clone()),
                partition: None,
            })?;
        }
        change.apply(draft, &name)?;
        for account in read_coordinators(draft, &mut record)? {
            draft.push(Change::AddCoordinator { account, user: name.clone() })?;
        }
        read::skip_unsupported(&mut record, &["flags", "wckeys"]);
    }
    Ok(())
}

fn add_associations(draft: &mut Draft<'_>, record: &mut Fields<'_>, account: Option<&str>) -> Result<(), Problem> {
    let records = record.objects("associations")?;
    draft.count_records(records.len())?;
    for mut record in records {
        let place = association::read_place(draft, &mut record, account)?;
        draft.ensure_association(&place)?;
    }
    Ok(())
}

/// Reads the names in `coordinators`, except for those that are inherited from an ancestor account.
fn read_coordinators(draft: &mut Draft<'_>, record: &mut Fields<'_>) -> Result<Vec<String>, Problem> {
    let records = record.objects("coordinators")?;
    let mut names = Vec::new();
    draft.count_records(records.len())?;
    for mut record in records {
        let name = read::required(&mut record, "name")?;
        if record.flag("direct")? != Some(false) {
            names.push(name);
        }
    }
    Ok(names)
}

/// Reads a user's administration level. Of several, the last wins.
pub(super) fn admin(record: &mut Fields<'_>, field: &str) -> Result<Option<AdminLevel>, Problem> {
    const LEVELS: [&str; 4] = ["Not Set", "None", "Operator", "Administrator"];
    Ok(record.words(field, &LEVELS)?.last().and_then(|index| admin_level(LEVELS.get(*index)?)))
}

/// The settings that a request has for a user. `None` changes nothing.
#[derive(Default)]
pub(super) struct UserChange {
    /// The default account.
    pub account: Option<String>,
    pub admin: Option<AdminLevel>,
    /// The default workload key.
    pub wckey: Option<String>,
}

impl UserChange {
    /// Adds the change to a draft. Unchanged settings are left out, because each setting needs different rights.
    pub(super) fn apply(&self, draft: &mut Draft<'_>, name: &str) -> Result<(), Problem> {
        let Some(old) = draft.book.user(name) else { return Ok(()) };
        let default_account = if self.account == old.default_account { None } else { self.account.clone() };
        let default_wckey = if self.wckey == old.default_wckey { None } else { self.wckey.clone() };
        let admin = self.admin.filter(|admin| *admin != old.admin);
        if default_account.is_none() && default_wckey.is_none() && admin.is_none() {
            return Ok(());
        }
        draft.push(Change::ChangeUser { name: name.to_owned(), uid: None, default_account, admin, default_wckey })
    }
}
