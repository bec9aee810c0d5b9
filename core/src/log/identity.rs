//! Who gave a command.

use minicbor::{Decode, Encode};

/// The user who makes a call. It comes from the kernel or from a signature, never from the body of a request.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct Identity {
    #[n(0)]
    pub uid: u32,
    #[n(1)]
    pub gid: u32,
}

impl Identity {
    /// The superuser, who may do everything.
    pub const ROOT: Self = Self { uid: 0, gid: 0 };
    /// The leader, when it ends an allocation whose client has gone. No group has this id. Builds before
    /// [`crate::version::LOST_CLIENTS`] take it for root.
    pub const CONTROLLER: Self = Self { uid: 0, gid: u32::MAX };
    /// The user `nobody`, who has no privilege.
    pub const NOBODY: Self = Self { uid: 65_534, gid: 65_534 };
    /// Stands for the accounts of a desk that have not signed in. Nobody has jobs under this uid.
    pub const STRANGER: Self = Self { uid: u32::MAX - 1, gid: u32::MAX - 1 };

    /// No group has this id.
    const DESK_GID: u32 = u32::MAX - 2;

    /// Returns a person who calls from a desk. The log knows no kinds of caller, so the gid tells it that she has no
    /// operator's rights there.
    pub fn at_desk(uid: u32) -> Self {
        Self { uid, gid: Self::DESK_GID }
    }

    pub fn is_at_desk(&self) -> bool {
        self.gid == Self::DESK_GID
    }
}

/// [`Identity::NOBODY`], so that a forgotten field grants nothing.
impl Default for Identity {
    fn default() -> Self {
        Self::NOBODY
    }
}
