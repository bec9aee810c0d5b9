//! Runs a site's `job_submit.lua`, which checks and changes each submission and each update of a job.
//!
//! The leader calls it before it proposes a request, so the log holds the result and replicas need no Lua. The script
//! runs in another process ([`child`], [`script`]) that the leader can kill ([`pool`]): no hook of the interpreter can
//! interrupt a C function such as `string.find`, or a read from `io.popen`. That process knows only Lua's values
//! ([`wire`]). [`shown`], [`written`] and [`update`] translate between those and requests, and [`verdict`] decides.

pub mod child;
mod constants;
pub mod pool;
mod script;
pub mod shown;
#[cfg(test)]
mod tests;
pub mod update;
pub mod verdict;
pub mod wire;
mod written;

use std::time::Duration;

pub use self::script::check_syntax;

/// The longest time for one call of the script.
const TIME_LIMIT: Duration = Duration::from_secs(5);
