//! Shows and replaces users' tables of recurring jobs. Each entry passes the checks and the filter of a submission.

use gpun_compat::{
    audit::describe,
    names::error::{self, Operation},
    scrontab::{schedule, table},
};
use gpun_core::{
    Command, Digest, Outcome, RequestId,
    audit::AuditPerson,
    authz::{Call, Caller, Subject},
    cron::{ENTRIES_MAX, NewCronEntry, NewCrontab, Schedule, TEXT_MAX},
};
use gpun_proto::{decode, encode, pb};
use jiff::tz::TimeZone;

use super::{Error, blocking, guard::require, service::Service, submission::Submission};
use crate::audit;

impl Service {
    /// Returns the text of a user's table, if there is one. It holds commands, so it is as private as a job's script.
    pub(crate) async fn crontab(&self, caller: &Caller, user: Option<u32>) -> Result<Option<Vec<u8>>, Error> {
        let state = self.fresh_view().await?;
        let uid = user.unwrap_or(caller.uid());
        if uid == caller.uid() {
            self.require_holder(uid).await?;
        } else {
            audit::note(describe::on_user("read crontab", AuditPerson::of_uid(&state, uid)));
            require(&state, caller, Call::InspectJob, Subject::Other)?;
        }
        Ok(state.crontab(uid).map(table::show))
    }

    /// Replaces a user's table. A refused entry is named in the reply, and is not an error.
    pub(crate) async fn set_crontab(
        &self,
        caller: &Caller,
        request: pb::SetCrontabRequest,
    ) -> Result<pb::SetCrontabReply, Error> {
        let other_user = request.user.filter(|uid| *uid != caller.uid());
        if other_user.is_some() {
            require(&self.view(), caller, Call::ActAsAnother, Subject::Any)?;
        }
        let uid = other_user.unwrap_or(caller.uid());
        self.require_holder(uid).await?;
        check_size(&request)?;
        let mut reply = pb::SetCrontabReply::default();
        let mut entries = Vec::new();
        for (entry, index) in request.entries.into_iter().zip(0..) {
            match self.check_entry(caller, other_user, entry, &mut reply.messages).await {
                Ok(entry) => entries.push(entry),
                Err(Error::Refused(refusal)) => return Ok(refused(reply, index, &refusal)),
                Err(Error::Filtered(refusal)) => {
                    let reason = refusal.reason;
                    return Ok(pb::SetCrontabReply { messages: refusal.messages, refused_entry: Some(index), reason });
                }
                Err(error) => return Err(error),
            }
        }
        let now = self.proposer.log_time();
        let zone = blocking(move || schedule::zone_offsets(&TimeZone::system(), now)).await?;
        let new = NewCrontab { uid, who: caller.identity().clone(), text: request.text, zone, entries };
        match self.proposer.propose(Command::SetCrontab(Box::new(new))).await? {
            Outcome::EntryRefused { entry, refusal } => Ok(refused(reply, entry, &refusal)),
            Outcome::Refused(refusal) => Err(refusal.into()),
            _ => Ok(reply),
        }
    }

    async fn check_entry(
        &self,
        caller: &Caller,
        user: Option<u32>,
        entry: pb::CrontabEntry,
        messages: &mut Vec<String>,
    ) -> Result<NewCronEntry, Error> {
        let id = RequestId(entry.request_id.as_slice().try_into().map_err(Error::unreadable)?);
        let schedule: Schedule = decode(&entry.schedule).map_err(Error::unreadable)?;
        let submission = Submission {
            spec: decode(&entry.spec).map_err(Error::unreadable)?,
            components: Vec::new(),
            script: entry.script,
            environment: entry.environment,
            user,
            group: None,
        };
        let submit = self.check_and_filter(caller, id, submission, messages).await?;
        // An entry keeps its job while its digest is the same, and the number of a mount changes at each boot.
        let mut spec = submit.spec.clone();
        if let Some(folder) = &mut spec.local_folder {
            folder.mount = 0;
        }
        let job = encode(&(&schedule, &submit.owner, &spec, &submit.script, &submit.environment));
        Ok(NewCronEntry { lines: entry.lines, digest: Digest(*blake3::hash(&job).as_bytes()), schedule, submit })
    }
}

/// Refuses a table that is too large. The controller keeps it in memory.
fn check_size(request: &pb::SetCrontabRequest) -> Result<(), Error> {
    let text_lines = request.text.split(|byte| *byte == b'\n').count();
    let entry_lines: usize = request.entries.iter().map(|entry| entry.lines.len()).sum();
    if request.text.len() > TEXT_MAX || request.entries.len() > ENTRIES_MAX || entry_lines > text_lines {
        return Err(Error::Invalid(format!("a table may have at most {TEXT_MAX} bytes and {ENTRIES_MAX} entries")));
    }
    Ok(())
}

fn refused(reply: pb::SetCrontabReply, entry: u32, refusal: &gpun_core::Refusal) -> pb::SetCrontabReply {
    pb::SetCrontabReply { refused_entry: Some(entry), reason: error::of(refusal, Operation::Submit), ..reply }
}
