//! The paths and names that released versions had, so that programs written against them still compile. New code must
//! not use them.

pub use crate::{supervisor_link as watch, sync_agents as porters};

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

pub mod checkpoint {
    pub use crate::checkpoint::{
        EXIT_NOT_ON_THIS_NODE as NOT_HERE, EXIT_OUTDATED as NOWHERE, PERIODIC_CHECKPOINTS_FILE as KEPT,
        install_private_folders as furnish, last_saved as saved, periodic_checkpoints as kept,
        prepare_restore as put_back, resume_after_dump as go_on, take_periodic as keep,
    };

    pub mod gpu {
        pub use crate::checkpoint::gpu::{run_put_on as on, run_take_off as off};
    }
}

pub mod config {
    pub use crate::config::MachineConfig as Machine;
}

pub mod container {
    pub use crate::launch::error::{PrepareError as LaunchError, on_node};

    pub fn pid_file(dir: &crate::launch::folder::JobDir) -> std::path::PathBuf {
        dir.pid_file()
    }

    pub mod bundle {
        pub use crate::container::bundle::BundleParts as Parts;
    }

    pub mod hostroot {
        pub use crate::container::hostroot::{ReachedPath as Reached, SkeletonEntry as Entry};
    }

    pub mod image {
        pub use crate::container::image::MountedImage as ImageRooted;
    }

    pub mod target {
        pub use crate::container::target::{ContainerView as Inside, MountPlacement as Landing};
    }
}

pub mod daemon {
    pub use crate::sys::clock::boot_ms;
}

pub mod device {
    pub use crate::{container::device::*, sys::device::Device};
}

pub mod doctor {
    pub mod gpus {
        pub use crate::doctor::gpus::GpuReport as Report;
    }
}

pub mod gpu {
    pub use crate::gpu::NodeGpus as Gpus;

    pub mod monitor {
        pub use crate::gpu::monitor::IdleGpuPolicy as Idle;
    }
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
    pub use crate::launcher::{BadLaunch as LaunchError, NodeSettings as Site};
}

pub mod leave {
    pub use crate::{checkpoint::*, launch::spec::CheckpointTools as Means};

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

pub mod network {
    pub mod controller {
        pub use crate::network::controller::ControllerLink as Link;
    }

    pub mod users {
        pub use crate::network::users::ControllerRoute as Way;
    }
}

pub mod notice {
    pub use crate::notice::expand as line;
}

pub mod owner {
    pub use crate::{
        event::OwnerRequest as Asked,
        eviction::{EvictionOrder as Word, read, write},
        network::owner::*,
    };
}

pub mod scratch {
    pub use crate::scratch::DiskSpace as Disk;
}

pub mod shimlink {
    pub use crate::launch::shim_client::{SOCKET, ShimClient, socket_path};
    pub use gpun_node::shimlink::{ShimCommand as Act, *};
}

pub mod spec {
    pub use crate::{launch::spec::*, sys::identity::Identity};
}

pub mod step {
    pub use crate::step::{handover as returns, manager as keeper, own_container as own};
    pub use gpun_node::told;

    pub mod away {
        pub use crate::step::away::{
            DumperConnection as Dumper, NOT_NOW as AGAIN, PauseRequest as Ask, PausedSteps as Standing,
            SavedStep as Session, SavedTask as TaskLeft, resume_steps as go_on, saved_steps as saved,
        };
    }

    pub mod door {
        pub use crate::{
            event::{StepConnection as Held, StepRequest as Asked},
            network::steps::*,
        };
    }

    pub mod grant {
        pub use crate::step::grant::{SESSION_KEY_VARIABLE as SESSION, StepGrant as Grant};
    }

    pub mod manager {
        pub use crate::step::manager::{NodeContext as World, StepManager as Keeper, StepManager as StepKeeper};
    }

    pub mod line {
        pub use crate::step::line::{SrunEvent as Turn, SrunLink as Line};
    }

    pub mod own_container {
        pub use crate::step::own_container::OwnContainer as Own;
    }

    pub mod pmi {
        pub use crate::step::pmi::PmiEvent as News;

        pub mod server {
            pub use crate::step::pmi::server::{ProgramInfo as Facts, ServerAction as Act};
        }
    }

    pub mod handover {
        pub use crate::step::handover::{Handover as Came, HandoverSocket as Returns, ask_to_pause as ask_to_stand};
    }

    pub mod status {
        pub use crate::step::status::{StatusSocket as Status, TaskStatus as Said};
    }

    pub mod task {
        pub use crate::step::task::{PipeFolder as Place, TaskContext as Common, TaskStreams as Ends};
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
    pub use crate::checkpoint::vault::*;
}

pub mod supervisor_link {
    pub use crate::event::ShimEvent as News;
    pub use crate::supervisor_link::SupervisorWatcher as Watch;
}

pub mod sync_agents {
    pub use crate::sync_agents::SyncAgents as Porters;
}

pub mod shim {
    pub mod workspace {
        pub use crate::shim::workspace::{run_uploader as courier, send_upload as send_parcel};
    }
}
