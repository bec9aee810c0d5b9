//! The paths and names that released versions had, so that programs written against them still compile. New code must
//! not use them.

pub use crate::{
    AttachPoint as Place, FileKind as Kind, ProcessHandle as Held, ReapedChild as Reaped,
    ignore_not_found as gone_is_fine,
};

pub mod budget {
    pub use crate::budget::BudgetedReader as Counted;
}

pub mod cgroup {
    pub use gpun_host::mountinfo::unescape;
}

pub mod cuda {
    pub use crate::cuda::{CudaError as Failure, LoadedKernel as Work, ProcessState as State};
}

pub mod pmix {
    pub use crate::pmix::{MpiProgram as Program, TaskEvents as Told};
}

pub mod probe {
    pub use crate::probe::{CpuLocation as Place, StatedResources as Stated};
}

pub mod tree {
    pub use crate::tree::DiskUsage as Amount;
}
