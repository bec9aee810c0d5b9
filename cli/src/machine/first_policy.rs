//! The policy with which each machine's node starts, whether it has joined the cluster or is its first.

use std::{fs, path::Path};

use anyhow::{Context, ensure};
use gpun_host::{file, folders::POLICY_FILE};
use gpun_proto::core::{
    lending::{ActivePolicy, LendingPolicy},
    machine::is_name,
};

/// Returns the template, with `lab` filled in.
pub(crate) fn with_lab(lab: Option<&str>) -> anyhow::Result<LendingPolicy> {
    let mut text = gpun_compat::policy::TEMPLATE.to_owned();
    if let Some(lab) = lab {
        ensure!(is_name(lab), "--lab: {lab:?} is not a valid name for an account");
        text = text.replace("# lab = \"physics\"", &format!("lab = \"{lab}\""));
    }
    Ok(gpun_compat::policy::parse(text.as_bytes())?)
}

/// Stores the policy of the node `name`, before its daemon first starts.
pub(crate) fn write(dir: &Path, name: &str, policy: LendingPolicy) -> anyhow::Result<()> {
    let node_dir = dir.join("nodes").join(name);
    let encoded = gpun_proto::encode(&ActivePolicy { policy, ..ActivePolicy::default() });
    let written =
        fs::create_dir_all(&node_dir).and_then(|()| file::replace(&node_dir.join(POLICY_FILE), &encoded, 0o600));
    written.with_context(|| format!("cannot write the node's policy in {}", node_dir.display()))
}
