//! Start, listening, and a graceful stop.

use std::{
    fs, io,
    net::{IpAddr, SocketAddr},
    ops::RangeInclusive,
    os::unix::fs::{OpenOptionsExt, PermissionsExt},
    path::Path,
    sync::Arc,
    time::Duration,
};

use anyhow::Context;
use gpun_proto::{
    CONTROLLER_SOCKET, file,
    folders::{CLUSTER_KEY_FILE, CLUSTER_PUBLIC_FILE, RESTORED_FILE, controller_dir, other_controllers, started_mark},
    host_name,
    step::RELAY_SOCKET,
    trust::{Authority, Key, Role, Tls, Who},
};
use gpun_raft_store::{Member, OpenError, Store};
use rand::seq::SliceRandom;
use tokio::{
    net::{TcpListener, UnixListener},
    signal::unix::{SignalKind, signal},
    sync::watch,
    task::JoinSet,
};

use crate::{
    config::Config,
    leader::volatile::About,
    leadership::Leadership,
    log::{app::App, propose::clock_now},
    network::{listeners::Listeners, peers::Wire},
};

/// The file with the controller's process id, below the cluster's folder.
const PID_FILE: &str = "ctl.pid";
/// The file with the address that nodes dial, below the cluster's folder.
const LINK_FILE: &str = "link.addr";
/// How often an idle controller looks whether its disk still takes writes.
const DISK_CHECK: Duration = Duration::from_secs(5);
/// Ports that only root may listen on, without those of the oldest services.
const ROOT_PORTS: RangeInclusive<u16> = 600..=1023;

/// Runs a controller of a cluster until SIGTERM or SIGINT. This process may open `files` files.
///
/// # Errors
/// It can't start, in words that say what to do; or it can't go on, and has to be started again.
pub async fn run(start: &Start<'_>) -> anyhow::Result<()> {
    let app = App::default();
    let too_old = app.too_old.clone();
    serve(start, app).await.map_err(|error| too_old.get().map_or(error, |why| anyhow::anyhow!("{why}")))
}

async fn serve(start: &Start<'_>, app: App) -> anyhow::Result<()> {
    let (started, cluster) = (clock_now(), start.cluster);
    let config = Config::read(cluster)?;
    let dir = &controller_dir(cluster, start.number);
    fs::create_dir_all(dir).with_context(|| format!("cannot make {}", dir.display()))?;
    let _lock = lock(dir)?;
    refuse_if_emptied(start, dir)?;
    let authority = Arc::new(authority(cluster)?);
    let tls = badge(&authority, start.number).context("cannot make the controller's certificate")?;
    // The port that the configuration names is the first one's.
    let port = if start.number > 1 { 0 } else { config.link_address.port() };
    let link = listen_for_nodes(SocketAddr::new(config.link_address.ip(), port), &dir.join(LINK_FILE)).await?;
    let link_address = link.local_addr()?.to_string();
    let store = open(start, app, dir, (&config, &tls), &link_address).await?;
    let members = store.members().await?;
    let known = members.iter().find(|one| one.node_id == start.number);
    if let Some(known) = known.filter(|known| members.len() > 1 && known.addr != link_address) {
        anyhow::bail!(
            "the other controllers know this one at {}, and another program listens there: stop that program first",
            known.addr
        );
    }
    // Others are told of a cluster by one that is in it.
    if start.number == 1 && members.is_empty() && other_controllers(cluster).is_empty() {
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
    let listeners = Listeners::new(start.number, tls, store.clone(), leads, start.files);
    let member = Member { node_id: start.number, addr: link_address.clone() };
    let leadership = Leadership { store: store.clone(), config, authority, member, about, services };

    // Before the socket: whoever finds it answering finds the address and the process too.
    file::replace(&dir.join(LINK_FILE), format!("{link_address}\n").as_bytes(), 0o644)?;
    file::replace_unsynced(&dir.join(PID_FILE), format!("{}\n", std::process::id()).as_bytes(), 0o644)?;
    let mut listening = JoinSet::new();
    listening.spawn(listeners.clone().network(link));
    listening.spawn(listeners.clone().calls(listen_local(&dir.join(CONTROLLER_SOCKET))?));
    listening.spawn(listeners.relays(listen_local(&dir.join(RELAY_SOCKET))?));
    tracing::info!(dir = %dir.display(), nodes = link_address, "the controller serves");

    let (stop, stopping) = watch::channel(false);
    let mut turns = std::pin::pin!(leadership.run(stopping));
    tokio::select! {
        stop = wait_for_stop() => stop?,
        why = failure(&store) => {
            anyhow::bail!("the store failed, and the controller ends: start it again. Nothing that was answered is lost: {why}")
        }
        ended = &mut turns => ended?,
    }
    tracing::info!("stopping; jobs run on");
    listening.shutdown().await;
    stop.send_replace(true);
    turns.await?;
    store.shutdown().await;
    let _ = fs::remove_file(dir.join(CONTROLLER_SOCKET));
    let _ = fs::remove_file(dir.join(RELAY_SOCKET));
    let _ = fs::remove_file(dir.join(PID_FILE));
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
    if start.number > 1 {
        let mark = started_mark(start.cluster, start.number);
        fs::write(&mark, "").with_context(|| format!("cannot write {}", mark.display()))?;
    }
    if restored.exists() {
        fs::remove_file(&restored).with_context(|| format!("cannot remove {}", restored.display()))?;
    }
    Ok(store)
}

/// Refuses to start one of several controllers that has lost its state. It has forgotten its votes and what it acknowledged, and
/// the first one would elect itself, alone, while it replays the cluster's first entries.
fn refuse_if_emptied(start: &Start<'_>, dir: &Path) -> anyhow::Result<()> {
    let has_state = fs::read_dir(dir.join("state/db")).is_ok_and(|mut files| files.next().is_some());
    let was_member = match start.number {
        1 => !other_controllers(start.cluster).is_empty(),
        number => dir.join(LINK_FILE).exists() || started_mark(start.cluster, number).exists(),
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

/// How to replace one of several controllers without losing what the others know.
fn replacement(start: &Start<'_>) -> String {
    match start.number {
        1 => format!(
            ". To replace its state: `GPUN_DIR={0}/controllers/N gpun controller backup FILE` asks another controller that runs; then \
             `gpun down --keep-jobs`, move `state` and `controllers` out of {0}, `gpun controller restore FILE` and \
             `gpun up --controllers 3`",
            start.cluster.display()
        ),
        number => format!(". To replace it: `gpun controller remove {number}`, then `gpun controller add`"),
    }
}

/// What to do about a state that can't be opened.
fn hint(error: &OpenError, start: &Start<'_>) -> String {
    let is_alone = other_controllers(start.cluster).is_empty();
    let way_out = match error {
        OpenError::DamagedLog { .. } | OpenError::Damaged { .. } | OpenError::Load(_) if !is_alone => {
            &replacement(start)
        }
        OpenError::DamagedLog { .. } => {
            ". If there is a backup, move the folder `state` away and use `gpun controller restore FILE`. Without one, start `gpunctld` \
             once with `--cut-damaged-log`: it continues with what precedes the damage, and what was accepted after it is lost"
        }
        OpenError::Damaged { .. } | OpenError::Load(_) => {
            ". Move the folder `state` away, then use `gpun controller restore FILE` with a backup; without one, `gpun up` starts an \
             empty cluster"
        }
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

/// Listens for nodes. Where the configuration leaves the port open, the one of the last start is taken again if it is free:
/// nodes that run on find the controller where it was.
async fn listen_for_nodes(address: SocketAddr, last: &Path) -> anyhow::Result<TcpListener> {
    let before = fs::read_to_string(last).ok().and_then(|text| text.trim().parse::<SocketAddr>().ok());
    if let Some(before) = before.filter(|before| address.port() == 0 && before.ip() == address.ip()) {
        match TcpListener::bind(before).await {
            Ok(listener) => return Ok(listener),
            Err(error) => tracing::warn!(%before, %error, "the last port is taken; nodes have to be told the new one"),
        }
    }
    if address.port() == 0
        && let Some(listener) = listen_as_root(address.ip()).await
    {
        return Ok(listener);
    }
    TcpListener::bind(address).await.with_context(|| {
        format!("cannot listen on {address} for nodes: change controller.link_address in gpunion.toml")
    })
}

/// Listens on a port that only root can take, if there is one: on any other a user could listen while the controller restarts,
/// and its nodes would not find it again.
async fn listen_as_root(ip: IpAddr) -> Option<TcpListener> {
    let services = fs::read_to_string("/etc/services").unwrap_or_default();
    let is_free = |port: &u16| !services.contains(&format!("{port}/tcp"));
    let mut ports: Vec<u16> = ROOT_PORTS.filter(is_free).collect();
    // Several controllers may start at the same time.
    ports.shuffle(&mut rand::rng());
    for port in ports {
        match TcpListener::bind((ip, port)).await {
            Ok(listener) => return Some(listener),
            Err(error) if error.kind() == io::ErrorKind::AddrInUse => {}
            Err(_) => return None,
        }
    }
    None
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

/// The cluster's own key; made at the first start.
fn authority(cluster: &Path) -> anyhow::Result<Authority> {
    let path = cluster.join(CLUSTER_KEY_FILE);
    let authority = Authority::open(&path).with_context(|| format!("cannot read or make {}", path.display()))?;
    let public = cluster.join(CLUSTER_PUBLIC_FILE);
    authority.public().write(&public).with_context(|| format!("cannot write {}", public.display()))?;
    Ok(authority)
}

/// What this controller shows to others, until it ends.
fn badge(authority: &Authority, number: u64) -> io::Result<Tls> {
    let key = Key::new()?;
    let who = Who { role: Role::Controller, name: number.to_string(), key: key.public()? };
    let certificate = authority.certify(&who)?;
    key.certified(authority.public(), certificate.to_vec()).tls()
}

/// Everyone on the machine may ask; who asks is known from the kernel, and what they may do is decided in the core.
fn listen_local(path: &Path) -> anyhow::Result<UnixListener> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error.into()),
        _ => {}
    }
    let listener = UnixListener::bind(path).with_context(|| format!("cannot listen on {}", path.display()))?;
    fs::set_permissions(path, fs::Permissions::from_mode(0o666))?;
    Ok(listener)
}

#[cfg(test)]
mod tests {
    use gpun_core::{Command, Entry, TimeMs, command::ENTRY_VERSION, mirror::encode};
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
