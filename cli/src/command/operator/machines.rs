//! `gpun machines` lists the machines of the cluster, or removes one.

use std::{
    collections::BTreeMap,
    thread,
    time::{Duration, Instant},
};

use anyhow::bail;
use clap::Args;
use gpun_compat::text::{moment, printable::printable};
use gpun_depot::KEPT_DAYS;
use gpun_proto::{core::command::Act, pb, quick::BlockingClient};
use serde_json::json;

use crate::{
    catalog::examples,
    controller,
    machine::membership,
    out::{Out, complain},
};

/// How long `remove` waits for the other machines to say whether they have the folders of the removed one's jobs.
const HANDOVER_WAIT: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// List the machines of the cluster, or remove one.
///
/// `remove NAME` shuts a machine out at once: it gets no more jobs, and its messages are refused. Its jobs start
/// elsewhere after the usual timeout for a silent node. On the machine itself use `gpun leave`, which saves them.
///
/// The results of sealed jobs that were submitted there come home through another login node or controller's machine
/// that has the same folder. Jobs for which there is none are listed as stranded.
#[derive(Args)]
#[command(after_help = examples(&[
    ("gpun machines remove lab-gpu3", "the machine is compromised"),
]))]
pub struct Options {
    /// The action `remove`; without it, the machines are listed
    action: Option<String>,
    /// The machine to remove
    name: Option<String>,
    /// Print the machines and the jobs that wait for one as JSON
    #[arg(long)]
    json: bool,
}

/// Runs the command and returns its exit status.
pub fn run(args: &Options, out: &mut Out) -> anyhow::Result<u8> {
    let mut client = controller::connect()?;
    match (args.action.as_deref(), &args.name) {
        (None, _) => {}
        (Some("remove"), Some(name)) => {
            membership::change(&mut client, &Act::Dismiss { name: name.clone() })?;
            if !args.json {
                out.line(&format!("{name} no longer belongs to the cluster"));
                out.flush();
            }
            // A machine that has removed itself gets no more answers.
            if let Err(error) = wait_for_handovers(&mut client, name) {
                complain(&format!("gpun: cannot list stranded jobs ({error}); run `gpun machines` on another machine"));
                return Ok(0);
            }
        }
        (Some("remove"), None) => bail!("`gpun machines remove` needs a machine's name: see `gpun machines`"),
        (Some(other), _) => bail!("unknown action `{other}`: the only action is `remove NAME`"),
    }
    let members = client.show_members(&pb::ShowMembersRequest {})?;
    let contacts = client.show_contact(&pb::ShowContactRequest {}).unwrap_or_default();
    let releases = releases(&mut client, &contacts);
    if args.json {
        out.line(&as_json(&members, &contacts, &releases).to_string());
        return Ok(0);
    }
    if args.action.is_none() {
        list(&members.machines, &contacts, &releases, out);
        out.flush();
    }
    report_waiting(&members.waiting_deliveries);
    Ok(0)
}

fn wait_for_handovers(client: &mut BlockingClient, machine: &str) -> anyhow::Result<()> {
    let started = Instant::now();
    while started.elapsed() < HANDOVER_WAIT {
        let waiting = client.show_members(&pb::ShowMembersRequest {})?.waiting_deliveries;
        if waiting.iter().all(|job| job.is_stranded || job.machine != machine) {
            break;
        }
        thread::sleep(POLL_INTERVAL);
    }
    Ok(())
}

/// Returns the release of each machine that the leader has heard from, by the machine's name.
fn releases(client: &mut BlockingClient, contacts: &pb::ShowContactReply) -> BTreeMap<String, String> {
    // `private_data` may hide the nodes from this user. The releases are then left out.
    let (views, _) = controller::list_nodes(client, Vec::new()).unwrap_or_default();
    let mut releases = BTreeMap::new();
    for view in &views {
        if let Some(contact) = contacts.nodes.get(&view.node.name) {
            let release = release_of(&view.node.inventory.version, contact.version);
            releases.insert(view.node.name.clone(), release.to_owned());
        }
    }
    releases
}

/// Returns a node's release. All before 0.6 report 0.1.0, and differ only in the version of entries that they read.
fn release_of(reported: &str, entry_version: u32) -> &str {
    match (reported, entry_version) {
        ("0.1.0", 12) => "0.2",
        ("0.1.0", 20) => "0.3",
        ("0.1.0", 31) => "0.4",
        ("0.1.0", 33) => "0.5",
        _ => reported,
    }
}

fn list(machines: &[pb::Machine], contacts: &pb::ShowContactReply, releases: &BTreeMap<String, String>, out: &mut Out) {
    let name_width = machines.iter().map(|machine| machine.name.len()).max().unwrap_or(0).max("NAME".len());
    out.line(&format!("{:<name_width$} {:<10} {:<19} VERSION RELEASE", "NAME", "ROLE", "SINCE"));
    let zone = crate::zone::local();
    for machine in machines {
        let since = moment::show((machine.since_ms / 1000) as i64, 0, &zone, &moment::Style::Standard);
        let version = contacts.nodes.get(&machine.name).map_or("-".to_owned(), |contact| contact.version.to_string());
        let release = printable(releases.get(&machine.name).map_or("-", String::as_str));
        out.line(&format!("{:<name_width$} {:<10} {since} {version:<7} {release}", machine.name, machine.role));
    }
}

/// Names the jobs on standard error, because scripts read the table.
fn report_waiting(jobs: &[pb::WaitingDelivery]) {
    for pb::WaitingDelivery { job_id, user, folder, machine, is_stranded } in jobs {
        let standing = if *is_stranded {
            "is stranded: no other machine is known to have"
        } else {
            "waits: the depot has yet to find out whether another machine has"
        };
        complain(&printable(&format!("job {job_id} of {user} {standing} {folder} of {machine}")));
    }
    if jobs.iter().any(|job| job.is_stranded) {
        complain(&format!(
            "The depot keeps a job's files for {KEPT_DAYS} days after its end. Its user can fetch them on another \
             machine with `gpun workspace pull JOB`, and `gpun why JOB` says what else helps."
        ));
    }
}

fn as_json(
    members: &pb::ShowMembersReply,
    contacts: &pb::ShowContactReply,
    releases: &BTreeMap<String, String>,
) -> serde_json::Value {
    let machines = members.machines.iter().map(|machine| {
        let version = contacts.nodes.get(&machine.name).map(|contact| contact.version);
        json!({
            "name": machine.name, "role": machine.role, "since_ms": machine.since_ms, "version": version,
            "release": releases.get(&machine.name),
        })
    });
    let waiting = members.waiting_deliveries.iter().map(|job| {
        let pb::WaitingDelivery { job_id, user, folder, machine, is_stranded } = job;
        json!({"job": job_id, "user": user, "folder": folder, "machine": machine, "is_stranded": is_stranded})
    });
    json!({"machines": Vec::from_iter(machines), "waiting_deliveries": Vec::from_iter(waiting)})
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn releases_that_report_one_number_are_told_apart() {
        for (reported, entry_version, release) in [
            ("0.1.0", 31, "0.4"),
            ("0.1.0", 33, "0.5"),
            ("0.1.0", 25, "0.1.0"),
            ("0.6.0", 33, "0.6.0"),
            ("0.6.0-dev.900+1a2b3c4d", 33, "0.6.0-dev.900+1a2b3c4d"),
        ] {
            assert_eq!(release_of(reported, entry_version), release);
        }
    }
}
