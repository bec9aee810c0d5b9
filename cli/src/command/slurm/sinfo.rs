//! `sinfo`: lists partitions and nodes.

use gpun_compat::{
    format::{FormatContext, json},
    scontrol::reservation,
    sinfo::{
        self,
        options::{COMMAND, Options, parse},
        report::{Cluster, list, report, shows_node, shows_partition},
    },
};
use gpun_proto::{
    core::view::{NodeView, PartitionView},
    quick::{BlockingClient, CallError},
};
use jiff::tz::TimeZone;

use crate::{
    controller,
    display::{self, Display},
    out::{Out, complain},
    slurm,
};

/// Runs the command and returns its exit status.
pub fn run(args: &[String]) -> u8 {
    let zone = crate::zone::local();
    let options = match parse(args, &slurm::variable, &slurm::context(&zone)) {
        Ok(options) => options,
        Err(error) => return slurm::refuse(&error),
    };
    if let Some(show) = options.show {
        return slurm::show(show, &COMMAND, "[OPTIONS...]", "");
    }
    if let Some(topic) = options.list {
        return slurm::print(&list(topic));
    }
    slurm::iterate(options.iterate_s, &zone, |out| print_once(&options, &zone, out))
}

/// Queries the controller, prints one listing, and returns the exit status.
fn print_once(options: &Options, zone: &TimeZone, out: &mut Out) -> u8 {
    let mut client = match controller::connect() {
        Ok(client) => client,
        Err(error) => return slurm::failed("slurm_load_partitions: ", &error),
    };
    if let Err(text) = slurm::check_clusters(&mut client, COMMAND.program, options.clusters.as_deref()) {
        complain(&text);
        return 1;
    }
    let Snapshot { partitions, nodes, display } = match load_snapshot(&mut client, zone) {
        Ok(snapshot) => snapshot,
        Err(error) => return slurm::failed("slurm_load_partitions: ", &error),
    };
    if options.clusters.is_some() {
        out.line(&format!("CLUSTER: {}", display.cluster()));
    }
    if options.reservations {
        return print_reservations(&mut client, options, &display, out);
    }
    let planned = display::planned(&nodes);
    let cluster = Cluster { partitions: &partitions, nodes: &nodes, planned: &planned };
    if let Some(syntax) = options.document {
        out.text(&display.with(options.noconvert, |shown| document(cluster, options, shown, syntax)));
        return 0;
    }
    slurm::print_report(&display.with(options.noconvert, |shown| report(cluster, options, shown)), out)
}

/// The state of the cluster that one listing shows.
struct Snapshot {
    partitions: Vec<PartitionView>,
    nodes: Vec<NodeView>,
    display: Display,
}

fn load_snapshot(client: &mut BlockingClient, zone: &TimeZone) -> Result<Snapshot, CallError> {
    let cluster = controller::show_cluster(client)?;
    let partitions = controller::list_partitions(client, Vec::new())?;
    let (nodes, now_ms) = controller::list_nodes(client, Vec::new())?;
    Ok(Snapshot { partitions, nodes, display: Display::new(&cluster, now_ms, zone) })
}

fn print_reservations(client: &mut BlockingClient, options: &Options, display: &Display, out: &mut Out) -> u8 {
    let views = match controller::list_reservations(client) {
        Ok((views, _)) => views,
        Err(error) => return slurm::failed("slurm_load_reservations: ", &error),
    };
    if views.is_empty() {
        out.line("No reservations in the system");
    } else {
        display.with(options.noconvert, |shown| out.text(&reservation::table(&views, options.no_header, shown)));
    }
    0
}

/// Returns the output of `--json` or `--yaml`, which has one entry for each node in each partition.
fn document(cluster: Cluster<'_>, options: &Options, shown: &FormatContext<'_>, syntax: json::Syntax) -> String {
    let mut members = Vec::new();
    for partition in cluster.partitions.iter().filter(|partition| shows_partition(partition, options)) {
        for view in cluster.nodes {
            if partition.nodes.contains(&view.node.name) && shows_node(view, cluster, options) {
                members.push(sinfo::json::member(partition, view, cluster.nodes, cluster.planned, shown));
            }
        }
    }
    let meta = slurm::meta(COMMAND.program, shown.cluster);
    json::document("sinfo", members, shown.now(), &meta, syntax)
}
