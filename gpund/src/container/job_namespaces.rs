//! Puts a step's container into the pid namespace of its job, so that a pid means the same in both, as under Pyxis.
//!
//! The container joins the job's user namespace too, because only there may it mount that `/proc`.

use std::fs::File;
use std::io;
use std::os::fd::IntoRawFd;

use serde_json::{Value, json};

use crate::launch::folder::JobDir;
use crate::sys::process::hold_init;

/// Changes the configuration of the step's container in `dir`. It is valid as long as this process lives.
pub(super) fn join(dir: &JobDir, config: &mut Value) -> io::Result<()> {
    // A step's container has its folder two levels below the job's.
    let job = JobDir::new(dir.path().ancestors().nth(2).ok_or(io::ErrorKind::InvalidInput)?);
    let running = job.read_running()?.ok_or_else(|| io::Error::other("the job has ended"))?;
    for namespace in config["linux"]["namespaces"].as_array_mut().into_iter().flatten() {
        if let Some(kind @ ("pid" | "user")) = namespace["type"].as_str() {
            // The descriptor stays open, because the pid may be another's when the runtime comes to use it.
            let held = File::open(format!("/proc/{}/ns/{kind}", running.init_pid))?.into_raw_fd();
            namespace["path"] = format!("/proc/{}/fd/{held}", std::process::id()).into();
        }
    }
    // The hooks would set the job's counter of pids back.
    config["hooks"] = json!({});
    // This proves that the namespaces were the job's.
    hold_init(&running).map(drop)
}
