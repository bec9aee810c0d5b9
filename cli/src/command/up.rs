//! `gpun up`: an embedded cluster on this machine.

use std::{
    fs,
    io::{IsTerminal, Write, stderr},
    os::unix::fs::DirBuilderExt,
    path::{Path, PathBuf},
    process::{Child, Command},
    thread,
    time::{Duration, Instant, SystemTime, UNIX_EPOCH},
};

use anyhow::{Context, bail};
use gpun_compat::text::{gres, memory};
use gpun_proto::{
    core::{
        TimeMs,
        command::{Act, NodeChange},
        node::Liveness,
    },
    folders::BADGE_FILE,
    pb,
    quick::Quick,
    trust::{Key, PublicKey, Role},
};
use serde_json::json;

use super::{controllers, doctor, down, import, join, links, man};
use crate::{
    args::{Args, Opt, Usage},
    cluster, controller,
    daemon::{self, Daemon},
    hostnames,
    nodefile::{self, Node, Wish},
    out::{Out, complain},
    service,
};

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

/// How long the nodes may take to register.
const NODES_WAIT: Duration = Duration::from_secs(60);
/// Between two looks whether something died.
const LOOK_EVERY: Duration = Duration::from_secs(1);
/// Between two looks.
pub const PAUSE: Duration = Duration::from_millis(20);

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
    doctor::warn("gpun up", &dir, is_real && !stays);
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

/// Starts the daemons of the cluster in `dir` that do not run, and says how to use it.
///
/// # Errors
/// As [`run`].
pub fn start(dir: &Path, controllers: Option<u64>, host: &str, json: bool, out: &mut Out) -> anyhow::Result<u8> {
    start_locked(dir, daemon::wait_for_lock(dir)?, controllers, host, json, out)
}

fn start_locked(
    dir: &Path,
    _lock: fs::File,
    controllers: Option<u64>,
    host: &str,
    json: bool,
    out: &mut Out,
) -> anyhow::Result<u8> {
    let progress = Progress::begin();
    let nodes = nodefile::read(dir, host)?;
    let since = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |time| time.as_millis() as u64);
    let elsewhere = join::controllers(dir)?;
    let is_guest = elsewhere.is_some();
    // Looked at once: others may die meanwhile.
    let missing = missing(dir, &nodes);
    let (mut quick, started) = match elsewhere {
        Some(links) => {
            write_programs(dir, host)?;
            let started = start_nodes(dir, &missing, &links, &progress)?;
            // The node's daemon lets its users through to them.
            (controller::connect_to(dir, NODES_WAIT)?, started)
        }
        None => {
            let mut quick = controllers::start(dir, controllers, &progress)?;
            give_badges(dir, &missing, &mut quick)?;
            let links = if missing.is_empty() { Vec::new() } else { controllers::addresses(dir)? };
            (quick, start_nodes(dir, &missing, &links, &progress)?)
        }
    };
    let total = nodes.len();
    wait_for_nodes(&mut quick, dir, &nodes, started, TimeMs(since), &progress)?;
    lend_again(&mut quick, &nodes)?;
    let made_up: Vec<&str> = nodes.iter().map(|node| node.name.as_str()).filter(|name| *name != host).collect();
    if let Err(error) = hostnames::set(dir, &made_up) {
        complain(&format!("gpun up: programs do not find the nodes by their names: /etc/hosts: {error}"));
    }
    progress.done();
    if json {
        let names: Vec<&str> = nodes.iter().map(|node| node.name.as_str()).collect();
        out.line(&json!({ "dir": dir, "nodes": names, "bin": dir.join("bin") }).to_string());
    } else {
        let (views, _) = controller::list_nodes(&mut quick, nodes.iter().map(|node| node.name.clone()).collect())?;
        super::devices::summary(&views).iter().for_each(|line| out.line(line));
        let s = if total == 1 { "" } else { "s" };
        out.line(&format!("gpunion is up in {} with {total} node{s}. To use it:\n", dir.display()));
        if dir != Path::new(cluster::DEFAULT_DIR) {
            out.line(&format!("  export GPUN_DIR={}", dir.display()));
        }
        out.line(&format!("  export PATH={}:$PATH", dir.join("bin").display()));
        out.text(if is_guest {
            "  gpun status        # who is here\n  gpun drain --now   # the machine is yours again; the guests go on elsewhere\n  \
             gpun leave         # for good\n"
        } else {
            "  sbatch --wrap 'echo hello from $(hostname)'\n  squeue\n"
        });
    }
    Ok(0)
}

/// What was said of the nodes.
///
/// # Errors
/// It makes no sense; the message says what.
pub fn wish(args: &Args) -> anyhow::Result<Wish> {
    let number = |name: &str| -> anyhow::Result<Option<u32>> {
        let Some(text) = args.get(name) else { return Ok(None) };
        let number = text.parse().ok().filter(|n| *n > 0);
        Ok(Some(number.with_context(|| format!("{name} {text} is no number above 0"))?))
    };
    let memory_mib = args.get("--mem").map(memory::parse_mib).transpose().context("--mem")?;
    for text in args.all("--gres") {
        let parts: Vec<&str> = text.splitn(4, ':').collect();
        // The type may be empty, as its place is needed where files follow.
        let front = parts.iter().take(3).copied().collect::<Vec<_>>().join(":").replacen("::", ":", 1);
        let count = gres::parse(&front).ok().filter(|list| list.len() == 1).map_or(0, |list| list[0].count);
        if count == 0 || parts.len() < 2 {
            bail!("--gres {text} is not NAME:TYPE:COUNT[:FILES], such as gpu:a100:4:/dev/nvidia[0-3]");
        }
        // Its daemon would refuse these too, but then they stand in the configuration already.
        if let Some(files) = parts.get(3) {
            let found = nodefile::devices(files).with_context(|| format!("--gres {text}"))?;
            if found != count {
                bail!("--gres {text} counts {count} but names {found} device files");
            }
        }
    }
    Ok(Wish { nodes: number("--nodes")?, cpus: number("--cpus")?, memory_mib, gres: args.all("--gres").to_vec() })
}

/// `gpu:a100:2` and `/dev/nvidia[0-1]`.
fn split_files(gres: &str) -> Option<(&str, &str)> {
    gres.match_indices(':').nth(2).map(|(at, _)| (&gres[..at], &gres[at + 1..]))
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
    let mut made = import::import(conf, None)?;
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

/// The folder that is meant, as an absolute path; it need not exist.
///
/// # Errors
/// The present folder is gone.
pub fn dir(args: &Args) -> anyhow::Result<PathBuf> {
    let dir = args.get("--dir").map_or_else(cluster::dir, PathBuf::from);
    std::path::absolute(&dir).with_context(|| format!("cannot resolve {}", dir.display()))
}

/// This machine's name up to the first dot.
pub fn host_name() -> String {
    let name = nix::unistd::gethostname().map(|name| name.to_string_lossy().into_owned()).unwrap_or_default();
    name.split('.').next().filter(|name| !name.is_empty()).unwrap_or("localhost").to_owned()
}

/// Writes a file so that a power cut leaves the old one or the new one.
///
/// # Errors
/// It can't be written.
pub fn write_whole(path: &Path, text: &str) -> std::io::Result<()> {
    let new = path.with_extension("new");
    let mut file = fs::File::create(&new)?;
    file.write_all(text.as_bytes())?;
    file.sync_all()?;
    fs::rename(&new, path)?;
    let folder = path.parent().unwrap_or(Path::new("/"));
    fs::File::open(folder)?.sync_all()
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

/// Writes what people and jobs look for in the cluster's folder: commands, their manual, and a `slurm.conf`.
fn write_programs(dir: &Path, host: &str) -> anyhow::Result<()> {
    write_slurm_conf(dir, host)?;
    links::install_for_jobs(&dir.join("bin"))?;
    man::write(&dir.join("share/man")).map(drop)
}

/// A file for programs that look for Slurm's configuration: `SLURM_CONF` names it in jobs.
fn write_slurm_conf(dir: &Path, host: &str) -> anyhow::Result<()> {
    let path = dir.join("slurm.conf");
    let name = nodefile::cluster_name(dir).unwrap_or_else(|| "gpunion".to_owned());
    let text = format!(
        "# Written by `gpun up` for programs that look for this file. gpunion reads {} instead.\n\
         ClusterName={name}\nSlurmctldHost={host}\n",
        cluster::CONFIG_FILE
    );
    write_whole(&path, &text).with_context(|| format!("cannot write {}", path.display()))
}

/// The nodes whose daemons do not run.
fn missing<'a>(dir: &Path, nodes: &'a [Node]) -> Vec<&'a Node> {
    nodes.iter().filter(|node| Daemon::node(dir, &node.name).pid().is_none()).collect()
}

/// Has the controller take in nodes of its own machine. Each gets a new key.
fn give_badges(dir: &Path, nodes: &[&Node], quick: &mut Quick) -> anyhow::Result<()> {
    for node in nodes {
        let folder = dir.join("nodes").join(&node.name);
        fs::DirBuilder::new().recursive(true).mode(0o755).create(&folder)?;
        let key = Key::new().context("the system gives no random numbers")?;
        let (name, role) = (node.name.clone(), Role::Submit.name().to_owned());
        let given = quick.admit(&pb::AdmitRequest { name, role, key: key.public()?.0.to_vec() });
        let given = given.with_context(|| format!("the controller does not take in node {}", node.name))?;
        let cluster = given.cluster.try_into().map(PublicKey).ok().context("the controller gives no key")?;
        let badge = key.certified(cluster, given.certificate);
        badge.write(&folder.join(BADGE_FILE)).with_context(|| format!("cannot write in {}", folder.display()))?;
    }
    Ok(())
}

fn start_nodes(
    dir: &Path,
    missing: &[&Node],
    links: &[String],
    progress: &Progress,
) -> anyhow::Result<Vec<(Daemon, Child)>> {
    if missing.is_empty() {
        return Ok(Vec::new());
    }
    let program = daemon::program("gpund")?;
    daemon::program("gpund-shim")?;
    let mut started = Vec::new();
    for (nth, node) in missing.iter().enumerate() {
        progress.say(&format!("nodes: {} of {} started", nth + 1, missing.len()));
        let daemon = Daemon::node(dir, &node.name);
        let mut command = Command::new(&program);
        command.arg("--dir").arg(dir).args(["--node", &node.name]).args(&node.args);
        command.args(links.iter().flat_map(|link| ["--controller", link]));
        let child = daemon.start(&mut command)?;
        daemon.note_pid(&child)?;
        started.push((daemon, child));
    }
    Ok(started)
}

fn wait_for_nodes(
    quick: &mut Quick,
    dir: &Path,
    nodes: &[Node],
    mut started: Vec<(Daemon, Child)>,
    since: TimeMs,
    progress: &Progress,
) -> anyhow::Result<()> {
    let began = Instant::now();
    loop {
        let names = nodes.iter().map(|node| node.name.clone()).collect();
        let (views, _) = controller::list_nodes(quick, names)?;
        // The controller takes a node for up for a while after its daemon has ended.
        let is_started = |name: &str| started.iter().any(|(daemon, _)| *daemon == Daemon::node(dir, name));
        let is_up = |name: &str| {
            let view = views.iter().find(|view| view.node.name == name && view.node.liveness == Liveness::Up);
            view.is_some_and(|view| view.node.inventory.daemon_start >= since || !is_started(name))
        };
        let late: Vec<&str> = nodes.iter().map(|node| node.name.as_str()).filter(|name| !is_up(name)).collect();
        if late.is_empty() {
            return Ok(());
        }
        progress.say(&format!("nodes: {} of {} up", nodes.len() - late.len(), nodes.len()));
        for (daemon, child) in &mut started {
            if let Ok(Some(status)) = child.try_wait() {
                bail!("{} ended with {status}; {}", daemon.title, daemon.last_words());
            }
        }
        let dead = |name: &&&str| Daemon::node(dir, name).pid().is_none();
        if let Some(name) = late.iter().find(dead) {
            bail!(
                "the daemon of node {name} died meanwhile: `gpun up` again starts it; {}",
                Daemon::node(dir, name).last_words()
            );
        }
        if began.elapsed() > NODES_WAIT {
            let words = late.first().map(|name| Daemon::node(dir, name).last_words()).unwrap_or_default();
            bail!("not up after {} s: {}; {words}", NODES_WAIT.as_secs(), late.join(", "));
        }
        thread::sleep(PAUSE);
    }
}

/// Takes back what `gpun down` did to keep jobs from starting while it stopped.
fn lend_again(quick: &mut Quick, nodes: &[Node]) -> anyhow::Result<()> {
    let names = nodes.iter().map(|node| node.name.clone()).collect();
    let (views, _) = controller::list_nodes(quick, names)?;
    let ours = |view: &&gpun_proto::core::view::NodeView| {
        view.node.drain.as_ref().is_some_and(|mark| mark.reason == down::REASON)
    };
    for view in views.iter().filter(ours) {
        let act = Act::UpdateNode { name: view.node.name.clone(), change: NodeChange::Resume };
        controller::act(quick, &act)?;
    }
    Ok(())
}

/// A line that is written over, on a terminal only.
pub struct Progress {
    on: bool,
}

impl Progress {
    /// Nothing yet.
    pub fn begin() -> Self {
        Self { on: stderr().is_terminal() }
    }

    /// What is done now.
    pub fn say(&self, text: &str) {
        if self.on {
            let _ = write!(stderr(), "\r\x1b[K{text}...");
        }
    }

    fn done(&self) {
        if self.on {
            let _ = write!(stderr(), "\r\x1b[K");
        }
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        self.done();
    }
}
