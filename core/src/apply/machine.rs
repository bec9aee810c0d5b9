//! Changes who belongs to the cluster: invites, admits and dismisses machines, and records controllers and logouts.

use super::Applier;
use crate::{
    Digest, NodeId, Refusal,
    authz::decide,
    command::{Act, Identity},
    logins::{LoginId, LoginOwner},
    machine::{Invitation, Machine, Role, is_name},
    version,
};

/// The most invitations that may be open at a time.
const INVITED_MAX: usize = 1000;

impl Applier<'_> {
    pub(super) fn change_machines(&mut self, who: &Identity, act: &Act) -> Result<u32, Refusal> {
        decide(self.state, who, act, None)?;
        match act {
            // This revokes an invitation, and the count says whether it was open.
            Act::Invite { secret, valid_s: 0, .. } if self.version >= version::SOUND_REPLICAS => {
                if self.state.machines.invited.get(secret).is_none_or(|invitation| invitation.until <= self.now) {
                    return Ok(0);
                }
                self.state.machines.make_mut().set_invitation_uses(*secret, 0);
            }
            Act::Invite { secret, role, valid_s } => self.invite(*secret, *role, *valid_s, 1)?,
            Act::InviteMany { role: Role::Controller, .. } => {
                return Err(Refusal::Invalid { what: "an invitation for several controllers".to_owned() });
            }
            Act::InviteMany { secret, role, valid_s, machines } => self.invite(*secret, *role, *valid_s, *machines)?,
            Act::Admit { name, role, key } => self.admit_machine(name, *role, *key)?,
            Act::Dismiss { name } => self.dismiss_machine(name)?,
            _ => return Ok(0),
        }
        self.dirty.machines = true;
        Ok(1)
    }

    fn invite(&mut self, secret: Digest, role: Role, valid_s: u32, uses: u32) -> Result<(), Refusal> {
        let until = self.now.plus_s(u64::from(valid_s));
        let invited = &mut self.state.machines.make_mut().invited;
        // No tick removes expired invitations, so this keeps them from filling the limit.
        invited.retain(|_, invitation| invitation.until > self.now);
        if invited.len() >= INVITED_MAX {
            return Err(Refusal::TooLong { what: format!("{INVITED_MAX} invitations are open: wait until some end") });
        }
        invited.insert(secret, Invitation { role, until });
        self.state.machines.make_mut().set_invitation_uses(secret, uses);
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

    fn dismiss_machine(&mut self, name: &str) -> Result<(), Refusal> {
        if self.state.machines.make_mut().members.remove(name).is_none() {
            return Err(Refusal::UnknownRecord { what: format!("machine {name}") });
        }
        if let Some(&id) = self.state.derived.node_names.get(name) {
            self.change_node(id, |node| node.dismissed = true);
        }
        self.close_desk(name)?;
        self.end_deliveries_of(name);
        Ok(())
    }

    /// Records a controller's number. It must be higher than all earlier ones, so that no number is used twice.
    pub(super) fn use_controller_number(&mut self, number: u64) -> Result<(), Refusal> {
        if number <= self.state.last_controller() {
            return Err(Refusal::RecordExists { what: format!("controller {number}") });
        }
        self.state.meta.last_controller = Some(number);
        Ok(())
    }

    pub(super) fn end_login(&mut self, owner: LoginOwner, login: LoginId) {
        self.state.machines.make_mut().logouts.add(owner, login, self.now);
        self.dirty.machines = true;
    }

    /// Keeps a user's jobs off a node on which the user's id belongs to another person.
    pub(super) fn close_node_to_user(&mut self, node: NodeId, owner: &crate::job::Owner) {
        let machines = self.state.machines.make_mut();
        let nodes = if self.version >= crate::version::SOUND_REPLICAS {
            machines.refused_names.entry(owner.uid).or_default().entry(owner.user.clone()).or_default()
        } else {
            machines.other_users.entry(owner.uid).or_default()
        };
        if let Err(index) = nodes.binary_search(&node) {
            nodes.insert(index, node);
            self.dirty.machines = true;
        }
    }

    /// Forgets to whom a node was closed. This is done when it registers, since its user accounts may have changed.
    pub(super) fn open_node_to_all_users(&mut self, node: NodeId) {
        if !self.state.machines.other_users.is_empty() || !self.state.machines.refused_names.is_empty() {
            let has_others = |nodes: &mut Vec<NodeId>| {
                nodes.retain(|closed| *closed != node);
                !nodes.is_empty()
            };
            let machines = self.state.machines.make_mut();
            machines.other_users.retain(|_, nodes| has_others(nodes));
            machines.refused_names.retain(|_, names| {
                names.retain(|_, nodes| has_others(nodes));
                !names.is_empty()
            });
            self.dirty.machines = true;
        }
    }

    /// Admits a machine that presents an invitation, counts that use of it, and returns the machine's role.
    pub(super) fn join(&mut self, secret: Digest, name: &str, key: Digest) -> Result<Role, Refusal> {
        let machines = &self.state.machines;
        let member = machines.members.get(name);
        // The machine has joined already and repeats its request, because the answer was lost.
        if let Some(member) = member
            && member.key == key
        {
            return Ok(member.role);
        }
        let role = match machines.invited.get(&secret) {
            Some(invitation) if invitation.until > self.now => invitation.role,
            _ => return Err(Refusal::Invitation),
        };
        let node = self.state.node_named(name);
        // A machine gets the jobs of the node with its name, so it must not take a name that is in use.
        if member.is_some() || node.is_some_and(|node| !node.dismissed) {
            return Err(Refusal::RecordExists { what: format!("a machine named {name}") });
        }
        // A controller gets the cluster's key, and admits its machine's node itself.
        if role != Role::Controller || self.version < version::CONTROLLERS {
            self.admit_machine(name, role, key)?;
        }
        let uses = self.state.machines.invitation_uses.get(&secret).copied().unwrap_or(1);
        self.state.machines.make_mut().set_invitation_uses(secret, uses - 1);
        self.dirty.machines = true;
        Ok(role)
    }
}
