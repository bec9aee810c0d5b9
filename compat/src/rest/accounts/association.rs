//! Associations in a body.

use gpun_core::accounting::{Edit, Fairshare, RuleChange, change::Place};

use super::{draft::Draft, read, records::UserChange, unsupported};
use crate::rest::book::limit::ASSOCIATION;
use crate::{
    rest::{answer::Problem, fields::Fields},
    sacctmgr::limit,
};

/// The number of shares that means `parent`.
const PARENT: u32 = 0x7fff_ffff;

/// Adds or changes each.
pub fn all(draft: &mut Draft<'_>, all: Vec<Fields<'_>>) -> Result<(), Problem> {
    let paths = read::paths(ASSOCIATION, &["max.tres.minutes.total"]);
    for mut one in all {
        let place = place(draft, &mut one, None)?;
        let mut rules = rules(&mut one, "shares_raw", "qos")?;
        if let Some(mut default) = one.object("default")? {
            rules.default_qos = default_qos(&mut default, "qos")?;
        }
        read::walk(&mut one, &paths, &mut |fields, name, rule| {
            match rule {
                Some(rule) => rules.limits.extend(read::limits(fields, name, rule)?),
                None => read::lacking(fields, &[name]),
            }
            Ok(())
        })?;
        read::skip(&mut one, &["accounting", "lineage"]);
        read::lacking(&mut one, &["comment", "flags"]);
        let (parent, is_default) = (read::name(&mut one, "parent_account")?, one.flag("is_default")?);
        draft.place(&place)?;
        match &place.user {
            None => draft.account(&place.account, None, None, parent)?,
            Some(user) if is_default == Some(true) => {
                UserChange { account: Some(place.account.clone()), ..UserChange::default() }.make(draft, user)?;
            }
            Some(_) => {}
        }
        draft.rules(place, &rules)?;
    }
    Ok(())
}

/// Which association an object names; `account` counts where it names none.
pub fn place(draft: &Draft<'_>, one: &mut Fields<'_>, account: Option<&str>) -> Result<Place, Problem> {
    let user = read::exact_name(one, "user")?.ok_or_else(|| read::missing("user", one.source("user")))?;
    let user = Some(user.to_lowercase()).filter(|user| !user.is_empty());
    let account = read::name(one, "account")?.or_else(|| account.map(str::to_owned));
    let account = account.ok_or_else(|| read::missing("account", one.source("account")))?;
    let partition = read::exact_name(one, "partition")?.filter(|name| !name.is_empty());
    read::name(one, "cluster")?.map_or(Ok(()), |name| draft.check_cluster(&name))?;
    read::skip(one, &["id"]);
    if user.is_none() && partition.is_some() {
        return Err(unsupported("Only the association of a user can have a partition").at(one.source("partition")));
    }
    Ok(Place { account, user, partition })
}

/// Settings by the names that `sacctmgr` has for them.
pub fn settings(one: &mut Fields<'_>) -> Result<RuleChange, Problem> {
    let mut rules = rules(one, "fairshare", "qoslevel")?;
    rules.default_qos = default_qos(one, "defaultqos")?;
    for (name, rule, _) in limit::ASSOCIATION.iter().filter(|(_, _, tres)| tres.is_none()) {
        rules.limits.extend(read::limits(one, name, *rule)?);
    }
    read::lacking(one, &["comment", "maxtresrunmins"]);
    Ok(rules)
}

fn rules(one: &mut Fields<'_>, shares: &str, qos: &str) -> Result<RuleChange, Problem> {
    let fairshare = |shares| if shares == PARENT { Fairshare::Parent } else { Fairshare::Shares(shares) };
    Ok(RuleChange {
        fairshare: read::number_or(one, shares, 1)?.map(fairshare),
        priority: read::edit(one, "priority")?,
        qos: read::qos_list(one, qos)?,
        ..RuleChange::default()
    })
}

fn default_qos(one: &mut Fields<'_>, field: &str) -> Result<Edit<String>, Problem> {
    let edit = |name: String| if name.is_empty() { Edit::Clear } else { Edit::To(name.to_lowercase()) };
    Ok(read::exact_name(one, field)?.map_or(Edit::Keep, edit))
}
