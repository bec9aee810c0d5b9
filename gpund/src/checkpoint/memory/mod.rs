//! Moves a job's memory between CRIU and the vault, and skips the pages that are stored already.

pub(super) mod ahead;
pub(super) mod handled_memory;
mod image_server;
pub(super) mod injected_code;
pub(super) mod live_memory;
pub(super) mod page_server;
pub(super) mod page_stream;
pub(crate) mod pages_in_memory;
