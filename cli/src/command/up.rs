//! `gpun up`: an embedded cluster on this machine.

use std::{fs, io::Write, os::unix::fs::DirBuilderExt, path::Path, thread, time::Duration};

use anyhow::{Context, bail};

use crate::{
    args::{Args, Opt, Usage},
    cluster,
    machine::{
        checks, controllers,
        daemon::{self, Daemon},
        folder::{dir, host_name, write_programs, write_whole},
        nodefile::{self, Wish, split_files, wish},
        service, slurmconf,
        start::{start, start_locked},
    },
    out::{Out, complain},
};

#[doc(hidden)]
pub use crate::former::command::up::*;

/// Of `gpun up`.
pub const USAGE: Usage = Usage {
    command: "gpun up",
    operands: "",
    count: (0, 0),
    about: "Starts a cluster on this machine: a controller and its nodes.\n\
            Comes back when the cluster can take a job. What runs already is left alone, so it may be called again at any\n\
            time: it starts what is missing and changes nothing else. The first call writes DIR/gpunion.toml; later calls\n\
            follow that file.",
    options: &[
        Opt { name: "--dir", value: Some("DIR"), help: "the cluster's folder (GPUN_DIR, else /var/lib/gpunion)" },
        Opt { name: "--nodes", value: Some("N"), help: "virtual nodes n1 to nN; without it this machine as it is" },
        Opt { name: "--cpus", value: Some("C"), help: "CPUs of each node, instead of those found" },
        Opt { name: "--mem", value: Some("MB"), help: "memory of each node in MiB, or with a unit such as 64G" },
        Opt {
            name: "--gres",
            value: Some("GRES"),
            help: "NAME:TYPE:COUNT[:FILES] of each node, FILES being a device each; may be repeated",
        },
        Opt {
            name: "--controllers",
            value: Some("N"),
            help: "controllers: 1, or 3 or 5 of which the larger part has to run",
        },
        Opt { name: "--stay", value: None, help: "stay, and start again what ends by itself: for a service manager" },
        Opt {
            name: "--import",
            value: Some("FILE"),
            help: "take the cluster's shape from a slurm.conf, as `gpun import` does",
        },
    ],
    examples: &[
        ("gpun up", "this machine as a cluster of one node"),
        ("gpun up --nodes 4 --cpus 64 --mem 64000 --gres gpu:a100:4", "four nodes to try things on"),
        (
            "gpun up --gres gpu:a100:4:/dev/nvidia[0-3]",
            "this machine with its GPUs, which jobs get by `sbatch --gres=gpu:1`",
        ),
        ("gpun up --dir /tmp/c --nodes 2", "a second cluster; GPUN_DIR=/tmp/c names it"),
        ("gpun up --dir /tmp/c --import slurm.conf", "a cluster of that shape, with virtual nodes"),
    ],
};

/// Between two looks whether something died.
const LOOK_EVERY: Duration = Duration::from_secs(1);
/// Starts what is not running.
///
/// # Errors
/// Something can't be started; the message says what to do.
pub fn run(args: &Args, out: &mut Out) -> anyhow::Result<u8> {
    let controllers = args.get("--controllers").map(controllers::count).transpose()?;
    let wish = wish(args)?;
    let dir = dir(args)?;
    let host = host_name();
    if let Some(conf) = args.get("--import") {
        take_shape(Path::new(conf), &dir, &wish)?;
    }
    let is_new = prepare(&dir, &wish, &host)?;
    if !is_new && wish.says_something() {
        complain(&format!(
            "gpun up: {} is there, so its nodes stay as they are (to change them, edit it and `gpun down` and `up`)",
            dir.join(cluster::CONFIG_FILE).display()
        ));
    }
    if is_new && wish.nodes > Some(1) && wish.gres.iter().any(|gres| split_files(gres).is_some()) {
        complain("gpun up: all nodes have the same device files, so jobs on different nodes may share a device");
    }
    let stays = args.has("--stay");
    let status = start(&dir, controllers, &host, args.has("--json"), out)?;
    out.flush();
    // Virtual nodes are for trying things out: they are not worth the trial's time.
    let is_real = nodefile::read(&dir, &host)?.iter().any(|node| node.name == host);
    checks::warn("gpun up", &dir, is_real && !stays);
    if stays {
        stay(&dir, &host)?;
    } else if service::exists(&dir) {
        service::start_if_enabled()?;
    }
    Ok(status)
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
            "gpun up: {} is there, so {} is not read (to take it anew, `gpun down` and move the folder away)",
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
    fs::DirBuilder::new()
        .recursive(true)
        .mode(0o755)
        .create(dir)
        .and_then(|()| write_whole(&config, &made.to_toml(&conf.to_string_lossy())))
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
                && !nodefile::names_nodes(text).with_context(|| format!("{} is not right", config.display()))? =>
        {
            Some(format!("{}\n\n{}", text.trim_end(), wish.nodes_toml(host)))
        }
        Some(_) => None,
    };
    let is_new = text.is_some();
    if let Some(text) = text {
        write_whole(&config, &text).with_context(|| format!("cannot write {}", config.display()))?;
    }
    write_programs(dir, host)?;
    Ok(is_new)
}
