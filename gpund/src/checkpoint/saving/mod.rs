//! Dumps a job and stores the dump, within the time and the room that there is.

pub(super) mod dump;
pub(crate) mod fallback;
mod folder_copy;
pub(crate) mod forecast;
pub(crate) mod handover;
pub(super) mod in_depot;
pub(crate) mod pauses;
pub(crate) mod retention;
pub(super) mod salt;
pub(super) mod save;
pub(crate) mod sizes;
pub(super) mod swrk;
pub(crate) mod timing;
pub(super) mod unsavable;
pub(super) mod vault_room;
pub(crate) mod waiting_dump;
pub(crate) mod waiting_save;
