//! Finds the holder of a user id: the person whose files and recurring jobs are stored under it (ADR 0051).

use std::ops::Bound;

use gpun_core::{
    State,
    history::{AttemptRecord, KEY_LEN, RecordKey},
    job::Owner,
    mirror::{Table, decode},
};
use gpun_raft_store::MirrorRead;

use crate::api::Error;

/// Returns the name of an id's holder. Earlier releases recorded none, so then the id's jobs say who it is: those in
/// the queue, or else the last one in the history. If the queue has several names, `preferred` wins.
pub(crate) fn find(
    state: &State,
    mirror: &dyn MirrorRead,
    uid: u32,
    preferred: Option<&str>,
) -> Result<Option<String>, Error> {
    if state.is_user_id_recorded(uid) {
        return Ok(state.people_of(uid).first().map(|holder| holder.name.clone()));
    }
    let last = last_owner_in_history(mirror, uid)?;
    let names = || state.owners_in_queue(uid).chain(&last).filter_map(Owner::name);
    Ok(names().find(|name| Some(*name) == preferred).or_else(|| names().next()).map(str::to_owned))
}

/// Fails unless a user may use what is stored under her id. `user` is what the directory says of her now.
pub(crate) fn require(state: &State, mirror: &dyn MirrorRead, user: &Owner) -> Result<(), Error> {
    let uid = user.uid;
    // While the directory does not answer, an id belongs to whoever had it last.
    let name = user.name().or_else(|| Some(&state.present_person(uid)?.name));
    let holder = match state.people_of(uid).first() {
        Some(holder) if holder.is_leaving => {
            return Err(Error::Invalid(format!(
                "the files and recurring jobs of user id {uid} are being deleted: an operator must complete \
                 `gpun people remove {} --uid {uid}`",
                holder.name
            )));
        }
        Some(holder) if name.is_some_and(|name| holder.is_called(name)) => None,
        Some(holder) => Some(holder.name.clone()),
        None if uid == 0 || name.is_none() => None,
        None => find(state, mirror, uid, name)?.filter(|holder| Some(holder.as_str()) != name),
    };
    let Some(holder) = holder else { return Ok(()) };
    let name = name.unwrap_or(&user.user);
    // Slurm's commands would replace the text of `Error::Denied`.
    Err(Error::Invalid(format!(
        "user id {uid} was {holder}'s before, so {name} cannot use images, the depot or recurring jobs yet: ask an \
         operator for `gpun people remove {holder} --uid {uid}`, or for `gpun people rename {holder} {name}` if both \
         are one person"
    )))
}

fn last_owner_in_history(mirror: &dyn MirrorRead, uid: u32) -> Result<Option<Owner>, Error> {
    let first = uid.to_be_bytes();
    let last = [&first[..], &[0xff; KEY_LEN]].concat();
    let mut found = None;
    mirror.scan_back(Table::RecordByUser as u8, Bound::Included(&first), Bound::Included(&last), &mut |key, _| {
        found = key.get(first.len()..).and_then(RecordKey::from_time_key);
        false
    })?;
    let Some(key) = found else { return Ok(None) };
    let Some(bytes) = mirror.get(Table::Record as u8, &key.key())? else { return Ok(None) };
    let record: AttemptRecord = decode(&bytes).map_err(Error::internal)?;
    Ok(Some(Owner::clone(&record.view.job.owner)))
}

/// Returns each user id that the history has, with one seek for each.
pub(crate) fn ids_in_history(mirror: &dyn MirrorRead) -> Result<Vec<u32>, Error> {
    let mut uids = Vec::new();
    let mut next = Some(0_u32);
    while let Some(from) = next.take() {
        mirror.scan(
            Table::RecordByUser as u8,
            Bound::Included(&from.to_be_bytes()),
            Bound::Unbounded,
            &mut |key, _| {
                if let Some(uid) = key.first_chunk().copied().map(u32::from_be_bytes) {
                    uids.push(uid);
                    next = uid.checked_add(1);
                }
                false
            },
        )?;
    }
    Ok(uids)
}

#[cfg(test)]
mod tests {
    use gpun_core::{
        Command, JobId,
        command::{Act, Identity},
        people::PersonChange::{EndJobs, Forget, Identify, RenameTo},
    };
    use gpun_raft_store::MemMirror;

    use super::*;
    use crate::{
        api::read::records::last_recorded_job,
        leader::retention::tests::{apply, setup_commands, submit_and_cancel},
    };

    const UID: u32 = 100;

    #[test]
    fn what_an_earlier_release_has_stored_stays_with_its_owner() {
        let user = |name: &str| Owner { uid: UID, user: name.to_owned(), ..Owner::default() };
        let mut state = State::default();
        let mut mirror = MemMirror::new();
        apply(&mut state, &mut mirror, 1, setup_commands(None));
        for (number, name) in [(1, "100"), (2, "olga")] {
            let [Command::Submit(mut submit), cancel] = submit_and_cancel(number) else { panic!() };
            submit.owner = user(name);
            apply(&mut state, &mut mirror, 2, vec![Command::Submit(submit), cancel, Command::Tick]);
        }
        assert_eq!(ids_in_history(&mirror).unwrap(), [UID]);
        assert_eq!(["olga", "newt"].map(|name| require(&state, &mirror, &user(name)).is_ok()), [true, false]);

        // A change, and then a caller's name, whether both jobs are hers, and whether she may use the depot.
        let rows = [
            ("olga", Identify, "olga", true, true),
            ("olga", Identify, "100", true, true),
            ("helga", Identify, "helga", false, false),
            ("olga", RenameTo("helga".to_owned()), "helga", true, true),
            ("newt", Identify, "100", false, false),
            ("helga", EndJobs, "newt", false, false),
            ("helga", Forget, "newt", false, true),
        ];
        for (name, change, caller, owns, is_holder) in rows {
            let act = Act::ChangePerson { uid: UID, name: name.to_owned(), change };
            apply(&mut state, &mut mirror, 3, vec![Command::Act { who: Identity::ROOT, act: act.clone() }]);
            let jobs = [1, 2].map(|id| last_recorded_job(&mirror, JobId(id)).unwrap().unwrap());
            assert_eq!(jobs.map(|job| state.owns(UID, &job)), [owns; 2], "{act:?}");
            assert_eq!(require(&state, &mirror, &user(caller)).is_ok(), is_holder, "{act:?}");
        }
    }
}
