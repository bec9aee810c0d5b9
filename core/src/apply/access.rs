//! Bars users, revokes tokens, and records which user id a name has. See [`crate::access`].

use super::Applier;
use crate::{JobId, Refusal, access::NO_UID, bounds::NAME_MAX, job::JobState, logins::LoginId, version};

/// The most tokens of one user that are revoked and have not expired.
const REVOKED_MAX: usize = 100;

impl Applier<'_> {
    /// Bars a user, and returns the number of running jobs that this has suspended.
    pub(super) fn bar(&mut self, name: &str, uid: Option<u32>) -> Result<u32, Refusal> {
        if uid == Some(0) || name.is_empty() || name.len() > NAME_MAX {
            return Err(Refusal::Invalid { what: format!("a bar on \"{name:.80}\"") });
        }
        let placed = uid.into_iter().flat_map(|uid| self.state.running_jobs_of_user(uid));
        let running: Vec<JobId> = placed.map(|job| job.id).filter(|id| self.stays_in(*id, JobState::Running)).collect();
        for &id in &running {
            self.suspend(id)?;
        }
        let bar = self.state.machines.make_mut().bars.entry(name.to_owned()).or_default();
        bar.uid = uid.or(bar.uid);
        bar.suspended.extend(&running);
        self.expire_bindings_of(name);
        self.dirty.machines = true;
        Ok(running.len() as u32)
    }

    /// Lifts a bar, and returns the number of jobs that have resumed.
    pub(super) fn lift_bar(&mut self, name: &str) -> Result<u32, Refusal> {
        let Some(bar) = self.state.machines.make_mut().bars.remove(name) else {
            return Err(Refusal::UnknownRecord { what: format!("a bar on \"{name:.80}\"") });
        };
        self.dirty.machines = true;
        let resumed =
            bar.suspended.iter().filter(|id| self.stays_in(**id, JobState::Suspended) && self.resume(**id).is_ok());
        Ok(resumed.count() as u32)
    }

    fn stays_in(&self, id: JobId, state: JobState) -> bool {
        self.state.job(id).is_some_and(|job| job.state == state && job.end_order.is_none())
    }

    pub(super) fn revoke_token(&mut self, user: String, token: LoginId) -> Result<(), Refusal> {
        let is_live = |token: &LoginId| token.expires >= self.now;
        let own = self.state.machines.revoked_tokens.get(&user).into_iter().flatten();
        if own.filter(|other| is_live(other) && **other != token).count() >= REVOKED_MAX {
            let what = format!("{REVOKED_MAX} tokens of this user are revoked: bar the user, or replace the key");
            return Err(Refusal::TooLong { what });
        }
        let revoked = &mut self.state.machines.make_mut().revoked_tokens;
        revoked.entry(user).or_default().insert(token);
        revoked.retain(|_, tokens| {
            tokens.retain(is_live);
            !tokens.is_empty()
        });
        self.dirty.machines = true;
        Ok(())
    }

    /// Gives each record with this name the user id.
    pub(super) fn set_user_id(&mut self, name: &str, uid: Option<u32>) {
        self.dirty.old_book.get_or_insert_with(|| self.state.book.clone());
        self.state.book.set_uid(name, uid);
        if let Some(bar) = self.state.machines.make_mut().bars.get_mut(name) {
            bar.uid = uid;
            self.dirty.machines = true;
            if self.version >= version::RIGHTS_ON_EVERY_PATH {
                // The id may have jobs already. It is refused only for root, whom no bar concerns.
                let _ = self.bar(name, uid);
            }
        }
        for (key, mut reservation) in self.state.reservations.clone() {
            let changed = reservation.make_mut();
            for (_, recorded) in changed.users.iter().zip(&mut changed.uids).filter(|(user, _)| *user == name) {
                *recorded = uid.unwrap_or(NO_UID);
                self.dirty.reservations.insert(key.clone());
            }
            self.state.reservations.insert(key, reservation);
        }
    }
}
