//! Which port a controller listens on.

use std::{
    fs, io,
    net::{IpAddr, SocketAddr},
    ops::RangeInclusive,
    path::Path,
};

use anyhow::Context;
use gpun_proto::folders::{controller_dir, controllers, link_address};
use rand::seq::SliceRandom;
use tokio::net::TcpListener;

/// Ports that only root may listen on, below those from which the kernel's NFS client dials.
const ROOT_PORTS: RangeInclusive<u16> = 512..=664;

/// Listens for nodes and other controllers. The configuration names the port of the machine's first controller; another one takes the
/// next that none has, and keeps it. Where the port is left open, that of the last start is taken again if it is free: nodes that
/// run on find the controller where it was.
pub async fn listen(cluster: &Path, number: u64, mut address: SocketAddr) -> anyhow::Result<TcpListener> {
    let last = |number| link_address(cluster, number)?.parse::<SocketAddr>().ok();
    let before = last(number).filter(|before| before.ip() == address.ip());
    if address.port() == 0 {
        if let Some(before) = before {
            match TcpListener::bind(before).await {
                Ok(listener) => return Ok(listener),
                Err(error) => {
                    tracing::warn!(%before, %error, "the last port is taken; nodes have to be told the new one")
                }
            }
        }
        if let Some(listener) = listen_as_root(address.ip()).await {
            return Ok(listener);
        }
    } else if controller_dir(cluster, number) != cluster {
        let taken: Vec<u16> = controllers(cluster).into_iter().filter_map(last).map(|one| one.port()).collect();
        let next = (address.port()..=u16::MAX).skip(1).find(|port| !taken.contains(port));
        address.set_port(before.map(|before| before.port()).or(next).context("no port follows that of link_address")?);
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
