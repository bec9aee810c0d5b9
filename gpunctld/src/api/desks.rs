//! Signs the accounts of desks in and out (ADR 0079).
//!
//! An account asks for a code, and a person confirms that where the cluster knows her. Codes exist only in the leader's
//! memory. In a lab's own cluster, an account whose name is free needs none.

use std::collections::BTreeMap;

use gpun_core::{
    Command, Outcome, Refusal, State, TimeMs,
    authz::{BARRED, Call, Caller, Subject, is_operator},
    command::Identity,
    desks::{Binding, DeskAccount, OWN_USER_IDS, SignIn},
    job::Job,
    spec::JobSpec,
};
use gpun_proto::pb;
use parking_lot::Mutex;
use rand::seq::IndexedRandom;

use super::{Error, access::refuse_if_expired, guard::require, service::Service};
use crate::log::propose::clock_now;

const CODE_VALID_S: u64 = 15 * 60;
/// Characters that are not mistaken for each other. Ten of them cannot be guessed while a code is valid.
const CODE_CHARACTERS: &[u8] = b"23456789abcdefghjkmnpqrstuvwxyz";
const CODE_LENGTH: usize = 10;
/// The most open codes of one machine.
const CODES_MAX: usize = 100;

/// A desk cannot renew a binding on a campus, so somebody who has left keeps access for at most this long.
const BINDING_DAYS: u64 = 90;
const WARNING_DAYS: u64 = 14;

/// Enough for a message.
const OPEN_JOBS_MAX: usize = 20;

/// The codes that wait for their confirmation.
#[derive(Default)]
pub(crate) struct SignInCodes(Mutex<BTreeMap<String, (DeskAccount, TimeMs)>>);

impl SignInCodes {
    /// Returns a new code, which replaces the account's last. It begins with the machine's name, so that a person sees
    /// what she confirms.
    fn issue(&self, account: &DeskAccount, now: TimeMs) -> Option<String> {
        let mut codes = self.0.lock();
        codes.retain(|_, (other, until)| *until > now && other != account);
        if codes.values().filter(|(other, _)| other.machine == account.machine).count() >= CODES_MAX {
            return None;
        }
        let characters = (0..CODE_LENGTH).filter_map(|_| CODE_CHARACTERS.choose(&mut rand::rng()).copied());
        let code = format!("{}-{}", account.machine, characters.map(char::from).collect::<String>()).to_lowercase();
        codes.insert(code.clone(), (account.clone(), now.plus_s(CODE_VALID_S)));
        Some(code)
    }

    fn take(&self, code: &str, now: TimeMs) -> Option<DeskAccount> {
        let (account, until) = self.0.lock().remove(&code.trim().to_lowercase())?;
        (until > now).then_some(account)
    }
}

fn describe(state: &State, binding: &Binding) -> pb::SignedIn {
    pb::SignedIn {
        machine: binding.account.machine.clone(),
        account: binding.account.name.clone(),
        user: state.bound_person(binding).map_or(&binding.name, |person| &person.name).clone(),
        uid: binding.uid,
        expires_ms: binding.expires.map(|expires| expires.0),
    }
}

fn accounts_of_desk(state: &State, machine: &str) -> Vec<pb::BoundAccount> {
    let bindings = state.bindings(clock_now()).filter(|binding| binding.account.machine == machine);
    let with_id = |binding: &Binding| {
        let pb::SignedIn { account, user, .. } = describe(state, binding);
        pb::BoundAccount { uid: binding.account.uid, name: account, user }
    };
    bindings.map(with_id).collect()
}

fn accounts_of_controller(state: &State) -> Vec<pb::BoundAccount> {
    let uids = state.recorded_user_ids().filter(|uid| !OWN_USER_IDS.contains(uid) && !state.is_barred(*uid));
    let account = |uid| {
        let person = state.present_person(uid).filter(|person| !person.is_leaving)?;
        Some(pb::BoundAccount { uid, name: person.name.clone(), user: person.name.clone() })
    };
    uids.filter_map(account).collect()
}

fn account_of(caller: &Caller) -> Result<&DeskAccount, Error> {
    let why = "only an ordinary account on a machine that has joined with apart@ signs in";
    caller.desk_account().ok_or_else(|| Error::Invalid(why.to_owned()))
}

/// Refuses to bind an account to another person than before, while the jobs that it has submitted still need it.
fn check_may_change_person(state: &State, account: &DeskAccount, new_uid: Option<u32>) -> Result<(), Error> {
    let Some(last) = state.last_binding(account).filter(|last| Some(last.uid) != new_uid) else { return Ok(()) };
    let needs_account = |job: &Job| job.desk() == Some(account) && job.owner.uid == last.uid && !job.is_over();
    match state.jobs().find(|job| needs_account(job)) {
        Some(job) => Err(Error::Invalid(format!(
            "{account} has submitted job {} as {}: let its jobs end or cancel them, and then sign in again",
            job.id, job.owner.user
        ))),
        None => Ok(()),
    }
}

/// Replaces what a request says about its desk by what the controller knows. Only the home is the client's to say.
pub(super) fn record_desk(caller: &Caller, spec: &mut JobSpec) {
    let stated = spec.desk.take();
    let Some(account) = caller.bound_account() else { return };
    let mut origin = stated.unwrap_or_default();
    origin.account = account.clone();
    spec.desk = Some(origin);
    spec.local_folder = None;
    if let Some(workspace) = &mut spec.workspace {
        workspace.porter.clone_from(&account.machine);
        // No other machine has the desk's accounts, so none may take its deliveries over.
        workspace.location = None;
    }
}

/// Returns the line for a submitter whose binding ends soon. Her results would then wait in the depot.
pub(super) fn expiry_warning(state: &State, caller: &Caller) -> Option<String> {
    let now = clock_now();
    let days = state.binding(caller.bound_account()?, now)?.expires?.since_s(now) / 86_400;
    (days < WARNING_DAYS)
        .then(|| format!("your sign-in here ends within {} days: renew it with `gpun signin`", days + 1))
}

impl Service {
    /// Makes a newcomer of a lab's own cluster a person with the name of her account, if that name is free.
    pub(super) async fn welcome(&self, account: DeskAccount) -> Caller {
        let state = self.view();
        if state.settings().open_sign_in
            && state.last_binding(&account).is_none()
            && let Err(error) = self.sign_in_as_new(&account, &account.name).await
        {
            tracing::debug!(%account, %error, "an account is not signed in by itself");
        }
        Caller::at_desk(&self.view(), account, clock_now())
    }

    async fn sign_in_as_new(&self, account: &DeskAccount, name: &str) -> Result<(), Error> {
        let state = self.view();
        if !state.settings().open_sign_in {
            return Err(Error::Invalid("this cluster takes no new names: run `gpun signin` without --as".to_owned()));
        }
        // Nobody else may be able to confirm for somebody who has signed out of her only account.
        let earlier = state.last_binding(account);
        if let Some(binding) = earlier.filter(|binding| state.bound_person(binding).is_some_and(|one| one.name == name))
        {
            return self.change_binding(SignIn::Bind(Binding::new(account.clone(), binding.uid, name, None))).await;
        }
        let wanted = name.to_owned();
        if state.is_name_taken(name) || self.ask_users(move |users| users.uid_of_name(&wanted)).await?.is_some() {
            return Err(Error::Invalid(format!(
                "the cluster already has a user {name:.80}: if that is you, run `gpun signin` without --as; otherwise \
                 choose another name"
            )));
        }
        check_may_change_person(&state, account, None)?;
        self.change_binding(SignIn::AsNewPerson(account.clone(), name.to_owned())).await
    }

    async fn change_binding(&self, change: SignIn) -> Result<(), Error> {
        match self.proposer.propose(Command::SignIn(Box::new(change.clone()))).await? {
            Outcome::Refused(refusal) => Err(refusal.into()),
            _ => {
                tracing::info!(?change, "a sign-in has changed");
                Ok(())
            }
        }
    }

    pub(super) async fn sign_in_state(&self, caller: &Caller) -> Result<pb::SignInState, Error> {
        let state = self.fresh_view().await?;
        Ok(pb::SignInState {
            signed_in: state.binding(account_of(caller)?, clock_now()).map(|binding| describe(&state, binding)),
            is_open: state.settings().open_sign_in,
            ..pb::SignInState::default()
        })
    }

    pub(super) async fn begin_sign_in(&self, caller: &Caller, new_name: &str) -> Result<pb::SignInState, Error> {
        let account = account_of(caller)?;
        let state = self.view();
        if state.last_binding(account).is_some_and(|last| state.is_barred(last.uid)) {
            return Err(Error::Denied(BARRED.to_owned()));
        }
        if !new_name.is_empty() {
            self.sign_in_as_new(account, new_name).await?;
            return self.sign_in_state(caller).await;
        }
        let code = self.sign_in_codes.issue(account, clock_now());
        let code = code.ok_or_else(|| Error::Full(format!("{CODES_MAX} codes of this machine are open: try later")))?;
        Ok(pb::SignInState { code, code_valid_s: CODE_VALID_S, ..self.sign_in_state(caller).await? })
    }

    /// Binds the account that has `code` to the caller, or to the `user` that root names.
    pub(super) async fn confirm_sign_in(
        &self,
        caller: &Caller,
        code: &str,
        user: String,
    ) -> Result<pb::SignIns, Error> {
        let who = if user.is_empty() {
            caller.identity().clone()
        } else {
            require(&self.view(), caller, Call::ActAsAnother, Subject::Any)?;
            let unknown = Refusal::UnknownRecord { what: format!("user {user:.80}") };
            Identity::at_desk(self.ask_users(move |users| users.uid_of_name(&user)).await?.ok_or(unknown)?)
        };
        let owner = self.owner(who).await?;
        let Some(name) = owner.name().filter(|_| owner.uid != 0) else {
            let why = "no desk may act as root or as a user without a name: run this as the person, or add --as NAME";
            return Err(Error::Invalid(why.to_owned()));
        };
        refuse_if_expired(name.to_owned()).await?;
        self.record_person(&owner, true).await?;
        let now = clock_now();
        let account = self.sign_in_codes.take(code, now).ok_or_else(|| {
            Error::Invalid(
                "that code is mistyped, used or too old: `gpun signin` at the desk prints a new one".to_owned(),
            )
        })?;
        let state = self.view();
        check_may_change_person(&state, &account, Some(owner.uid))?;
        let expires = (!state.settings().open_sign_in).then(|| now.plus_s(BINDING_DAYS * 86_400));
        let binding = Binding::new(account, owner.uid, name, expires);
        self.change_binding(SignIn::Bind(binding.clone())).await?;
        Ok(pb::SignIns { sign_ins: vec![describe(&state, &binding)] })
    }

    /// Returns the caller's sign-ins. An operator gets everybody's.
    pub(super) async fn sign_ins(&self, caller: &Caller) -> Result<pb::SignIns, Error> {
        let state = self.fresh_view().await?;
        let sees_all = is_operator(&state, caller.identity());
        let visible = state.bindings(clock_now()).filter(|binding| sees_all || binding.uid == caller.uid());
        Ok(pb::SignIns { sign_ins: visible.map(|binding| describe(&state, binding)).collect() })
    }

    pub(super) async fn sign_out(&self, caller: &Caller) -> Result<pb::SignIns, Error> {
        let account = account_of(caller)?;
        self.end_bindings(|binding| binding.account == *account).await
    }

    pub(super) async fn end_sign_ins(&self, caller: &Caller, machine: &str) -> Result<pb::SignIns, Error> {
        self.end_bindings(|binding| binding.uid == caller.uid() && binding.account.machine == machine).await
    }

    pub(super) async fn desk_state(&self, caller: &Caller, machine: &str) -> Result<pb::DeskState, Error> {
        let state = self.fresh_view().await?;
        require(&state, caller, Call::RemoveMachine, Subject::Machine(machine))?;
        let is_desk = !machine.is_empty();
        let mut open = state.jobs().filter(|job| !job.is_settled()).collect::<Vec<_>>();
        open.retain(|job| !is_desk || job.desk().is_some_and(|account| account.machine == machine));
        let open_jobs = open.iter().map(|job| job.id.0).take(OPEN_JOBS_MAX).collect();
        let accounts = if is_desk { accounts_of_desk(&state, machine) } else { accounts_of_controller(&state) };
        Ok(pb::DeskState { accounts, open_jobs })
    }

    /// Ends the selected bindings, and returns them.
    async fn end_bindings(&self, is_selected: impl Fn(&Binding) -> bool) -> Result<pb::SignIns, Error> {
        let state = self.fresh_view().await?;
        let selected: Vec<&Binding> = state.bindings(clock_now()).filter(|binding| is_selected(binding)).collect();
        for binding in &selected {
            self.change_binding(SignIn::End(binding.account.clone())).await?;
        }
        Ok(pb::SignIns { sign_ins: selected.into_iter().map(|binding| describe(&state, binding)).collect() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_code_works_once_and_for_a_while_and_a_machine_has_only_so_many() {
        let codes = SignInCodes::default();
        let account = |uid| DeskAccount::new("Ws2", uid, "ben");
        let now = TimeMs(0);
        let [replaced, code, late] = [1, 1, 2].map(|uid| codes.issue(&account(uid), now).unwrap());
        assert!(code.starts_with("ws2-"), "{code}");
        assert_eq!(codes.take(&replaced, now), None);
        assert_eq!(codes.take(&format!(" {}\r\n", code.to_uppercase()), now), Some(account(1)));
        assert_eq!(codes.take(&code, now), None);
        assert_eq!(codes.take(&late, now.plus_s(CODE_VALID_S)), None);

        assert_eq!((0..200).filter_map(|uid| codes.issue(&account(uid), now)).count(), CODES_MAX);
        assert!(codes.issue(&DeskAccount::new("ws3", 1, "ben"), now).is_some());
    }
}
