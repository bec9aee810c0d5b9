//! The tasks behind the dashboard's notebooks.

use std::{fs, io::Write, time::Duration};

use anyhow::{Context, bail};
use gpun_depot::client::Depot;
use gpun_proto::pb::{self, depot_ask::Ask};

use crate::job::{
    app::{self, AppStart, JobHome},
    depot,
};

/// How long an app may take to listen. The controller waits a little longer.
const START_TIMEOUT: Duration = Duration::from_secs(300);
const FOLDERS_MAX: usize = 200;

/// Starts an app in a job unless it runs, and prints the path of its socket. Returns the exit status.
pub(super) fn open(request: &pb::OpenApp, out: &mut impl Write) -> anyhow::Result<u8> {
    // A user's configuration of ssh can run programs, and she may have no shell on this machine.
    let ssh_options = ["-F", "/dev/null"];
    let publish = match app::start(request.job_id, &request.app, JobHome::Private, &ssh_options, START_TIMEOUT)? {
        AppStart::Listening(publish) => publish,
        AppStart::Missing => {
            let programs = if request.app == "jupyter" { "jupyter-lab" } else { "code-server or openvscode-server" };
            bail!("the image has no {programs} in its PATH: stop this notebook, and tell the cluster's operators");
        }
        AppStart::Failed => return Ok(1),
    };
    out.write_all(publish.target.as_bytes())?;
    Ok(0)
}

/// Asks the depot once. A page asks again soon, so this does not wait for a depot that is starting.
pub(super) fn image_progress(digest: &[u8]) -> anyhow::Result<pb::DepotProgress> {
    let answer = Depot::connect(&depot::socket())?.ask(Ask::Progress(digest.to_vec()))?;
    Ok(answer.progress.unwrap_or_default())
}

/// Returns the names of the folders in a folder, the most recently changed first. Each ends with a NUL.
pub(super) fn folder_names(parent: &str) -> anyhow::Result<Vec<u8>> {
    let mut folders = Vec::new();
    for entry in fs::read_dir(parent).with_context(|| format!("cannot read {parent}"))?.flatten() {
        if let Ok(metadata) = fs::metadata(entry.path())
            && metadata.is_dir()
        {
            folders.push((metadata.modified()?, entry.file_name()));
        }
    }
    folders.sort();
    let mut names = Vec::new();
    for (_, name) in folders.iter().rev().take(FOLDERS_MAX) {
        names.extend_from_slice(name.as_encoded_bytes());
        names.push(0);
    }
    Ok(names)
}
