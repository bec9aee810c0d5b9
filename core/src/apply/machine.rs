//! Machines are invited, taken in and dismissed.

use super::Applying;
use crate::{
    Digest, NodeId, Outcome, Refusal,
    authz::decide,
    command::{Act, Identity},
    logins::{LoginId, LoginOwner},
    machine::{Invitation, Machine, Role, is_name},
    version,
};

/// Most invitations at a time.
const INVITED_MAX: usize = 1000;

impl Applying<'_> {
    pub(super) fn change_machines(&mut self, who: &Identity, act: &Act) -> Result<u32, Refusal> {
        decide(self.state, who, act, None)?;
        match act {
            Act::Invite { secret, role, valid_s } => self.invite(*secret, *role, *valid_s)?,
            Act::Admit { name, role, key } => self.admit_machine(name, *role, *key)?,
            Act::Dismiss { name } => {
                let gone = self.state.machines.make_mut().members.remove(name);
                gone.ok_or_else(|| Refusal::UnknownRecord { what: format!("machine {name}") })?;
                if let Some(id) = self.state.derived.node_names.get(name).copied() {
                    self.on_node(id, |node| node.dismissed = true);
                }
            }
            _ => return Ok(0),
        }
        self.dirty.machines = true;
        Ok(1)
    }

    fn invite(&mut self, secret: Digest, role: Role, valid_s: u32) -> Result<(), Refusal> {
        let (now, until) = (self.now, self.now.plus_s(u64::from(valid_s)));
        let invited = &mut self.state.machines.make_mut().invited;
        invited.retain(|_, one| one.until > now);
        if invited.len() >= INVITED_MAX {
            return Err(Refusal::TooLong { what: format!("{INVITED_MAX} invitations are open: wait until some end") });
        }
        invited.insert(secret, Invitation { role, until });
        Ok(())
    }

    fn admit_machine(&mut self, name: &str, role: Role, key: Digest) -> Result<(), Refusal> {
        if !is_name(name) {
            return Err(Refusal::Invalid { what: "the machine's name".to_owned() });
        }
        let machine = Machine { role, key, since: self.now };
        self.state.machines.make_mut().members.insert(name.to_owned(), machine);
        Ok(())
    }

    pub(super) fn use_controller_number(&mut self, number: u64) -> Result<Outcome, Refusal> {
        if number <= self.state.last_controller() {
            return Err(Refusal::RecordExists { what: format!("controller {number}") });
        }
        self.state.meta.last_controller = Some(number);
        Ok(Outcome::Done { count: 1 })
    }

    pub(super) fn end_login(&mut self, owner: LoginOwner, login: LoginId) -> Outcome {
        self.state.machines.make_mut().logouts.add(owner, login, self.now);
        self.dirty.machines = true;
        Outcome::Done { count: 1 }
    }

    /// Keeps the jobs of a user from a node on which the number is another person's.
    pub(super) fn close_to(&mut self, uid: u32, node: NodeId) {
        if let Err(at) = self.state.machines.closed_to(uid).binary_search(&node) {
            self.state.machines.make_mut().other_users.entry(uid).or_default().insert(at, node);
            self.dirty.machines = true;
        }
    }

    /// Forgets to whom a node was closed: its accounts may have changed.
    pub(super) fn open_to_all(&mut self, node: NodeId) {
        if self.state.machines.other_users.values().any(|nodes| nodes.contains(&node)) {
            self.state.machines.make_mut().other_users.retain(|_, nodes| {
                nodes.retain(|one| *one != node);
                !nodes.is_empty()
            });
            self.dirty.machines = true;
        }
    }

    /// Takes in whoever shows an invitation. The invitation is used up.
    pub(super) fn join(&mut self, secret: Digest, name: &str, key: Digest) -> Result<Role, Refusal> {
        let machines = &self.state.machines;
        let invitation = machines.invited.get(&secret).filter(|one| one.until > self.now);
        let role = invitation.map(|one| one.role);
        // An answer that was lost is given again.
        let before = machines.members.get(name);
        if let Some(same) = before.filter(|one| one.key == key) {
            return Ok(same.role);
        }
        let role = role.ok_or(Refusal::Invitation)?;
        let node = self.state.node_named(name);
        if before.is_some() || node.is_some_and(|node| !node.dismissed) {
            return Err(Refusal::RecordExists { what: format!("a machine named {name}") });
        }
        // A controller gets the cluster's key, and admits its machine's node itself.
        if role != Role::Controller || self.version < version::CONTROLLERS {
            self.admit_machine(name, role, key)?;
        }
        self.state.machines.make_mut().invited.remove(&secret);
        self.dirty.machines = true;
        Ok(role)
    }
}
