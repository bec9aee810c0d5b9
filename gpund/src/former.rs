//! The paths and names that released versions had, so that programs written against them still compile. New code must
//! not use them.

pub use crate::{
    container::{bundle, embed, hostroot, target},
    launch::{attempts as disk, folder as jobdir},
    network::{relay, users},
    shim::recover,
    sys::{cgroup, probe, text as raw},
};
pub use gpun_node::{self as node, phase, reports};

pub mod agent {
    pub use gpun_node::agent::{AgentAction as Act, Eviction as Leave, Instructions as Wish, Sent as Done, *};
}

pub mod container {
    pub use crate::launch::error::{PrepareError as LaunchError, on_node};

    pub fn pid_file(dir: &crate::launch::folder::JobDir) -> std::path::PathBuf {
        dir.pid_file()
    }
}

pub mod daemon {
    pub use crate::sys::clock::boot_ms;
}

pub mod device {
    pub use crate::{container::device::*, sys::device::Device};
}

pub mod hooks {
    pub use crate::{launch::spec::Hooks, shim::hooks::*};
}

pub mod image {
    pub use crate::sys::layer::unpack;
    pub use crate::{
        container::image::*,
        sys::{
            budget::Budget,
            layer::{self as unpack, copy_layer},
        },
    };

    pub mod collect {
        pub use crate::{container::image::collect::*, sys::layer::hold};
    }

    pub mod manifest {
        pub use crate::{container::image::manifest::*, sys::budget::BadImage};
    }
}

pub mod launcher {
    pub use crate::launcher::BadLaunch as LaunchError;
}

pub mod leave {
    pub use crate::{checkpoint::*, launch::spec::Means};

    pub fn image_folder(dir: &crate::launch::folder::JobDir) -> std::path::PathBuf {
        dir.images()
    }
}

pub mod ledger {
    pub use gpun_node::ledger::*;

    use gpun_core::{checkpoint::Checkpoint, command::PartEndReport};
    use gpun_node::{agent, ledger, phase};

    use crate::sys::processor::features;

    pub fn checkpoint(saved: &phase::Leaving, started_ms: u64) -> Option<Checkpoint> {
        ledger::checkpoint(saved, started_ms, &features())
    }

    pub fn ended(exit: &phase::ExitRecord, sent: &agent::Sent) -> PartEndReport {
        ledger::ended(exit, sent, &features())
    }
}

pub mod link {
    pub use crate::{event::LinkEvent as News, network::controller::*};
}

pub mod owner {
    pub use crate::{
        event::OwnerRequest as Asked,
        eviction::{EvictionOrder as Word, read, write},
        network::owner::*,
    };
}

pub mod shimlink {
    pub use crate::launch::shim_client::{SOCKET, ShimClient, socket_path};
    pub use gpun_node::shimlink::{ShimCommand as Act, *};
}

pub mod spec {
    pub use crate::{launch::spec::*, sys::identity::Identity};
}

pub mod step {
    pub use crate::step::own_container as own;
    pub use gpun_node::told;

    pub mod door {
        pub use crate::{
            event::{StepConnection as Held, StepRequest as Asked},
            network::steps::*,
        };
    }
}

pub mod supervise {
    pub use crate::{
        shim::{
            socket::{remove_socket, run},
            supervisor::*,
        },
        sys::process::hold_init,
    };
}

pub mod vault {
    pub use crate::{
        checkpoint::vault::*,
        launch::spec::{Pace, Place},
    };
}

pub mod watch {
    pub use crate::event::ShimEvent as News;
}
