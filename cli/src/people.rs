//! Users and groups by name or number.

use std::{collections::BTreeMap, fs};

use crate::getent;

/// What is known of a user.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Person {
    /// User name.
    pub name: String,
    /// Home folder.
    pub home: String,
    /// Login shell.
    pub shell: String,
}

/// Users that were looked up.
#[derive(Debug, Default)]
pub struct People {
    known: BTreeMap<u32, Option<Person>>,
}

impl People {
    /// Looks a user up, in `/etc/passwd` first.
    pub fn find(&mut self, uid: u32) -> Option<&Person> {
        self.known.entry(uid).or_insert_with(|| look_up(uid)).as_ref()
    }

    /// The user's name, or the number where nobody knows one.
    pub fn name(&mut self, uid: u32) -> String {
        self.find(uid).map_or_else(|| uid.to_string(), |person| person.name.clone())
    }
}

fn look_up(uid: u32) -> Option<Person> {
    let number = uid.to_string();
    search("passwd", &number, |line| person(line, &number))
}

/// Reads the lines of the table's file, and then what the system's directory has under the key.
fn search<T>(table: &str, key: &str, read: impl Fn(&str) -> Option<T>) -> Option<T> {
    let local = fs::read_to_string(format!("/etc/{table}")).unwrap_or_default();
    local.lines().find_map(&read).or_else(|| getent::entries(table, key).lines().find_map(&read))
}

/// The fields of a line of passwd(5) or group(5), if the one at this place has this value.
fn entry(table: &str, place: usize, value: &str) -> Option<Vec<String>> {
    let fields = |line: &str| line.split(':').map(str::to_owned).collect::<Vec<_>>();
    search(table, value, |line| Some(fields(line)).filter(|all| all.get(place).is_some_and(|have| have == value)))
}

/// The name of a user's primary group, if it is named after them and has no other members.
pub(crate) fn own_group(user: &str) -> Option<String> {
    let [name, _, _, members] = <[String; 4]>::try_from(entry("group", 2, entry("passwd", 0, user)?.get(3)?)?).ok()?;
    (name == user && members.is_empty()).then_some(name)
}

/// The number of a user named by name or number.
pub fn uid_of(name: &str) -> Option<u32> {
    number_of("passwd", name)
}

/// The number of a group named by name or number.
pub fn gid_of(name: &str) -> Option<u32> {
    number_of("group", name)
}

/// The third field of the line with this name, of passwd(5) or group(5). A number stands for itself.
fn number_of(table: &str, name: &str) -> Option<u32> {
    name.parse().ok().or_else(|| entry(table, 0, name)?.get(2)?.parse().ok())
}

/// Reads a line of passwd(5) if it is of this number.
fn person(line: &str, number: &str) -> Option<Person> {
    let fields: Vec<&str> = line.split(':').collect();
    match fields.as_slice() {
        [name, _, uid, _, _, home, shell] if *uid == number => {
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
        for (line, right) in rows {
            assert_eq!(person(line, "7001"), right, "{line}");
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
