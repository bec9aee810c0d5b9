//! Sets a lab's own cluster aside on a machine that joins a campus, and brings it back when that leaves (ADR 0080).

use std::{
    fs, io,
    os::unix::fs::{DirBuilderExt, MetadataExt},
    path::{Path, PathBuf},
};

use anyhow::{Context, bail, ensure};
use gpun_host::{
    folders::{self, CLUSTER_PUBLIC_FILE, GPU_PROOF_FILE},
    mountinfo,
};
use gpun_proto::{
    DRAIN_CLAIM,
    core::{desks::BROUGHT_ACCOUNTS_MAX, lending::LendingPolicy, machine::is_name},
    pb::{self, owner_ask::Ask},
    quick::BlockingClient,
    step::{FrameReader, frame},
    trust::PublicKey,
};

use super::{
    daemon,
    eviction::{self, NodeSocket},
    folder::{self, MACHINE_FILE},
    handover, lab_cluster, membership, nodefile, outbox,
    reach::ReachProbe,
    service, settings, start, stop,
};
use crate::{
    catalog::Catalog,
    cluster::CONFIG_FILE,
    controller,
    out::{Out, complain},
    people,
};

/// In the cluster's folder: all that the folder had before.
const ASIDE_FOLDER: &str = "own-cluster";

/// Replaces [`ASIDE_FOLDER`] while the files beside it are removed.
const RETURNING_FOLDER: &str = "own-cluster.returning";
/// Replaces [`ASIDE_FOLDER`] while it has only some of the cluster's files, and the others are beside it.
const MOVING_FOLDER: &str = "own-cluster.moving";

/// In the cluster's folder: the people and the next job id with which the machine has last left that cluster.
const BROUGHT_FILE: &str = "brought";

/// The reason of a node's last drain, by which the lab's first machine sees that the node has gone ahead.
const REASON: &str = "the machine has joined another cluster";

/// The lab's other machines may stay on the campus for a while, and get further job ids there.
const JOB_ID_GAP: u32 = 100_000;

/// What a machine has in its lab's own cluster.
pub(crate) struct OwnCluster {
    pub node: String,
    pub key: PublicKey,
    pub accounts: Vec<pb::BoundAccount>,
    pub policy: LendingPolicy,
    pub next_job: u32,
}

impl OwnCluster {
    /// Returns the cluster in `dir`, unless there is none or it has the key `joined`. Fails if it still needs the machine.
    pub(crate) fn find(dir: &Path, joined: PublicKey) -> anyhow::Result<Option<Self>> {
        let key = match PublicKey::read(&dir.join(CLUSTER_PUBLIC_FILE)) {
            Ok(key) if key != joined => key,
            _ => return Ok(None),
        };
        let node = check_folder(dir)?;
        let here = eviction::look(dir, &node).context("the lab's own cluster must run: start it with `gpun up`")?;
        let pb::Join { mut accounts, next_job, .. } = ask_for_people(dir, &node)?;
        ensure!(here.guests.is_empty(), "jobs run here: let them end; `gpun drain` keeps new ones away meanwhile");
        outbox::check_empty(dir, &node)?;

        // The cluster remembers an account that was deleted.
        accounts.retain(|one| is_name(&one.user) && people::uid_of(&one.name) == Some(one.uid));
        ensure!(
            accounts.len() <= BROUGHT_ACCOUNTS_MAX,
            "a machine brings at most {BROUGHT_ACCOUNTS_MAX} accounts: remove former members with `gpun people remove`"
        );
        Ok(Some(Self { node, key, accounts, policy: eviction::in_force(&here).policy, next_job }))
    }

    /// Stops the cluster, and leaves only the machine's own settings in `dir`. `new_node` is its next node's name.
    pub(crate) fn set_aside(&self, dir: &Path, new_node: &str) -> anyhow::Result<()> {
        let mut socket = NodeSocket::open_in(dir, &self.node)?;
        socket.ask(Ask::Drain(eviction::full_drain_request(REASON)))?;
        socket.wait_until_heard(ReachProbe::start_in(dir))?;
        if service::exists(dir) {
            service::disable()?;
        }
        let _lock = daemon::wait_for_lock(dir)?;
        stop::stop(dir)?;
        // The controller hears of this when the node is back.
        eviction::claim::ask_offline(dir, &self.node, &Ask::Resume(pb::OwnerResume {}), DRAIN_CLAIM, false)?;
        daemon::chore("clean", dir, Some(&self.node))?;

        let brought = pb::Join { accounts: self.accounts.clone(), next_job: self.next_job, ..pb::Join::default() };
        gpun_host::file::replace(&dir.join(BROUGHT_FILE), &frame(&brought), 0o600)?;
        let (moving, aside) = (dir.join(MOVING_FOLDER), dir.join(ASIDE_FOLDER));
        fs::DirBuilder::new().mode(0o700).create(&moving)?;
        move_entries(dir, &moving)?;
        fs::rename(moving, &aside)?;
        let proof = |node: &str| Path::new("nodes").join(node).join(GPU_PROOF_FILE);
        fs::create_dir_all(dir.join("nodes").join(new_node))?;
        for (from, to) in [(MACHINE_FILE.into(), MACHINE_FILE.into()), (proof(&self.node), proof(new_node))] {
            gpun_host::file::ignore_not_found(fs::copy(aside.join(from), dir.join::<PathBuf>(to)).map(drop))?;
        }
        Ok(())
    }
}

/// Returns the accounts and the next job id of a request to join. Fails if the lab's own cluster still needs the machine.
fn ask_for_people(dir: &Path, node: &str) -> anyhow::Result<pb::Join> {
    let is_first = membership::controllers(dir)?.is_none();
    let answered = controller::connect_to(dir, controller::QUERY_PATIENCE)
        .and_then(|mut client| Ok((controller::show_cluster(&mut client)?, client)));
    let (cluster, mut client) = match answered {
        // The machine has come back from the campus alone.
        Err(error) if !is_first && error.is_unreachable() && dir.join(BROUGHT_FILE).exists() => {
            complain("gpun join: the lab's own cluster does not answer, so the same people come along as last time");
            let mut frames = FrameReader::default();
            frames.push(&fs::read(dir.join(BROUGHT_FILE))?);
            return frames.next_message()?.with_context(|| format!("{BROUGHT_FILE} in {} is damaged", dir.display()));
        }
        answered => answered.context(
            "cannot ask the lab's own cluster for its people: run `gpun up` on its first machine. If that is gone, \
             `gpun leave --force` lets this one join without them",
        )?,
    };
    if is_first {
        check_others_have_gone(&mut client, node)?;
    } else {
        let is_labs = cluster.settings.open_sign_in && folder::is_apart(dir);
        ensure!(is_labs, "this machine has joined another cluster: run `gpun leave` first");
    }
    let desk = client.show_desk(&pb::ShowDeskRequest { machine: if is_first { "" } else { node }.to_owned() })?;
    handover::check_desk_is_done(dir, &desk).context("the lab's own queue must run empty first")?;
    Ok(pb::Join { accounts: desk.accounts, next_job: cluster.next_job, ..pb::Join::default() })
}

/// Returns the name of the only node in `dir`, if that folder can be set aside.
fn check_folder(dir: &Path) -> anyhow::Result<String> {
    ensure!(!is_aside(dir), "this machine has brought its lab to another cluster: run `gpun leave` first");
    ensure!(
        !folders::has_several_controllers(dir) || folders::controllers(dir).is_empty(),
        "the lab's own cluster has several controllers: keep only one, with `gpun controller remove`"
    );
    if let Some(mounted) = mounts_below(dir).into_iter().find(|path| path.parent() == Some(dir)) {
        bail!(
            "{} is a disk of its own, and cannot be set aside: mount it at {} instead",
            mounted.display(),
            dir.display()
        );
    }
    match &nodefile::read(dir, &gpun_proto::host_name())?[..] {
        [node] => Ok(node.name.clone()),
        _ => bail!("{} holds a cluster with virtual nodes: run `gpun down`, and move that folder away", dir.display()),
    }
}

/// The other machines learn from the controller who their people are, so its machine comes last.
fn check_others_have_gone(client: &mut BlockingClient, own: &str) -> anyhow::Result<()> {
    let (mut nodes, _) = controller::list_nodes(client, Vec::new())?;
    nodes.retain(|view| {
        let has_gone = view.node.inventory.taken_back.as_ref().is_some_and(|notice| notice.reason == REASON);
        view.node.name != own && !view.node.dismissed && !has_gone
    });
    let names: Vec<&str> = nodes.iter().map(|view| view.node.name.as_str()).collect();
    ensure!(
        names.is_empty(),
        "this machine keeps the lab's queue, and joins last: first run this command on {}. If a machine is not to come \
         along, remove it with `gpun machines remove NAME`",
        names.join(", ")
    );
    Ok(())
}

/// Returns the mount points in `dir` and its subfolders.
pub(crate) fn mounts_below(dir: &Path) -> Vec<PathBuf> {
    let table = fs::read_to_string(mountinfo::PATH).unwrap_or_default();
    let mount_points = mountinfo::parse(&table).map(|mount| mount.point());
    mount_points.filter(|path| path.as_path() != dir && path.starts_with(dir)).collect()
}

pub(crate) fn is_aside(dir: &Path) -> bool {
    dir.join(ASIDE_FOLDER).exists()
}

/// Lists a folder, without the cluster that was set aside there.
fn entries(folder: &Path) -> io::Result<Vec<fs::DirEntry>> {
    let mut entries = fs::read_dir(folder)?.collect::<io::Result<Vec<_>>>()?;
    entries.retain(|entry| !entry.file_name().as_encoded_bytes().starts_with(ASIDE_FOLDER.as_bytes()));
    Ok(entries)
}

fn move_entries(from: &Path, to: &Path) -> io::Result<()> {
    entries(from)?.iter().try_for_each(|entry| fs::rename(entry.path(), to.join(entry.file_name())))
}

/// Replaces what `dir` has by the cluster that was set aside. No daemon may run in `dir`. `next_job` is that of the
/// cluster which the machine has left, if that has answered.
pub(crate) fn restore(dir: &Path, next_job: Option<u32>) -> anyhow::Result<()> {
    let aside = dir.join(ASIDE_FOLDER);
    if membership::controllers(&aside)?.is_none()
        && let Err(error) = next_job.map_or(Ok(()), |next_job| skip_job_ids(&aside, next_job))
    {
        complain(&format!("gpun leave: new jobs may get the numbers of earlier ones: {error:#}"));
    }
    fs::rename(aside, dir.join(RETURNING_FOLDER))?;
    finish_move(dir).map(drop)
}

/// Completes a return, or undoes a setting aside, that was interrupted. Returns whether there was one.
pub(crate) fn finish_move(dir: &Path) -> anyhow::Result<bool> {
    let (returning, moving) = (dir.join(RETURNING_FOLDER), dir.join(MOVING_FOLDER));
    if returning.exists() {
        for entry in entries(dir)? {
            let path = entry.path();
            let removed = if entry.file_type()?.is_dir() { fs::remove_dir_all(&path) } else { fs::remove_file(&path) };
            removed.with_context(|| format!("cannot remove {}", path.display()))?;
        }
        fs::rename(returning, &moving)?;
    }
    if !moving.exists() {
        return Ok(false);
    }
    move_entries(&moving, dir)
        .and_then(|()| fs::remove_dir(&moving))
        .with_context(|| format!("cannot move all files from {} to {}", moving.display(), dir.display()))?;
    Ok(true)
}

/// Starts a cluster that is back in `dir`.
pub(crate) fn start_again(dir: &Path, catalog: &Catalog, out: &mut Out) -> anyhow::Result<()> {
    out.line("It has the settings and the terms again that it had in its lab's own cluster.");
    let host = gpun_proto::host_name();
    // The package may have been upgraded meanwhile.
    folder::write_programs(dir, &host, catalog)?;
    if membership::controllers(dir)?.is_some() {
        for node in nodefile::read(dir, &host)? {
            start::start_node(dir, &node.name)?;
        }
        out.line("Nobody can submit here unless the lab's first machine has returned too. The lab's invitation leads back to the campus.");
    } else {
        start::start(dir, None, &host, false, &mut Out::sink())?;
        out.line("The lab's own cluster runs again. Each other machine returns to it with `gpun leave`.");
    }
    if service::exists(dir) {
        service::enable().context("the machine will not restart its daemons after a reboot")?;
    }
    Ok(())
}

/// Keeps new jobs from overwriting the output of those that have run on the campus.
fn skip_job_ids(dir: &Path, next_job: u32) -> anyhow::Result<()> {
    let file = dir.join(CONFIG_FILE);
    let first = next_job.saturating_add(JOB_ID_GAP);
    let config = lab_cluster::with_first_job_id(&fs::read_to_string(&file)?, first)?;
    settings::check_text(&config)?;
    Ok(gpun_host::file::replace(&file, config.as_bytes(), fs::metadata(&file)?.mode() & 0o777)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_interrupted_move_ends_with_the_labs_own_files() {
        // The files at the interruption. Each holds the name of its cluster.
        let rows: [&[(&str, &str)]; 3] = [
            &[
                ("a", "campus"),
                ("c/d", "campus"),
                ("own-cluster.returning/a", "lab"),
                ("own-cluster.returning/b", "lab"),
            ],
            &[("own-cluster.returning/a", "lab"), ("own-cluster.returning/b", "lab")],
            &[("a", "lab"), ("own-cluster.moving/b", "lab")],
        ];
        for files in rows {
            let dir = tempfile::tempdir().unwrap();
            for (path, text) in files {
                let path = dir.path().join(path);
                fs::create_dir_all(path.parent().unwrap()).and_then(|()| fs::write(path, text)).unwrap();
            }
            assert_eq!([(); 2].map(|()| finish_move(dir.path()).unwrap()), [true, false]);
            let left =
                fs::read_dir(dir.path()).unwrap().map(|entry| fs::read_to_string(entry.unwrap().path()).unwrap());
            assert_eq!(left.collect::<Vec<_>>(), ["lab", "lab"], "{files:?}");
        }
    }
}
