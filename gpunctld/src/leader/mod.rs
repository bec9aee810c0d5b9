//! The work that only the leader does: its event loop, launches, mail, and the state that is not replicated.
//!
//! [`shell`] is the loop, and the place to start reading. The other modules are its parts.

pub mod audit;
mod chunk_names;
pub mod crontabs;
pub mod event;
pub mod feed;
pub mod launch;
mod launch_queue;
pub mod mail;
mod mail_limit;
mod pending;
mod placements;
mod planner;
mod reports;
pub mod retention;
pub mod shell;
mod start_faults;
pub mod stats;
mod stored_jobs;
#[cfg(test)]
mod tests;
pub mod volatile;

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
