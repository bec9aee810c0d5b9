//! `scontrol show`: prints each record as a block of `Key=Value` fields.

use gpun_compat::{
    format::{FormatContext, json},
    scontrol::{
        self, config,
        job::{self, Detail},
        license, node,
        options::{Options, entity as entity_of, message},
        partition, reservation, step, topology,
    },
    squeue,
    sshare::assoc_mgr,
    text::{
        hostlist::{self, Form},
        jobid::{self, Selector},
        printable::printable_lines,
    },
};
use gpun_proto::{
    core::{command::JobRef, view::JobView},
    pb,
    quick::{BlockingClient, CallError},
};

use super::{fail, hosts};
use crate::{
    controller,
    display::{Display, planned},
    out::Out,
    slurm, steps,
};

/// Shows the records of the kind `entity` that have these names, or all of them if no name is given.
pub(super) fn run(options: &Options, entity: &str, names: &[String], out: &mut Out) -> u8 {
    // `show node=n1` and `show JobId=17` are other ways to say `show node n1` and `show job 17`.
    if let Some((key, value)) = entity.split_once('=') {
        let key = key.to_ascii_lowercase();
        let key = key.strip_suffix("name").or_else(|| key.strip_suffix("id")).unwrap_or(&key).to_owned();
        return run(options, &key, &[&[value.to_owned()], names].concat(), out);
    }
    let Some(kind) = entity_of(entity) else { return fail(&message::invalid_entity(entity)) };
    let first = names.first().map(String::as_str);
    match (kind, names) {
        ("hostnames", _) => hosts::show(Form::Names, first, out),
        ("hostlist", _) => hosts::show(Form::List, first, out),
        ("hostlistsorted", _) => hosts::show(Form::Sorted, first, out),
        ("job", _) => show_jobs(options, names, out),
        ("node", [] | [_]) => show_nodes(options, first, out),
        ("partition", [] | [_]) => show_partitions(options, first, out),
        ("step", [] | [_]) => show_steps(options, first, out),
        ("reservation", [] | [_]) => show_reservations(options, first, out),
        ("config", _) => show_config(out),
        ("daemons", _) => {
            out.line("slurmctld slurmd");
            0
        }
        // gpunion has none of these, and Slurm prints nothing when it has none.
        ("aliases" | "burstbuffer" | "federation", _) => 0,
        ("topology", [] | [_]) => show_topology(first, out),
        ("assoc_mgr" | "cache", _) => show_limits_and_usage(options, names, out),
        ("licenses", [] | [_]) => show_licenses(options, first, out),
        ("node" | "partition" | "licenses" | "topology", _) => fail(&message::too_many("show")),
        (other, _) => fail(&format!("scontrol: error: `scontrol show {other}` is not supported yet")),
    }
}

/// Prints records for `--json` or `--yaml`, as a list under the key `name`.
fn print_document(
    out: &mut Out,
    name: &str,
    list: Vec<serde_json::Value>,
    shown: &FormatContext<'_>,
    syntax: json::Syntax,
) -> u8 {
    out.text(&json::document(name, list, shown.now(), &slurm::meta("scontrol", shown.cluster), syntax));
    0
}

fn show_steps(options: &Options, name: Option<&str>, out: &mut Out) -> u8 {
    let named: Vec<Selector> = match name.map(jobid::parse) {
        None => Vec::new(),
        Some(Some(selector)) => vec![selector],
        Some(None) => return fail("scontrol_print_step error: Invalid job id specified"),
    };
    let found = controller::connect().and_then(|mut client| steps::of_running(&mut client, &named, &[]));
    let records = match found {
        Ok(records) => records,
        Err(error) => return slurm::failed("slurm_load_job_steps error: ", &error),
    };
    let running = step::running(&records, &named);
    if let Some(name) = name
        && running.is_empty()
    {
        out.line(&printable_lines(&format!("Job step {name} not found")));
        return 1;
    }
    let now_ms = slurm::now_ms();
    let display = Display::plain(now_ms, &crate::zone::local());
    display.with(false, |shown| {
        for step in &running {
            out.text(&step::block(step, options.one_line, shown));
        }
    });
    0
}

fn detail(options: &Options) -> Detail {
    Detail { one_line: options.one_line, details: options.details > 0 }
}

fn show_jobs(options: &Options, names: &[String], out: &mut Out) -> u8 {
    if names.is_empty() {
        return show_job(options, None, out);
    }
    names.iter().map(|name| show_job(options, Some(name), out)).max().unwrap_or(0)
}

/// Shows the records of one job or array, or of all jobs if there is no name.
fn show_job(options: &Options, name: Option<&str>, out: &mut Out) -> u8 {
    let wanted = match name.map(jobid::parse) {
        None => None,
        Some(Some(selector)) => Some(selector.reference()),
        Some(None) => return fail("scontrol_print_job error: Invalid job id specified"),
    };
    let found = controller::connect().and_then(|mut client| load_jobs(&mut client, wanted.as_ref(), options.all));
    let (views, display) = match found {
        Ok(found) => found,
        Err(error) => return slurm::failed("slurm_load_jobs error: ", &error),
    };
    if let Some(name) = name
        && views.is_empty()
        && wanted.as_ref().is_some_and(|job| job.component.is_some())
    {
        return fail(&format!("Job {name} not found"));
    }
    if views.is_empty() && wanted.is_some() {
        return fail("slurm_load_jobs error: Invalid job id specified");
    }
    if let Some(syntax) = options.document {
        return display.with(false, |shown| {
            let list = views.iter().map(|view| squeue::json::job(view, shown)).collect();
            print_document(out, "jobs", list, shown, syntax)
        });
    }
    if views.is_empty() && !options.quiet {
        out.line("No jobs in the system");
    }
    display.with(false, |shown| {
        for view in &views {
            out.text(&match wanted.as_ref().and_then(|job| job.tasks.as_ref()) {
                Some(tasks) => job::show_tasks(view, tasks, detail(options), shown),
                None => job::show(view, detail(options), shown),
            });
        }
    });
    0
}

fn load_jobs(
    client: &mut BlockingClient,
    wanted: Option<&JobRef>,
    all: bool,
) -> Result<(Vec<JobView>, Display), CallError> {
    let cluster = controller::show_cluster(client)?;
    let request = match wanted {
        Some(job) => pb::ListJobsRequest { long: true, ..controller::request_jobs([job]) },
        None => pb::ListJobsRequest { all_states: true, no_hidden: !all, long: true, ..Default::default() },
    };
    let jobs = controller::list_jobs(client, &request)?;
    Ok((jobs.jobs, Display::new(&cluster, jobs.now_ms, &crate::zone::local())))
}

fn show_nodes(options: &Options, name: Option<&str>, out: &mut Out) -> u8 {
    let loaded = controller::connect().and_then(|mut client| {
        Ok((controller::show_cluster(&mut client)?, controller::list_nodes(&mut client, Vec::new())?))
    });
    let (cluster, (views, now_ms)) = match loaded {
        Ok(loaded) => loaded,
        Err(error) => return slurm::failed("slurm_load_node error: ", &error),
    };
    let wanted = match name.map(hostlist::expand) {
        None => views.iter().map(|view| view.node.name.clone()).collect(),
        Some(Ok(names)) => names,
        Some(Err(_)) => vec![name.unwrap_or_default().to_owned()],
    };
    if views.is_empty() && name.is_none() && !options.quiet {
        out.line("No nodes in the system");
    }
    let planned = planned(&views);
    let display = Display::new(&cluster, now_ms, &crate::zone::local());
    display.with(false, |shown| {
        if let Some(syntax) = options.document {
            let selected = views.iter().filter(|view| wanted.contains(&view.node.name));
            let list = selected.map(|view| scontrol::json::node(view, &planned, shown)).collect();
            return print_document(out, "nodes", list, shown, syntax);
        }
        let mut status = 0;
        for name in &wanted {
            match views.iter().find(|view| view.node.name == *name) {
                Some(view) => out.text(&node::show(view, &planned, detail(options), shown)),
                None => {
                    out.text(&node::not_found(name));
                    status = 1;
                }
            }
        }
        status
    })
}

fn show_partitions(options: &Options, name: Option<&str>, out: &mut Out) -> u8 {
    let loaded = controller::connect().and_then(|mut client| {
        Ok((controller::list_partitions(&mut client, Vec::new())?, controller::list_nodes(&mut client, Vec::new())?.0))
    });
    let (views, nodes) = match loaded {
        Ok(loaded) => loaded,
        Err(error) => return slurm::failed("slurm_load_partitions error: ", &error),
    };
    let selected = views.iter().filter(|view| match name {
        Some(name) => view.partition.name == name,
        None => options.all || !view.partition.hidden,
    });
    if let Some(syntax) = options.document {
        let list = selected.map(|view| scontrol::json::partition(view, &nodes)).collect();
        let now_ms = slurm::now_ms();
        return Display::plain(now_ms, &crate::zone::local())
            .with(false, |shown| print_document(out, "partitions", list, shown, syntax));
    }
    let selected: Vec<_> = selected.collect();
    if let Some(name) = name
        && selected.is_empty()
    {
        out.text(&partition::not_found(name));
        return 1;
    }
    for view in selected {
        out.text(&partition::show(view, &nodes, detail(options)));
    }
    0
}

fn show_reservations(options: &Options, name: Option<&str>, out: &mut Out) -> u8 {
    let loaded = controller::connect().and_then(|mut client| {
        Ok((controller::show_cluster(&mut client)?, controller::list_reservations(&mut client)?))
    });
    let (cluster, (views, now_ms)) = match loaded {
        Ok(loaded) => loaded,
        Err(error) => return slurm::failed("slurm_load_reservations error: ", &error),
    };
    if views.is_empty() && name.is_none() {
        out.line("No reservations in the system");
        return 0;
    }
    let selected: Vec<_> = views.iter().filter(|view| name.is_none_or(|name| view.reservation.name == name)).collect();
    if let Some(name) = name
        && selected.is_empty()
    {
        out.text(&reservation::not_found(name));
        return 1;
    }
    Display::new(&cluster, now_ms, &crate::zone::local()).with(false, |shown| {
        for view in &selected {
            out.text(&reservation::show(view, options.one_line, shown));
        }
    });
    0
}

fn show_licenses(options: &Options, name: Option<&str>, out: &mut Out) -> u8 {
    match controller::connect().and_then(|mut client| controller::show_cluster(&mut client)) {
        Ok(cluster) if cluster.licenses.is_empty() => {
            out.line("No licenses configured in Slurm.");
            0
        }
        Ok(cluster) => {
            let wanted = cluster.licenses.iter().filter(|license| name.is_none_or(|name| license.name == name));
            for license in wanted {
                out.text(&license::show(license, options.one_line));
            }
            0
        }
        Err(error) => slurm::failed("slurm_load_licenses error: ", &error),
    }
}

fn show_topology(name: Option<&str>, out: &mut Out) -> u8 {
    let cluster = match controller::connect().and_then(|mut client| controller::show_cluster(&mut client)) {
        Ok(cluster) => cluster,
        Err(error) => return slurm::failed("slurm_load_topo error: ", &error),
    };
    match topology::show(&cluster.settings.switches, name) {
        Ok(text) => {
            out.text(&text);
            0
        }
        // As in Slurm, an unknown name is reported without a failure.
        Err(message) => {
            fail(&message);
            0
        }
    }
}

fn show_limits_and_usage(options: &Options, words: &[String], out: &mut Out) -> u8 {
    let selection = match assoc_mgr::Selection::parse(words) {
        Ok(selection) => selection,
        Err(message) => return fail(&message),
    };
    let loaded = controller::connect()
        .and_then(|mut client| Ok((controller::show_accounting(&mut client)?, controller::list_shares(&mut client)?)));
    match loaded {
        Ok((accounting, shares)) => {
            out.text(&printable_lines(&assoc_mgr::text(&selection, &accounting, &shares, options.one_line)));
            0
        }
        Err(error) => slurm::failed("slurm_load_assoc_mgr_info error: ", &error),
    }
}

fn show_config(out: &mut Out) -> u8 {
    match controller::connect().and_then(|mut client| controller::show_cluster_and_history(&mut client)) {
        Ok(cluster) => {
            let display = Display::new(&cluster, cluster.now.0, &crate::zone::local());
            out.text(&display.with(false, |shown| config::show(&cluster, shown)));
            0
        }
        Err(error) => slurm::failed("slurm_load_ctl_conf error: ", &error),
    }
}

/// Runs `scontrol completing`, which lists the jobs that their nodes are still cleaning up.
pub(super) fn completing(out: &mut Out) -> u8 {
    let request = pb::ListJobsRequest { completing: true, ..Default::default() };
    match controller::connect().and_then(|mut client| controller::list_jobs(&mut client, &request)) {
        Ok(found) => {
            for view in &found.jobs {
                let nodes = hostlist::compress(view.nodes.iter().map(String::as_str));
                let seconds = view.job.ended.map_or(0, |ended| found.now_ms.saturating_sub(ended.0) / 1000);
                out.line(&format!(
                    "JobId={} EndTime={} CompletingTime={} Nodes(COMPLETING)={nodes}",
                    view.job.id,
                    view.job.ended.unwrap_or_default().as_s(),
                    gpun_compat::text::time::long(seconds)
                ));
            }
            0
        }
        Err(error) => slurm::failed("slurm_load_jobs error: ", &error),
    }
}
