//! Asks the leader in the name of a controller's machine, over the network: this machine's own controller may be new, lost or
//! removed, and so know of no leader.

use std::{
    io,
    path::Path,
    thread,
    time::{Duration, Instant},
};

use gpun_core::command::Identity;

use crate::{
    errand::{Errand, dial},
    folders::CLUSTER_KEY_FILE,
    known::User,
    quick::{CallError, Quick},
    trust::{Authority, reach_by},
};

/// The name in the certificate of who asks so. Controllers have numbers there.
pub const NAME: &str = "gpun";

/// How long a controller may take to be reached.
const CONNECT_WAIT: Duration = Duration::from_secs(2);
/// How long it may take to answer, unless the call says otherwise.
const ANSWER_WAIT: Duration = Duration::from_secs(30);
/// How long the controllers are tried in turn.
const LEADER_WAIT: Duration = Duration::from_secs(20);
/// Between two rounds.
const PAUSE: Duration = Duration::from_millis(200);

/// Makes a call as root through the controllers at `addresses`, until the leader has answered. It has to be harmless twice.
///
/// # Errors
/// The leader refuses, or the last reason why none was reached.
pub fn ask<T>(
    cluster: &Path,
    addresses: &[String],
    mut call: impl FnMut(&mut Quick) -> Result<T, CallError>,
) -> Result<T, CallError> {
    let key = cluster.join(CLUSTER_KEY_FILE);
    let tls = Authority::read(&key).and_then(|authority| authority.controller(NAME));
    let tls = tls.map_err(|source| CallError::Connect { at: key, source })?;
    let errand = Errand::Calls(User { who: Identity::ROOT, lent: None });
    let begun = Instant::now();
    loop {
        let mut problem = CallError::Io(io::ErrorKind::NotConnected.into());
        for address in addresses {
            let stream = reach_by(dial(address, &tls, &errand), CONNECT_WAIT);
            let stream = stream.map_err(|source| CallError::Connect { at: address.into(), source });
            let answer = stream.map(Quick::over).and_then(|mut quick| {
                quick.set_timeout(Some(ANSWER_WAIT))?;
                call(&mut quick)
            });
            match answer {
                // What a controller says tells more than that the next one is away.
                Err(CallError::Connect { .. }) if !matches!(problem, CallError::Io(_)) => {}
                Err(error) if error.is_unreachable() => problem = error,
                answer => return answer,
            }
        }
        if begun.elapsed() >= LEADER_WAIT {
            return Err(problem);
        }
        thread::sleep(PAUSE);
    }
}
