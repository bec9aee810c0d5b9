//! The kinds of caller. A caller is made from what the kernel, a certificate or a signature says, never from a
//! request's body.

use minicbor::{Decode, Encode};

use crate::{JobId, State, TimeMs, command::Identity, desks::DeskAccount};

/// The user who makes a call, together with the source of that identity.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub enum Caller {
    /// A user of a controller's machine, named by its kernel.
    #[n(0)]
    User(#[n(0)] Identity),
    /// A user of a login node. The cluster trusts such a machine as it does a controller's kernel.
    #[n(1)]
    LoginNode {
        /// The user that the machine names.
        #[n(0)]
        user: Identity,
        /// The name in the machine's certificate.
        #[n(1)]
        machine: String,
    },
    /// A user or a plain job on a lent machine. Root there can name any user, so this identity counts only for what
    /// that root controls anyway.
    #[n(2)]
    LentMachine {
        /// The user that the machine names.
        #[n(0)]
        user: Identity,
        /// The name in the machine's certificate.
        #[n(1)]
        machine: String,
    },
    /// A process of a sealed job. On any machine it may come from a checkpoint that some lab has made.
    #[n(3)]
    SealedJob {
        /// The job's user.
        #[n(0)]
        user: Identity,
        /// The name in the certificate of the job's machine.
        #[n(1)]
        machine: String,
        /// A node of version 20 does not name the job. Each sealed job of the user on that node then counts as the
        /// caller.
        #[n(2)]
        job: Option<JobId>,
    },
    /// The user that a token of the REST interface names.
    #[n(4)]
    Token(#[n(0)] Identity),
    /// A browser that has used a link of `gpun web`.
    #[n(5)]
    DashboardLogin {
        /// The user who asked for the link.
        #[n(0)]
        user: Identity,
        /// The machine on which the link was made, if that is lent.
        #[n(1)]
        lent_machine: Option<String>,
    },
    /// An account on a machine that is apart. Root there can name any account, but acts only as those who have signed
    /// in there.
    #[n(6)]
    Desk {
        /// The person to whom the account is bound, or else [`Identity::STRANGER`].
        #[n(0)]
        user: Identity,
        #[n(1)]
        account: DeskAccount,
    },
}

impl Caller {
    /// Returns the caller that an account of a desk is at the time `now`.
    pub fn at_desk(state: &State, account: DeskAccount, now: TimeMs) -> Self {
        let user = state.binding(&account, now).map_or(Identity::STRANGER, |binding| Identity::at_desk(binding.uid));
        Self::Desk { user, account }
    }

    /// Returns the caller's account if that is on a desk, whether it has signed in or not.
    pub fn desk_account(&self) -> Option<&DeskAccount> {
        if let Self::Desk { account, .. } = self { Some(account) } else { None }
    }

    /// Returns the caller's account if that is on a desk, and has signed in.
    pub fn bound_account(&self) -> Option<&DeskAccount> {
        self.desk_account().filter(|_| self.identity().is_at_desk())
    }

    /// Returns whether the cluster itself knows who calls, which gives her the same view of it as any user has.
    pub fn is_known_person(&self) -> bool {
        self.confined_to().is_none() || self.bound_account().is_some()
    }

    /// Returns the user as the log records it.
    pub fn identity(&self) -> &Identity {
        match self {
            Self::User(user)
            | Self::Token(user)
            | Self::LoginNode { user, .. }
            | Self::LentMachine { user, .. }
            | Self::SealedJob { user, .. }
            | Self::DashboardLogin { user, .. }
            | Self::Desk { user, .. } => user,
        }
    }

    /// Returns the user id. Of a lent machine it is only a claim, so ask [`super::authorize`] before acting on it.
    pub fn uid(&self) -> u32 {
        self.identity().uid
    }

    /// Returns the machine that vouches for the caller, unless that is a controller.
    pub fn machine(&self) -> Option<&str> {
        match self {
            Self::User(_) | Self::Token(_) => None,
            Self::LoginNode { machine, .. } | Self::LentMachine { machine, .. } | Self::SealedJob { machine, .. } => {
                Some(machine)
            }
            Self::DashboardLogin { lent_machine, .. } => lent_machine.as_deref(),
            Self::Desk { account, .. } => Some(&account.machine),
        }
    }

    /// Returns the machine to whose jobs the caller is confined. `None` means that the caller is a user of the whole
    /// cluster.
    pub fn confined_to(&self) -> Option<&str> {
        match self {
            Self::LoginNode { .. } => None,
            _ => self.machine(),
        }
    }
}
