//! The work that only the leader does: its event loop, launches, mail, and the state that is not replicated.
//!
//! [`shell`] is the loop, and the place to start reading. The other modules are its parts.

pub(crate) mod audit;
mod chunk_names;
pub(crate) mod crontabs;
pub(crate) mod event;
pub(crate) mod feed;
pub(crate) mod launch;
mod launch_queue;
pub(crate) mod mail;
mod mail_limit;
mod pending;
mod placements;
mod planner;
mod reports;
pub(crate) mod retention;
pub(crate) mod shell;
mod start_faults;
pub(crate) mod stats;
mod stored_jobs;
#[cfg(test)]
mod tests;
pub(crate) mod volatile;

/// Runs slow work on another thread, except in the simulator, which could not repeat a run with several.
async fn in_background<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, tokio::task::JoinError> {
    #[cfg(test)]
    if turmoil::in_simulation() {
        return Ok(work());
    }
    tokio::task::spawn_blocking(work).await
}
