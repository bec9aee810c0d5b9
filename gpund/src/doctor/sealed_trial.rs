//! Starts and moves a sealed job without a cluster. The job has user ids of its own, an image, the firewall and pasta,
//! but no depot.
//!
//! The job's image holds only links to the machine's programs and libraries, which the job gets as offered folders.

use std::fs::{self, File, Permissions};
use std::net::{Ipv4Addr, UdpSocket};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use gpun_proto::pb;
use nix::sched::{CloneFlags, setns};
use serde_json::json;
use sha2::{Digest, Sha256};

use super::trial::{self, NODES, ScriptJob};
use crate::config::MachineConfig;
use crate::container::network::{GATEWAY, default_route_interface};
use crate::container::order;
use crate::container::sealed::SOCKETS;
use crate::launch::folder::JobDir;
use crate::launch::spec::LaunchSpec;
use crate::sys::Linux;
use crate::sys::slot::Slot;
use crate::sys::text::to_hex;

/// The trial's folder within the cluster's. It differs from that of the GPU trial, for which a starting node would wait
/// minutes.
pub(super) const FOLDER: &str = "doctor-sealed";

/// The folders of the machine that a shell needs.
const OFFERED_FOLDERS: [&str; 4] = ["usr", "bin", "lib", "lib64"];

/// How long pasta may take to answer. It is generous, and only ends a hang.
const GATEWAY_TIMEOUT: Duration = Duration::from_secs(30);

/// Starts a job in the trial's folder, and checks its network.
pub(super) fn start(machine: &MachineConfig, dir: &Path, shim: &Path) -> Result<()> {
    let job = ScriptJob::start(dir, shim, &prepare(machine, dir, NODES[0])?)?;
    check_network(job.init_pid)?;
    job.verify_and_end()
}

/// Moves a job in the trial's folder to other user ids, and checks its network there. Returns its [`order::failure`].
pub(super) fn move_job(machine: &MachineConfig, dir: &Path, shim: &Path) -> Result<Option<String>> {
    let [from, to] = NODES.map(|node| prepare(machine, dir, node));
    let job = trial::move_job(dir, shim, &from?, to?)?;
    check_network(job.init_pid)?;
    let unordered = order::failure(&Linux, &job.job.dir);
    job.verify_and_end().map(|()| unordered)
}

/// Creates what a node and the depot would provide, and returns the launch.
fn prepare(machine: &MachineConfig, dir: &Path, node: &str) -> Result<LaunchSpec> {
    // The runtime and the unpacker work under the job's ids.
    fs::set_permissions(dir, Permissions::from_mode(0o711))?;
    let image = dir.join(format!("{node}.tar"));
    fs::write(&image, image_archive()?)?;
    fs::set_permissions(&image, Permissions::from_mode(0o644))?;
    let launch = pb::Launch {
        image: Some(pb::Image { path: image.to_string_lossy().into_owned(), ..pb::Image::default() }),
        work_dir: b"/workspace".to_vec(),
        mounts: Vec::new(),
        ..trial::launch()
    };
    let site = trial::site(machine, dir, node)?;
    // A sealed job's container gets hard links to the daemon's sockets. There is no daemon, so empty files stand in.
    for socket in SOCKETS {
        File::create(site.node_dir.join(socket))?;
    }
    let unsealed = LaunchSpec { depot: PathBuf::new(), ..site.spec(&launch)? };
    let job_dir = JobDir::new(trial::job_folder(dir, &unsealed));
    fs::create_dir_all(job_dir.path())?;
    let slot = Slot::take(job_dir.path(), unsealed.identity.uid, unsealed.identity.gid)?;
    let mut spec = site.in_slot(unsealed, slot);
    if let Some(sealed) = &mut spec.sealed {
        // The script never calls `gpun`, which might have to be copied from another disk. So a small program takes its
        // place.
        sealed.gpun.clone_from(&site.init);
        for name in OFFERED_FOLDERS {
            if let Ok(folder) = fs::canonicalize(Path::new("/").join(name)) {
                sealed.offers.push((name.to_owned(), folder.to_string_lossy().into_owned()));
            }
        }
    }
    Ok(spec)
}

/// Returns the image in the format of `docker save`.
fn image_archive() -> Result<Vec<u8>> {
    let mut layer = tar::Builder::new(Vec::new());
    for name in OFFERED_FOLDERS {
        layer.append_link(&mut header(tar::EntryType::Symlink, 0), name, format!("offers/{name}"))?;
    }
    let layer = layer.into_inner()?;
    let config = json!({"rootfs": {"type": "layers", "diff_ids": [format!("sha256:{}", sha256(&layer))]}}).to_string();
    let config_name = format!("{}.json", sha256(config.as_bytes()));
    let manifest = json!([{"Config": config_name, "Layers": ["layer.tar"]}]).to_string();
    let mut archive = tar::Builder::new(Vec::new());
    let members =
        [("layer.tar", &layer[..]), (&config_name, config.as_bytes()), ("manifest.json", manifest.as_bytes())];
    for (name, bytes) in members {
        archive.append_data(&mut header(tar::EntryType::Regular, bytes.len()), name, bytes)?;
    }
    Ok(archive.into_inner()?)
}

fn header(kind: tar::EntryType, size: usize) -> tar::Header {
    let mut header = tar::Header::new_gnu();
    header.set_entry_type(kind);
    header.set_size(size as u64);
    header.set_mode(0o644);
    header.set_uid(0);
    header.set_gid(0);
    header
}

fn sha256(bytes: &[u8]) -> String {
    to_hex(&Sha256::digest(bytes))
}

/// Checks that pasta answers the job with that process 1. A route alone proves nothing: pasta confines itself after it
/// has set the route, and that may still fail.
fn check_network(init_pid: i32) -> Result<()> {
    // pasta is not started if the machine has no route.
    if default_route_interface().is_none() {
        return Ok(());
    }
    let network = File::open(format!("/proc/{init_pid}/ns/net"))?;
    // `setns` moves the calling thread into the job's network, so it gets a thread of its own.
    let prober = std::thread::Builder::new().spawn(move || {
        setns(network, CloneFlags::CLONE_NEWNET)?;
        wait_for_gateway()
    })?;
    let answered = prober.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
    answered.context("the job started, but has no network")
}

/// Has the kernel ask for the gateway's hardware address, and waits for pasta's answer. The firewall refuses the
/// datagram itself.
fn wait_for_gateway() -> Result<()> {
    const DISCARD_PORT: u16 = 9;
    /// The flags of a complete entry in the ARP table.
    const COMPLETE: &str = "0x2";
    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?;
    let started = Instant::now();
    loop {
        socket.send_to(b"trial", (GATEWAY, DISCARD_PORT)).context("pasta has exited")?;
        std::thread::sleep(Duration::from_millis(5));
        for line in fs::read_to_string("/proc/thread-self/net/arp")?.lines() {
            if let [GATEWAY, _, COMPLETE, ..] = line.split_whitespace().collect::<Vec<_>>()[..] {
                return Ok(());
            }
        }
        ensure!(started.elapsed() < GATEWAY_TIMEOUT, "pasta is not responding");
    }
}
