//! Compares the user ids in the state with the directory of users, so that rights stay with a person (ADR 0044).

use gpun_compat::operators::operator_names;
use gpun_core::{Command, State, authz::is_operator, command::Identity, settings::Settings};

use crate::users::UserDirectory;

/// The commands that bring the records about one caller up to date.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct Corrections {
    pub commands: Vec<Command>,
    /// The caller must not be served before the commands are applied.
    pub has_others_rights: bool,
}

/// Returns whether the state gives a user id rights over others, or bars it.
pub(crate) fn is_special(state: &State, who: &Identity) -> bool {
    state.is_barred(who.uid) || has_rights(state, who)
}

fn has_rights(state: &State, who: &Identity) -> bool {
    is_operator(state, who) || state.book().user_of(who.uid).is_some_and(|user| !user.coordinates.is_empty())
}

/// Returns false if no record can be out of date about an ordinary user with this name.
pub(crate) fn may_need_corrections(state: &State, name: &str, uid: u32) -> bool {
    let settings = state.settings().source.as_ref();
    !state.records_at_odds_with(name, uid).is_empty() || settings.is_some_and(|source| source.text.contains(name))
}

/// Asks the directory, without a cache, about the caller and about each name that the state has for her id.
pub(crate) fn look_up_corrections(state: &State, who: &Identity) -> Corrections {
    let users = UserDirectory::with_people_of(state.clone());
    corrections(state, who, users.name_of(who.uid).as_deref(), |name| users.uid_of_user(name))
}

fn corrections(state: &State, who: &Identity, name: Option<&str>, uid_of: impl Fn(&str) -> Option<u32>) -> Corrections {
    let mut found = Corrections::default();
    // A directory that is down must not lift a bar.
    if who.uid == 0 || (name.is_none() && state.is_barred(who.uid)) {
        return found;
    }
    for (name, recorded) in state.records_at_odds_with(name.unwrap_or_default(), who.uid) {
        let uid = uid_of(name);
        if uid != recorded {
            found.has_others_rights |= recorded == Some(who.uid) && has_rights(state, who);
            found.commands.push(Command::SetUserId { name: name.to_owned(), uid });
        }
    }
    let settings = state.settings();
    let was_operator = settings.operators.contains(&who.uid);
    if let Some(names) = operator_names(settings) {
        let operators: Vec<u32> = names.iter().filter_map(|name| uid_of(name)).collect();
        if operators.contains(&who.uid) != was_operator {
            found.has_others_rights |= was_operator;
            found.commands.push(crate::config::offer::amendment(Settings { operators, ..settings.clone() }));
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use gpun_core::{
        Entry, TimeMs,
        accounting::{AdminLevel, Change},
        command::{Act, ENTRY_VERSION},
        mirror::Discard,
        settings::SettingsSource,
    };

    use super::*;

    fn apply(state: &mut State, commands: Vec<Command>) {
        state.apply(Entry { version: ENTRY_VERSION, stamp: TimeMs(1), commands }, &mut Discard);
    }

    /// Olga (1) is an operator by the settings and Zoe (2) by accounting. Bart (3) is barred.
    fn cluster() -> State {
        let source = Some(SettingsSource { revision: 1, text: "[cluster]\noperators = [\"olga\"]".into() });
        let settings = Box::new(Settings { operators: vec![1], source, ..Settings::default() });
        let admin = Some(AdminLevel::Operator);
        let changes = vec![
            Change::Found,
            Change::AddUser { name: "zoe".into(), uid: Some(2) },
            Change::ChangeUser { name: "zoe".into(), uid: None, default_account: None, admin, default_wckey: None },
        ];
        let acts = [Act::Account(changes), Act::Bar { name: "bart".into(), uid: Some(3) }];
        let mut state = State::default();
        apply(&mut state, vec![Command::Configure { settings, partitions: Vec::new() }]);
        apply(&mut state, acts.map(|act| Command::Act { who: Identity::ROOT, act }).into());
        state
    }

    #[test]
    fn rights_and_bars_follow_the_name() {
        // The caller's id, its names in the directory, what she then is, and whether she had another's rights.
        let rows: [(u32, &[&str], &str, bool); 11] = [
            (1, &["olga"], "operator", false),
            (1, &["new"], "user", true),
            (9, &["olga"], "operator", false),
            (2, &["new"], "user", true),
            (2, &[], "user", true),
            (2, &["alias", "zoe"], "operator", false),
            (9, &["zoe"], "operator", false),
            (9, &["Zoe"], "user", false),
            (3, &["new"], "user", false),
            (3, &[], "barred", false),
            (9, &["bart"], "barred", false),
        ];
        for (uid, names, role, had_others_rights) in rows {
            let who = Identity { uid, gid: uid };
            let correct = |state: &State| {
                corrections(state, &who, names.first().copied(), |name| names.contains(&name).then_some(uid))
            };
            let mut state = cluster();
            let found = correct(&state);
            apply(&mut state, found.commands);
            let facts = (is_operator(&state, &who), state.is_barred(uid), found.has_others_rights);
            assert_eq!(facts, (role == "operator", role == "barred", had_others_rights), "{uid} {names:?}");
            assert_eq!(correct(&state), Corrections::default());
        }
    }
}
