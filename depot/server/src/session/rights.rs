//! Checks each request to the depot against the cluster's table of rights.

use gpun_compat::audit::describe;
use gpun_core::{
    State,
    audit::{Action, AuditPerson},
    authz::{Call, Denial, Grant, Subject, authorize},
};
use gpun_depot::{error::DepotError, list};
use gpun_host::log::Discard as _;
use gpun_proto::pb::{DepotUsers, depot_ask::Ask};

use super::{Session, SessionScope, upload::Upload};
use crate::{desks, jobs::JobFiles};

/// Returns the row of the table that applies to a request.
fn call_of(ask: &Ask, scope: SessionScope, uid: u32) -> Call {
    match ask {
        // Settle only reports what became of this connection's own uploads.
        Ask::Terms(_) | Ask::Settle(_) => Call::ReachDepot,
        Ask::CopyState(_) => Call::UseOwnFiles,
        Ask::HandOver(_) => Call::ManageCluster,
        Ask::Usage(users) | Ask::Free(users) if users.uid == Some(uid) => Call::UseOwnFiles,
        Ask::Usage(_) | Ask::Free(_) => Call::ChangeCluster,
        Ask::RemovePerson(_) => Call::BarUsers,
        Ask::Pin(_) | Ask::Progress(_) => Call::PinImage,
        Ask::Job(job) if job.attempt == 0 => Call::UseOwnFiles,
        Ask::Login(_)
        | Ask::Latest(_)
        | Ask::OpenData(_)
        | Ask::AddHashes(_)
        | Ask::Lacks(_)
        | Ask::MakeRoom(_)
        | Ask::PutContent(_)
        | Ask::EnterData(_)
        | Ask::Claim(_)
        | Ask::Lease(_)
        | Ask::Merged(_)
        | Ask::Done(_)
        | Ask::Inherited(_)
        | Ask::Pull(_)
        | Ask::Push(_)
        | Ask::Jobs(_)
        | Ask::Discard(_) => Call::UseOwnFiles,
        Ask::Job(_)
        | Ask::Image(_)
        | Ask::Start(_)
        | Ask::Append(_)
        | Ask::Object(_)
        | Ask::OpenBulk(_)
        | Ask::PutChunk(_)
        | Ask::GetChunk(_)
        | Ask::Held(_)
        | Ask::Attempt(_)
        | Ask::Needs(_)
        | Ask::FindBases(_)
        | Ask::PutPatch(_)
        | Ask::PutPack(_)
        | Ask::SavePacks(_)
        | Ask::Turn(_)
        | Ask::Deposit(_)
        | Ask::Unchanged(_)
        | Ask::TakePush(_)
        | Ask::PushDone(_)
        | Ask::Grant(_)
        | Ask::Stored(_)
        | Ask::LinkObject(_)
        | Ask::SpareRoom(_) => Call::MoveJobFiles,
        Ask::Put(_) | Ask::PutList(_) | Ask::Enter(_) | Ask::Get(_) | Ask::GetFrom(_) | Ask::LinkFiles(_) => {
            match scope {
                SessionScope::User | SessionScope::OwnJob(_) => Call::UseOwnFiles,
                SessionScope::Running(_) | SessionScope::Deposit(..) => Call::MoveJobFiles,
            }
        }
    }
}

/// Returns the entry that a request gets in the audit trail even if it is allowed.
fn action_of(state: &State, ask: &Ask, call: Call) -> Option<Action> {
    let on_users = |name, users: &DepotUsers| match users.uid {
        Some(uid) => describe::on_user(name, AuditPerson::of_uid(state, uid)),
        None => Action::new(name, "all users"),
    };
    match ask {
        Ask::HandOver(number) => Some(Action::new("hand depot over", format!("controller {number}"))),
        Ask::Free(users) if call != Call::UseOwnFiles => Some(on_users("free room in depot", users)),
        Ask::RemovePerson(person) => {
            Some(describe::on_user("delete files in depot", AuditPerson::new(&person.name, Some(person.uid))))
        }
        Ask::Login(login) => {
            let name = if login.user.is_empty() { "remove login to registry" } else { "store login to registry" };
            Some(Action::new(name, format!("registry {}", login.name)))
        }
        _ => None,
    }
}

impl Session<'_> {
    /// Checks that this kind of caller may make the request at all. The handlers check which job it is about.
    ///
    /// The audit trail gets its entry first, so nothing is done without one.
    pub(super) fn permit(&self, ask: &Ask) -> Result<(), DepotError> {
        self.check_open(ask)?;
        let call = call_of(ask, self.scope, self.caller.uid());
        let state = self.depot.cluster.state();
        let decision = self.decide(&state, ask, call);
        match (&decision, action_of(&state, ask, call)) {
            (Ok(()), Some(action)) => self.depot.cluster.audit(&self.caller, call, &action, None)?,
            (Err(DepotError::Denied(why)), action) => self.audit_refusal(call, action, why),
            _ => {}
        }
        decision
    }

    pub(super) fn audit_refusal(&self, call: Call, action: Option<Action>, why: &str) {
        let action = action.unwrap_or_else(|| Action::new(call.description(), "depot"));
        self.depot.cluster.audit(&self.caller, call, &action, Some(why)).warn_err("cannot record a refusal");
    }

    fn decide(&self, state: &State, ask: &Ask, call: Call) -> Result<(), DepotError> {
        // Only the leader corrects the records, when the user calls it.
        let is_former_operator = || self.depot.cluster.has_others_rights(self.caller.identity());
        match authorize(state, &self.caller, call, Subject::Any) {
            Ok(()) if call.rights().user == Grant::Operator && is_former_operator() => {
                Err(DepotError::Denied(Denial::NotOperator.explain(&self.caller, call)))
            }
            Ok(()) if matches!(call, Call::UseOwnFiles | Call::PinImage) => {
                self.depot.cluster.require_holder(self.caller.uid())?;
                if Upload::of_request(ask).is_none() {
                    self.depot.remove_jobs_of_former_holders(state, self.caller.uid())?;
                }
                Ok(())
            }
            Ok(()) => Ok(()),
            // This member may not have heard of a new machine yet, and a node that is denied would stop trying to send
            // its files.
            Err(denial @ Denial::RemovedMachine) => Err(DepotError::Unavailable(denial.explain(&self.caller, call))),
            Err(denial) => Err(DepotError::Denied(denial.explain(&self.caller, call))),
        }
    }

    /// Returns false if the caller is at a desk, and her account there has not submitted the job of these files.
    pub(super) fn reaches(&self, files: &JobFiles) -> bool {
        self.caller.desk_account().is_none() || files.desk() == desks::name(self.caller.desk_account())
    }

    /// Returns the key of the records about one of the caller's folders.
    pub(super) fn folder_key(&self, folder: &[u8]) -> Vec<u8> {
        desks::folder_key(&desks::name(self.caller.desk_account()), list::as_path(folder))
            .into_os_string()
            .into_encoded_bytes()
    }

    /// Returns whether the caller may fetch and deposit the files of that node's jobs.
    pub(super) fn speaks_for(&self, state: &State, node: &str) -> bool {
        authorize(state, &self.caller, Call::MoveJobFiles, Subject::Machine(node)).is_ok()
    }
}
