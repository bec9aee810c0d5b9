//! Runs a site's `job_submit.lua`, which checks and changes each submission and each update of a job. See ADR 0030.
//!
//! The leader calls it before it proposes a request, so the log holds the result and replicas need no Lua. The script
//! runs in another process ([`child`], [`script`]) that the leader can kill ([`pool`]): no hook of the interpreter can
//! interrupt a C function such as `string.find`, or a read from `io.popen`. That process knows only Lua's values
//! ([`wire`]). [`shown`], [`written`] and [`update`] translate between those and requests, and [`verdict`] decides.

pub(crate) mod child;
mod constants;
pub(crate) mod pool;
mod script;
pub(crate) mod shown;
#[cfg(test)]
mod tests;
pub(crate) mod update;
pub(crate) mod verdict;
pub(crate) mod wire;
mod written;

use std::time::Duration;

pub(crate) use self::script::check_syntax;

/// The longest time for one call of the script.
const TIME_LIMIT: Duration = Duration::from_secs(5);
