//! Selects users by a query and converts them to JSON.

use std::collections::{BTreeMap, HashMap};

use gpun_core::accounting::{Book, User};
use serde_json::{Value, json};

use super::{
    account::coordinator_list,
    association,
    filter::{DETAILS, Details, Filter, QuerySchema},
};
use crate::{
    rest::query::Query,
    sacctmgr::{AccountingContext, show::admin_name},
};

const NO_DEFAULTS: &str = "without_defaults";

pub(super) const QUERY: QuerySchema = QuerySchema {
    parser: "USER_CONDITION",
    names: &["admin_level", "default_account", "default_wckey"],
    booleans: &[DETAILS[0], DETAILS[1], "with_deleted", "with_wckeys", NO_DEFAULTS],
};

/// Returns the users that a query selects, restricted to `name` if there is one.
pub(super) fn list(name: Option<&str>, query: &Query, world: &AccountingContext) -> Vec<Value> {
    let book = &world.book;
    let details = Details::read(query, DETAILS);
    let with_defaults = !query.flag(NO_DEFAULTS);
    let level = Filter::of(query, "admin_level");
    let account = Filter::of(query, "default_account");
    let wckey = Filter::of(query, "default_wckey");
    let selected = book.users().filter(|user| {
        name.is_none_or(|name| name == user.name)
            && level.allows_any(|| [admin_name(user.admin), "Not Set"])
            && account.allows(user.default_account.as_deref().unwrap_or_default())
            && wckey.allows(user.default_wckey.as_deref().unwrap_or_default())
    });
    // Walking the tree lists each user's associations in the order of the tree.
    let mut by_user: HashMap<&str, Vec<_>> = HashMap::new();
    if details.associations {
        for (_, association) in book.tree() {
            by_user.entry(association.user.as_deref().unwrap_or_default()).or_default().push(association);
        }
    }
    let mut values = Vec::new();
    for user in selected {
        let associations = by_user.get(user.name.as_str()).into_iter().flatten();
        // Slurm names the default account only together with associations.
        let default_account =
            if with_defaults && details.associations { user.default_account.as_deref() } else { None };
        let default_wckey = if with_defaults { user.default_wckey.as_deref() } else { None };
        let qos = default_account.and_then(|account| book.default_qos_of(book.charged(account, &user.name, None)?));
        values.push(json!({
            "administrator_level": [admin_name(user.admin)],
            "associations": associations.map(|own| association::short(own, &world.cluster)).collect::<Value>(),
            "coordinators": if details.coordinators { coordinated_accounts(book, user) } else { json!([]) },
            "default": {
                "account": default_account.unwrap_or_default(),
                "wckey": default_wckey.unwrap_or_default(),
                "qos": qos.map_or(0, |id| id.0),
            },
            "flags": ["NONE"],
            "name": user.name,
            "old_name": "",
            "wckeys": [],
        }));
    }
    values
}

fn coordinated_accounts(book: &Book, user: &User) -> Value {
    let below = user.coordinates.iter().flat_map(|account| book.below(account));
    let mut accounts: BTreeMap<&str, bool> = below.map(|account| (account, false)).collect();
    accounts.extend(user.coordinates.iter().map(|account| (account.as_str(), true)));
    coordinator_list(accounts)
}
