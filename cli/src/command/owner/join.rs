//! `gpun join` makes this machine a node of a cluster whose controllers are elsewhere.
//!
//! The machine presents the invitation's secret and a new public key to the leading controller. A node receives a
//! certificate in return. A new controller receives the cluster's key, its settings and a number. The command writes
//! these into the cluster's folder, and then starts the daemons as `gpun up` does.
//!
//! An invitation works only once, so everything that can be checked on this machine is checked before it is presented.

use std::{
    fs,
    io::{self, Read, Write},
    net::{SocketAddr, TcpListener},
    path::Path,
    time::Duration,
};

use anyhow::{Context, anyhow, bail, ensure};
use clap::Args;
use gpun_compat::text::printable::printable;
use gpun_host::{
    file,
    folders::{self, CLUSTER_KEY_FILE, CLUSTER_PUBLIC_FILE, CREDENTIAL_FILE, JOINED_FILE},
};
use gpun_proto::{
    client::own_address,
    core::machine::{Role, is_name},
    pb,
    step::{FrameReader, frame},
    trust::{Authority, MachineKey, PublicKey, dial_to_join},
};

use crate::{
    catalog::examples,
    cluster, getent,
    machine::{
        checks, controllers, daemon, first_policy,
        folder::{self, Folder},
        imported_keys::{self, ImportedKey},
        lab, lab_cluster,
        membership::{self, FOR_APART, FOR_CONTROLLER, Invitation},
        nodefile::{self, NodeSize, NodeTemplate, RENAME_ADVICE, split_files},
        own_cluster::{self, OwnCluster},
        reach, service, settings, slurmconf, start, stop,
    },
    out::{Out, complain},
    people,
};

/// Make this machine a node of a cluster.
///
/// Jobs can start here at once. `gpun drain --now` takes the machine back at any time, and `gpun leave` removes it from
/// the cluster. The service is enabled, so the node restarts after a reboot.
///
/// With an invitation that begins with apart@, guests' jobs are sealed, and cannot reach the machine's files, users
/// or services. Its own accounts can submit jobs after `gpun signin`. With any other invitation, guests run under their own user ids, and need the same home folders here as
/// on the machine where they submit.
///
/// With an invitation that begins with lab:, the machine joins apart and for that lab. If it is in the lab's own
/// cluster, it brings its people and its settings, and `gpun leave` returns it there. Run the same command on each of
/// the lab's machines, and last on the one where you ran `gpun up`.
///
/// With an invitation from `gpun invite --controller`, the machine also runs a controller. If it is already a node, it
/// keeps its jobs and its sizes.
#[derive(Args)]
#[command(after_help = examples(&[
    ("gpun join 10.0.0.5:6817/5c0f...", "lend all of this machine"),
    ("gpun join 10.0.0.5:6817/5c0f... --cpus 16 --mem 64G --gres gpu:a100:2:/dev/nvidia[0-1]", "lend a part of it"),
    ("gpun join 10.0.0.5:6817/5c0f... --import /etc/slurm/slurm.conf", "use this node's settings from Slurm"),
]))]
pub struct Options {
    /// The invitation that `gpun invite` printed on the controller's machine
    invitation: String,
    #[command(flatten)]
    dir: Folder,
    /// The node's name (default: this machine's)
    #[arg(long, value_name = "NAME")]
    name: Option<String>,
    /// The account of the lab that owns this machine; lending raises the priority of that lab's jobs
    #[arg(long, value_name = "ACCOUNT")]
    lab: Option<String>,
    #[command(flatten)]
    size: NodeSize,
    /// Take this node's sizes, GPUs, features and weight from a slurm.conf and the gres.conf beside it, and its
    /// programs such as Prolog, which then run as root here
    #[arg(long, value_name = "FILE", conflicts_with_all = ["cpus", "mem", "gres"])]
    import: Option<String>,
    /// The address on which the controller listens (default: this machine's address as the other controllers see it,
    /// and their port)
    #[arg(long, value_name = "IP:PORT")]
    address: Option<SocketAddr>,
    /// Print JSON; fields are added, never changed
    #[arg(long)]
    json: bool,
}

/// Tells the owner of a machine that has joined what the cluster's jobs can reach there.
const SHARED_MACHINE_NOTE: &str = "
What this opens to the cluster:
  As far as their user and group ids allow, guests can read and write files here (`other_folders`, `hidden` and
  `read_only` in gpund.toml restrict that). A guest whose user id has another name here is refused.
  With `other_folders` they also have /dev/fuse, /dev/net/tun and /dev/infiniband, as far as the files' modes allow.
  Guests can reach this machine's network, including its services on 127.0.0.1.
  Jobs that the cluster's root submits run as root here, and can read every file.
";

/// Replaces [`SHARED_MACHINE_NOTE`] on a machine that takes only sealed jobs.
const APART_MACHINE_NOTE: &str = "
This machine is apart: it takes only sealed jobs from elsewhere, regardless of the cluster's settings.
  Guests run under user ids that nobody has here, and cannot see this machine's files.
  They can reach the internet, but not this machine, its subnets or private addresses.
  They share its kernel and its GPU driver with you.
`gpun policy edit` sets hours, caps and who may run jobs.
";

const SIGN_IN_NOTE: &str = "To submit jobs from here, each user runs `gpun signin`.\n";
const OPEN_SIGN_IN_NOTE: &str = "Each account here can now submit jobs, with sbatch or srun.\n";

/// Warns that imported programs cannot use all commands that they could under Slurm.
const LENT_HOOKS_NOTE: &str = "gpun join: this is a lent machine, so its health check, prolog and epilog \
    cannot read sacct, and scontrol changes no other node: if they need more, join with `gpun invite --submit` instead";

const LENT_REBOOT_NOTE: &str = "gpun join: ignoring RebootProgram, because this is a lent machine: \
    set reboot_program in gpund.toml if the cluster's operators may reboot it";

const BRING_ADVICE: &str =
    "To bring a lab's people along, ask for an invitation from `gpun invite --lab NAME --coordinator USER`";

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
const REPLY_TIMEOUT: Duration = Duration::from_secs(30);

/// The part that an invitation offers to the machine, according to its prefix.
#[derive(Clone, Copy, PartialEq, Eq)]
enum InvitationKind {
    /// The machine becomes a node that shares the cluster's users and homes.
    Node,
    /// The machine becomes a node that takes only sealed jobs.
    Apart,
    /// The machine also runs a controller.
    Controller,
}

/// A node that this machine adds to the cluster.
struct NewNode<'a> {
    name: &'a str,
    /// The node's `[[node]]` table for `gpunion.toml`.
    table: String,
    /// The keys for `gpund.toml` from `--import`.
    imported_keys: Vec<ImportedKey>,
}

/// The lab that an invitation names, and that lab's own cluster if the machine comes from there.
#[derive(Default)]
struct InvitedLab<'a> {
    name: Option<&'a str>,
    cluster: Option<OwnCluster>,
}

impl InvitedLab<'_> {
    fn request(&self, invitation: &Invitation, kind: InvitationKind, name: &str, key: PublicKey) -> pb::Join {
        pb::Join {
            secret: invitation.secret.to_vec(),
            name: name.to_owned(),
            key: key.0.to_vec(),
            apart: kind == InvitationKind::Apart,
            lab: self.name.unwrap_or_default().to_owned(),
            origin: self.cluster.as_ref().map(|own| own.key.0.to_vec()).unwrap_or_default(),
            accounts: self.cluster.as_ref().map(|own| own.accounts.clone()).unwrap_or_default(),
            next_job: self.cluster.as_ref().map_or(0, |own| own.next_job),
        }
    }
}

/// Runs the command and returns its exit status.
pub fn run(args: &Options, out: &mut Out) -> anyhow::Result<u8> {
    let template = args.size.wish(None)?;
    let (kind, invitation) = parse_invitation(&args.invitation)?;
    ensure!(kind == InvitationKind::Controller || args.address.is_none(), "--address needs `gpun invite --controller`");
    let dir = args.dir.path()?;
    ensure!(nix::unistd::geteuid().is_root(), "only root can start a node: run the same command with `sudo`");
    own_cluster::finish_move(&dir)?;
    let mut lab = InvitedLab { name: membership::split_lab(&args.invitation).map(|(lab, _)| lab), cluster: None };
    if let Some(name) = lab.name {
        ensure!(args.lab.as_ref().is_none_or(|lab| lab == name), "this invitation is for {name}: leave --lab out");
        lab.cluster = OwnCluster::find(&dir, invitation.cluster)?;
    }
    let own = lab.cluster.as_ref();
    let name = args.name.clone().or_else(|| Some(own?.node.clone())).unwrap_or_else(gpun_proto::host_name);
    ensure!(is_name(&name), "{name} is not a valid name for a node: use letters, digits, '-', '_' and '.'");
    let has_joined = own.is_none() && membership::controllers(&dir)?.is_some();
    if has_joined {
        check_repeated_join(&dir, kind, &invitation)?;
    } else if own.is_none() {
        check_first_join(&dir, kind)?;
    }
    if !has_joined {
        let is_host_name = args.name.is_none() && own.is_none();
        let alternative = if is_host_name { format!(", or {RENAME_ADVICE}") } else { String::new() };
        nodefile::refuse_localhost(&name, &format!("choose another with `--name NAME`{alternative}"))?;
    }
    // A repeated join keeps the owner's policy.
    let becomes_plain_node = !has_joined && kind != InvitationKind::Controller;
    ensure!(
        args.lab.is_none() || becomes_plain_node,
        "--lab is for a machine that joins as a node: set `lab` with `gpun policy edit` instead"
    );
    let policy = match own {
        Some(own) => first_policy::from_text(&own.policy.text, lab.name)?,
        None => first_policy::with_lab(lab.name.or(args.lab.as_deref()))?,
    };
    let new_node = if has_joined { None } else { Some(describe_node(args, template, &name, own.map(|_| &*dir))?) };

    let mut controller_number = None;
    if kind == InvitationKind::Controller {
        controller_number = Some(join_as_controller(&invitation, args.address, new_node.as_ref(), &dir)?);
    } else if let Some(node) = &new_node {
        join_as_node(&invitation, kind, node, &lab, &dir)?;
    } else {
        complain(&format!("gpun join: this machine has already joined (in {}); starting its node", dir.display()));
    }

    if !has_joined {
        first_policy::write(&dir, &name, policy)?;
    }
    folder::write_programs(&dir, &name, &crate::command::catalog())?;
    let status = start::start(&dir, None, &name, args.json, out)?;
    let is_lab_cluster = kind == InvitationKind::Apart && has_open_sign_in(&dir);
    if is_lab_cluster || lab.name.is_some() {
        lab_cluster::install_commands(&dir, &crate::command::SLURM_NAMES);
    } else if becomes_plain_node {
        comment_on_lab(args, &dir, out);
    }
    if !args.json {
        match controller_number {
            Some(number) => controllers::say_added(&dir, number, out),
            None if kind == InvitationKind::Apart => {
                out.text(APART_MACHINE_NOTE);
                match lab.name.zip(own) {
                    Some((lab, own)) => say_what_was_brought(lab, own, out),
                    None => out.text(if is_lab_cluster { OPEN_SIGN_IN_NOTE } else { SIGN_IN_NOTE }),
                }
            }
            None => out.text(SHARED_MACHINE_NOTE),
        }
    }
    out.flush();
    if controller_number.is_some()
        && let Ok(mut client) = crate::controller::connect_to(&dir, settings::CONNECT_TIMEOUT)
    {
        for problem in settings::problems(&mut client) {
            complain(&format!("gpun join: {problem}"));
        }
    }
    checks::warn("gpun join", &dir, true);
    enable_service(&dir)?;
    Ok(status)
}

fn parse_invitation(text: &str) -> anyhow::Result<(InvitationKind, Invitation)> {
    let (kind, text) = if let Some(rest) = text.trim().strip_prefix(FOR_CONTROLLER) {
        (InvitationKind::Controller, rest)
    } else if let Some(rest) = text.trim().strip_prefix(FOR_APART) {
        (InvitationKind::Apart, rest)
    } else if let Some((_, rest)) = membership::split_lab(text) {
        (InvitationKind::Apart, rest)
    } else {
        (InvitationKind::Node, text)
    };
    let invitation =
        Invitation::parse(text).context("that is not an invitation: copy the whole line that `gpun invite` printed")?;
    Ok((kind, invitation))
}

/// Checks that `dir` has no cluster of its own, and that a machine that is configured to be apart stays so.
fn check_first_join(dir: &Path, kind: InvitationKind) -> anyhow::Result<()> {
    if dir.join(CLUSTER_KEY_FILE).exists() || dir.join(cluster::CONFIG_FILE).exists() {
        bail!(
            "{dir} already holds a cluster, and only one can offer this machine's GPUs. {BRING_ADVICE}. To join without \
             them, run `gpun down` and `mv {dir} {dir}.old`, and then this command again. If that cluster was restored \
             elsewhere, run `gpun up` here first",
            dir = dir.display()
        );
    }
    if folder::is_apart(dir) && kind != InvitationKind::Apart {
        bail!("{} has `apart = true`: ask for an invitation from `gpun invite --apart`", folder::MACHINE_FILE);
    }
    Ok(())
}

/// Checks that the invitation would not change whether a machine that has already joined is apart.
fn check_repeated_join(dir: &Path, kind: InvitationKind, invitation: &Invitation) -> anyhow::Result<()> {
    let is_apart = folder::is_apart(dir);
    if PublicKey::read(&dir.join(CLUSTER_PUBLIC_FILE)).is_ok_and(|key| key != invitation.cluster) {
        let name = nodefile::cluster_name(dir).unwrap_or_default();
        let advice = if has_open_sign_in(dir) { format!(". {BRING_ADVICE}") } else { String::new() };
        bail!(
            "this machine has joined {name}, and the invitation is for another cluster: run `gpun leave` first{advice}"
        );
    }
    ensure!(
        is_apart == (kind == InvitationKind::Apart),
        "this machine has already joined, and is {}: run `gpun leave` first",
        if is_apart { "apart" } else { "not apart" }
    );
    Ok(())
}

/// Describes this machine's node, from `--import`, from the options that state its size, or as the folder `former` does.
fn describe_node<'a>(
    args: &Options,
    template: NodeTemplate,
    name: &'a str,
    former: Option<&Path>,
) -> anyhow::Result<NewNode<'a>> {
    if let Some(conf) = &args.import {
        return import_node(Path::new(conf), name);
    }
    if let Some(dir) = former.filter(|_| !template.says_something()) {
        let mut tables = node_tables(dir)?;
        let node = tables.get_mut("node").and_then(|nodes| nodes.get_mut(0)?.as_table_mut());
        if let Some(node) = node {
            node.insert("name".to_owned(), name.into());
            return Ok(NewNode { name, table: tables.to_string(), imported_keys: Vec::new() });
        }
    }
    // `nodes: None` means one node that is called `name`, instead of virtual nodes n1, n2 and so on.
    let table = NodeTemplate { nodes: None, ..template }.nodes_toml(name);
    Ok(NewNode { name, table, imported_keys: Vec::new() })
}

/// Describes the node `name` from Slurm's configuration. Fails if this machine lacks its device files.
fn import_node<'a>(conf: &Path, name: &'a str) -> anyhow::Result<NewNode<'a>> {
    let mut imported = slurmconf::import(conf, None)?;
    slurmconf::keep_nodes(&mut imported, name)?;
    for (_, node) in &mut imported.nodes {
        // An import keeps only `localhost`, which would lead users of the cluster's other machines astray.
        node.address = None;
    }
    for gres in imported.nodes.iter().flat_map(|(_, node)| &node.gres) {
        if let Some((_, files)) = split_files(gres) {
            nodefile::devices(files).context("gres.conf does not match this machine")?;
        }
    }
    Ok(NewNode { name, table: imported.nodes_toml(), imported_keys: imported.machine })
}

fn has_open_sign_in(dir: &Path) -> bool {
    let ask = |client: &mut _| crate::controller::show_cluster(client).is_ok_and(|view| view.settings.open_sign_in);
    reach::ask_briefly(dir, ask).unwrap_or(false)
}

fn say_what_was_brought(lab: &str, own: &OwnCluster, out: &mut Out) {
    out.line("\nThe lab's own cluster has been set aside here, and `gpun leave` returns to it.");
    for pb::BoundAccount { name, user, .. } in &own.accounts {
        out.line(&printable(&format!("  The account {name} acts as {user}@{lab}, on the lab's machines.")));
    }
    out.line("Whoever wants to borrow from other labs, or is new here, runs `gpun signin`.");
    let terms = &own.policy.terms;
    if !(terms.users.is_empty() && terms.accounts.is_empty() && terms.not_users.is_empty()) {
        complain("gpun join: the policy's users and accounts now mean those of this cluster: check `gpun policy edit`");
    }
}

/// Warns of an unknown lab, or says what a machine without one forgoes.
fn comment_on_lab(args: &Options, dir: &Path, out: &mut Out) {
    match &args.lab {
        Some(lab) => lab::warn_if_unknown(dir, lab),
        None if args.json => {}
        None => out.line(lab::NO_LAB),
    }
}

/// Has the node start at each boot, or says how to start it by hand if there is no service for `dir`.
fn enable_service(dir: &Path) -> anyhow::Result<()> {
    if service::exists(dir) {
        return service::enable().context("the node is running, but will not restart after a reboot");
    }
    let dir = dir.display();
    complain(&format!(
        "gpun join: there is no service for {dir}: after a reboot, start the node with `gpun up --dir {dir}`"
    ));
    Ok(())
}

/// Redeems the invitation, and writes the node's certificate and configuration into `dir`.
fn join_as_node(
    invitation: &Invitation,
    kind: InvitationKind,
    node: &NewNode<'_>,
    lab: &InvitedLab<'_>,
    dir: &Path,
) -> anyhow::Result<()> {
    let key = MachineKey::new().context("cannot get random numbers for the node's key")?;
    let joined = redeem(invitation, &lab.request(invitation, kind, node.name, key.public()?))?;
    ensure!(
        !joined.certificate.is_empty(),
        "this invitation is for a controller, and must begin with {FOR_CONTROLLER}"
    );
    if let Some(own) = &lab.cluster {
        own.set_aside(dir, node.name).with_context(|| {
            let name = node.name;
            format!("cannot set the lab's cluster aside; before you retry, have an operator run `gpun machines remove {name}`")
        })?;
    }
    let node_dir = dir.join("nodes").join(node.name);
    fs::create_dir_all(&node_dir).with_context(|| format!("cannot create {}", node_dir.display()))?;
    write_machine_settings(dir, kind).with_context(|| format!("cannot write {}", folder::MACHINE_FILE))?;
    let is_lent = joined.role != Role::Submit.name();
    let mut keys = node.imported_keys.clone();
    if is_lent && let Some(position) = keys.iter().position(|(key, _)| *key == "reboot_program") {
        keys.remove(position);
        complain(LENT_REBOOT_NOTE);
    }
    imported_keys::write("gpun join", dir, &keys)?;
    if is_lent && imported_keys::has_root_programs(&keys) {
        complain(LENT_HOOKS_NOTE);
    }
    let credential = key.certified(invitation.cluster, joined.certificate.clone());
    credential.write(&node_dir.join(CREDENTIAL_FILE)).context("cannot write the node's certificate")?;
    invitation.cluster.write(&dir.join(CLUSTER_PUBLIC_FILE))?;
    let config = format!(
        "# A machine that has joined a cluster, written by `gpun join`. `gpun up` starts its node.\n\n[cluster]\nname = {}\n\n{}",
        toml::Value::from(joined.cluster_name.as_str()),
        node.table.trim_start()
    );
    let config_file = dir.join(cluster::CONFIG_FILE);
    folder::write_whole(&config_file, &config).with_context(|| format!("cannot write {}", config_file.display()))?;
    // This file comes last, because its presence means that the machine has joined.
    let other_addresses = invitation.controllers.iter().filter(|address| !joined.addresses.contains(address));
    let addresses: Vec<&str> = joined.addresses.iter().chain(other_addresses).map(String::as_str).collect();
    folder::write_whole(&dir.join(JOINED_FILE), &addresses.join("\n"))?;
    Ok(())
}

/// Records in `gpund.toml` that the machine is apart, if it is. Unless the file names owners already, the user who ran
/// `sudo` becomes the owner.
fn write_machine_settings(dir: &Path, kind: InvitationKind) -> io::Result<()> {
    let new_owners = if folder::machine_key(dir, "owners").is_none() { sudo_users_group() } else { None };
    if kind == InvitationKind::Apart {
        folder::set_machine_key(dir, "apart", &true.into())?;
    }
    if kind == InvitationKind::Node && folder::machine_key(dir, "other_folders").is_none() {
        folder::set_machine_key(dir, "other_folders", &true.into())?;
    }
    if let Some(group) = new_owners {
        folder::set_machine_key(dir, "owners", &group.into())?;
    }
    Ok(())
}

/// Returns the personal group of the user who ran `sudo`, unless that user is root.
///
/// Every member of `owners` may take the machine back, so a shared group such as `users` must not be chosen.
fn sudo_users_group() -> Option<String> {
    let user = std::env::var("SUDO_USER").ok()?;
    let group = people::own_group(&user)?;
    if people::uid_of(&user) == Some(0) { None } else { Some(group) }
}

/// Redeems the invitation, prepares `dir` for a new controller, and returns the controller's number.
///
/// `new_node` is `None` if the machine is already a node of the cluster.
fn join_as_controller(
    invitation: &Invitation,
    address: Option<SocketAddr>,
    new_node: Option<&NewNode<'_>>,
    dir: &Path,
) -> anyhow::Result<u64> {
    let address = match address {
        Some(address) => address,
        None => default_listen_address(invitation)?,
    };
    ensure!(
        !address.ip().is_unspecified() && address.port() > 0,
        "--address {address} cannot be reached from other machines"
    );
    // This only tests the address before the invitation is used up. The listener is closed at once.
    TcpListener::bind(address)
        .with_context(|| format!("cannot listen on {address}: choose another address with --address"))?;
    fs::create_dir_all(dir).with_context(|| format!("cannot create {}", dir.display()))?;
    // The lock keeps a `gpun up`, such as the service's, from starting daemons in a half-written folder.
    let _lock = daemon::wait_for_lock(dir)?;
    let (name, node_tables) = match new_node {
        Some(node) => (node.name, node.table.clone()),
        // A machine that has joined sends no name, because its name is already taken by its own node.
        None => ("", existing_node_tables(invitation, dir)?),
    };
    // Every request must carry a key. This one is not kept, because a controller receives the cluster's key.
    let key = MachineKey::new()?.public()?;
    let joined = redeem(invitation, &InvitedLab::default().request(invitation, InvitationKind::Controller, name, key))?;
    let authority = Authority::parse(&joined.keys).context("this invitation is not for a controller")?;

    let config = controller_file(&joined.settings, address, &node_tables)?;
    if new_node.is_none() {
        settings::check_text(&config)
            .and_then(|()| settings::check_files(dir))
            .context("this machine stays a node; correct this, and use a new invitation")?;
    }
    // The node daemon holds the sockets that the controller needs. Its jobs keep running while it is stopped.
    stop::stop(dir)?;
    // A mail server's address may hold a password.
    let mode = if joined.settings.contains("smtp") { 0o600 } else { 0o644 };
    let config_file = dir.join(cluster::CONFIG_FILE);
    file::replace(&config_file, config.as_bytes(), mode)
        .with_context(|| format!("cannot write {}", config_file.display()))?;
    match new_node {
        Some(node) => imported_keys::write("gpun join", dir, &node.imported_keys)?,
        // A controller's machine shows its other folders by default, which this machine's owner has not allowed.
        None if folder::machine_key(dir, "other_folders").is_none() => {
            folder::set_machine_key(dir, "other_folders", &false.into())?;
        }
        None => {}
    }
    // The order matters: wherever this is interrupted, the next start must not find a controller that would found a
    // cluster of its own.
    folders::set_peers(dir, &joined.addresses)?;
    folders::set_first_controller(dir, None)?;
    authority.write(&dir.join(CLUSTER_KEY_FILE))?;
    folders::prepare_controller(dir, joined.number, None)?;
    Ok(joined.number)
}

/// Returns the text of a new controller's `gpunion.toml`.
fn controller_file(settings: &str, address: SocketAddr, node_tables: &str) -> anyhow::Result<String> {
    let mut tables: toml::Table = settings.parse()?;
    gpun_compat::cluster_keys::set_key(&mut tables, "controller", "link_address", address.to_string().into());
    Ok(format!(
        "# A controller's machine, written by `gpun join`. Run `gpun reload` after a change.\n\n{tables}\n{}",
        node_tables.trim_start()
    ))
}

/// Returns the `[[node]]` tables of a machine that has already joined. Fails if the invitation is for another cluster.
fn existing_node_tables(invitation: &Invitation, dir: &Path) -> anyhow::Result<String> {
    let cluster_key = PublicKey::read(&dir.join(CLUSTER_PUBLIC_FILE))?;
    ensure!(cluster_key == invitation.cluster, "this machine has joined another cluster: run `gpun leave` first");
    Ok(node_tables(dir)?.to_string())
}

fn node_tables(dir: &Path) -> anyhow::Result<toml::Table> {
    let mut config: toml::Table = fs::read_to_string(dir.join(cluster::CONFIG_FILE))?.parse()?;
    config.retain(|key, _| key == "node");
    Ok(config)
}

/// Returns the address from which this machine reaches the other controllers, with the port on which they listen.
fn default_listen_address(invitation: &Invitation) -> anyhow::Result<SocketAddr> {
    for controller in &invitation.controllers {
        for remote in getent::addresses(controller) {
            if let Ok(local_ip) = own_address(remote) {
                return Ok(SocketAddr::new(local_ip, remote.port()));
            }
        }
    }
    bail!("this machine has no route to the cluster's controllers")
}

/// Presents the invitation to each controller in turn, and returns the answer of the one that leads.
fn redeem(invitation: &Invitation, request: &pb::Join) -> anyhow::Result<pb::Joined> {
    let mut last_error = None;
    for address in &invitation.controllers {
        match send_request(invitation, address, request) {
            Ok(joined) if joined.elsewhere => {}
            Ok(joined) if !joined.refusal.is_empty() => bail!("{}", joined.refusal),
            Ok(joined) => return Ok(joined),
            Err(error) => last_error = Some(error.context(format!("the controller at {address}"))),
        }
    }
    match last_error {
        Some(error) => Err(error),
        None => bail!("the cluster has no leading controller at the moment: try again"),
    }
}

fn explain_connection(error: &io::Error, address: &str) -> anyhow::Error {
    use io::ErrorKind::{ConnectionRefused, HostUnreachable, TimedOut};
    if !matches!(error.kind(), ConnectionRefused | HostUnreachable | TimedOut) {
        return anyhow!("cannot connect: {error}");
    }
    let [ufw, firewalld] = lab_cluster::firewall_commands(address.rsplit(':').next().unwrap_or_default());
    anyhow!(
        "cannot connect: {error}. If that machine and its controller are running, a firewall is in the way. Open the \
         port there, and run this command again:\n  with ufw:        {ufw}\n  with firewalld:  {firewalld}\n  \
         otherwise:       let its firewall accept that TCP port"
    )
}

/// Sends the request to one controller, and returns its answer.
fn send_request(invitation: &Invitation, address: &str, request: &pb::Join) -> anyhow::Result<pb::Joined> {
    let mut connection =
        Err(io::Error::other("cannot resolve the host name: replace it in the invitation by that machine's address"));
    for resolved in getent::addresses(address) {
        connection = dial_to_join(invitation.cluster, &resolved.to_string(), CONNECT_TIMEOUT);
        if connection.is_ok() {
            break;
        }
    }
    let mut stream = connection.map_err(|error| explain_connection(&error, address))?;
    stream.set_read_timeout(Some(REPLY_TIMEOUT))?;
    stream.write_all(&frame(request))?;

    let mut frames = FrameReader::default();
    let mut buffer = [0; 4096];
    loop {
        if let Some(joined) = frames.next_message()? {
            return Ok(joined);
        }
        let length = stream.read(&mut buffer).context("no answer")?;
        ensure!(length > 0, "the connection closed without an answer");
        frames.push(&buffer[..length]);
    }
}
