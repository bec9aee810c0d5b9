//! Says what each command of the log means for the audit trail. A new command or act does not compile until
//! it has its words, or is listed as having none.
//!
//! A description names a credential at most by a digest, and has nothing of a script, an environment or a command line.

use gpun_core::{
    Command, JobId, State, TimeMs,
    accounting::{Change, change::AssociationKey},
    audit::{Action, AuditPerson},
    authz::is_operator,
    command::{Act, Identity, JobRef, NodeChange},
    depot::DepotEvent,
    desks::{DeskAccount, SignIn},
    job::Job,
    lending::LendingTerms,
    logins::{LoginId, LoginOwner},
    machine::Role,
    node::Inventory,
    people::PersonChange,
    settings::Settings,
};

use super::fields::{self, Field as _, list};
use crate::{
    cluster_keys::ClusterKeys,
    text::{array, jobid::shown_id, signal, time},
};

/// Returns the actions of a command that is about to be applied to `state`. The cluster's own work has none.
pub fn command(state: &State, command: &Command) -> Vec<Action> {
    let action = match command {
        Command::Act { act, .. } => return self::act(state, act),
        Command::Configure { settings, .. } => return settings_changes(state.settings(), settings),
        Command::RegisterNode { name, inventory } => return owners_changes(state, name, inventory),
        Command::SignIn(change) => return sign_in(state, change),
        Command::Submit(submit) => Action::new("submit job", "").about(AuditPerson::of_owner(&submit.owner)),
        Command::CreateStep { new, .. } => {
            on_job_id("enter job", state, new.job).with_change(list(&[("step", &new.spec.name)]))
        }
        Command::SetCrontab(table) => on_user("replace crontab", AuditPerson::of_uid(state, table.uid))
            .with_change(format!("entries={}", table.entries.len())),
        Command::Join { secret, name, .. } => {
            Action::new("join", format!("machine {name}")).with_change(invitation_id(*secret))
        }
        Command::EndLogin { owner, login } => {
            let person = if let LoginOwner::User(uid) = owner { Some(AuditPerson::of_uid(state, *uid)) } else { None };
            Action::new("log out", "").about(person).with_change(credential_id("login", *login))
        }
        Command::RevokeToken { user, token } => {
            on_name("revoke token", user).with_change(credential_id("token", *token))
        }
        Command::SetUserId { name, uid } => on_name("follow new user id", name).with_change(list(&[("uid", uid)])),
        Command::SkipJobNumbers { .. } => Action::new("restore backup", "")
            .with_change(format!("what was recorded after {} is lost", state.now().text())),
        Command::TurnBack { to } => Action::new("set clock back", "").with_change(list(&[("to", to)])),
        Command::Place(_)
        | Command::PlaceTogether(_)
        | Command::Preempt(_)
        | Command::Report { .. }
        | Command::NodeLost { .. }
        | Command::Tick
        | Command::TakeLetters { .. }
        | Command::UseControllerNumber { .. }
        | Command::RefreshCrontab { .. }
        | Command::ExpectJobs { .. }
        | Command::GoBack(_)
        | Command::FetchImage { .. }
        | Command::CompareReplicas
        | Command::HoldBrokenJob { .. }
        | Command::RecordGpuUse { .. }
        | Command::ForgetHistory(_)
        | Command::ForgetGpuUse(_)
        | Command::ForgetAudit(_)
        | Command::Audit(_) => return Vec::new(),
    };
    vec![action]
}

/// Returns whether a command only does what anybody may do to her own jobs. The records of jobs tell that.
pub fn is_own_business(state: &State, who: &Identity, command: &Command) -> bool {
    let owns_all = |jobs: &JobRef| {
        let meant = state.jobs_meant(std::slice::from_ref(jobs));
        meant.into_iter().all(|job| state.owns(who.uid, job))
    };
    match command {
        Command::Submit(submit) => submit.owner.uid == who.uid,
        Command::SetCrontab(table) => table.uid == who.uid,
        Command::CreateStep { new, .. } => state.job(new.job).is_none_or(|job| state.owns(who.uid, job)),
        Command::Act { act: Act::UpdateJob { .. }, .. } if is_operator(state, who) => false,
        Command::Act { act: Act::Suspend(_) | Act::Resume(_), .. } => false,
        Command::Act { act, .. } => act.jobs().is_some_and(owns_all),
        _ => false,
    }
}

pub fn act(state: &State, act: &Act) -> Vec<Action> {
    let on_jobs = |name, jobs| on_jobs(name, state, jobs);
    let on_partition = |action, name| Action::new(action, format!("partition {name}"));
    let on_reservation = |action, name| Action::new(action, format!("reservation {name}"));
    let action = match act {
        Act::Cancel(jobs) => on_jobs("cancel job", jobs),
        Act::Signal { jobs, signal, .. } => on_jobs("signal job", jobs).with_change(signal::name(*signal)),
        Act::SignalStep { jobs, step, signal } => {
            on_jobs("signal job", jobs).with_change(format!("{} step={step}", signal::name(*signal)))
        }
        Act::Hold { jobs, .. } => on_jobs("hold job", jobs),
        Act::Release(jobs) => on_jobs("release job", jobs),
        Act::Requeue { jobs, hold } | Act::RequeueWith { jobs, hold, .. } => {
            on_jobs("requeue job", jobs).with_change(list(&[("hold", hold)]))
        }
        Act::UpdateJob { jobs, change } => on_jobs("update job", jobs).with_change(fields::of_job(change)),
        Act::Suspend(jobs) => on_jobs("suspend job", jobs),
        Act::Resume(jobs) => on_jobs("resume job", jobs),
        Act::Finish { jobs, .. } => on_jobs("end job", jobs),
        Act::Notify { jobs, text } => on_jobs("notify job", jobs).with_change(text.text()),
        Act::Save(jobs) => on_jobs("checkpoint job", jobs),
        Act::Restore { jobs, back } => on_jobs("restore job", jobs).with_change(list(&[("back", back)])),
        Act::UpdateNode { name, change } => node_change(name, change),
        Act::CreatePartition { name, change } => {
            on_partition("create partition", name).with_change(fields::of_partition(change))
        }
        Act::UpdatePartition { name, change } => {
            on_partition("update partition", name).with_change(fields::of_partition(change))
        }
        Act::DeletePartition { name } => on_partition("delete partition", name),
        Act::CreateReservation(new) => {
            on_reservation("create reservation", &new.name).with_change(fields::of_new_reservation(new))
        }
        Act::UpdateReservation { name, change } => {
            on_reservation("update reservation", name).with_change(fields::of_reservation(change))
        }
        Act::DeleteReservation { name } => on_reservation("delete reservation", name),
        Act::Invite { secret, role, valid_s } => invitation(*secret, *role, *valid_s, 1),
        Act::InviteMany { secret, role, valid_s, machines } => invitation(*secret, *role, *valid_s, *machines),
        Act::Admit { name, role, .. } => {
            Action::new("admit machine", format!("machine {name}")).with_change(format!("role={}", role.name()))
        }
        Act::Dismiss { name } => Action::new("remove machine", format!("machine {name}")),
        Act::Announce(text) => Action::new("announce", "").with_change(text.text()),
        Act::Depot(DepotEvent::Keeper(primary)) => {
            Action::new("take depot over", format!("controller {}", primary.controller))
        }
        Act::Depot(DepotEvent::ClaimStore(claim)) if claim.previous_term == 0 && state.store_claim().is_none() => {
            Action::new("move depot into store", format!("controller {}", claim.controller))
        }
        Act::Depot(_) => return Vec::new(),
        Act::Account(changes) => return changes.iter().filter_map(accounting).collect(),
        Act::Bar { name, .. } => on_name("bar user", name),
        Act::LiftBar { name } => on_name("lift bar", name),
        Act::RevokeTokens { name } => on_name("revoke all tokens, keys and logins", name),
        Act::ChangePerson { uid, name, change } => return Vec::from_iter(person_change(state, *uid, name, change)),
    };
    vec![action]
}

/// Returns the first action, with the next few in its change. A call that is refused gets only one entry.
pub fn as_one(actions: &[Action]) -> Option<Action> {
    let (first, others) = actions.split_first()?;
    let mut action = first.clone();
    for other in others.iter().take(10) {
        let separator = if action.change.is_empty() { "" } else { "; " };
        action.change += format!("{separator}then {}, {} {}", other.name, other.subject, other.change).trim_end();
    }
    Some(action)
}

/// Returns an action on a job. The tasks of an array count as one subject.
pub fn on_job(name: &str, job: &Job) -> Action {
    Action::new(name, format!("job {}", job.array_id().unwrap_or(job.id))).about(AuditPerson::of_owner(&job.owner))
}

/// Describes an attempt that began at `start`, for the owner of its machine.
pub fn run(job: &Job, start: TimeMs) -> Action {
    let length =
        job.ended.map_or_else(|| "still running".to_owned(), |end| format!("for {}", time::long(end.since_s(start))));
    Action::new("run job", format!("job {}", shown_id(job))).with_change(length)
}

fn on_job_id(name: &str, state: &State, id: JobId) -> Action {
    state.job(id).map_or_else(|| Action::new(name, format!("job {id}")), |job| on_job(name, job))
}

fn on_jobs(name: &str, state: &State, jobs: &JobRef) -> Action {
    let first = state.jobs_meant(std::slice::from_ref(jobs)).into_iter().next();
    let array_task = first.filter(|job| job.id == jobs.job && job.array_id().is_some_and(|array| array != job.id));
    let subject = match (&jobs.tasks, jobs.component, array_task) {
        (_, _, Some(task)) => format!("job {}", shown_id(task)),
        (Some(tasks), ..) if tasks.len() == 1 => format!("job {}_{}", jobs.job, array::show(tasks)),
        (Some(tasks), ..) => format!("job {}_[{}]", jobs.job, array::show_short(tasks, array::DEFAULT_SHOWN_LEN)),
        (None, Some(component), _) => format!("job {}+{component}", jobs.job),
        (None, None, _) => format!("job {}", jobs.job),
    };
    Action::new(name, subject).about(first.map(|job| AuditPerson::of_owner(&job.owner)))
}

pub fn on_user(name: &str, person: AuditPerson) -> Action {
    Action::new(name, format!("user {}", person.name)).about(person)
}

fn on_name(name: &str, user: &str) -> Action {
    on_user(name, AuditPerson::new(user, None))
}

/// Returns the field by which the entries about one token, link or login can be found. It is a part of a digest.
pub fn credential_id(kind: &str, id: LoginId) -> String {
    format!("{kind}={:08x}", id.number >> 32)
}

fn invitation_id(secret: gpun_core::Digest) -> String {
    format!("invitation={:.8}", secret.to_string())
}

fn invitation(secret: gpun_core::Digest, role: Role, valid_s: u32, machines: u32) -> Action {
    let id = invitation_id(secret);
    if valid_s == 0 {
        return Action::new("revoke invitation", "").with_change(id);
    }
    Action::new("invite", "").with_change(format!("{id} role={} machines={machines} valid_s={valid_s}", role.name()))
}

fn node_change(node: &str, change: &NodeChange) -> Action {
    let with_reason = |name, reason: &String| (name, list(&[("reason", reason)]));
    let (name, change) = match change {
        NodeChange::Drain { reason } => with_reason("drain node", reason),
        NodeChange::Down { reason } => with_reason("down node", reason),
        NodeChange::Fail { reason } => with_reason("fail node", reason),
        NodeChange::Reason { reason } => with_reason("update node", reason),
        NodeChange::Set(settings) => ("update node", fields::of_node(settings)),
        NodeChange::Reboot(request) => ("reboot node", fields::of_reboot(request)),
        NodeChange::Resume | NodeChange::Idle => ("resume node", String::new()),
        NodeChange::Undrain => ("undrain node", String::new()),
        NodeChange::CancelReboot => ("cancel reboot", String::new()),
    };
    Action::new(name, format!("node {node}")).with_change(change)
}

/// Returns what a node's owner has decided since its last registration.
fn owners_changes(state: &State, node: &str, new: &Inventory) -> Vec<Action> {
    let action = |name| Action::new(name, format!("node {node}"));
    let old = state.node_named(node).map(|node| &*node.inventory);
    let mut actions = Vec::new();
    let lending = |inventory: &Inventory| {
        let LendingTerms { users, accounts, not_users, .. } = inventory.terms.as_deref().cloned().unwrap_or_default();
        list(&[("lab", &inventory.lab), ("users", &users), ("accounts", &accounts), ("not_users", &not_users)])
    };
    let or_everybody = |terms: String| if terms.is_empty() { "everybody".to_owned() } else { terms };
    match old.map(lending) {
        None => actions.push(action("add node").with_change(lending(new))),
        Some(before) if before != lending(new) => {
            let change = format!("{} -> {}", or_everybody(before), or_everybody(lending(new)));
            actions.push(action("change who may use node").with_change(change));
        }
        Some(_) => {}
    }
    match (old.and_then(|old| old.taken_back.as_deref()), new.taken_back.as_deref()) {
        (Some(_), None) => actions.push(action("lend node")),
        (old, Some(new)) if old.is_none_or(|old| old.since != new.since || old.gpus != new.gpus) => {
            let gpus = (!new.gpus.is_empty()).then(|| array::show(&new.gpus));
            let reason = Some(new.reason.clone()).filter(|reason| !reason.is_empty());
            let change = list(&[("local_uid", &new.uid), ("gpus", &gpus), ("until", &new.until), ("reason", &reason)]);
            actions.push(action("take back node").with_change(change));
        }
        _ => {}
    }
    actions
}

/// These keys hold no secret: every user can read them.
fn settings_changes(old: &Settings, new: &Settings) -> Vec<Action> {
    let keys = |settings: &Settings| -> ClusterKeys {
        settings.source.as_ref().and_then(|source| source.text.parse().ok()).unwrap_or_default()
    };
    if new.source.is_none() || new.source == old.source {
        return Vec::new();
    }
    let mut changes: Vec<String> = keys(new).differences(&keys(old)).iter().map(|key| key.as_change()).collect();
    if changes.is_empty() {
        changes.push("partitions are set as in gpunion.toml".to_owned());
    }
    changes.into_iter().map(|change| Action::new("change setting", "").with_change(change)).collect()
}

fn sign_in(state: &State, change: &SignIn) -> Vec<Action> {
    let action = |name, account: &DeskAccount| Action::new(name, format!("account {account}"));
    match change {
        SignIn::AsNewPerson(account, name) => vec![action("sign in", account).about(AuditPerson::new(name, None))],
        SignIn::Bind(binding) => {
            let person = AuditPerson::new(&binding.name, Some(binding.uid));
            vec![action("sign in", &binding.account).about(person).with_change(list(&[("until", &binding.expires)]))]
        }
        SignIn::End(account) => {
            let person = state.last_binding(account).map(|binding| AuditPerson::of_uid(state, binding.uid));
            vec![action("sign out", account).about(person)]
        }
        SignIn::WithLab(join) => {
            let change = format!("{} lab={}", invitation_id(join.secret), join.lab.text());
            let mut actions = vec![Action::new("join", format!("machine {}", join.machine)).with_change(change)];
            for (uid, account, name) in &join.accounts {
                let person = AuditPerson::new(&format!("{name}@{}", join.lab), None);
                actions.push(action("sign in", &DeskAccount::new(&join.machine, *uid, account)).about(person));
            }
            actions
        }
    }
}

fn person_change(state: &State, uid: u32, name: &str, change: &PersonChange) -> Option<Action> {
    let action = |action| on_user(action, AuditPerson::new(name, Some(uid)));
    let is_leaving = || state.people_of(uid).iter().any(|person| person.is_leaving && person.name == name);
    Some(match change {
        // The first call of each user records her name.
        PersonChange::Identify if state.people_of(uid).is_empty() => return None,
        PersonChange::Identify => action("note new holder of user id").with_change(list(&[("uid", &uid)])),
        PersonChange::RenameTo(new) => action("rename user").with_change(list(&[("name", new)])),
        // A removal repeats this each second.
        PersonChange::EndJobs if is_leaving() => return None,
        PersonChange::EndJobs => action("end all jobs"),
        PersonChange::Forget => action("forget person"),
        PersonChange::SetSshKey(key) if key.expires <= state.now() => {
            action("remove SSH key").with_change(&key.fingerprint)
        }
        PersonChange::SetSshKey(key) => {
            action("add SSH key").with_change(format!("{} until={}", key.fingerprint, key.expires.text()))
        }
    })
}

/// `sacctmgr show transactions` knows these names, and reads the subjects as pairs of a kind and a name.
fn accounting(change: &Change) -> Option<Action> {
    let on_account = |action, name| Action::new(action, format!("account {name}"));
    let on_qos = |action, name| Action::new(action, format!("qos {name}"));
    let on_coordinator = |action, account: &String, user: &String| {
        on_association(action, &AssociationKey { account: account.clone(), user: Some(user.clone()), partition: None })
    };
    Some(match change {
        Change::Found => return None,
        Change::AddAccount { name, description, organization, parent } => on_account("add account", name)
            .with_change(list(&[("description", description), ("organization", organization), ("parent", parent)])),
        Change::ChangeAccount { name, description, organization, parent } => on_account("modify account", name)
            .with_change(list(&[("description", description), ("organization", organization), ("parent", parent)])),
        Change::RemoveAccount { name } => on_account("remove account", name),
        Change::AddUser { name, .. } => on_name("add user", name),
        Change::ChangeUser { name, uid: _, default_account, admin, default_wckey } => on_name("modify user", name)
            .with_change(list(&[
                ("admin_level", admin),
                ("default_account", default_account),
                ("default_wckey", default_wckey),
            ])),
        Change::RemoveUser { name } => on_name("remove user", name),
        Change::AddAssociation { place } => on_association("add association", place),
        Change::ChangeAssociation { place, change } => {
            on_association("modify association", place).with_change(fields::of_association(change))
        }
        Change::ResetAssociationUsage { place } => {
            on_association("modify association", place).with_change("RawUsage=0")
        }
        Change::RemoveAssociation { place } => on_association("remove association", place),
        Change::AddCoordinator { account, user } => on_coordinator("add coordinator", account, user),
        Change::RemoveCoordinator { account, user } => on_coordinator("remove coordinator", account, user),
        Change::AddQos { name } => on_qos("add qos", name),
        Change::ChangeQos { name, change } => on_qos("modify qos", name).with_change(fields::of_qos(change)),
        Change::ResetQosUsage { name } => on_qos("modify qos", name).with_change("RawUsage=0"),
        Change::RemoveQos { name } => on_qos("remove qos", name),
    })
}

fn on_association(name: &str, AssociationKey { account, user, partition }: &AssociationKey) -> Action {
    let parts = [("user", user.as_ref()), ("account", Some(account)), ("partition", partition.as_ref())];
    let parts: Vec<_> = parts.into_iter().filter_map(|(kind, name)| Some(format!("{kind} {}", name?))).collect();
    Action::new(name, parts.join(", ")).about(user.as_deref().map(|user| AuditPerson::new(user, None)))
}
