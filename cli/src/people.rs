//! Looks up users and groups, first in the files of `/etc` and then through `getent`.

use std::{collections::BTreeMap, fs};

use crate::getent;

/// A user's entry in passwd(5).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Person {
    pub name: String,
    pub home: String,
    pub shell: String,
}

/// A cache of user look-ups, which also remembers those that failed.
#[derive(Debug, Default)]
pub(crate) struct People {
    by_uid: BTreeMap<u32, Option<Person>>,
}

impl People {
    /// Returns the user with this uid.
    pub(crate) fn find(&mut self, uid: u32) -> Option<&Person> {
        self.by_uid.entry(uid).or_insert_with(|| look_up(uid)).as_ref()
    }

    /// Returns the user's name, or the uid as text if there is no such user.
    pub(crate) fn name(&mut self, uid: u32) -> String {
        self.find(uid).map_or_else(|| uid.to_string(), |person| person.name.clone())
    }
}

/// The position of the name in a line of passwd(5) or group(5).
const NAME_FIELD: usize = 0;
/// The position of the uid in passwd(5), and of the gid in group(5).
const ID_FIELD: usize = 2;
/// The position of the primary group's gid in passwd(5).
const PRIMARY_GID_FIELD: usize = 3;

fn look_up(uid: u32) -> Option<Person> {
    let uid = uid.to_string();
    search("passwd", &uid, |line| parse_person(line, &uid))
}

/// Returns the first result of `parse` for the lines of `/etc/<database>`, or else for those that `getent` has for
/// `key`.
fn search<T>(database: &str, key: &str, parse: impl Fn(&str) -> Option<T>) -> Option<T> {
    let local = fs::read_to_string(format!("/etc/{database}")).unwrap_or_default();
    local.lines().find_map(&parse).or_else(|| getent::entries(database, key).lines().find_map(&parse))
}

/// Returns the fields of the first entry of `database` that has `value` at the position `field`.
fn find_entry(database: &str, field: usize, value: &str) -> Option<Vec<String>> {
    search(database, value, |line| {
        let fields: Vec<String> = line.split(':').map(str::to_owned).collect();
        if fields.get(field)? == value { Some(fields) } else { None }
    })
}

/// Returns the name of a user's primary group, if it is named after the user and lists no members.
///
/// Such a group stands for that user alone, so `gpun join` can make it the machine's `owners`.
pub(crate) fn own_group(user: &str) -> Option<String> {
    let account = find_entry("passwd", NAME_FIELD, user)?;
    let group = find_entry("group", ID_FIELD, account.get(PRIMARY_GID_FIELD)?)?;
    let [name, _password, _gid, members] = <[String; 4]>::try_from(group).ok()?;
    (name == user && members.is_empty()).then_some(name)
}

/// Returns the uid and the primary gid of a user.
pub(crate) fn ids_of(name: &str) -> Option<(u32, u32)> {
    let account = find_entry("passwd", NAME_FIELD, name)?;
    let uid = account.get(ID_FIELD)?.parse().ok()?;
    let gid = account.get(PRIMARY_GID_FIELD)?.parse().ok()?;
    Some((uid, gid))
}

/// Returns the uid for a user's name. A number is returned as it is, even if no such user exists.
pub(crate) fn uid_of(name: &str) -> Option<u32> {
    resolve_id("passwd", name)
}

/// Returns the gid for a group's name. A number is returned as it is, even if no such group exists.
pub(crate) fn gid_of(name: &str) -> Option<u32> {
    resolve_id("group", name)
}

fn resolve_id(database: &str, name: &str) -> Option<u32> {
    if let Ok(id) = name.parse() {
        return Some(id);
    }
    find_entry(database, NAME_FIELD, name)?.get(ID_FIELD)?.parse().ok()
}

/// Parses a line of passwd(5). Returns `None` unless it has the uid `wanted_uid`.
fn parse_person(line: &str, wanted_uid: &str) -> Option<Person> {
    let fields: Vec<&str> = line.split(':').collect();
    match fields.as_slice() {
        [name, _, uid, _, _, home, shell] if *uid == wanted_uid => {
            Some(Person { name: (*name).to_owned(), home: (*home).to_owned(), shell: (*shell).to_owned() })
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_of_passwd() {
        let alice = Person { name: "alice".into(), home: "/home/alice".into(), shell: "/bin/bash".into() };
        let rows = [
            ("alice:x:7001:7001:A,,,:/home/alice:/bin/bash", Some(alice)),
            ("alice:x:70011:7001::/home/alice:/bin/bash", None),
            ("alice:x:7001", None),
            ("", None),
        ];
        for (line, expected) in rows {
            assert_eq!(parse_person(line, "7001"), expected, "{line}");
        }
    }

    #[test]
    fn root_is_known_and_nobody_gets_a_number() {
        let mut people = People::default();
        assert_eq!(people.name(0), "root");
        assert_eq!(people.name(4_000_000_111), "4000000111");
        assert_eq!((uid_of("root"), gid_of("root"), uid_of("17")), (Some(0), Some(0), Some(17)));
        assert_eq!((uid_of("no-such-user"), gid_of("no-such-group")), (None, None));
        assert_eq!(["root", "nobody", "0", "--help"].map(own_group), [Some("root".to_owned()), None, None, None]);
    }
}
