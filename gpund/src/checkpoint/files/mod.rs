//! The files that a job has open or has written, which CRIU's images only name.

pub(super) mod carried;
pub(super) mod databases;
pub(super) mod entry_watch;
pub(super) mod held;
pub(super) mod kept_ends;
pub(super) mod listings;
pub(super) mod local_writes;
pub(super) mod named_files;
pub(super) mod overlay_watches;
pub(crate) mod own_files;
pub(super) mod view;
pub(crate) mod walks;
pub(super) mod watches;
pub(crate) mod write_watch;
pub(super) mod written;
