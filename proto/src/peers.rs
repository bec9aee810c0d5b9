//! Asks the leader over the network, on behalf of a machine that has the cluster's key.
//!
//! This bypasses the machine's own controller, which may be new, lost or removed, and so know of no leader.

use std::{
    io,
    path::Path,
    thread,
    time::{Duration, Instant},
};

use gpun_core::command::Identity;
use gpun_host::folders::CLUSTER_KEY_FILE;

use crate::{
    MESSAGE_MAX_BYTES,
    caller::{Opening, ReloadOptions},
    known::User,
    pb,
    preamble::{Preamble, dial},
    quick::{BlockingClient, CallError},
    step::first_frame,
    trust::{Authority, dial_blocking},
};

/// The name in the certificate of such a client. Real controllers have their numbers as names.
///
/// A controller passes calls under this name on to the leader, which it does not do for those from another controller.
pub const NAME: &str = "gpun";

/// The header in which a client names its machine for the audit trail. Only root of a controller is believed.
pub const HOST_HEADER: &str = "gpunion-host";

/// How long connecting to one controller may take.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a controller may take to answer, unless the call sets another timeout.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(30);
/// How long the controllers are tried in turn.
const LEADER_TIMEOUT: Duration = Duration::from_secs(20);
/// Pause after all controllers have been tried.
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// Makes a call as root through the controllers at `addresses` in turn, until the leader answers. The call must be
/// harmless to repeat.
///
/// Returns the leader's refusal, or else the last reason why it was not reached.
pub fn ask<T>(
    cluster: &Path,
    addresses: &[String],
    mut call: impl FnMut(&mut BlockingClient) -> Result<T, CallError>,
) -> Result<T, CallError> {
    let key = cluster.join(CLUSTER_KEY_FILE);
    let tls = Authority::read(&key).and_then(|authority| authority.controller(NAME));
    let tls = tls.map_err(|source| CallError::Connect { at: key, source })?;
    let preamble = Preamble::Calls(User { who: Identity::ROOT, lent: None });
    let begun = Instant::now();
    loop {
        let mut problem = CallError::Io(io::ErrorKind::NotConnected.into());
        for address in addresses {
            let stream = dial_blocking(dial(address, &tls, &preamble), CONNECT_TIMEOUT);
            let stream = stream.map_err(|source| CallError::Connect { at: address.into(), source });
            let answer = stream.map(BlockingClient::over).and_then(|mut quick| {
                quick.set_timeout(Some(ANSWER_TIMEOUT))?;
                call(&mut quick)
            });
            match answer {
                // A controller's answer is more informative than a failure to connect to the next one.
                Err(CallError::Connect { .. }) if !matches!(problem, CallError::Io(_)) => {}
                Err(error) if error.is_unreachable() => problem = error,
                answer => return answer,
            }
        }
        if begun.elapsed() >= LEADER_TIMEOUT {
            return Err(problem);
        }
        thread::sleep(RETRY_INTERVAL);
    }
}

/// Makes the controller at `address` read its `gpunion.toml` again, and returns its answer.
pub fn reload(cluster: &Path, address: &str, options: ReloadOptions) -> io::Result<pb::Reloaded> {
    let tls = Authority::read(&cluster.join(CLUSTER_KEY_FILE))?.controller(NAME)?;
    let ask = async { first_frame(&mut Opening::Reload(options).dial(address, &tls).await?, MESSAGE_MAX_BYTES).await };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(async { tokio::time::timeout(LEADER_TIMEOUT + ANSWER_TIMEOUT, ask).await? })
}
