//! Accounts.

use std::collections::{BTreeMap, HashMap};

use gpun_core::accounting::Account;
use serde_json::{Value, json};

use super::{
    association,
    filter::{self, Filter, Known},
};
use crate::{rest::query::Query, sacctmgr::World};

/// What the list of all accounts takes in place of [`filter::DETAILS`].
pub(super) const DETAILS: [&str; 2] = ["WithAssociations", "WithCoordinators"];

/// No account here makes coordinators of all its users.
const USERS_COORDINATE: &str = "UsersAreCoords";

pub(super) const ALL: Known = Known {
    parser: "ACCOUNT_CONDITION",
    names: &["description", "DELETED", DETAILS[0], DETAILS[1], "NoUsersAreCoords", USERS_COORDINATE],
    booleans: &[],
};

pub(super) const ONE: Known = Known {
    parser: "OPENAPI_ACCOUNT_QUERY",
    names: &[],
    booleans: &[filter::DETAILS[0], filter::DETAILS[1], "with_deleted"],
};

/// The accounts that a query means.
pub(super) fn all(query: &Query, world: &World) -> Vec<Value> {
    if query.flag(USERS_COORDINATE) {
        return Vec::new();
    }
    let description = Filter::of(query, "description");
    let meant = world.book.accounts().map(|one| &**one).filter(|one| description.allows(&one.description));
    values(meant, DETAILS.map(|name| query.flag(name)), world)
}

/// The account with a name.
pub(super) fn one(name: &str, query: &Query, world: &World) -> Vec<Value> {
    let meant = world.book.account(name).map(|one| &**one);
    values(meant.into_iter(), filter::DETAILS.map(|name| query.flag(name)), world)
}

fn values<'a>(accounts: impl Iterator<Item = &'a Account>, details: [bool; 2], world: &World) -> Vec<Value> {
    let [with_associations, with_coordinators] = details;
    let book = &world.book;
    let mut direct: HashMap<&str, Vec<&str>> = HashMap::new();
    if with_coordinators {
        for user in book.users() {
            user.coordinates.iter().for_each(|account| direct.entry(account).or_default().push(&user.name));
        }
    }
    let value = |account: &Account| {
        let own = book.associations_in(&account.name).take_while(|_| with_associations);
        let mut coordinators = BTreeMap::new();
        for above in book.line(&account.name).take_while(|_| with_coordinators) {
            for user in direct.get(above.name.as_str()).into_iter().flatten() {
                coordinators.entry(*user).or_insert(above.name == account.name);
            }
        }
        json!({
            "associations": own.map(|one| association::short(one, &world.cluster)).collect::<Value>(),
            "coordinators": coordinator_list(coordinators),
            "description": account.description,
            "name": account.name,
            "organization": account.organization,
            "flags": [],
        })
    };
    accounts.map(value).collect()
}

/// The coordinators of an account, or the accounts of a coordinator: names, with false where an account above is the reason.
pub(super) fn coordinator_list(names: BTreeMap<&str, bool>) -> Value {
    names.into_iter().map(|(name, direct)| json!({"name": name, "direct": direct})).collect()
}
