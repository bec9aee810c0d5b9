//! The process of a simulated controller: what `serve` starts, without sockets and threads.

use std::{fs, sync::Arc};

use gpun_host::folders;
use gpun_proto::admission::ConnectionLimits;
use gpun_raft_store::{Member, Store};
use tokio::sync::watch;

use super::{
    Replica, clients,
    network::{self, RaftTransport, call_leader, host},
    world::{CONTROLLERS, Disk, machine, pause},
};
use crate::{
    config::{Config, live::LiveConfig, offer},
    keys::Keys,
    leader::volatile::ControllerInfo,
    leadership::Leadership,
    log::{
        app::{StateMachine, version_to_write},
        propose::clock_now,
    },
    membership,
};

const SETTINGS: &str =
    "[cluster]\nname = 'sim'\nnode_down_s = 12\nkill_wait_s = 2\nmin_job_age_s = 5\ndef_mem_per_cpu = 1\n";

fn member(node_id: u64) -> Member {
    Member { node_id, addr: host(node_id) }
}

/// Gives a machine the files of a controller that has joined.
pub(super) fn install(number: u64) {
    let folder = machine(number, |machine| machine.folder.clone());
    fs::create_dir(&folder).unwrap();
    fs::write(folder.join("gpunion.toml"), SETTINGS).unwrap();
    folders::set_peers(&folder, &CONTROLLERS.map(host)).unwrap();
    Config::read(&folder).unwrap().take_as_base(&folder);
}

/// Adds a setting to a machine's file.
pub(super) fn make_jobs_private(number: u64) {
    let file = machine(number, |machine| machine.folder.join("gpunion.toml"));
    fs::write(file, format!("{SETTINGS}private_data = ['jobs']\n")).unwrap();
}

pub(super) async fn run(number: u64) -> turmoil::Result {
    let controller = Arc::new(open(number).await?);
    machine(number, |machine| machine.process = Some(controller.clone()));
    tokio::spawn(network::serve(controller.clone()));
    tokio::spawn(offer_settings(controller.clone()));
    tokio::spawn(clients::submit_and_list(controller.clone()));
    tokio::spawn(clients::send_every_command(controller.clone()));
    if number == 1 && !controller.store.is_initialized().await? {
        controller.store.initialize(&CONTROLLERS.map(member)).await?;
    }
    let (_stop, stopping) = watch::channel(false);
    Ok(controller.run(stopping).await?)
}

async fn open(number: u64) -> anyhow::Result<Leadership> {
    let (folder, version) = machine(number, |machine| {
        machine.runtime = Some(tokio::runtime::Handle::current().id());
        (machine.folder.clone(), machine.version)
    });
    // The log is short, so that a member which was away gets a snapshot.
    let store_config = gpun_raft_store::Config {
        snapshot_every_entries: 60,
        keep_entries: 30,
        purge_step_entries: 10,
        lag_entries: 100,
        reserve_mib: 0,
        write_buffer_mib: 8,
        ..gpun_raft_store::Config::new(folder.join("state"), number)
    };
    let app = StateMachine::simulated(Replica { number, version });
    let store =
        Store::open_simulated(store_config, app, Arc::new(RaftTransport(number)), Arc::new(Disk(number))).await?;
    let config = LiveConfig::new(Config::read(&folder)?, &folder, store.clone());
    let cluster_dir = folder.display().to_string();
    Ok(Leadership {
        store,
        config,
        keys: Arc::new(Keys::open(&folder, number)?),
        member: member(number),
        about: ControllerInfo { host: host(number), started: clock_now(), cluster_dir, more: Arc::default() },
        limits: ConnectionLimits::for_files(1024),
        services: watch::Sender::new(None),
    })
}

async fn offer_settings(controller: Arc<Leadership>) {
    let folder = machine(controller.member.node_id, |machine| machine.folder.clone());
    loop {
        pause(1000).await;
        let version = version_to_write(&controller.store);
        let Ok(Some((request, source))) = membership::settings_offer(&controller, &folder, version) else { continue };
        let recorded = call_leader(&controller, async move |leader| leader.configure(&request).await.ok());
        if recorded.await.is_some() {
            offer::set_base(&folder, &source);
        }
    }
}
