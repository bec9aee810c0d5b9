//! Names that released versions had, so that programs written against them still compile. New code does not use them.

pub use crate::ssh_files as door;

pub use crate::ScriptExit as End;

pub mod ssh_files {
    pub use crate::ssh_files::JobStay as Stay;
}
