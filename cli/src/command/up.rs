//! `gpun up`: an embedded cluster on this machine.

use std::{fs, os::unix::fs::DirBuilderExt, path::Path, thread, time::Duration};

use anyhow::{Context, bail};
use clap::Args;

use crate::{
    catalog::examples,
    cluster,
    machine::{
        checks, controllers,
        daemon::{self, Daemon},
        folder::{self, Folder, write_programs},
        nodefile::{self, NodeSize, Wish, split_files},
        service, slurmconf,
        start::{self, start_locked},
    },
    out::{Out, complain},
};

#[doc(hidden)]
pub use crate::former::command::up::*;

/// Start a cluster on this machine: a controller and its nodes.
///
/// Returns when the cluster can take a job. Daemons that already run are left alone, so it can be called again at any
/// time. The first call writes DIR/gpunion.toml; later calls follow that file.
#[derive(Args)]
#[command(after_help = examples(&[
    ("gpun up", "this machine as a cluster of one node"),
    ("gpun up --nodes 4 --cpus 64 --mem 64000 --gres gpu:a100:4", "four virtual nodes to try things on"),
    ("gpun up --gres gpu:a100:4:/dev/nvidia[0-3]", "this machine with these GPUs"),
    ("gpun up --dir /tmp/c --nodes 2", "a second cluster; GPUN_DIR=/tmp/c selects it"),
    ("gpun up --dir /tmp/c --import slurm.conf", "virtual nodes like those of a Slurm cluster"),
]))]
pub struct Options {
    #[command(flatten)]
    dir: Folder,
    /// Start virtual nodes n1 to nN instead of one node for this machine
    #[arg(long, value_name = "N")]
    nodes: Option<String>,
    #[command(flatten)]
    size: NodeSize,
    /// Number of controllers: 1, 3 or 5. A majority of them has to run
    #[arg(long, value_name = "N")]
    controllers: Option<String>,
    /// Keep running and restart daemons that die; for a service manager
    #[arg(long)]
    stay: bool,
    /// Take nodes and partitions from a slurm.conf, as `gpun import` does
    #[arg(long, value_name = "FILE")]
    import: Option<String>,
    /// Print JSON; fields are added, never changed
    #[arg(long)]
    json: bool,
}

/// Between two looks whether something died.
const LOOK_EVERY: Duration = Duration::from_secs(1);
/// Starts what is not running.
///
/// # Errors
/// Something can't be started; the message says what to do.
pub fn run(args: &Options, out: &mut Out) -> anyhow::Result<u8> {
    let controllers = args.controllers.as_deref().map(controllers::count).transpose()?;
    let wish = args.size.wish(args.nodes.as_deref())?;
    let dir = args.dir.path()?;
    let host = gpun_proto::host_name();
    if let Some(conf) = args.import.as_deref() {
        take_shape(Path::new(conf), &dir, &wish)?;
    }
    let is_new = prepare(&dir, &wish, &host)?;
    if !is_new && wish.says_something() {
        complain(&format!(
            "gpun up: {} exists, so its nodes stay as they are (to change them, edit it and `gpun down` and `up`)",
            dir.join(cluster::CONFIG_FILE).display()
        ));
    }
    if is_new && wish.nodes > Some(1) && wish.gres.iter().any(|gres| split_files(gres).is_some()) {
        complain("gpun up: all nodes have the same device files, so jobs on different nodes may share a device");
    }
    let stays = args.stay;
    let status = start::start(&dir, controllers, &host, args.json, out)?;
    out.flush();
    // Virtual nodes are for trying things out: they are not worth the trial's time.
    let is_real = nodefile::read(&dir, &host)?.iter().any(|node| node.name == host);
    checks::warn("gpun up", &dir, is_real && !stays);
    if lets_anybody_preempt(&fs::read_to_string(dir.join(cluster::CONFIG_FILE)).unwrap_or_default()) {
        complain(
            "gpun up: any user can preempt others by naming a QOS: set enforce = [\"qos\"] under [accounting] in gpunion.toml",
        );
    }
    if stays {
        stay(&dir, &host)?;
    } else if service::exists(&dir) {
        service::start_if_enabled()?;
    }
    Ok(status)
}

/// Returns whether a configuration preempts by quality of service, and does not enforce who may use which.
fn lets_anybody_preempt(config: &str) -> bool {
    let Ok(config) = config.parse::<toml::Table>() else { return false };
    let qos = toml::Value::from("qos");
    let preempts_by = config.get("preempt").and_then(|preempt| preempt.get("by"));
    let enforced = config.get("accounting").and_then(|accounting| accounting.get("enforce")?.as_array());
    preempts_by == Some(&qos) && !enforced.is_some_and(|enforced| enforced.contains(&qos))
}

/// Starts again what has died, until `gpun down` has stopped all of it.
fn stay(dir: &Path, host: &str) -> anyhow::Result<()> {
    loop {
        thread::sleep(LOOK_EVERY);
        let nodes = nodefile::read(dir, host)?;
        let nodes = nodes
            .iter()
            .map(|node| (Daemon::node(dir, &node.name), dir.join("nodes").join(&node.name).join("gpund.pid")));
        let controllers = Daemon::controllers(dir).into_iter().map(|daemon| {
            let file = daemon.pid_file.clone();
            (daemon, file)
        });
        let mut ended = Vec::new();
        for (daemon, file) in nodes.chain(controllers) {
            match daemon.pid() {
                Some(pid) => service::adopt(pid),
                None => ended.push((daemon, file)),
            }
        }
        // Whoever ends as told takes the file with its number away.
        let died: Vec<_> = ended.iter().filter(|(_, file)| file.exists()).map(|(daemon, _)| &daemon.title).collect();
        if died.is_empty() {
            if nodefile::read(dir, host)?.iter().all(|node| Daemon::node(dir, &node.name).pid().is_none()) {
                return Ok(());
            }
            continue;
        }
        complain(&format!(
            "gpun up: {} died and is started again",
            died.iter().map(|one| one.as_str()).collect::<Vec<_>>().join(", ")
        ));
        // It may be `gpun down` that is at work, or a disk that is full: the next look finds out.
        let started =
            daemon::lock(dir).and_then(|lock| start_locked(dir, lock, None, host, false, &mut Out::default()));
        if let Err(error) = started {
            complain(&format!("gpun up: {error:#}"));
        }
    }
}

/// Writes the configuration from a slurm.conf, if there is none yet.
fn take_shape(conf: &Path, dir: &Path, wish: &Wish) -> anyhow::Result<()> {
    if wish.says_something() {
        bail!("--import says what nodes there are: leave out --nodes, --cpus, --mem and --gres");
    }
    let config = dir.join(cluster::CONFIG_FILE);
    if config.exists() {
        complain(&format!(
            "gpun up: {} exists, so {} is not read (to import it again, `gpun down` and move the folder away)",
            config.display(),
            conf.display()
        ));
        return Ok(());
    }
    let mut made = slurmconf::import(conf, None)?;
    for gres in made.nodes.iter_mut().flat_map(|(_, node)| &mut node.gres) {
        if let Some((front, files)) = split_files(gres)
            && let Err(error) = nodefile::devices(files)
        {
            complain(&format!("gpun up: jobs get no device for {front}: {error:#}"));
            *gres = front.to_owned();
        }
    }
    made.cluster.retain(|(key, value)| {
        let lacks = *key == "program" && !Path::new(value.trim_matches('"')).is_file();
        lacks.then(|| complain(&format!("gpun up: MailProg is left out: {value} does not exist here"))).is_none()
    });
    fs::DirBuilder::new()
        .recursive(true)
        .mode(0o755)
        .create(dir)
        .and_then(|()| folder::write_whole(&config, &made.to_toml(&conf.to_string_lossy())))
        .with_context(|| format!("cannot write {}", config.display()))?;
    made.report().lines().for_each(complain);
    Ok(())
}

/// Makes the folder with key, configuration and links; true if the nodes that are wished for went into the configuration.
fn prepare(dir: &Path, wish: &Wish, host: &str) -> anyhow::Result<bool> {
    fs::DirBuilder::new().recursive(true).mode(0o755).create(dir).with_context(|| {
        format!("cannot make {}: run `gpun up` as root, or name a folder of your own with --dir", dir.display())
    })?;
    let config = dir.join(cluster::CONFIG_FILE);
    let written = match fs::read_to_string(&config) {
        Ok(text) => Some(text),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => None,
        Err(error) => return Err(error).with_context(|| format!("cannot read {}", config.display())),
    };
    // An earlier version could leave an empty one after a power cut.
    let written = written.filter(|text| !text.is_empty());
    if written.is_none() && !wish.says_something() && dir.join("state").is_dir() {
        bail!(
            "{} has a cluster's state, and {} is gone: put it back from a backup, or say what nodes there are, such as \
             `gpun up --nodes 4 --cpus 64 --mem 64000`",
            dir.display(),
            config.display()
        );
    }
    let text = match &written {
        None => Some(wish.to_toml(host)),
        // A configuration that somebody wrote without nodes: the ones that are wished for are added.
        Some(text)
            if wish.says_something()
                && !nodefile::names_nodes(text).with_context(|| format!("{} is invalid", config.display()))? =>
        {
            Some(format!("{}\n\n{}", text.trim_end(), wish.nodes_toml(host)))
        }
        Some(_) => None,
    };
    let is_new = text.is_some();
    if let Some(text) = text {
        folder::write_whole(&config, &text).with_context(|| format!("cannot write {}", config.display()))?;
    }
    write_programs(dir, host, &super::catalog())?;
    Ok(is_new)
}
