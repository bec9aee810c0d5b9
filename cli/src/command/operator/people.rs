//! `gpun people` lists the cluster's users, and removes or renames one (ADR 0051).

use std::{
    io::{IsTerminal, stdin},
    path::Path,
    thread::sleep,
    time::Duration,
};

use anyhow::{Context, bail, ensure};
use clap::{Args, Subcommand};
use gpun_compat::{operators::operator_names, text::printable::printable};
use gpun_depot::size;
use gpun_proto::{
    core::{Outcome, Refusal, accounting::Change, command::Act, people::PersonChange},
    decode, encode,
    pb::{self, ListedPerson, depot_ask::Ask},
};

use gpun_proto::core::{desks::OWN_USER_IDS, machine::is_name};

use crate::{
    catalog::examples,
    controller,
    job::depot::with_depot,
    out::{Out, complain},
};

/// Each look at the jobs that are ending is an entry in the log.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// List the cluster's users, remove or rename one, or revoke her tokens.
///
/// Jobs and files belong to a user id together with a name. Whoever gets a former user's id gets none of them, and
/// cannot use images, the depot or recurring jobs until that user is removed. This command is for operators. It does
/// not change the accounts or homes on the machines.
#[derive(Args)]
#[command(after_help = examples(&[
    ("gpun people", "whose account is gone, and whose id has been given away"),
    ("gpun people remove alice", "she has left; this also works after userdel"),
    ("sudo gpun people rename alice alicia", "after usermod --login"),
    ("gpun people revoke alice", "her laptop was stolen"),
]))]
pub(crate) struct Options {
    #[command(subcommand)]
    verb: Option<Verb>,
}

#[derive(Subcommand)]
enum Verb {
    /// Delete a person's jobs, recurring jobs, tokens, logins, associations and files in the depot, after asking
    Remove {
        /// Her user name
        name: String,
        /// Her user id, if the name has had several
        #[arg(long)]
        uid: Option<u32>,
        /// Do not ask
        #[arg(short, long)]
        yes: bool,
    },
    /// Give a renamed account the jobs and files of its former name; for root
    Rename {
        /// The former name
        old: String,
        /// The name that the account has now
        new: String,
    },
    /// End all of a person's tokens, SSH keys and logins to the dashboard; she can get new ones
    Revoke {
        /// Her user name
        name: String,
    },
    /// Print each user id that the cluster has ever seen, for scripts that create accounts
    Ids {
        /// Print only the id of this person, unless she was removed
        name: Option<String>,
    },
}

/// Runs the command and returns its exit status.
pub(crate) fn run(args: &Options, out: &mut Out) -> anyhow::Result<u8> {
    match &args.verb {
        None => print_list(&list("")?.people, out),
        Some(Verb::Remove { name, uid, yes }) => remove(&choose(named(name)?, name, *uid)?, *yes, out)?,
        Some(Verb::Rename { old, new }) => rename(old, new, out)?,
        Some(Verb::Revoke { name }) => {
            named(name)?;
            let missed = revoke(name)?;
            out.line(&format!("All tokens, SSH keys and dashboard logins of {name} are revoked."));
            out.flush();
            ensure!(missed.is_empty(), "the keys of her apps may still work; mend this, and revoke again: {missed}");
            out.line("So are the keys and logins of her apps at the site's web proxies.");
        }
        // The name only keeps the controller from looking everybody up in the directory.
        Some(Verb::Ids { name: None }) => print_ids(list("root")?.used_uids, out),
        Some(Verb::Ids { name: Some(name) }) => print_ids(list(name)?.people.iter().map(|person| person.uid), out),
    }
    Ok(0)
}

fn list(name: &str) -> anyhow::Result<pb::ListPeopleReply> {
    let mut client = controller::connect().inspect_err(controller::hint)?;
    match client.list_people(&pb::ListPeopleRequest { name: name.to_owned() }) {
        Err(error) if error.to_string().contains(&Refusal::AccessDenied.to_string()) => {
            bail!("only operators can see and change the cluster's people")
        }
        reply => Ok(reply?),
    }
}

/// Returns the people with this name, of whom there is at least one.
fn named(name: &str) -> anyhow::Result<Vec<ListedPerson>> {
    ensure!(name != "root", "root cannot be removed or renamed, and `gpun controller rekey` ends its tokens");
    let mut people = list(name)?.people;
    people.retain(|person| person.name == name);
    ensure!(!people.is_empty(), "the cluster knows no user {name:?}: `gpun people` lists them");
    Ok(people)
}

fn choose(mut people: Vec<ListedPerson>, name: &str, uid: Option<u32>) -> anyhow::Result<ListedPerson> {
    let ids = people.iter().map(|person| person.uid.to_string()).collect::<Vec<_>>().join(" and ");
    people.retain(|person| uid.is_none_or(|uid| uid == person.uid));
    ensure!(people.len() == 1, "the name {name} has had the user id {ids}: choose with --uid");
    Ok(people.remove(0))
}

/// Carries out an act, and returns its count.
fn act(act: &Act) -> anyhow::Result<u32> {
    match controller::act(&mut controller::connect()?, act)? {
        Outcome::Refused(refusal) => bail!("{refusal}"),
        Outcome::Done { count } => Ok(count),
        _ => Ok(0),
    }
}

/// Revokes a person's tokens. Returns why that has not reached some web proxies, or nothing.
fn revoke(name: &str) -> anyhow::Result<String> {
    let act = encode(&Act::RevokeTokens { name: name.to_owned() });
    let reply = controller::connect()?.act(&pb::ActRequest { act })?;
    if let Outcome::Refused(refusal) = decode(&reply.outcome)? {
        bail!("{refusal}");
    }
    Ok(printable(&reply.filter.unwrap_or_default().messages.join(" ")).into_owned())
}

fn print_list(people: &[ListedPerson], out: &mut Out) {
    out.line(&format!("{:<16} {:>10} {:>6}  NOTE", "USER", "ID", "JOBS"));
    for person in people {
        let jobs = person.jobs + person.recurring_jobs;
        out.line(&printable(format!("{:<16} {:>10} {jobs:>6}  {}", person.name, person.uid, note(person)).trim_end()));
    }
}

fn print_ids(uids: impl IntoIterator<Item = u32>, out: &mut Out) {
    for uid in uids {
        out.line(&uid.to_string());
    }
}

fn note(person: &ListedPerson) -> String {
    match &person.name_of_uid {
        _ if person.is_leaving => "the removal is not complete".to_owned(),
        None => "the leading controller's machine has no such account".to_owned(),
        Some(other) if *other != person.name => format!("{other} has this id now: use remove or rename"),
        Some(_) if !person.is_holder => "cannot use the depot until this id's former user is removed".to_owned(),
        Some(_) => String::new(),
    }
}

fn rename(old: &str, new: &str, out: &mut Out) -> anyhow::Result<()> {
    ensure!(nix::unistd::geteuid().is_root(), "only root can rename a person: use sudo");
    let known = list(old)?.people;
    // Somebody who has only signed in at desks has no account to rename.
    let own_id = known.iter().map(|person| person.uid).find(|uid| OWN_USER_IDS.contains(uid));
    if own_id.is_some() {
        ensure!(is_name(new) && list(new)?.people.is_empty(), "{new} is taken or no valid name: choose another");
    }
    let uid = own_id.or_else(|| crate::people::uid_of(new));
    let uid = uid.with_context(|| format!("this machine has no user {new}: rename the account first"))?;
    let former = known.iter().find(|person| person.name == old && person.uid == uid);
    ensure!(former.is_some() || known.is_empty(), "{old} never had the user id of {new}, {uid}: see `gpun people`");
    act(&Act::ChangePerson { uid, name: old.to_owned(), change: PersonChange::RenameTo(new.to_owned()) })?;
    // A name from before the upgrade may be only in old records, which the list does not search.
    let Some(former) = former else {
        out.line(&format!(
            "`gpun people` lists no {old}. Any past jobs with that name and user id {uid} are {new}'s now."
        ));
        return Ok(());
    };
    out.line(&format!("The jobs and files of {old} are {new}'s now."));
    if !former.accounts.is_empty() {
        let accounts = printable(&former.accounts.join(",")).to_string();
        out.line(&format!("Associations belong to a name: run `sacctmgr add user {new} account={accounts}`."));
    }
    if own_id.is_none() {
        print_missing_folders(uid, out)?;
    }
    print_operator_hint(&[old], out)
}

/// Names the jobs of a user whose folders do not exist, as after `usermod --move-home`.
fn print_missing_folders(uid: u32, out: &mut Out) -> anyhow::Result<()> {
    let request = pb::ListJobsRequest { users: vec![uid.to_string()], all_states: true, ..Default::default() };
    let mut jobs = controller::list_jobs(&mut controller::connect()?, &request)?.jobs;
    jobs.retain(|view| !view.job.is_settled() && matches!(Path::new(&view.job.spec.work_dir).try_exists(), Ok(false)));
    let Some(first) = jobs.first() else { return Ok(()) };
    out.line(&printable(&format!(
        "Queued and recurring jobs keep their paths, and this machine lacks the folder of {} of hers, such as {:?} of \
         job {}.",
        jobs.len(),
        first.job.spec.work_dir,
        first.job.id
    )));
    out.line("If the home has moved, make its old path a link to the new one: `ln -s NEW OLD`.");
    Ok(())
}

/// Says so if one of these names or numbers is in `operators`.
fn print_operator_hint(names: &[&str], out: &mut Out) -> anyhow::Result<()> {
    let settings = controller::show_cluster(&mut controller::connect()?)?.settings;
    for name in operator_names(&settings).iter().flatten().filter(|name| names.contains(&name.as_str())) {
        out.line(&format!(
            "`operators` still has {name:?}, so any such account is an operator: change gpunion.toml, and run `gpun \
             reload`."
        ));
    }
    Ok(())
}

/// Returns whether the name is another account's now, whose tokens and associations must stay.
fn has_namesake(person: &ListedPerson) -> bool {
    person.uid_of_name.is_some_and(|uid| uid != person.uid)
}

fn describe_removal(person: &ListedPerson, depot_bytes: u64) -> Vec<String> {
    let ListedPerson { name, uid, .. } = person;
    let mut lines = vec![
        format!("Removing {name} (user id {uid}) deletes:"),
        format!("  jobs in the queue:   {}", person.jobs),
        format!("  recurring jobs:      {}", person.recurring_jobs),
        format!("  files in the depot:  {}, with any results that have not come home", size(depot_bytes)),
    ];
    if has_namesake(person) {
        lines.push(format!("Another account is called {name} now, and keeps that name's tokens and associations."));
    } else {
        let accounts = if person.accounts.is_empty() { "none".to_owned() } else { person.accounts.join(", ") };
        lines.push(format!("  associations:        {accounts}"));
        lines.push("  tokens and logins:   all".to_owned());
    }
    if let Some(other) = person.name_of_uid.as_ref().filter(|other| *other != name) {
        lines.push(format!("If {other} is the same person, run `gpun people rename {name} {other}` instead."));
    }
    lines
}

fn remove(person: &ListedPerson, is_confirmed: bool, out: &mut Out) -> anyhow::Result<()> {
    let name = &person.name;
    ensure!(
        person.uid != nix::unistd::geteuid().as_raw() || person.name_of_uid.as_ref() != Some(name),
        "you cannot remove yourself: ask another operator"
    );
    let mut depot_bytes = 0;
    if person.is_holder {
        let usage: pb::DepotUsage =
            with_depot(|depot| Ok(depot.call(Ask::Usage(pb::DepotUsers { uid: Some(person.uid) }))?))?;
        depot_bytes = usage.users.iter().map(|user| user.bytes).sum();
    }
    for line in describe_removal(person, depot_bytes) {
        out.line(&printable(&line));
    }
    out.flush();
    if !is_confirmed {
        ensure!(stdin().is_terminal(), "nothing was deleted: add --yes to remove {name}");
        complain(&format!("Remove {name}? This cannot be undone. [y/N]"));
        let mut answer = String::new();
        stdin().read_line(&mut answer)?;
        ensure!(matches!(answer.trim(), "y" | "Y" | "yes"), "nothing was deleted");
    }
    delete_all(person).with_context(|| format!("the removal of {name} is not complete; run the command again"))?;
    out.line(&format!("{name} is removed. The records of past jobs stay for accounting."));
    if person.uid_of_name == Some(person.uid) {
        out.line("The account on the machines still exists, and can use the cluster until you delete it.");
    }
    print_operator_hint(&[name, &person.uid.to_string()], out)
}

/// Each step can be repeated, and the person is listed until the last one.
fn delete_all(person: &ListedPerson) -> anyhow::Result<()> {
    let ListedPerson { name, uid, .. } = person;
    let change = |change| act(&Act::ChangePerson { uid: *uid, name: name.clone(), change });
    if !has_namesake(person) {
        // Her apps end with her jobs, so a proxy that was missed does no harm.
        revoke(name)?;
    }
    if change(PersonChange::EndJobs)? > 0 {
        complain(
            "Waiting for the jobs to end. One on a silent or removed node takes up to `node_down_s`, by default 5 minutes.",
        );
        while change(PersonChange::EndJobs)? > 0 {
            sleep(POLL_INTERVAL);
        }
    }
    if person.is_holder {
        with_depot(|depot| depot.ask(Ask::RemovePerson(pb::DepotPerson { uid: *uid, name: name.clone() })))?;
    }
    if !has_namesake(person) {
        let removal = Act::Account(vec![Change::RemoveUser { name: name.clone() }]);
        // Accounting may know a user who has no association, and refuses one whom it does not know.
        if let Outcome::Refused(refusal) = controller::act(&mut controller::connect()?, &removal)? {
            ensure!(person.accounts.is_empty(), "{refusal}");
        }
    }
    change(PersonChange::Forget)?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_namesake_is_neither_guessed_nor_deprived() {
        let both = || [7, 8].map(|uid| ListedPerson { uid, uid_of_name: Some(8), ..ListedPerson::default() }).to_vec();
        assert!(choose(both(), "amy", None).is_err() && choose(both(), "amy", Some(9)).is_err());
        assert_eq!([7, 8].map(|uid| has_namesake(&choose(both(), "amy", Some(uid)).unwrap())), [true, false]);
    }
}
