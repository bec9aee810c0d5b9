//! The life of the controller's process: it opens the store, starts the listeners, waits, and shuts down in order.
//!
//! Errors from here are the last thing that an operator sees of the process, so each says what to do next.

use std::{
    fs, io,
    os::unix::fs::{OpenOptionsExt, PermissionsExt},
    path::Path,
    sync::Arc,
    time::Duration,
};

use anyhow::Context;
use gpun_core::Command;
use gpun_host::{
    file,
    folders::{self, LINK_FILE, RESTORED_FILE, controller_dir, has_several_controllers, is_joining, started_mark},
    log::Discard as _,
    sockets::{SocketsLock, show_liveness},
};
use gpun_proto::{
    CONTROLLER_SOCKET, DEPOT_SOCKET, REST_SOCKET, caller::UserSocket, host_name, step::RELAY_SOCKET, trust::Tls,
};
use gpun_raft_store::{Member, OpenError, ProposeError, Store};
use tokio::{
    net::UnixListener,
    signal::unix::{SignalKind, signal},
    sync::watch,
    task::JoinSet,
};

use crate::{
    config::{Config, live::LiveConfig},
    depot,
    keys::Keys,
    leader::volatile::ControllerInfo,
    leadership::Leadership,
    log::{
        app::StateMachine,
        propose::{Proposer, clock_now},
    },
    membership,
    network::{http, listeners::Listeners, login_socket, peers::RaftTransport, ports},
};

/// The file with the controller's process id, in the controller's folder.
const PID_FILE: &str = "ctl.pid";
/// How often the controller checks whether its disk still takes writes. An idle one would not notice otherwise.
const DISK_CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// A restore skips this many job numbers, and one more for each second of the backup's age, up to a month.
const JOBS_AFTER_BACKUP: u64 = 100_000;
const MONTH_S: u64 = 30 * 86_400;

/// The Unix sockets in the controller's folder, in the order in which they are opened.
const USER_SOCKETS: [(UserSocket, &str); 4] = [
    (UserSocket::Depot, DEPOT_SOCKET),
    (UserSocket::Rest, REST_SOCKET),
    (UserSocket::Calls, CONTROLLER_SOCKET),
    (UserSocket::Relay, RELAY_SOCKET),
];

/// Says which controller to run, and how.
pub(crate) struct StartOptions<'a> {
    /// The cluster's folder.
    pub cluster: &'a Path,
    /// The controller's number. [`run`] takes 1 for the machine's first controller, whatever its real number is.
    pub number: u64,
    pub open_files_max: u64,
    /// If the log is damaged, continue with the entries before the damage and lose the rest.
    pub cut_damaged_log: bool,
}

/// Runs a controller until it gets SIGTERM or SIGINT, or is removed from the cluster.
pub(crate) async fn run(options: &StartOptions<'_>) -> anyhow::Result<()> {
    let app = StateMachine::default();
    let too_old = app.too_old.clone();
    let is_first = controller_dir(options.cluster, options.number) == options.cluster;
    let number = if is_first { folders::first_controller(options.cluster) } else { Some(options.number) };
    let number = number.with_context(|| {
        format!(
            "there is no controller in {}: use `gpun up` to start this machine's daemons",
            options.cluster.display()
        )
    })?;
    let Err(error) = serve(&StartOptions { number, ..*options }, app).await else { return Ok(()) };
    match too_old.get() {
        // The store's error would blame the storage for an entry that this version cannot read.
        Some(why) => anyhow::bail!("{why}"),
        None => Err(error),
    }
}

async fn serve(options: &StartOptions<'_>, app: StateMachine) -> anyhow::Result<()> {
    let started = clock_now();
    let StartOptions { cluster, number, .. } = *options;
    let config = Config::read(cluster)?;
    let dir = &controller_dir(cluster, number);
    fs::create_dir_all(dir).with_context(|| format!("cannot create {}", dir.display()))?;
    let _lock = lock_folder(dir)?;
    refuse_if_emptied(options, dir)?;
    let keys = Arc::new(Keys::open(cluster, number)?);
    let link_listener = ports::listen(cluster, number, config.link_address).await?;
    let listening = link_listener.local_addr()?;
    let link_address =
        config.link_host.as_ref().map_or(listening.to_string(), |host| format!("{host}:{}", listening.port()));
    let store = open_store(options, app, dir, &config, &keys.tls, &link_address).await?;
    prepare_membership(options, &store, dir, &config, &link_address).await?;
    let config = LiveConfig::new(config, cluster, store.clone());
    if config.current().mailer.is_none() {
        tracing::warn!("cannot send jobs' mail: sendmail is not installed; configure [mail] in gpunion.toml");
    }

    let cluster_dir = fs::canonicalize(cluster)?.to_string_lossy().into_owned();
    let about = ControllerInfo { host: host_name(), started, cluster_dir, more: Arc::default() };
    let (services, watch_services) = watch::channel(None);
    let member = Member { node_id: number, addr: link_address.clone() };
    // The depot stops at twice the log's minimum of free space, so that it cannot block the log.
    let keep_free_bytes = config.started.min_free_disk_mib.saturating_mul(2 << 20);
    let depot = depot::create(store.clone(), cluster, member.clone(), config.current().depot.clone(), keep_free_bytes);
    let listeners = Listeners::new(
        number,
        keys.clone(),
        store.clone(),
        config.clone(),
        watch_services,
        depot.clone(),
        options.open_files_max,
    );
    let leadership = Leadership { store, config, keys, member, about, limits: listeners.limits, services };

    // These files come before the sockets, so that a command which finds a socket answering finds them too.
    file::replace(&dir.join(LINK_FILE), format!("{link_address}\n").as_bytes(), 0o644)?;
    file::replace_unsynced(&dir.join(PID_FILE), format!("{}\n", std::process::id()).as_bytes(), 0o644)?;
    let mut tasks = JoinSet::new();
    tasks.spawn(listeners.clone().accept_machines(link_listener));
    depot.start().context("cannot start the depot's threads")?;
    tasks.spawn(update_depot(depot.clone(), leadership.config.clone()));
    tasks.spawn(depot::report_store_access(depot.clone(), leadership.store.clone()));
    tasks.spawn(depot.run());
    tasks.spawn(crate::audit::journal::run(leadership.store.clone(), started));
    if let Some(address) = leadership.config.started.rest.address {
        tasks.spawn(http::serve(listeners.clone(), address, leadership.config.started.rest.tls.clone()));
    }
    tasks.spawn(login_socket::serve(listeners.clone(), leadership.config.clone()));
    tasks.spawn(show_liveness(dir).with_context(|| format!("cannot listen in {}", dir.display()))?);
    for (socket, name) in USER_SOCKETS {
        tasks.spawn(listeners.clone().accept_users(listen_local(dir, name)?, socket));
    }
    tracing::info!(dir = %dir.display(), nodes = link_address, "the controller is ready");

    serve_until_stopped(options, &leadership, tasks, dir).await
}

/// Passes each change of the settings to the depot.
async fn update_depot(depot: Arc<gpun_depot_server::DepotHost>, config: Arc<LiveConfig>) {
    loop {
        let current = config.current();
        depot.set_settings(current.depot.clone());
        depot.start().warn_err("cannot start the depot's threads");
        config.wait_for(|next| !Arc::ptr_eq(next, &current)).await;
    }
}

/// Takes part in the cluster until there is a reason to stop, and then shuts down. `tasks` are the listeners.
async fn serve_until_stopped(
    options: &StartOptions<'_>,
    leadership: &Leadership,
    mut tasks: JoinSet<()>,
    dir: &Path,
) -> anyhow::Result<()> {
    let StartOptions { cluster, number, .. } = *options;
    let store = &leadership.store;
    let (stop, stopping) = watch::channel(false);
    let mut leading = std::pin::pin!(leadership.run(stopping));
    let is_removed = tokio::select! {
        signalled = wait_for_signal() => {
            signalled?;
            false
        }
        why = wait_for_store_failure(store) => return Err(store_failure(store, options, &why)),
        ended = &mut leading => match (ended, store.status().failed) {
            (Ok(()), _) => false,
            (Err(_), Some(why)) => return Err(store_failure(store, options, &why)),
            (Err(error), None) => return Err(error),
        },
        () = membership::wait_for_removal(store, cluster, number) => true,
        why = membership::wait_for_old_member(store) => anyhow::bail!(why),
        never = membership::track_peers(store, cluster, number) => match never {},
        never = membership::hand_over_settings(leadership, cluster) => match never {},
    };
    tracing::info!(is_removed, "stopping; jobs keep running");
    // The files are removed first: once the listeners are closed, a node's daemon may take over these names.
    for name in [CONTROLLER_SOCKET, RELAY_SOCKET, DEPOT_SOCKET, REST_SOCKET] {
        fs::remove_file(dir.join(name)).log_err();
    }
    tasks.shutdown().await;
    stop.send_replace(true);
    leading.await?;
    store.shutdown().await;
    fs::remove_file(dir.join(PID_FILE)).log_err();
    if is_removed {
        folders::retire_controller(cluster, number).context("cannot move the removed controller's files aside")?;
    }
    tracing::info!("stopped");
    Ok(())
}

/// Opens the store in `dir`, and finishes a restore from a backup if one is under way.
async fn open_store(
    options: &StartOptions<'_>,
    app: StateMachine,
    dir: &Path,
    config: &Config,
    tls: &Tls,
    link_address: &str,
) -> anyhow::Result<Store<StateMachine>> {
    let state_dir = dir.join("state");
    let restored_mark = state_dir.join(RESTORED_FILE);
    fs::create_dir_all(&state_dir)?;
    // The folder holds everybody's scripts and environments. An earlier version left it readable.
    fs::set_permissions(&state_dir, fs::Permissions::from_mode(0o700))?;

    let mut store_config = gpun_raft_store::Config::new(state_dir, options.number);
    store_config.cluster = config.settings.cluster_name.clone();
    store_config.min_free_mib = config.min_free_disk_mib;
    if options.cut_damaged_log {
        store_config.on_damage = gpun_raft_store::OnDamage::CutAndLose;
    }
    store_config.adopt_at = restored_mark.exists().then(|| link_address.to_owned());
    // A campus writes a few hundred entries of a kilobyte a second; the store's defaults are for a hundred times that.
    store_config.cache_mib = 8;
    store_config.write_buffer_mib = 16;
    let store = match Store::open(store_config, app, Arc::new(RaftTransport::new(tls.clone()))).await {
        Ok(store) => store,
        Err(error) => anyhow::bail!("cannot open the state: {error}{}", open_error_advice(&error, options)),
    };

    // The mark is outside this controller's folder, so `refuse_if_emptied` finds it if that folder's disk is lost.
    if dir != options.cluster {
        let mark = started_mark(options.cluster, options.number);
        fs::write(&mark, "").with_context(|| format!("cannot write {}", mark.display()))?;
    }
    if restored_mark.exists() {
        skip_job_numbers(&store).await.context("cannot start from the backup")?;
        fs::remove_file(&restored_mark).with_context(|| format!("cannot remove {}", restored_mark.display()))?;
    }
    Ok(store)
}

/// Skips the job numbers that may have been used since a backup. Nodes, output files and people still know those jobs.
async fn skip_job_numbers(store: &Store<StateMachine>) -> Result<(), ProposeError> {
    let age_s = clock_now().since_s(store.view().view.now());
    let count = (JOBS_AFTER_BACKUP + age_s.min(MONTH_S)) as u32;
    Proposer::start(store.clone(), 1).propose(Command::SkipJobNumbers { count }).await?;
    Ok(())
}

/// Checks that the other members know this one at its address, and founds the Raft group at a cluster's first start.
async fn prepare_membership(
    options: &StartOptions<'_>,
    store: &Store<StateMachine>,
    dir: &Path,
    config: &Config,
    link_address: &str,
) -> anyhow::Result<()> {
    let StartOptions { cluster, number, .. } = *options;
    let members = store.members().await.map_err(|error| store_failure(store, options, &error.to_string()))?;
    if members.len() > 1
        && let Some(own) = members.iter().find(|member| member.node_id == number)
        && own.addr != link_address
    {
        anyhow::bail!(
            "the other controllers know this one at {}, not at {link_address}. If another program listens there, stop \
             it. To move this controller, run `gpun controller replace {number}`",
            own.addr
        );
    }
    config.adopt_former_digest(cluster);
    if is_joining(cluster, number) {
        // A machine that joins from outside has received its file from the cluster, so the file holds no change.
        if !folders::peers(cluster).is_empty() {
            config.take_as_base(cluster);
        }
    } else if dir == cluster && members.is_empty() {
        config.check_as_new(cluster)?;
        store.initialize_single(link_address).await.context("cannot set up the consensus group")?;
    }
    Ok(())
}

/// Refuses to start one of several controllers that has lost its state.
///
/// Such a controller has forgotten its votes and the entries that it acknowledged. The first controller would also
/// elect itself, alone, while it replays the cluster's first entries.
fn refuse_if_emptied(options: &StartOptions<'_>, dir: &Path) -> anyhow::Result<()> {
    let has_state = fs::read_dir(dir.join("state/db")).is_ok_and(|mut files| files.next().is_some());
    anyhow::ensure!(
        has_state || !was_one_of_several(options, dir),
        "controller {} has lost its state, and must not start empty beside the others. If the disk of {} is not \
         mounted, mount it{}",
        options.number,
        dir.join("state").display(),
        recovery_advice(options)
    );
    Ok(())
}

/// Returns true if files outside its state show that this controller has been a member beside others.
fn was_one_of_several(options: &StartOptions<'_>, dir: &Path) -> bool {
    if is_joining(options.cluster, options.number) {
        false
    } else if dir == options.cluster {
        has_several_controllers(options.cluster)
    } else {
        dir.join(LINK_FILE).exists() || started_mark(options.cluster, options.number).exists()
    }
}

/// Returns the advice for a lost or damaged state. It begins with a full stop, and is appended to the error.
fn recovery_advice(options: &StartOptions<'_>) -> String {
    if has_several_controllers(options.cluster) {
        let number = options.number;
        return format!(
            ". To replace it with a copy of the other controllers' state, run `gpun controller replace {number}`"
        );
    }
    ". Move the folder `state` away, then use `gpun controller restore FILE` with a backup; without one, `gpun up` \
     starts an empty cluster"
        .to_owned()
}

/// Returns the error for a store that has stopped, with advice. `why` is used if the store names no reason itself.
///
/// The reason can be damage, which RocksDB finds only when it reads the block. That may be days after the start.
fn store_failure(store: &Store<StateMachine>, options: &StartOptions<'_>, why: &str) -> anyhow::Error {
    let why = store.status().failed.unwrap_or_else(|| why.to_owned());
    if gpun_raft_store::is_damage(&why) {
        return anyhow::anyhow!("the store is damaged: {why}{}", recovery_advice(options));
    }
    anyhow::anyhow!(
        "the controller stopped because its store failed: start it again. No acknowledged change is lost: {why}"
    )
}

/// Returns the advice for a state that cannot be opened, in the same form as [`recovery_advice`]. It may be empty.
fn open_error_advice(error: &OpenError, options: &StartOptions<'_>) -> String {
    match error {
        OpenError::DamagedLog { .. } if !has_several_controllers(options.cluster) => {
            ". If there is a backup, move the folder `state` away and use `gpun controller restore FILE`. Without \
             one, start `gpunctld` once with `--cut-damaged-log`: it keeps the entries before the damage, and \
             everything accepted after it is lost"
                .to_owned()
        }
        OpenError::DamagedLog { .. } | OpenError::Damaged { .. } => recovery_advice(options),
        OpenError::Load(_) => format!(
            ". If a later version of gpunion has run here, install that version again and ignore the advice that \
             follows{}",
            recovery_advice(options)
        ),
        OpenError::Identity { .. } => {
            ". If `name` under `[cluster]` in gpunion.toml was changed, put the old one back".to_owned()
        }
        _ => String::new(),
    }
}

/// Waits until the store stops with an error or its disk takes no more writes, and returns the reason.
async fn wait_for_store_failure(store: &Store<StateMachine>) -> String {
    let mut role = store.watch_role();
    let mut disk_checks = tokio::time::interval(DISK_CHECK_INTERVAL);
    loop {
        tokio::select! {
            changed = role.changed() => if changed.is_err() {
                return store.status().failed.unwrap_or_else(|| "it stopped".to_owned());
            },
            _ = disk_checks.tick() => if let Err(error) = store.check_disk() {
                return format!("cannot write to the disk of the state directory: {error}");
            },
        }
    }
}

async fn wait_for_signal() -> io::Result<()> {
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    tokio::select! {
        _ = terminate.recv() => {}
        _ = interrupt.recv() => {}
    }
    Ok(())
}

/// Makes sure that only one controller uses a folder. The lock is held for as long as the returned file is open.
fn lock_folder(dir: &Path) -> anyhow::Result<fs::File> {
    let path = dir.join("ctl.lock");
    let file = fs::OpenOptions::new().create(true).truncate(false).write(true).mode(0o600).open(&path);
    let file =
        file.with_context(|| format!("cannot open {}: is {} the cluster's folder?", path.display(), dir.display()))?;
    file.try_lock().with_context(|| {
        format!("a controller is already running in {}: stop it with `gpun down` first", dir.display())
    })?;
    Ok(file)
}

/// Listens on a Unix socket that is open to all users. The kernel says who calls, and `authz` decides what they may do.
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
        // The entry is cut after its version, which follows the array's header of one byte.
        let unreadable = |version: u16| [&entry(version)[..=encode(&version).len()], &[0xff]].concat();
        for later in [entry(ENTRY_VERSION + 1), unreadable(ENTRY_VERSION + 1), vec![0xff]] {
            let dir = tempfile::tempdir().unwrap();
            fs::write(dir.path().join("gpunion.toml"), "[cluster]\nname = \"c\"\n").unwrap();
            let config = gpun_raft_store::Config {
                cluster: "c".into(),
                ..gpun_raft_store::Config::new(dir.path().join("state"), 1)
            };
            let store = Store::open(config, StateMachine::default(), Arc::new(NoTransport)).await.unwrap();
            store.initialize_single("here").await.unwrap();
            store.propose(unreadable(ENTRY_VERSION)).await.expect("no member reads it, so all refuse it");
            let (before, _) = store.propose(entry(ENTRY_VERSION)).await.unwrap();
            store.propose(later).await.unwrap_err();
            assert_eq!(store.view().applied_index, before);
            store.shutdown().await;
            drop(store);

            let options = StartOptions { cluster: dir.path(), number: 1, open_files_max: 1024, cut_damaged_log: false };
            let message = loop {
                // The store's threads close it a moment later.
                let message = run(&options).await.unwrap_err().to_string();
                if !message.contains("open in another process") {
                    break message;
                }
            };
            assert!(
                message.starts_with(&format!("entry {} of the log has ", before + 1)) && message.contains("is intact"),
                "{message}"
            );
            // The log's writer closes the database after the failed start. RocksDB aborts if the process exits
            // meanwhile, which is why the controller itself leaves through `_exit`.
            while has_log_writer() {
                tokio::time::sleep(std::time::Duration::from_millis(5)).await;
            }
        }
    }

    fn has_log_writer() -> bool {
        let mut threads = fs::read_dir("/proc/self/task").unwrap().flatten();
        threads.any(|thread| fs::read_to_string(thread.path().join("comm")).is_ok_and(|name| name == "gpun-log\n"))
    }
}
