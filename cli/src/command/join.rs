//! `gpun join`: this machine becomes a node of a cluster whose controllers are elsewhere.

use std::{
    fs,
    io::{Read, Write},
    net::{SocketAddr, TcpListener},
    path::Path,
    time::Duration,
};

use anyhow::{Context, bail, ensure};
use clap::Args;
use gpun_proto::{
    client::own_address,
    core::machine::is_name,
    file,
    folders::{self, BADGE_FILE, CLUSTER_KEY_FILE, CLUSTER_PUBLIC_FILE, JOINED_FILE},
    pb,
    step::{Frames, frame},
    trust::{Authority, Key, PublicKey, reach},
};

use crate::{
    catalog::examples,
    cluster, getent,
    machine::{
        checks, controllers, daemon,
        eviction::NodeSocket,
        folder::{self, Folder},
        lab,
        membership::{self, FOR_APART, FOR_CONTROLLER, Invitation},
        nodefile::{self, split_files},
        nodefile::{NodeSize, Wish},
        service, slurmconf, start, stop,
    },
    out::{Out, complain},
};

#[doc(hidden)]
pub use crate::former::command::join::*;

/// Make this machine a node of a cluster.
///
/// Jobs can start here at once. `gpun drain --now` takes the machine back at any moment, and `gpun leave` for good.
/// The service is enabled, so the node returns after a reboot.
///
/// With an invitation that begins with apart@ the machine takes only sealed jobs, which reach none of its files, users or
/// services. With another, guests run under their own user numbers, and need their home folders here as where they submit.
///
/// With an invitation from `gpun invite --controller` the machine also runs a controller. A node keeps its jobs and its sizes.
#[derive(Args)]
#[command(after_help = examples(&[
    ("gpun join 10.0.0.5:6817/5c0f...", "lend all of this machine"),
    ("gpun join 10.0.0.5:6817/5c0f... --cpus 16 --mem 64G --gres gpu:a100:2:/dev/nvidia[0-1]", "lend a part of it"),
    ("gpun join 10.0.0.5:6817/5c0f... --import /etc/slurm/slurm.conf", "be the node that it was in Slurm"),
]))]
pub struct Options {
    /// What `gpun invite` printed on the controller's machine
    invitation: String,
    #[command(flatten)]
    dir: Folder,
    /// The node's name (default: this machine's)
    #[arg(long, value_name = "NAME")]
    name: Option<String>,
    /// The account of the lab that owns this machine; what it lends raises the priority of that lab's jobs
    #[arg(long, value_name = "ACCOUNT")]
    lab: Option<String>,
    #[command(flatten)]
    size: NodeSize,
    /// Take this node's sizes, GPUs, features and weight from a slurm.conf and the gres.conf beside it
    #[arg(long, value_name = "FILE", conflicts_with_all = ["cpus", "mem", "gres"])]
    import: Option<String>,
    /// Where the controller listens (default: this machine's address towards the others, and their port)
    #[arg(long, value_name = "IP:PORT")]
    address: Option<SocketAddr>,
    /// Print JSON; fields are added, never changed
    #[arg(long)]
    json: bool,
}

/// What an owner has to know of a machine that has joined.
const OPENED: &str = "
What this opens to the cluster:
  Guests read what their user and group numbers may read here, and write so in /home, /scratch and /data
  (`writable` in gpund.toml). A guest whose user number has another name here is refused.
  Guests reach this machine's network, its services on 127.0.0.1 too.
  Jobs of the cluster's root are root here: they read every file.
";

/// The same for one that is apart.
const APART: &str = "
This machine is apart: it takes only sealed jobs, whatever the cluster says.
  Guests run under user numbers that nobody has here, and see no file of this machine.
  They reach the internet, but neither this machine nor its subnets or private addresses.
  They share its kernel and its GPUs' driver with you.
`gpun policy edit` sets hours, caps and who may come.
";

/// How long a controller may take to be reached.
const CONNECT_WAIT: Duration = Duration::from_secs(5);
/// How long it may take to answer.
const ANSWER_WAIT: Duration = Duration::from_secs(30);

/// This node's table, from Slurm's files. It is checked before the invitation is used up.
fn imported(conf: &Path, name: &str) -> anyhow::Result<String> {
    let mut made = slurmconf::import(conf, None)?;
    slurmconf::keep_nodes(&mut made, name)?;
    for gres in made.nodes.iter().flat_map(|(_, node)| &node.gres) {
        split_files(gres)
            .map(|(_, files)| nodefile::devices(files))
            .transpose()
            .context("gres.conf does not fit this machine")?;
    }
    Ok(made.nodes_toml())
}

/// Joins a cluster, and starts the node.
///
/// # Errors
/// The invitation does not hold, or the node does not start.
pub fn run(args: &Options, out: &mut Out) -> anyhow::Result<u8> {
    let wish = args.size.wish(None)?;
    let for_controller = args.invitation.trim().strip_prefix(FOR_CONTROLLER);
    let for_apart = args.invitation.trim().strip_prefix(FOR_APART);
    let invitation = Invitation::parse(for_controller.or(for_apart).unwrap_or(&args.invitation))
        .context("that is not an invitation: copy the whole line that `gpun invite` printed")?;
    ensure!(for_controller.is_some() || args.address.is_none(), "--address needs `gpun invite --controller`");
    let dir = args.dir.path()?;
    let name = args.name.as_deref().map_or_else(gpun_proto::host_name, str::to_owned);
    ensure!(is_name(&name), "{name} is not a valid name for a node: use letters, digits, '-', '_' and '.'");
    let has_joined = membership::controllers(&dir)?.is_some();
    ensure!(
        has_joined || (!dir.join(CLUSTER_KEY_FILE).exists() && !dir.join(cluster::CONFIG_FILE).exists()),
        "{} has a cluster of its own: name another folder with --dir",
        dir.display()
    );
    let is_apart = folder::is_apart(&dir);
    ensure!(
        !has_joined || for_apart.is_some() == is_apart,
        "this machine has joined already, and is {}: `gpun leave` first",
        if is_apart { "apart" } else { "not apart" }
    );
    ensure!(
        has_joined || for_apart.is_some() || !is_apart,
        "{} says `apart = true`: ask for `gpun invite --apart`",
        folder::MACHINE_FILE
    );
    ensure!(
        args.lab.is_none() || (!has_joined && for_controller.is_none()),
        "--lab is for a machine that joins as a node: set `lab` with `gpun policy edit` instead"
    );
    ensure!(nix::unistd::geteuid().is_root(), "only root can start a node: run the same command with `sudo`");
    let first_policy = first_policy(args.lab.as_deref())?;
    let node = match args.import.as_deref() {
        _ if has_joined => None,
        Some(conf) => Some(imported(Path::new(conf), &name)?),
        None => Some(Wish { nodes: None, ..wish }.nodes_toml(&name)),
    };
    let mut number = None;
    match (for_controller, node) {
        (Some(_), node) => number = Some(join_as_controller(&invitation, args.address, (&name, node), &dir)?),
        (None, Some(node)) => join_as_node(&invitation, (&name, &node), &dir, for_apart.is_some())?,
        (None, None) => {
            complain(&format!(
                "gpun join: this machine has joined already, with {}; its node is started",
                dir.display()
            ));
        }
    }
    folder::write_programs(&dir, &name, &super::catalog())?;
    let status = start::start(&dir, None, &name, args.json, out)?;
    if !has_joined && number.is_none() {
        if let Err(error) = NodeSocket::open(&name).and_then(|mut node| node.set_policy(&first_policy, false)) {
            complain(&format!("gpun join: it has no policy yet, and `gpun policy edit` sets one: {error:#}"));
        } else if let Some(lab) = &first_policy.lab {
            lab::warn_if_unknown(&dir, lab);
        } else if !args.json {
            out.line(lab::NO_LAB);
        }
    }
    match number {
        _ if args.json => {}
        Some(number) => controllers::say_added(&dir, number, out),
        None => out.text(if for_apart.is_some() { APART } else { OPENED }),
    }
    out.flush();
    checks::warn("gpun join", &dir, true);
    if service::exists(&dir) {
        service::enable().context("the node runs, but will not come back after a reboot")?;
    } else {
        let dir = dir.display();
        complain(&format!(
            "gpun join: there is no service for {dir}: after a reboot `gpun up --dir {dir}` starts the node"
        ));
    }
    Ok(status)
}

fn first_policy(lab: Option<&str>) -> anyhow::Result<gpun_proto::core::lending::Policy> {
    let mut text = gpun_compat::policy::TEMPLATE.to_owned();
    if let Some(lab) = lab {
        ensure!(is_name(lab), "--lab: {lab:?} is not a valid name for an account");
        text = text.replace("# lab = \"physics\"", &format!("lab = \"{lab}\""));
    }
    Ok(gpun_compat::policy::parse(text.as_bytes())?)
}

/// The group that the caller of `sudo` has alone.
fn callers_group() -> Option<String> {
    let user = std::env::var("SUDO_USER").ok()?;
    crate::people::own_group(&user).filter(|_| crate::people::uid_of(&user) != Some(0))
}

fn join_as_node(invitation: &Invitation, (name, node): (&str, &str), dir: &Path, apart: bool) -> anyhow::Result<()> {
    let key = Key::new().context("the system gives no random numbers")?;
    let joined = ask(invitation, name, key.public()?, apart)?;
    ensure!(
        !joined.certificate.is_empty(),
        "that was an invitation for a controller, which begins with {FOR_CONTROLLER}"
    );
    let folder = dir.join("nodes").join(name);
    fs::create_dir_all(&folder).with_context(|| format!("cannot make {}", folder.display()))?;
    let owners = callers_group().filter(|_| folder::machine_key(dir, "owners").is_none());
    for (key, value) in
        apart.then(|| ("apart", true.into())).into_iter().chain(owners.map(|group| ("owners", group.into())))
    {
        folder::set_machine_key(dir, key, &value).with_context(|| format!("cannot write {}", folder::MACHINE_FILE))?;
    }
    let badge = key.certified(invitation.cluster, joined.certificate.clone());
    badge.write(&folder.join(BADGE_FILE)).context("cannot write the node's certificate")?;
    invitation.cluster.write(&dir.join(CLUSTER_PUBLIC_FILE))?;
    let shape = format!(
        "# A machine that has joined a cluster, written by `gpun join`. `gpun up` starts its node.\n\n[cluster]\nname = {}\n\n{}",
        toml::Value::from(joined.cluster_name.as_str()),
        node.trim_start()
    );
    let config = dir.join(cluster::CONFIG_FILE);
    folder::write_whole(&config, &shape).with_context(|| format!("cannot write {}", config.display()))?;
    // Last: with it the machine has joined.
    Ok(folder::write_whole(&dir.join(JOINED_FILE), &joined.addresses.join("\n"))?)
}

/// Makes the folder that of a new controller, and gives its number. Without `node` the machine is one of the cluster already.
fn join_as_controller(
    invitation: &Invitation,
    address: Option<SocketAddr>,
    (name, node): (&str, Option<String>),
    dir: &Path,
) -> anyhow::Result<u64> {
    let address = address.map_or_else(|| usual_address(invitation), Ok)?;
    ensure!(
        !address.ip().is_unspecified() && address.port() > 0,
        "--address {address} is not one that others can dial"
    );
    TcpListener::bind(address).with_context(|| format!("cannot listen on {address}: name another with --address"))?;
    fs::create_dir_all(dir).with_context(|| format!("cannot make {}", dir.display()))?;
    let _lock = daemon::wait_for_lock(dir)?;
    let config = dir.join(cluster::CONFIG_FILE);
    let (name, node) = match node {
        Some(node) => (name, node),
        None => {
            let own = PublicKey::read(&dir.join(CLUSTER_PUBLIC_FILE))?;
            ensure!(own == invitation.cluster, "this machine has joined another cluster: `gpun leave` first");
            let mut nodes: toml::Table = fs::read_to_string(&config)?.parse()?;
            nodes.retain(|key, _| key == "node");
            // Its own name is taken, by itself.
            ("", nodes.to_string())
        }
    };
    let joined = ask(invitation, name, Key::new()?.public()?, false)?;
    let authority = Authority::parse(&joined.keys).context("that was no invitation for a controller")?;
    // Its node has the sockets that the controller needs. Jobs run on.
    stop::stop(dir)?;
    let shape = format!(
        "# A controller's machine, written by `gpun join`. [controller] and [[node]] are its own; keep the rest as on the others.\n\n\
         {}\n[controller]\nlink_address = \"{address}\"\n\n{}",
        joined.settings,
        node.trim_start()
    );
    // A mail server's address may hold a password.
    let mode = if joined.settings.contains("smtp") { 0o600 } else { 0o644 };
    file::replace(&config, shape.as_bytes(), mode).with_context(|| format!("cannot write {}", config.display()))?;
    // In this order, no start finds a controller that would begin a cluster of its own.
    folders::set_peers(dir, &joined.addresses)?;
    folders::set_first_controller(dir, None)?;
    authority.write(&dir.join(CLUSTER_KEY_FILE))?;
    folders::prepare_controller(dir, joined.number, None)?;
    Ok(joined.number)
}

/// This machine's address towards the controllers, and their port.
fn usual_address(invitation: &Invitation) -> anyhow::Result<SocketAddr> {
    let mut others = invitation.controllers.iter().flat_map(|one| getent::addresses(one));
    let own = others.find_map(|other| Some(SocketAddr::new(own_address(other).ok()?, other.port())));
    own.context("this machine has no route to the cluster's controllers")
}

/// Shows the invitation to the controller that leads.
fn ask(invitation: &Invitation, name: &str, key: PublicKey, apart: bool) -> anyhow::Result<pb::Joined> {
    let join = pb::Join { secret: invitation.secret.to_vec(), name: name.to_owned(), key: key.0.to_vec(), apart };
    let mut problem = None;
    for address in &invitation.controllers {
        match ask_one(invitation, address, &join) {
            Ok(joined) if joined.elsewhere => {}
            Ok(joined) if !joined.refusal.is_empty() => bail!("{}", joined.refusal),
            Ok(joined) => return Ok(joined),
            Err(error) => problem = Some(error.context(format!("the controller at {address}"))),
        }
    }
    Err(problem.unwrap_or_else(|| anyhow::anyhow!("none of the cluster's controllers leads now: try again")))
}

fn ask_one(invitation: &Invitation, address: &str, join: &pb::Join) -> anyhow::Result<pb::Joined> {
    let mut reached = Err(std::io::Error::other("this machine finds no address for that name"));
    for one in getent::addresses(address) {
        reached = reached.or_else(|_| reach(invitation.cluster, &one.to_string(), CONNECT_WAIT));
    }
    let mut stream = reached.context("is not reached")?;
    stream.set_read_timeout(Some(ANSWER_WAIT))?;
    stream.write_all(&frame(join))?;
    let (mut frames, mut buffer) = (Frames::default(), [0; 4096]);
    loop {
        if let Some(joined) = frames.next_message()? {
            return Ok(joined);
        }
        let read = stream.read(&mut buffer).context("does not answer")?;
        ensure!(read > 0, "closed without an answer");
        frames.push(&buffer[..read]);
    }
}
