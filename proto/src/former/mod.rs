//! Names and items that released versions had, so that programs written against them still compile. New code does not
//! use them.

pub use gpun_host::{awaited_copies, gres, mountinfo, sockets};

pub use crate::{encryption as seal, preamble as errand, resend as outbox};

pub mod hpack;

pub mod admission {
    pub use crate::admission::{
        AnonymousConnections as Newcomers, ConnectionHandle as Handle, ConnectionLimiter as Gate,
        ConnectionLimits as Limits, ConnectionPermit as Pass, ConnectionRefused as Refused, IdleTimeouts as Patience,
    };
}

pub mod preamble {
    pub use crate::preamble::{NodeUser as Local, receive_preamble as errand_of};
    pub use crate::preamble::{Preamble as Errand, receive_preamble as receive_errand};
}

pub mod file {
    pub use gpun_host::file::{ignore_not_found as gone_is_fine, *};
}

pub mod known {
    pub use crate::known::IdentifiedStream as Known;
}

pub mod meter {
    pub use crate::meter::{CallObserver as Watch, MeteredBody as Charged, metered_response as weighed};
}

pub mod quick {
    pub use crate::quick::BlockingClient as Quick;
}

pub mod step {
    pub use crate::step::{
        FrameReader as Frames, NODE_NAME_FILE as HERE, SAVING_MARKER_FILE as AWAY, from_tcp as across,
        is_remote as is_afar, knows_secret as opens, with_short_path as by_folder,
    };
}

pub mod token {
    pub use crate::token::TokenError as Invalid;
}

pub mod trust {
    pub use crate::trust::Credential as Badge;
    pub use crate::trust::{
        MachineIdentity as Who, MachineKey as Key, RemoteStream as Far, bridge as carry, dial_to_join as reach,
    };
}

pub mod resend {
    pub use crate::resend::ResendBuffer as Outbox;
}

pub mod folders {
    pub use gpun_host::folders::{CREDENTIAL_FILE as BADGE_FILE, *};
}

impl crate::caller::UserSocket {
    #[doc(hidden)]
    pub fn errand(self, caller: &gpun_core::authz::Caller) -> crate::preamble::Preamble {
        self.preamble(caller)
    }
}

pub mod log {
    pub use gpun_host::log::{LevelError, start, with_causes};
}
