//! Users.

use std::collections::{BTreeMap, HashMap};

use gpun_core::accounting::{Book, User};
use serde_json::{Value, json};

use super::{
    account::coordinator_list,
    association,
    filter::{DETAILS, Filter, Known},
};
use crate::{
    rest::query::Query,
    sacctmgr::{World, show::admin_name},
};

const NO_DEFAULTS: &str = "without_defaults";

pub(super) const KNOWN: Known = Known {
    parser: "USER_CONDITION",
    names: &["admin_level", "default_account", "default_wckey"],
    booleans: &[DETAILS[0], DETAILS[1], "with_deleted", "with_wckeys", NO_DEFAULTS],
};

/// The users that a query means, or the one of them with a name.
pub(super) fn list(name: Option<&str>, query: &Query, world: &World) -> Vec<Value> {
    let book = &world.book;
    let [with_associations, with_coordinators] = DETAILS.map(|name| query.flag(name));
    let with_defaults = !query.flag(NO_DEFAULTS);
    let [level, account, wckey] =
        ["admin_level", "default_account", "default_wckey"].map(|name| Filter::of(query, name));
    let is_meant = |user: &&User| {
        name.is_none_or(|name| name == user.name)
            && level.allows_any(|| [admin_name(user.admin), "Not Set"])
            && account.allows(user.default_account.as_deref().unwrap_or_default())
            && wckey.allows(user.default_wckey.as_deref().unwrap_or_default())
    };
    // Those of a user come in the order of the tree.
    let mut owned: HashMap<&str, Vec<_>> = HashMap::new();
    if with_associations {
        for (_, one) in book.tree() {
            owned.entry(one.user.as_deref().unwrap_or_default()).or_default().push(one);
        }
    }
    let value = |user: &User| {
        let own = owned.get(user.name.as_str()).into_iter().flatten();
        // Slurm names the default account only together with associations.
        let account = user.default_account.as_deref().filter(|_| with_defaults && with_associations);
        let qos = account.and_then(|account| book.default_qos_of(book.charged(account, &user.name, None)?));
        json!({
            "administrator_level": [admin_name(user.admin)],
            "associations": own.map(|one| association::short(one, &world.cluster)).collect::<Value>(),
            "coordinators": if with_coordinators { coordinated(book, user) } else { json!([]) },
            "default": {
                "account": account.unwrap_or_default(),
                "wckey": user.default_wckey.as_deref().filter(|_| with_defaults).unwrap_or_default(),
                "qos": qos.map_or(0, |id| id.0),
            },
            "flags": ["NONE"],
            "name": user.name,
            "old_name": "",
            "wckeys": [],
        })
    };
    book.users().map(|user| &**user).filter(is_meant).map(value).collect()
}

fn coordinated(book: &Book, user: &User) -> Value {
    let below = user.coordinates.iter().flat_map(|account| book.below(account));
    let mut accounts: BTreeMap<&str, bool> = below.map(|account| (account, false)).collect();
    accounts.extend(user.coordinates.iter().map(|account| (account.as_str(), true)));
    coordinator_list(accounts)
}
