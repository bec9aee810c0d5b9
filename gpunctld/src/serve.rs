//! Start, listening, and a graceful stop.

use std::{
    fs, io,
    os::unix::fs::{OpenOptionsExt, PermissionsExt},
    path::Path,
    sync::Arc,
    time::Duration,
};

use anyhow::Context;
use gpun_core::Command;
use gpun_proto::{
    CONTROLLER_SOCKET, DEPOT_SOCKET, REST_SOCKET, file,
    folders::{self, LINK_FILE, RESTORED_FILE, controller_dir, has_several_controllers, is_joining, started_mark},
    host_name,
    sockets::SocketsLock,
    step::RELAY_SOCKET,
    trust::Tls,
};
use gpun_raft_store::{Member, OpenError, Store};
use tokio::{
    net::UnixListener,
    signal::unix::{SignalKind, signal},
    sync::watch,
    task::JoinSet,
};

use crate::{
    config::Config,
    depot::Depot,
    keys::Keys,
    leader::volatile::About,
    leadership::Leadership,
    log::{
        app::App,
        propose::{Proposer, clock_now},
    },
    network::{http, listeners::Listeners, peers::Wire, ports},
    standing,
};

/// The file with the controller's process id, below the cluster's folder.
const PID_FILE: &str = "ctl.pid";
/// How often an idle controller looks whether its disk still takes writes.
const DISK_CHECK: Duration = Duration::from_secs(5);
/// So many jobs may have been submitted after a backup, and one more for each second since, up to a month.
const JOBS_AFTER_BACKUP: u64 = 100_000;
const MONTH_S: u64 = 30 * 86_400;

/// Runs a controller of a cluster until SIGTERM or SIGINT. This process may open `files` files.
///
/// # Errors
/// It can't start, in words that say what to do; or it can't go on, and has to be started again.
pub async fn run(start: &Start<'_>) -> anyhow::Result<()> {
    let app = App::default();
    let too_old = app.too_old.clone();
    let is_first = controller_dir(start.cluster, start.number) == start.cluster;
    let number = if is_first { folders::first_controller(start.cluster) } else { Some(start.number) };
    let number = number.with_context(|| {
        format!("no controller lives in {}: `gpun up` starts what this machine has", start.cluster.display())
    })?;
    serve(&Start { number, ..*start }, app)
        .await
        .map_err(|error| too_old.get().map_or(error, |why| anyhow::anyhow!("{why}")))
}

async fn serve(start: &Start<'_>, app: App) -> anyhow::Result<()> {
    let (started, cluster) = (clock_now(), start.cluster);
    let config = Config::read(cluster)?;
    let tls =
        config.rest.tls.as_ref().map(|(certificate, key)| gpun_proto::http::acceptor(certificate, key)).transpose()?;
    config.rest.jwt_key.as_deref().map(crate::api::access::read_key).transpose()?;
    let dir = &controller_dir(cluster, start.number);
    fs::create_dir_all(dir).with_context(|| format!("cannot make {}", dir.display()))?;
    let _lock = lock(dir)?;
    refuse_if_emptied(start, dir)?;
    let keys = Arc::new(Keys::open(cluster, start.number)?);
    let link = ports::listen(cluster, start.number, config.link_address).await?;
    let link_address = link.local_addr()?.to_string();
    let store = open(start, app, dir, (&config, &keys.tls), &link_address).await?;
    let members = store.members().await.map_err(|error| failed(&store, start, &error.to_string()))?;
    let known = members.iter().find(|one| one.node_id == start.number);
    if let Some(known) = known.filter(|known| members.len() > 1 && known.addr != link_address) {
        anyhow::bail!(
            "the other controllers know this one at {}, not at {link_address}. If another program listens there, stop it. To move \
             this controller: `gpun controller replace {}`",
            known.addr,
            start.number
        );
    }
    config.adopt_former_digest(cluster);
    if is_joining(cluster, start.number) {
        // Others are told of a cluster by one that is in it, and its settings with it.
        if !folders::peers(cluster).is_empty() {
            config.take_as_base(cluster);
        }
    } else if dir == cluster && members.is_empty() {
        store.initialize_single(&link_address).await.context("cannot set up the consensus group")?;
    }
    if config.mailer.is_none() {
        tracing::warn!(
            "jobs' mail is not sent: there is no sendmail here; [mail] in gpunion.toml can name another way"
        );
    }
    let cluster_dir = fs::canonicalize(cluster)?.to_string_lossy().into_owned();
    let about = About { host: host_name(), started, cluster_dir, more: Arc::default() };
    let (services, leads) = watch::channel(None);
    let member = Member { node_id: start.number, addr: link_address.clone() };
    let keep_free = config.min_free_disk_mib.saturating_mul(2 << 20);
    let depot = Depot::new(store.clone(), cluster, member.clone(), config.depot.clone(), keep_free);
    let listeners = Listeners::new(start.number, keys.clone(), store.clone(), leads, depot.clone(), start.files);
    let leadership =
        Leadership { store: store.clone(), config, keys, member, about, limits: listeners.limits, services };

    // Before the socket: whoever finds it answering finds the address and the process too.
    file::replace(&dir.join(LINK_FILE), format!("{link_address}\n").as_bytes(), 0o644)?;
    file::replace_unsynced(&dir.join(PID_FILE), format!("{}\n", std::process::id()).as_bytes(), 0o644)?;
    let mut listening = JoinSet::new();
    listening.spawn(listeners.clone().network(link));
    listening.spawn(depot.run());
    listening.spawn(listeners.clone().depot(listen_local(dir, DEPOT_SOCKET)?));
    listening.spawn(listeners.clone().rest(listen_local(dir, REST_SOCKET)?));
    if let Some(address) = leadership.config.rest.address {
        listening.spawn(http::serve(listeners.clone(), address, tls));
    }
    listening.spawn(listeners.clone().calls(listen_local(dir, CONTROLLER_SOCKET)?));
    listening.spawn(listeners.relays(listen_local(dir, RELAY_SOCKET)?));
    tracing::info!(dir = %dir.display(), nodes = link_address, "the controller serves");

    let (stop, stopping) = watch::channel(false);
    let mut turns = std::pin::pin!(leadership.run(stopping));
    let is_removed = tokio::select! {
        stop = wait_for_stop() => stop.map(|()| false)?,
        why = failure(&store) => return Err(failed(&store, start, &why)),
        ended = &mut turns => ended.map(|()| false).map_err(|error| match store.status().failed {
            Some(why) => failed(&store, start, &why),
            None => error,
        })?,
        () = standing::removal(&store, cluster, start.number) => true,
        never = standing::keep_peers(&store, cluster, start.number) => match never {},
        never = standing::hand_over_settings(&leadership, cluster) => match never {},
    };
    tracing::info!(is_removed, "stopping; jobs run on");
    // Once the listeners are closed, these names may be those of a node's daemon that stands in.
    for name in [CONTROLLER_SOCKET, RELAY_SOCKET, DEPOT_SOCKET, REST_SOCKET] {
        let _ = fs::remove_file(dir.join(name));
    }
    listening.shutdown().await;
    stop.send_replace(true);
    turns.await?;
    store.shutdown().await;
    let _ = fs::remove_file(dir.join(PID_FILE));
    if is_removed {
        folders::retire_controller(cluster, start.number).context("cannot put away what this controller had")?;
    }
    tracing::info!("stopped");
    Ok(())
}

/// Which controller is to run, and how.
pub struct Start<'a> {
    /// The cluster's folder.
    pub cluster: &'a Path,
    /// The controller's number.
    pub number: u64,
    /// How many files this process may open.
    pub files: u64,
    /// Go on with what stands before a damaged place of the log.
    pub cut_damaged_log: bool,
}

async fn open(
    start: &Start<'_>,
    app: App,
    dir: &Path,
    (config, tls): (&Config, &Tls),
    link_address: &str,
) -> anyhow::Result<Store<App>> {
    let state = dir.join("state");
    let restored = state.join(RESTORED_FILE);
    // Everybody's scripts and environments are in it. An earlier version left it open.
    fs::create_dir_all(&state).and_then(|()| fs::set_permissions(&state, fs::Permissions::from_mode(0o700)))?;
    let mut store_config = gpun_raft_store::Config::new(state, start.number);
    store_config.cluster = config.settings.cluster_name.clone();
    store_config.min_free_mib = config.min_free_disk_mib;
    if start.cut_damaged_log {
        store_config.on_damage = gpun_raft_store::OnDamage::CutAndLose;
    }
    store_config.adopt_at = restored.exists().then(|| link_address.to_owned());
    // A campus writes a few hundred entries of a kilobyte a second; the store's defaults are for a hundred times that.
    (store_config.cache_mib, store_config.write_buffer_mib) = (8, 16);
    let opened = Store::open(store_config, app, Arc::new(Wire::new(tls.clone()))).await;
    let store = opened.map_err(|error| anyhow::anyhow!("cannot open the state: {error}{}", hint(&error, start)))?;
    if dir != start.cluster {
        let mark = started_mark(start.cluster, start.number);
        fs::write(&mark, "").with_context(|| format!("cannot write {}", mark.display()))?;
    }
    if restored.exists() {
        // Nodes, output files and people know jobs that the backup does not.
        let age_s = clock_now().since_s(store.view().view.now());
        let skip = Command::SkipJobNumbers { count: (JOBS_AFTER_BACKUP + age_s.min(MONTH_S)) as u32 };
        Proposer::start(store.clone(), 1).propose(skip).await.context("cannot begin with the backup")?;
        fs::remove_file(&restored).with_context(|| format!("cannot remove {}", restored.display()))?;
    }
    Ok(store)
}

/// Refuses to start one of several controllers that has lost its state. It has forgotten its votes and what it acknowledged, and
/// the first one would elect itself, alone, while it replays the cluster's first entries.
fn refuse_if_emptied(start: &Start<'_>, dir: &Path) -> anyhow::Result<()> {
    let has_state = fs::read_dir(dir.join("state/db")).is_ok_and(|mut files| files.next().is_some());
    let was_member = !is_joining(start.cluster, start.number)
        && match dir == start.cluster {
            true => has_several_controllers(start.cluster),
            false => dir.join(LINK_FILE).exists() || started_mark(start.cluster, start.number).exists(),
        };
    anyhow::ensure!(
        has_state || !was_member,
        "controller {} has lost its state, and must not start empty beside the others. If the disk of {} is not mounted, mount it{}",
        start.number,
        dir.join("state").display(),
        replacement(start)
    );
    Ok(())
}

/// What to do about a state that is lost or damaged.
fn replacement(start: &Start<'_>) -> String {
    if has_several_controllers(start.cluster) {
        return format!(
            ". To replace it with a copy of what the others know: `gpun controller replace {}`",
            start.number
        );
    }
    ". Move the folder `state` away, then use `gpun controller restore FILE` with a backup; without one, `gpun up` starts an empty \
     cluster"
        .to_owned()
}

/// The error of a store that has stopped, with what to do. RocksDB finds damage only when it reads the block, which may be days
/// after the start.
fn failed(store: &Store<App>, start: &Start<'_>, why: &str) -> anyhow::Error {
    let why = store.status().failed.unwrap_or_else(|| why.to_owned());
    if gpun_raft_store::is_damage(&why) {
        return anyhow::anyhow!("the store is damaged: {why}{}", replacement(start));
    }
    anyhow::anyhow!(
        "the store failed, and the controller ends: start it again. Nothing that was answered is lost: {why}"
    )
}

/// What to do about a state that can't be opened.
fn hint(error: &OpenError, start: &Start<'_>) -> String {
    let way_out = match error {
        OpenError::DamagedLog { .. } if !has_several_controllers(start.cluster) => {
            ". If there is a backup, move the folder `state` away and use `gpun controller restore FILE`. Without one, start `gpunctld` \
             once with `--cut-damaged-log`: it continues with what precedes the damage, and what was accepted after it is lost"
        }
        OpenError::DamagedLog { .. } | OpenError::Damaged { .. } | OpenError::Load(_) => &replacement(start),
        OpenError::Identity { .. } => ". If `name` under `[cluster]` in gpunion.toml was changed, put the old one back",
        _ => "",
    };
    let downgrade = ". If a later version of gpunion has run here, install that again and ignore the rest";
    [if matches!(error, OpenError::Load(_)) { downgrade } else { "" }, way_out].concat()
}

/// Waits until this member's part in the log ends by an error, or its disk takes no more writes, and returns the reason.
async fn failure(store: &Store<App>) -> String {
    let mut role = store.watch_role();
    let mut checks = tokio::time::interval(DISK_CHECK);
    loop {
        tokio::select! {
            changed = role.changed() => if changed.is_err() {
                return store.status().failed.unwrap_or_else(|| "it stopped".to_owned());
            },
            _ = checks.tick() => if let Err(error) = store.check_disk() {
                return format!("the disk of the state directory takes no more writes: {error}");
            },
        }
    }
}

async fn wait_for_stop() -> io::Result<()> {
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    tokio::select! {
        _ = terminate.recv() => {}
        _ = interrupt.recv() => {}
    }
    Ok(())
}

/// One controller a folder: the lock is held for as long as the file is open.
fn lock(dir: &Path) -> anyhow::Result<fs::File> {
    let path = dir.join("ctl.lock");
    let file = fs::OpenOptions::new().create(true).truncate(false).write(true).mode(0o600).open(&path);
    let file =
        file.with_context(|| format!("cannot open {}: is {} the cluster's folder?", path.display(), dir.display()))?;
    file.try_lock()
        .with_context(|| format!("a controller of {} runs already: stop it with `gpun down` first", dir.display()))?;
    Ok(file)
}

/// Everyone on the machine may ask; who asks is known from the kernel, and what they may do is decided in the core.
fn listen_local(dir: &Path, name: &str) -> anyhow::Result<UnixListener> {
    let listener = SocketsLock::take(dir).and_then(|lock| lock.listen(name));
    listener.with_context(|| format!("cannot listen on {}", dir.join(name).display()))
}

#[cfg(test)]
mod tests {
    use gpun_core::{Entry, TimeMs, command::ENTRY_VERSION, mirror::encode};
    use gpun_raft_store::NoTransport;

    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn an_entry_of_a_later_version_stops_the_controller_at_every_start() {
        let entry = |version| encode(&Entry { version, stamp: TimeMs(1), commands: vec![Command::Tick] });
        // A later version may also have commands that this one cannot decode.
        let unreadable = |version| [&entry(version)[..2], &[0xff]].concat();
        for later in [entry(ENTRY_VERSION + 1), unreadable(ENTRY_VERSION + 1), vec![0xff]] {
            let dir = tempfile::tempdir().unwrap();
            fs::write(dir.path().join("gpunion.toml"), "[cluster]\nname = \"c\"\n").unwrap();
            let config = gpun_raft_store::Config {
                cluster: "c".into(),
                ..gpun_raft_store::Config::new(dir.path().join("state"), 1)
            };
            let store = Store::open(config, App::default(), Arc::new(NoTransport)).await.unwrap();
            store.initialize_single("here").await.unwrap();
            store.propose(unreadable(ENTRY_VERSION)).await.expect("no member reads it, so all refuse it");
            let (before, _) = store.propose(entry(ENTRY_VERSION)).await.unwrap();
            store.propose(later).await.unwrap_err();
            assert_eq!(store.view().applied_index, before);
            store.shutdown().await;
            drop(store);

            let start = Start { cluster: dir.path(), number: 1, files: 1024, cut_damaged_log: false };
            let said = loop {
                // The store's threads close it a moment later.
                let said = run(&start).await.unwrap_err().to_string();
                if !said.contains("open in another process") {
                    break said;
                }
            };
            assert!(
                said.starts_with(&format!("entry {} of the log has ", before + 1)) && said.contains("unharmed"),
                "{said}"
            );
        }
    }
}
