//! Keeps the paths and names of released versions, so that programs written against them still compile.
//!
//! The modules here mirror the released layout, and the modules of the same name re-export their contents. Code in this
//! repository uses the items' real paths.

pub use crate::{
    scontrol::{reservation_keys as reservation, update},
    step::multi_prog,
    submit::{directive, lacking, mail},
    text::{
        array, checkpoint, constraint, count, dependency, gres, hostlist, jobid, license, memory, moment, mount,
        pattern, printable, signal, time, tres,
    },
};

pub mod format {
    pub use crate::{
        sacct::{fields as sacct_fields, report as sacct},
        scontrol::{
            config, job as job_block, license, node as node_block, partition as partition_block, reservation, step,
        },
        sdiag::report as sdiag,
        sinfo::report as sinfo,
        squeue::report as squeue,
        sstat::report as sstat,
    };

    pub mod json {
        pub use crate::{
            scontrol::json::{node, partition},
            sinfo::json::member,
            squeue::json::job,
        };
    }

    pub mod sacct_json {
        pub use crate::{format::json::Meta, sacct::json::*};
    }

    pub mod sinfo_fields {
        pub use crate::{
            format::node::{gres, gres_used},
            sinfo::fields::*,
        };
    }

    pub mod squeue_fields {
        pub use crate::{
            format::job::{exit_code, features, qos},
            squeue::fields::*,
        };
    }
}

pub mod option {
    pub use crate::{
        scancel,
        scontrol::options as scontrol,
        sdiag::options as sdiag,
        sinfo::options as sinfo,
        sstat::options as sstat,
        step::{bind, sattach, sbcast, srun},
        submit::{salloc, sbatch},
    };

    pub mod sacct {
        pub use crate::{format::columns::Ending, sacct::options::*};
    }

    pub mod squeue {
        pub use crate::{option::List, squeue::options::*};
    }

    pub mod submission {
        pub use crate::{option::Show, submit::submission::*};
    }
}

/// Formats steps as `squeue --steps` does by default. Its public path is `scontrol::step::table`.
pub fn step_table(
    steps: &[crate::scontrol::step::RunningStep<'_>],
    header: bool,
    shown: &crate::format::FormatContext<'_>,
) -> String {
    let options = crate::squeue::options::Options { no_header: !header, ..Default::default() };
    crate::squeue::steps::report(steps.to_vec(), &options, shown).stdout
}
