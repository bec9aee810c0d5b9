//! Derives the [`Caller`] of a connection that another machine passes on, from its certificate and its first message.

use gpun_core::authz::Caller;
use gpun_proto::{
    caller::{Opening, UserSocket, sealed_job_from_node},
    preamble::{NodeUser, Preamble},
    trust::{MachineIdentity, Role},
};

/// The service that a user's or a browser's connection is meant for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Destination {
    /// A socket for users, on this machine or another, with the caller who has connected to it.
    Socket(UserSocket, Caller),
    /// `rest_address`, where each request says by a token or a login who calls.
    RestAddress,
    /// `[login] socket`, which is served like `rest_address`, except that the proxy's header counts.
    LoginSocket,
}

impl Destination {
    /// Returns the socket whose protocol the connection speaks.
    pub(crate) fn protocol(&self) -> UserSocket {
        match self {
            Self::Socket(socket, _) => *socket,
            Self::RestAddress | Self::LoginSocket => UserSocket::Rest,
        }
    }
    pub(crate) fn caller(&self) -> Option<&Caller> {
        match self {
            Self::Socket(_, caller) => Some(caller),
            Self::RestAddress | Self::LoginSocket => None,
        }
    }
}

/// A user's connection that another machine passes on.
pub(crate) struct Forwarded {
    pub destination: Destination,
    /// The name that the machine has for its user. The cluster must have the same name for that uid.
    pub local: Option<NodeUser>,
}

/// Returns the destination and caller of a connection from `machine`, or `None` if the machine may not open one in this
/// way.
///
/// Only a controller can choose the kind of caller. For a node, the kind follows from the certificate.
pub(crate) fn forwarded(machine: &MachineIdentity, opening: Opening) -> Option<Forwarded> {
    if machine.role == Role::Controller {
        return from_controller(opening);
    }
    let name = machine.name.clone();
    match opening {
        Opening::PassedOn(..)
        | Opening::OwnUser(_)
        | Opening::LoginSocket
        | Opening::JobLog(_)
        | Opening::MachineSettings
        | Opening::Reload(_)
        | Opening::CampusCheck => None,
        Opening::Errand(Preamble::SealedCalls(user)) => {
            let caller = sealed_job_from_node(user, name);
            Some(Forwarded { destination: Destination::Socket(UserSocket::Calls, caller), local: None })
        }
        Opening::Errand(preamble) => {
            let (socket, user) = UserSocket::of(preamble)?;
            let local = NodeUser::from(user);
            let user = local.who.clone();
            let caller = if machine.role.is_lent() {
                Caller::LentMachine { user, machine: name }
            } else {
                Caller::LoginNode { user, machine: name }
            };
            Some(Forwarded { destination: Destination::Socket(socket, caller), local: Some(local) })
        }
    }
}

fn from_controller(opening: Opening) -> Option<Forwarded> {
    let destination = match opening {
        Opening::OwnUser(preamble) => {
            let (socket, user) = UserSocket::of(preamble)?;
            let destination = Destination::Socket(socket, Caller::User(user.who.clone()));
            return Some(Forwarded { destination, local: Some(user.into()) });
        }
        Opening::PassedOn(socket, caller) => Destination::Socket(socket, caller),
        Opening::JobLog(_) | Opening::MachineSettings | Opening::Reload(_) | Opening::CampusCheck => return None,
        Opening::LoginSocket => Destination::LoginSocket,
        Opening::Errand(Preamble::Http(None)) => Destination::RestAddress,
        // This comes from a command that has the cluster's key, or from a node that stands in for its machine's controller.
        Opening::Errand(preamble) => {
            let (socket, user) = UserSocket::of(preamble).filter(|(_, user)| user.lent.is_none())?;
            Destination::Socket(socket, Caller::User(user.who))
        }
    };
    Some(Forwarded { destination, local: None })
}

#[cfg(test)]
mod tests {
    use gpun_core::{JobId, command::Identity};
    use gpun_proto::{caller::sealed_job_as_user, known::User, trust::PublicKey};

    use super::*;

    #[test]
    fn only_a_controller_passes_on_the_login_proxy() {
        for role in [Role::Controller, Role::Submit, Role::Provider, Role::Apart] {
            let machine = MachineIdentity { role, name: "lab".to_owned(), key: PublicKey([0; 32]) };
            let got = forwarded(&machine, Opening::LoginSocket).map(|forwarded| forwarded.destination);
            assert_eq!(got, (role == Role::Controller).then_some(Destination::LoginSocket), "{role:?}");
        }
    }

    #[test]
    fn a_node_cannot_choose_the_kind_of_its_caller() {
        const ROOT: Identity = Identity::ROOT;
        let lab = "lab".to_owned();
        let calls = Opening::Errand(Preamble::Calls(User { who: ROOT, lent: None }));
        let sealed = Opening::Errand(Preamble::SealedCalls(sealed_job_as_user(ROOT, JobId(7))));
        let passed_on = Opening::PassedOn(UserSocket::Calls, Caller::User(ROOT));
        let own_user = Opening::OwnUser(Preamble::Calls(User { who: ROOT, lent: Some("root".to_owned()) }));
        let rows = [
            (Role::Controller, &own_user, Some(Caller::User(ROOT))),
            (Role::Submit, &own_user, None),
            (Role::Controller, &calls, Some(Caller::User(ROOT))),
            (Role::Controller, &passed_on, Some(Caller::User(ROOT))),
            (Role::Submit, &calls, Some(Caller::LoginNode { user: ROOT, machine: lab.clone() })),
            (Role::Submit, &sealed, Some(Caller::SealedJob { user: ROOT, machine: lab.clone(), job: Some(JobId(7)) })),
            (Role::Submit, &passed_on, None),
            (Role::Provider, &calls, Some(Caller::LentMachine { user: ROOT, machine: lab.clone() })),
            (Role::Apart, &calls, Some(Caller::LentMachine { user: ROOT, machine: lab.clone() })),
            (Role::Apart, &passed_on, None),
            (Role::Apart, &Opening::Errand(Preamble::Http(None)), None),
        ];
        for (role, opening, wanted) in rows {
            let machine = MachineIdentity { role, name: lab.clone(), key: PublicKey([0; 32]) };
            let got = forwarded(&machine, opening.clone()).map(|forwarded| forwarded.destination);
            assert_eq!(
                got,
                wanted.map(|caller| Destination::Socket(UserSocket::Calls, caller)),
                "{role:?} {opening:?}"
            );
        }
    }
}
