//! Selects accounts by a query and converts them to JSON.

use std::collections::{BTreeMap, HashMap};

use gpun_core::accounting::Account;
use serde_json::{Value, json};

use super::{
    association,
    filter::{self, Details, Filter, QuerySchema},
};
use crate::{rest::query::Query, sacctmgr::AccountingContext};

/// The flags that the list of all accounts accepts in place of [`filter::DETAILS`].
pub(super) const DETAILS: [&str; 2] = ["WithAssociations", "WithCoordinators"];

/// Selects accounts whose users are all coordinators. gpunion has no such accounts.
const USERS_COORDINATE: &str = "UsersAreCoords";

pub(super) const LIST_QUERY: QuerySchema = QuerySchema {
    parser: "ACCOUNT_CONDITION",
    names: &["description", "DELETED", DETAILS[0], DETAILS[1], "NoUsersAreCoords", USERS_COORDINATE],
    booleans: &[],
};

pub(super) const SINGLE_QUERY: QuerySchema = QuerySchema {
    parser: "OPENAPI_ACCOUNT_QUERY",
    names: &[],
    booleans: &[filter::DETAILS[0], filter::DETAILS[1], "with_deleted"],
};

/// Returns the accounts that a query selects.
pub(super) fn all(query: &Query, world: &AccountingContext) -> Vec<Value> {
    if query.flag(USERS_COORDINATE) {
        return Vec::new();
    }
    let description = Filter::of(query, "description");
    let accounts = world.book.accounts().map(|account| &**account);
    let selected = accounts.filter(|account| description.allows(&account.description));
    accounts_json(selected, Details::read(query, DETAILS), world)
}

/// Returns the account with this name, as a list of at most one entry.
pub(super) fn one(name: &str, query: &Query, world: &AccountingContext) -> Vec<Value> {
    let account = world.book.account(name).map(|account| &**account);
    accounts_json(account.into_iter(), Details::read(query, filter::DETAILS), world)
}

fn accounts_json<'a>(
    accounts: impl Iterator<Item = &'a Account>,
    details: Details,
    world: &AccountingContext,
) -> Vec<Value> {
    let book = &world.book;
    let mut direct_coordinators: HashMap<&str, Vec<&str>> = HashMap::new();
    if details.coordinators {
        for user in book.users() {
            for account in &user.coordinates {
                direct_coordinators.entry(account).or_default().push(&user.name);
            }
        }
    }
    let mut values = Vec::new();
    for account in accounts {
        let mut associations = Vec::new();
        if details.associations {
            associations.extend(book.associations_in(&account.name).map(|own| association::short(own, &world.cluster)));
        }
        let mut coordinators = BTreeMap::new();
        if details.coordinators {
            // The line begins with the account itself, so a direct coordinator is recorded as direct.
            for ancestor in book.line(&account.name) {
                for user in direct_coordinators.get(ancestor.name.as_str()).into_iter().flatten() {
                    coordinators.entry(*user).or_insert(ancestor.name == account.name);
                }
            }
        }
        values.push(json!({
            "associations": associations,
            "coordinators": coordinator_list(coordinators),
            "description": account.description,
            "name": account.name,
            "organization": account.organization,
            "flags": [],
        }));
    }
    values
}

/// Converts the coordinators of an account, or the accounts of a coordinator, to JSON.
///
/// A name maps to true if the right was granted directly, and to false if it is inherited from an ancestor account.
pub(super) fn coordinator_list(names: BTreeMap<&str, bool>) -> Value {
    names.into_iter().map(|(name, direct)| json!({"name": name, "direct": direct})).collect()
}
