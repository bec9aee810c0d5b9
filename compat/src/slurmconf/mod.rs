//! Converts `slurm.conf` and the files beside it into a `gpunion.toml`, for `gpun import`.
//!
//! | module | purpose |
//! | --- | --- |
//! | [`lines`] | parses the text: comments, continuations, quotes, included files |
//! | [`keys`] | lists the cluster-wide parameters of slurm.conf(5), and how each is converted |
//! | `setting` | parses the value of one `Key=Value`, and applies `DEFAULT` lines |
//! | `cluster` | converts the cluster-wide parameters |
//! | `machine` | converts the parameters that become keys of `gpund.toml` |
//! | [`nodes`] | converts `NodeName` lines |
//! | `gres` | combines the `Gres` of those lines with `gres.conf` |
//! | [`partitions`] | converts `PartitionName` and `NodeSet` lines |
//! | `cgroup` | compares `cgroup.conf` with how jobs are confined |
//! | `dbd` | carries `PrivateData` of `slurmdbd.conf` |
//! | [`topology`] | converts `topology.conf` |
//! | [`convert`] | runs the conversion, and writes the `gpunion.toml` and the report |
//!
//! Only a syntax error or a failed `Include` stops an import. Otherwise every setting gets at least one [`ImportNote`], so
//! that nothing is dropped silently. A setting that is carried over only in part gets a second note on the difference.
//!
//! Source: slurm.conf(5) and gres.conf(5) of Slurm 24.11.

mod cgroup;
mod cluster;
pub mod convert;
mod dbd;
mod gres;
pub mod keys;
pub mod lines;
mod machine;
pub mod nodes;
pub mod partitions;
mod setting;
pub mod topology;

pub use convert::{Imported, SlurmFiles, import, import_files};
pub use lines::{Line, ReadError, read};

/// The outcome of converting a setting.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ImportOutcome {
    /// The new file has an equivalent.
    Carried,
    /// The new file needs no equivalent.
    NotNeeded,
    /// The setting affects users, and gpunion has no equivalent.
    NotCarried,
    /// The parameter does not exist, or its value is invalid.
    Wrong,
}

/// The report's entry for one setting.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct ImportNote {
    /// The name of the file, as it was given.
    pub file: String,
    /// The line number, counted from 1.
    pub line: usize,
    /// The parameter as it was written, usually with its value.
    pub setting: String,
    pub fate: ImportOutcome,
    /// The reason or an advice. For [`ImportOutcome::Carried`], the key that the setting became.
    pub text: String,
}
