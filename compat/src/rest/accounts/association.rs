//! Reads the associations in a body.

use gpun_core::accounting::{AssociationChange, Edit, Fairshare, change::AssociationKey};

use super::{draft::Draft, read, records::UserChange, unsupported};
use crate::{
    rest::{answer::Problem, book::limit::ASSOCIATION, fields::Fields},
    sacctmgr::limit,
};

/// The number of shares that means `Fairshare=parent`.
const PARENT_SHARES: u32 = 0x7fff_ffff;

/// Adds or changes each association.
pub(super) fn write_all(draft: &mut Draft<'_>, records: Vec<Fields<'_>>) -> Result<(), Problem> {
    let paths = read::paths(ASSOCIATION, &["max.tres.minutes.total"]);
    for mut record in records {
        let place = read_place(draft, &mut record, None)?;
        let mut rules = read_common_rules(&mut record, "shares_raw", "qos")?;
        if let Some(mut default) = record.object("default")? {
            rules.default_qos = read_default_qos(&mut default, "qos")?;
        }
        read::walk(&mut record, &paths, &mut |fields, name, rule| {
            match rule {
                Some(rule) => rules.limits.extend(read::limits(fields, name, rule)?),
                None => read::skip_unsupported(fields, &[name]),
            }
            Ok(())
        })?;
        read::skip(&mut record, &["accounting", "lineage"]);
        read::skip_unsupported(&mut record, &["comment", "flags"]);
        let parent = read::name(&mut record, "parent_account")?;
        let is_default = record.flag("is_default")?;
        draft.ensure_association(&place)?;
        match &place.user {
            None => draft.write_account(&place.account, None, None, parent)?,
            Some(user) if is_default == Some(true) => {
                UserChange { account: Some(place.account.clone()), ..UserChange::default() }.apply(draft, user)?;
            }
            Some(_) => {}
        }
        draft.change_association(place, &rules)?;
    }
    Ok(())
}

/// Reads the account, user and partition that identify an association. `account` is the default for the first.
pub(crate) fn read_place(
    draft: &Draft<'_>,
    record: &mut Fields<'_>,
    account: Option<&str>,
) -> Result<AssociationKey, Problem> {
    let user = read::exact_name(record, "user")?.ok_or_else(|| read::missing("user", record.source("user")))?;
    let user = if user.is_empty() { None } else { Some(user.to_lowercase()) };
    let account = read::name(record, "account")?.or_else(|| account.map(str::to_owned));
    let account = account.ok_or_else(|| read::missing("account", record.source("account")))?;
    let partition = read::exact_name(record, "partition")?.filter(|name| !name.is_empty());
    if let Some(cluster) = read::name(record, "cluster")? {
        draft.check_cluster(&cluster)?;
    }
    read::skip(record, &["id"]);
    if user.is_none() && partition.is_some() {
        return Err(unsupported("Only the association of a user can have a partition").at(record.source("partition")));
    }
    Ok(AssociationKey { account, user, partition })
}

/// Reads an association's settings from fields that are named as in `sacctmgr`.
pub(super) fn settings(record: &mut Fields<'_>) -> Result<AssociationChange, Problem> {
    let mut rules = read_common_rules(record, "fairshare", "qoslevel")?;
    rules.default_qos = read_default_qos(record, "defaultqos")?;
    for (name, rule, _) in limit::ASSOCIATION.iter().filter(|(_, _, tres)| tres.is_none()) {
        rules.limits.extend(read::limits(record, name, *rule)?);
    }
    read::skip_unsupported(record, &["comment", "maxtresrunmins"]);
    Ok(rules)
}

/// Reads the priority, and the shares and qualities of service from the fields named `shares` and `qos`.
fn read_common_rules(record: &mut Fields<'_>, shares: &str, qos: &str) -> Result<AssociationChange, Problem> {
    Ok(AssociationChange {
        fairshare: read::number_or(record, shares, 1)?.map(|shares| match shares {
            PARENT_SHARES => Fairshare::Parent,
            shares => Fairshare::Shares(shares),
        }),
        priority: read::edit(record, "priority")?,
        qos: read::qos_list(record, qos)?,
        ..AssociationChange::default()
    })
}

fn read_default_qos(record: &mut Fields<'_>, field: &str) -> Result<Edit<String>, Problem> {
    Ok(match read::exact_name(record, field)? {
        None => Edit::Keep,
        Some(name) if name.is_empty() => Edit::Clear,
        Some(name) => Edit::To(name.to_lowercase()),
    })
}
