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
    from_text(gpun_compat::policy::TEMPLATE, lab)
}

/// Parses a policy, whose own `lab` is replaced by the one that is given.
pub(crate) fn from_text(text: &str, lab: Option<&str>) -> anyhow::Result<LendingPolicy> {
    const EXAMPLE: &str = "# lab = \"physics\"";
    let mut text = text.to_owned();
    if let Some(lab) = lab {
        ensure!(is_name(lab), "--lab: {lab:?} is not a valid name for an account");
        let line = format!("lab = \"{lab}\"");
        text = text.split_inclusive('\n').filter(|line| line.split('=').next().map(str::trim) != Some("lab")).collect();
        // After a table's header, the key would belong to that table.
        text = if text.contains(EXAMPLE) { text.replacen(EXAMPLE, &line, 1) } else { format!("{line}\n{text}") };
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_policy_gets_another_lab_and_keeps_the_rest() {
        let template = format!("hours = ['Mon']\n{}", gpun_compat::policy::TEMPLATE);
        for text in ["hours = ['Mon']\n[caps]\ncpus = 2", "hours = ['Mon']\r\n lab='old' # ours\r\n", &template] {
            let policy = from_text(text, Some("vision")).unwrap();
            assert_eq!((policy.lab.as_deref(), policy.hours.len()), (Some("vision"), 1), "{text}");
        }
    }
}
