//! Lets a node write the large files of its job into the store by itself ([`gpun_depot::direct`]).
//!
//! A grant is only in this connection's memory. An object that is never put as a file is collected like any other.

use gpun_core::Digest;
use gpun_depot::{client::name, error::DepotError};
use gpun_proto::pb::{DepotAnswer, DepotGrant, DepotStored};

use super::{Session, SessionScope, Upload};
use crate::catalog::GrantedFile;

impl Session<'_> {
    /// Answers with a link for the next part of a file. Nothing gives way for it, and it is charged with the file.
    pub(super) fn grant(&mut self, part: &DepotGrant) -> Result<DepotAnswer, DepotError> {
        let key = self.sending_job()?;
        let store = &self.depot.store;
        let catalogs = store.catalogs.as_ref().ok_or(DepotError::UnknownRequest)?;
        if store.user_room(key.uid)?.in_quota < part.offset.saturating_add(part.size) {
            return Err(store.quota.refusal());
        }
        let file = match self.granted.take() {
            Some(file) if part.offset > 0 => file,
            _ => catalogs.begin_granted(&key.folder(store))?,
        };
        Ok(DepotAnswer { link: self.granted.insert(file).grant(part)?, ..DepotAnswer::default() })
    }

    /// Returns the granted beginning of a file of this size, and its name unless the depot has to read it for that.
    ///
    /// Only the node of a job's latest attempt is believed. That decides anyway from which files the job goes on.
    pub(super) fn take_granted(
        &mut self,
        stored: &DepotStored,
        size: u64,
        upload: &Upload,
    ) -> Result<(GrantedFile, Option<Digest>), DepotError> {
        let granted = self.granted.take().filter(|_| stored.size <= size);
        let file = granted
            .ok_or_else(|| DepotError::Invalid("no such parts were granted".to_owned()))?
            .confirm(stored.size)?;
        let is_latest = match self.scope {
            SessionScope::Deposit(key, ticket) => {
                self.depot.jobs.with(key, |files| Ok(files.is_latest_attempt(ticket.attempt)))?
            }
            _ => true,
        };
        let is_believed =
            is_latest && stored.size == size && matches!(upload, Upload::File | Upload::Pack | Upload::Object(_));
        let (name, uid) = (name(&stored.name)?, self.sending_job()?.uid);
        // A job's own file comes before the user's, which has been hashed.
        let hides_users_file = self.depot.store.files.exists(&self.depot.store.file(uid, name));
        Ok((file, (is_believed && !hides_users_file).then_some(name)))
    }
}
