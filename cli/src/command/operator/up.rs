//! `gpun up` starts a cluster on this machine.
//!
//! This module prepares the cluster's folder and its configuration, and supervises the daemons for `--stay`. The
//! daemons are started by [`crate::machine::start`].

use std::{fs, io, os::unix::fs::DirBuilderExt, path::Path, thread, time::Duration};

use anyhow::{Context, bail, ensure};
use clap::Args;
use gpun_compat::slurmconf::Imported;
use gpun_proto::core::machine::is_name;

use crate::{
    catalog::examples,
    cluster,
    machine::{
        checks, controllers,
        daemon::{self, Daemon},
        first_policy,
        folder::{self, Folder, write_programs},
        imported_keys, lab_cluster, membership,
        nodefile::{self, NodeSize, NodeTemplate, RENAME_ADVICE, split_files},
        own_cluster, service, settings, slurmconf,
        start::{self, start_locked},
        stop,
    },
    out::{Out, complain},
};

/// Start a cluster on this machine: a controller and its nodes.
///
/// Returns when the cluster can take a job. Daemons that already run are left alone, so it can be called again at any
/// time. The first call writes DIR/gpunion.toml; later calls follow that file.
#[derive(Args)]
#[command(after_help = examples(&[
    ("gpun up", "this machine as a cluster of one node"),
    ("gpun up --lab vision", "the first of a lab's machines; prints the command for the others"),
    ("gpun up --address head.example.edu", "a campus's controller, which `gpun invite` can admit machines to"),
    ("gpun up --nodes 4 --cpus 64 --mem 64000 --gres gpu:a100:4", "four virtual nodes to try things on"),
    ("gpun up --gres gpu:a100:4:/dev/nvidia[0-3]", "this machine with these GPUs"),
    ("gpun up --dir /tmp/c --nodes 2", "a second cluster; GPUN_DIR=/tmp/c selects it"),
    ("gpun up --dir /tmp/c --import slurm.conf", "virtual nodes like those of a Slurm cluster"),
]))]
pub struct Options {
    #[command(flatten)]
    dir: Folder,
    /// Start a lab's own cluster with this name. It listens on the network, and each account on the machines that join
    /// it can submit jobs there
    #[arg(long, value_name = "NAME", conflicts_with_all = ["import", "stay", "json"])]
    lab: Option<String>,
    /// Listen on the network, at the name or address by which other machines reach this one (the port's default is
    /// 7817; with --lab, the address's is that of the default route)
    #[arg(long, value_name = "HOST[:PORT]")]
    address: Option<String>,
    /// Start virtual nodes n1 to nN instead of one node for this machine
    #[arg(long, value_name = "N")]
    nodes: Option<String>,
    #[command(flatten)]
    size: NodeSize,
    /// Number of controllers: 1, 3 or 5. A majority of them must be running
    #[arg(long, value_name = "N")]
    controllers: Option<String>,
    /// Keep running and restart daemons that die; for a service manager
    #[arg(long)]
    stay: bool,
    /// Take nodes and partitions from a slurm.conf, as `gpun import` does, and its programs such as Prolog, which
    /// then run as root here
    #[arg(long, value_name = "FILE")]
    import: Option<String>,
    /// Print JSON; fields are added, never changed
    #[arg(long)]
    json: bool,
}

/// How often `--stay` checks whether a daemon has died.
const SUPERVISION_INTERVAL: Duration = Duration::from_secs(1);

/// Runs the command and returns its exit status.
pub fn run(args: &Options, out: &mut Out) -> anyhow::Result<u8> {
    let controller_count = args.controllers.as_deref().map(controllers::count).transpose()?;
    let template = args.size.wish(args.nodes.as_deref())?;
    let dir = args.dir.path()?;
    let host = gpun_proto::host_name();
    own_cluster::finish_move(&dir)?;
    if let Some(conf) = &args.import {
        if template.says_something() {
            bail!("--import defines the nodes, so it cannot be used with --nodes, --cpus, --mem or --gres");
        }
        import_config(Path::new(conf), &dir)?;
    }
    if let Some(lab) = &args.lab {
        ensure!(is_name(lab), "--lab: {lab:?} is not a valid name: use letters, digits, '-', '_' and '.'");
    }
    let listens = args.lab.is_some() || args.address.is_some();
    ensure!(
        !listens || membership::controllers(&dir)?.is_none(),
        "this machine has joined a cluster: run `gpun leave` first"
    );
    if makes_node_of_host(&dir, &template) {
        nodefile::refuse_localhost(&host, &format!("{RENAME_ADVICE}, or try gpunion with `gpun up --nodes 1`"))?;
    }
    prepare_folder(&dir, &template, &host)?;
    if listens {
        prepare_network(&dir, args, &host)?;
    }

    // Virtual nodes are only for experiments, so they get no policy, and the slow trial of a checkpoint is skipped.
    let has_real_node = nodefile::read(&dir, &host)?.iter().any(|node| node.name == host);
    if has_real_node && !dir.join("nodes").join(&host).exists() {
        first_policy::write(&dir, &host, first_policy::with_lab(None)?)?;
    }
    if !args.stay {
        service::start_daemons_if_enabled(&dir)?;
    }
    let status = start::start(&dir, controller_count, &host, args.json, out)?;
    out.flush();
    checks::warn("gpun up", &dir, has_real_node && !args.stay);
    if lets_anybody_preempt(&fs::read_to_string(dir.join(cluster::CONFIG_FILE)).unwrap_or_default()) {
        complain(
            "gpun up: any user can preempt others by naming a QOS: set enforce = [\"qos\"] under [accounting] in gpunion.toml",
        );
    }
    if args.stay {
        supervise(&dir, &host)?;
    } else if service::exists(&dir) && args.lab.is_some() {
        service::enable().context("the cluster is running, but will not restart after a reboot")?;
    } else if service::exists(&dir) {
        service::start_if_enabled()?;
    }
    if args.lab.is_some() {
        lab_cluster::install_commands(&dir, &crate::command::SLURM_NAMES);
        super::invite::invite_lab(&dir, out)?;
    } else if let Some(address) = &args.address {
        lab_cluster::warn_of_firewall(&lab_cluster::with_port(address));
    }
    Ok(status)
}

/// Returns whether this call makes a new node that is named after the machine.
fn makes_node_of_host(dir: &Path, template: &NodeTemplate) -> bool {
    let config = fs::read_to_string(dir.join(cluster::CONFIG_FILE)).unwrap_or_default();
    template.nodes.is_none() && !dir.join("state").exists() && matches!(nodefile::names_nodes(&config), Ok(false))
}

/// Applies `--lab` and `--address` to the configuration in `dir`. Daemons that run with another one are stopped; their
/// jobs continue.
fn prepare_network(dir: &Path, args: &Options, host: &str) -> anyhow::Result<()> {
    let config_file = dir.join(cluster::CONFIG_FILE);
    let old = fs::read_to_string(&config_file).with_context(|| format!("cannot read {}", config_file.display()))?;
    let adapt = if args.lab.is_some() { lab_cluster::configure } else { lab_cluster::with_address };
    let mut new = adapt(&old, args.address.as_deref(), host)
        .with_context(|| format!("cannot adapt {}", config_file.display()))?;
    // A cluster that has run keeps its name.
    if let Some(lab) = args.lab.as_ref().filter(|_| !dir.join("state").exists()) {
        new = new.replacen("name = \"gpunion\"", &format!("name = \"{}\"", lab.to_lowercase()), 1);
    }
    if new != old {
        settings::check_text(&new)?;
        let _lock = daemon::wait_for_lock(dir)?;
        stop::stop(dir)?;
        folder::write_whole(&config_file, &new).with_context(|| format!("cannot write {}", config_file.display()))?;
    }
    Ok(())
}

/// Returns whether a configuration preempts by quality of service, and does not enforce who may use which.
fn lets_anybody_preempt(config: &str) -> bool {
    let Ok(config) = config.parse::<toml::Table>() else { return false };
    let qos = toml::Value::from("qos");
    let preempts_by = config.get("preempt").and_then(|preempt| preempt.get("by"));
    let enforced = config.get("accounting").and_then(|accounting| accounting.get("enforce")?.as_array());
    preempts_by == Some(&qos) && !enforced.is_some_and(|enforced| enforced.contains(&qos))
}

/// Restarts daemons that die. Returns when none has died and no node is running, as after `gpun down`.
fn supervise(dir: &Path, host: &str) -> anyhow::Result<()> {
    loop {
        thread::sleep(SUPERVISION_INTERVAL);
        let dead = check_daemons(dir, host)?;
        if dead.is_empty() {
            if nodefile::read(dir, host)?.iter().all(|node| Daemon::node(dir, &node.name).pid().is_none()) {
                return Ok(());
            }
            continue;
        }
        complain(&format!("gpun up: {} died; restarting", dead.join(", ")));
        // The restart fails while `gpun down` holds the lock, or when the disk is full. The next round tries again.
        let result = daemon::lock(dir).and_then(|lock| start_locked(dir, lock, None, host, false, &mut Out::default()));
        if let Err(error) = result {
            complain(&format!("gpun up: {error:#}"));
        }
    }
}

/// Moves the running daemons into the service, and returns the titles of those that have died.
///
/// A daemon that is told to stop removes its own pid file. One that has exited and left the file behind has died.
fn check_daemons(dir: &Path, host: &str) -> anyhow::Result<Vec<String>> {
    let mut daemons = Vec::new();
    for node in nodefile::read(dir, host)? {
        // `gpund` writes and removes this file itself. The one in `run` is written by `gpun up`, and stays after a
        // clean exit.
        let own_pid_file = dir.join("nodes").join(&node.name).join("gpund.pid");
        daemons.push((Daemon::node(dir, &node.name), own_pid_file));
    }
    for controller in Daemon::controllers(dir) {
        let own_pid_file = controller.pid_file.clone();
        daemons.push((controller, own_pid_file));
    }
    let mut exited = Vec::new();
    for (daemon, own_pid_file) in daemons {
        match daemon.pid() {
            Some(pid) => service::adopt(pid),
            None => exited.push((daemon.title, own_pid_file)),
        }
    }
    exited.retain(|(_, own_pid_file)| own_pid_file.exists());
    Ok(exited.into_iter().map(|(title, _)| title).collect())
}

/// Writes the cluster's configuration from the slurm.conf at `conf`, unless there is one already.
fn import_config(conf: &Path, dir: &Path) -> anyhow::Result<()> {
    let config_file = dir.join(cluster::CONFIG_FILE);
    if config_file.exists() {
        complain(&format!(
            "gpun up: {} exists, so {} is not read (to import it again, run `gpun down` and move the folder away)",
            config_file.display(),
            conf.display()
        ));
        return Ok(());
    }
    let mut imported = slurmconf::import(conf, None)?;
    drop_missing_devices(&mut imported);
    drop_missing_mail_program(&mut imported);
    imported_keys::drop_missing_programs(&mut imported.machine);
    // These keys come first, because an import is not repeated once the cluster's file exists.
    create_folder(dir).with_context(|| format!("cannot create {}", dir.display()))?;
    imported_keys::write("gpun up", dir, &imported.machine)?;
    folder::write_whole(&config_file, &imported.to_toml(&conf.to_string_lossy()))
        .with_context(|| format!("cannot write {}", config_file.display()))?;
    for line in imported.report().lines() {
        complain(line);
    }
    Ok(())
}

/// Removes the device files from those resources whose devices this machine lacks. The resources themselves stay.
///
/// A cluster's configuration can then be tried on a machine that does not have its GPUs.
fn drop_missing_devices(imported: &mut Imported) {
    for gres in imported.nodes.iter_mut().flat_map(|(_, node)| &mut node.gres) {
        if let Some((resource, files)) = split_files(gres)
            && let Err(error) = nodefile::devices(files)
        {
            complain(&format!("gpun up: jobs get no device for {resource}: {error:#}"));
            *gres = resource.to_owned();
        }
    }
}

/// Removes a mail program that this machine lacks, because the controller would refuse the configuration.
fn drop_missing_mail_program(imported: &mut Imported) {
    imported.cluster.retain(|(key, value)| {
        let is_missing = *key == "program" && !Path::new(value.trim_matches('"')).is_file();
        if is_missing {
            complain(&format!("gpun up: ignoring MailProg: {value} does not exist on this machine"));
        }
        !is_missing
    });
}

fn create_folder(dir: &Path) -> io::Result<()> {
    fs::DirBuilder::new().recursive(true).mode(0o755).create(dir)
}

/// Creates the cluster's folder with its configuration and its commands. Warns if `template` is ignored, or makes
/// nodes share devices.
fn prepare_folder(dir: &Path, template: &NodeTemplate, host: &str) -> anyhow::Result<()> {
    create_folder(dir).with_context(|| {
        format!("cannot create {}: run `gpun up` as root, or choose a folder of your own with --dir", dir.display())
    })?;
    for node_dir in fs::read_dir(dir.join("nodes")).into_iter().flatten().flatten() {
        gpun_disk::start_room::release_if_full(&node_dir.path());
    }
    let config_file = dir.join(cluster::CONFIG_FILE);
    let new_config = config_to_write(dir, template, host)?;
    if let Some(text) = &new_config {
        folder::write_whole(&config_file, text).with_context(|| format!("cannot write {}", config_file.display()))?;
    }
    write_programs(dir, host, &crate::command::catalog())?;

    if new_config.is_none() {
        if template.says_something() {
            complain(&format!(
                "gpun up: {} exists, so its nodes stay as they are (to change them, edit it, then run `gpun down` and \
                 `gpun up`)",
                config_file.display()
            ));
        }
    } else if template.nodes > Some(1) && template.gres.iter().any(|gres| split_files(gres).is_some()) {
        complain("gpun up: all nodes have the same device files, so jobs on different nodes may share a device");
    }
    Ok(())
}

/// Returns the configuration with the nodes of `template`, or `None` if the existing one stays as it is.
fn config_to_write(dir: &Path, template: &NodeTemplate, host: &str) -> anyhow::Result<Option<String>> {
    let config_file = dir.join(cluster::CONFIG_FILE);
    let existing = match fs::read_to_string(&config_file) {
        Ok(text) => text,
        Err(error) if error.kind() == io::ErrorKind::NotFound => String::new(),
        Err(error) => return Err(error).with_context(|| format!("cannot read {}", config_file.display())),
    };
    // An empty file counts as missing, because an earlier version could leave one after a power cut.
    if existing.is_empty() {
        // A default configuration would silently give an existing cluster other nodes and settings.
        if !template.says_something() && dir.join("state").is_dir() {
            bail!(
                "{} holds a cluster's state, but {} is missing: restore it from a backup, or describe the nodes, such \
                 as `gpun up --nodes 4 --cpus 64 --mem 64000`",
                dir.display(),
                config_file.display()
            );
        }
        return Ok(Some(template.to_toml(host)));
    }
    if !template.says_something() {
        return Ok(None);
    }
    if nodefile::names_nodes(&existing).with_context(|| format!("{} is invalid", config_file.display()))? {
        return Ok(None);
    }
    // The configuration was written by hand and has no nodes, so the requested ones are appended.
    Ok(Some(format!("{}\n\n{}", existing.trim_end(), template.nodes_toml(host))))
}
