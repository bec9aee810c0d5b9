//! Reads the shape of the Slurm that is compared, and gives it to a gpunion on this machine.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use gpun_testkit::Cluster;

use super::answer::field;
use super::grammar::Names;
use super::request::{SCRATCH_NAME, SCRATCH_USER};
use super::side::Access;

/// The settings of a Slurm, as `scontrol show config` prints them.
pub(super) struct Settings(String);

impl Settings {
    pub(super) fn read(slurm: &Access) -> Result<Self> {
        slurm.as_root("scontrol show config").map(Self).context("no Slurm answers; see --slurm-root and --slurm-bin")
    }

    fn get(&self, key: &str) -> &str {
        let mut pairs = self.0.lines().filter_map(|line| line.split_once('='));
        pairs.find(|(name, _)| name.trim() == key).map_or("", |(_, value)| value.trim())
    }

    pub(super) fn has_accounts(&self) -> bool {
        self.get("AccountingStorageType").ends_with("slurmdbd")
    }

    /// Returns whether Slurm finds a job's processes by cgroups, as gpunion does. Otherwise it signals other ones.
    pub(super) fn tracks_by_cgroup(&self) -> bool {
        self.get("ProctrackType") == "proctrack/cgroup"
    }
}

/// Returns the names that requests may use.
pub(super) fn read_names(slurm: &Access, settings: &Settings) -> Result<Names> {
    let list = |line: &str| -> Result<Vec<String>> {
        let output = slurm.as_root(line)?;
        let words = output.split([',', '\n']).filter(|word| !word.is_empty() && *word != "(null)");
        Ok(words.map(str::to_owned).collect::<BTreeSet<_>>().into_iter().collect())
    };
    let mut partitions = list("sinfo -h -o %P")?;
    partitions.sort_by_key(|name| !name.ends_with('*'));
    let partitions = partitions.iter().map(|name| name.trim_end_matches('*').to_owned()).collect();
    let gres = list("sinfo -h -o %G")?;
    let gpus = gres.iter().filter_map(|gres| Some(gres.strip_prefix("gpu:")?.split_once(':')?.0.to_owned())).collect();
    let licenses = slurm.as_root("scontrol -o show licenses")?;
    let licenses = licenses.lines().filter_map(|line| field(line, "LicenseName")).map(str::to_owned).collect();

    let mut accounts = Vec::new();
    let mut qos = Vec::new();
    if settings.has_accounts() {
        accounts = list(&format!("sacctmgr -nP show assoc user={} format=Account", slurm.user))?;
        qos = list("sacctmgr -nP show qos format=Name")?;
        qos.sort_by_key(|name| name != "normal");
    }
    Ok(Names::from([
        ("{partition}", partitions),
        ("{node}", list("sinfo -h -N -o %N")?),
        ("{feature}", list("sinfo -h -o %f")?),
        ("{gpu}", gpus),
        ("{license}", licenses),
        ("{account}", accounts),
        ("{qos}", qos),
    ]))
}

/// Starts the cluster with the nodes and partitions of the Slurm.
pub(super) fn start_like(cluster: &Cluster, slurm: &Access, settings: &Settings) -> Result<()> {
    let conf = slurm.root.join(settings.get("SLURM_CONF").trim_start_matches('/'));
    println!("==> gpun up --dir {} --import {}", cluster.dir.display(), conf.display());
    let mut command = Command::new(&cluster.gpun);
    command.args(["up", "--dir"]).arg(&cluster.dir).arg("--import").arg(conf);
    let output = command.output().with_context(|| format!("cannot start {}", cluster.gpun.display()))?;
    ensure!(output.status.success(), "gpun up failed: {}", String::from_utf8_lossy(&output.stderr));
    Ok(())
}

/// Takes down the nodes that are down in Slurm, and copies its QOS and accounts. `folder` takes the files for that.
pub(super) fn copy_state(slurm: &Access, settings: &Settings, gpunion: &Access, folder: &Path) -> Result<()> {
    let down = slurm.as_root("sinfo -h -N -t down -o %N")?;
    for node in down.lines().collect::<BTreeSet<_>>() {
        gpunion.as_root(&format!("scontrol update nodename={node} state=down reason='down in Slurm'"))?;
    }
    if !settings.has_accounts() {
        return Ok(());
    }
    let qos = slurm.as_root("sacctmgr -P show qos")?;
    let cluster_name = settings.get("ClusterName");
    let dump = format!("f=$(mktemp); sacctmgr dump {cluster_name} file=$f >/dev/null 2>&1 && cat $f && rm $f");
    let dump = slurm.as_root(&dump)?;
    ensure!(
        !qos.contains(SCRATCH_NAME) && !dump.contains(SCRATCH_NAME) && !dump.contains(&format!("'{SCRATCH_USER}'")),
        "Slurm has the user {SCRATCH_USER}, or an account or a QOS named {SCRATCH_NAME}, which the requests would \
         change and delete; if an interrupted run left it, remove it with sacctmgr"
    );
    let accounts = with_only_user(&dump, &slurm.user, &gpunion.user);
    for (name, content) in [("qos.txt", qos), ("accounts.cfg", accounts)] {
        let file = folder.join(name);
        fs::write(&file, content).with_context(|| format!("cannot write {}", file.display()))?;
        gpunion.as_root(&format!("sacctmgr -i load {}", file.display()))?;
    }
    Ok(())
}

/// Removes all users but one from the output of `sacctmgr dump`, and renames that one.
/// This machine may not have the others.
fn with_only_user(dump: &str, slurm_user: &str, user: &str) -> String {
    let kept = format!("User - '{slurm_user}'");
    let lines = dump.lines().filter(|line| !line.starts_with("User - ") || line.starts_with(&kept));
    lines.map(|line| line.replace(&kept, &format!("User - '{user}'")) + "\n").collect()
}
