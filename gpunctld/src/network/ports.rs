//! Chooses the port on which a controller listens for nodes and other controllers.

use std::{
    fs, io,
    net::{IpAddr, SocketAddr},
    ops::RangeInclusive,
    path::Path,
};

use anyhow::Context;
use gpun_host::folders::{controller_dir, controllers, link_address};
use rand::seq::SliceRandom;
use tokio::net::TcpListener;

/// Ports that only root may listen on, below those from which the kernel's NFS client dials.
const ROOT_PORTS: RangeInclusive<u16> = 512..=664;

/// Listens for nodes and other controllers, given the `link_address` of the configuration.
///
/// `link_address` names the port of the machine's first controller. Any other controller takes the next port that none
/// has, and keeps it. With port 0, the port of the last start is taken again if it is free, so that nodes which are
/// still running find the controller where it was.
pub(crate) async fn listen(cluster: &Path, number: u64, mut address: SocketAddr) -> anyhow::Result<TcpListener> {
    let previous = last_address(cluster, number).filter(|previous| previous.ip() == address.ip());
    let is_first_controller = controller_dir(cluster, number) == cluster;
    if address.port() == 0 {
        if let Some(before) = previous {
            match TcpListener::bind(before).await {
                Ok(listener) => return Ok(listener),
                Err(error) => {
                    tracing::warn!(%before, %error, "the previous port is in use; nodes must be given the new one");
                }
            }
        }
        if let Some(listener) = listen_on_root_port(address.ip()).await {
            return Ok(listener);
        }
    } else if !is_first_controller {
        let port = match previous {
            Some(previous) => previous.port(),
            None => next_unused_port(cluster, address.port())
                .context("the port of link_address is too high for another controller")?,
        };
        address.set_port(port);
    }
    TcpListener::bind(address).await.with_context(|| {
        format!("cannot listen on {address} for nodes: change controller.link_address in gpunion.toml")
    })
}

/// Returns the address on which one of this machine's controllers listened at its last start.
fn last_address(cluster: &Path, number: u64) -> Option<SocketAddr> {
    let text = link_address(cluster, number)?;
    // With a host name, it has listened on all addresses.
    text.parse().ok().or_else(|| Some(SocketAddr::from(([0; 4], text.rsplit_once(':')?.1.parse().ok()?))))
}

/// Returns the lowest port above `first_port` that none of this machine's controllers has.
fn next_unused_port(cluster: &Path, first_port: u16) -> Option<u16> {
    let addresses = controllers(cluster).into_iter().filter_map(|number| last_address(cluster, number));
    let taken: Vec<u16> = addresses.map(|address| address.port()).collect();
    (first_port..=u16::MAX).skip(1).find(|port| !taken.contains(port))
}

/// Listens on a port that only root can take, if this process can get one.
///
/// A user could take any other port while the controller restarts, and the nodes would not find the controller again.
async fn listen_on_root_port(ip: IpAddr) -> Option<TcpListener> {
    // A port that is assigned to a service is left to it, even if that does not run at the moment.
    let services = fs::read_to_string("/etc/services").unwrap_or_default();
    let mut ports: Vec<u16> = ROOT_PORTS.filter(|port| !services.contains(&format!("{port}/tcp"))).collect();
    // The order is random, because several controllers may start at the same time.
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
