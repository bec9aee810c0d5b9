//! Paths and names that released versions had, so that programs written against them still compile. New code does not use them.

pub use crate::{
    job::{environment, login},
    machine::{daemon, nodefile},
};

pub mod allocation {
    pub use crate::job::{allocation::*, request::lacking};
}

pub mod command {
    pub use crate::command::controller as control;

    pub mod checkpoint {
        pub use crate::command::{
            checkpoints::{LIST, list},
            restore::{RESTORE, restore},
        };
    }

    pub mod down {
        pub use crate::machine::stop::{REASON, stop};
    }

    pub mod drain {
        pub use crate::{
            command::resume::{RESUME, resume},
            machine::eviction::{guests, send_all_away},
        };
    }

    pub mod help {
        pub use crate::slurm::{SLURM_SPOKEN, slurm_version};
    }

    pub mod import {
        pub use crate::machine::slurmconf::import;
    }

    pub mod join {
        pub use crate::{
            command::leave::{LEAVE, leave},
            machine::membership::controllers,
        };
    }

    pub mod links {
        pub use crate::{
            command::install_links::{USAGE, run},
            machine::links::*,
        };
    }

    pub mod machines {
        pub use crate::{
            command::invite::{INVITE, invite},
            machine::membership::{Invitation, change},
        };
    }

    pub mod man {
        pub use crate::man::write;
    }

    pub mod sbatch {
        pub use crate::job::request::{Failure, describe, own_limits, send, would_start};
    }

    pub mod sinfo {
        pub use crate::display::planned;
    }

    pub mod srun {
        pub use crate::step::program::on_each_node;
    }

    pub mod up {
        pub use crate::machine::{
            daemon::PAUSE,
            folder::{dir, host_name, write_whole},
            nodefile::wish,
            progress::Progress,
            start::start,
        };
    }

    pub mod why {
        pub use crate::job::named::shown_id;
    }
}
