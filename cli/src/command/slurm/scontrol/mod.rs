//! `scontrol`: shows and changes jobs, nodes, partitions and reservations.
//!
//! Throughout this module, a function that returns `u8` has printed its result or its error, and returns the exit
//! status.

mod act;
mod admin;
mod debug;
mod hosts;
mod notify;
mod partition;
mod pids;
mod reboot;
mod reservation;
mod resize;
mod show;
mod top;
mod words;

use std::{
    fs,
    io::{self, BufRead, IsTerminal, Write},
    os::unix::fs::OpenOptionsExt,
    thread,
    time::Duration,
};

use gpun_compat::{
    names::error,
    scontrol::options::{self, COMMAND, Options, message},
    text::jobid,
};
use gpun_proto::{core::job::JobState, pb};
use jiff::tz::TimeZone;

use crate::{
    controller,
    job::named,
    out::{Out, complain},
    slurm::{self, slurm_version},
};

/// How often `wait_job` queries the controller.
const WAIT_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Runs the command and returns its exit status.
pub fn run(args: &[String]) -> u8 {
    let zone = TimeZone::UTC;
    let mut options = match options::parse(args, &slurm::variable, &slurm::context(&zone)) {
        Ok(options) => options,
        Err(error) => return slurm::refuse(&error),
    };
    if let Some(show) = options.show {
        return slurm::show(show, &COMMAND, words::SYNOPSIS, "<command>");
    }
    let mut out = Out::default();
    let words = std::mem::take(&mut options.words);
    let status = match words.as_slice() {
        [] => run_interactively(&mut options, &mut out),
        words => run_command(&mut options, words, &mut out),
    };
    out.finish(status)
}

/// Prints an error and returns 1, the exit status of every error in `scontrol`.
fn fail(text: &str) -> u8 {
    complain(text.strip_suffix('\n').unwrap_or(text));
    1
}

/// Runs the commands on standard input, and returns the highest exit status. `!!` repeats the previous line.
fn run_interactively(options: &mut Options, out: &mut Out) -> u8 {
    let mut status = 0;
    let mut previous_line = String::new();
    let is_terminal = io::stdin().is_terminal();
    loop {
        if is_terminal {
            out.text("scontrol: ");
            out.flush();
        }
        let mut line = String::new();
        match io::stdin().lock().read_line(&mut line) {
            Ok(0) | Err(_) => return status,
            Ok(_) => {}
        }
        if !is_terminal {
            // Without a terminal nothing echoes the command, so it is printed behind the prompt.
            out.line(&format!("scontrol: {}", line.strip_suffix('\n').unwrap_or(&line)));
        }
        if line.trim() == "!!" {
            line.clone_from(&previous_line);
        }
        previous_line.clone_from(&line);
        let words = words::split(&line);
        match words.first().and_then(|word| options::keyword(word)) {
            Some("exit" | "quit") => return status,
            _ if words.is_empty() => {}
            _ => status = status.max(run_command(options, &words, out)),
        }
        out.flush();
        if out.is_gone() {
            return status;
        }
    }
}

/// Runs one command, whose first word is its keyword.
fn run_command(options: &mut Options, words: &[String], out: &mut Out) -> u8 {
    let Some((first, rest)) = words.split_first() else { return 0 };
    let Some(keyword) = options::keyword(first) else { return fail(&message::invalid_keyword(first)) };
    if set_option(options, keyword, rest) {
        return 0;
    }
    if let Some(clusters) = &options.clusters
        && needs_controller(keyword, rest)
        && let Err(text) = check_clusters(clusters)
    {
        return fail(&text);
    }
    match (keyword, rest) {
        ("exit" | "quit", _) => 0,
        ("help", _) => {
            out.text(&words::help());
            0
        }
        ("version", _) => {
            out.line(&slurm_version());
            0
        }
        ("show", [])
        | (
            "hold" | "holdu" | "uhold" | "release" | "requeue" | "requeuehold" | "suspend" | "resume" | "top"
            | "wait_job" | "write" | "update" | "errnumstr",
            [],
        ) => fail(&message::too_few(keyword)),
        ("show", [entity, names @ ..]) => show::run(options, entity, names, out),
        ("ping", []) => ping(out),
        ("ping", _) => fail(&message::too_many("ping")),
        ("hold", jobs) => act::apply(act::JobAction::Hold { as_user: false }, jobs),
        ("holdu" | "uhold", jobs) => act::apply(act::JobAction::Hold { as_user: true }, jobs),
        ("release", jobs) => act::apply(act::JobAction::Release, jobs),
        ("requeue" | "requeuehold", words) => act::requeue(keyword == "requeuehold", words),
        ("suspend", jobs) => act::apply(act::JobAction::Suspend, jobs),
        ("resume", jobs) => act::apply(act::JobAction::Resume, jobs),
        ("token", words) => crate::command::user::token::scontrol(words, out),
        ("top", jobs) => top::run(jobs),
        ("update", changes) => debug::update(changes).unwrap_or_else(|| act::update(changes, out)),
        ("reconfigure", _) if !is_root() => fail("slurm_reconfigure error: Invalid user id"),
        ("reconfigure", _) => match crate::command::operator::reload::reconfigure() {
            Ok(()) => 0,
            Err(error) => fail(&format!("slurm_reconfigure error: {error:#}")),
        },
        ("setdebug", words) => debug::set(words),
        ("create" | "delete", words) => {
            partition::run(keyword, words).unwrap_or_else(|| reservation::run(keyword, words, out))
        }
        ("write", [what, rest @ ..]) => write_script(what, rest, out),
        ("wait_job", [job]) => wait_job(job),
        ("wait_job", _) => fail(&message::too_many("wait_job")),
        ("errnumstr", [number]) => print_error_text(number, out),
        ("reboot", words) => reboot::request(words),
        ("cancel_reboot", words) => reboot::cancel(words, out),
        ("completing", []) => show::completing(out),
        ("listpids", words) => pids::list(words, out),
        ("pidinfo", words) => pids::show_job(words, out),
        ("notify", [] | [_]) => fail(&message::too_few(keyword)),
        ("notify", [job, words @ ..]) => notify::run(job, words),
        (other, words) if let Some(text) = admin::answer(other, words, is_root()) => fail(&text),
        (other, _) => fail(&format!("scontrol: error: `scontrol {other}` is not supported yet")),
    }
}

/// Sets the option that `keyword` names, for the commands that follow. Returns false if it names no option.
fn set_option(options: &mut Options, keyword: &str, rest: &[String]) -> bool {
    match keyword {
        "all" => options.all = true,
        "cluster" => options.clusters = rest.first().cloned(),
        "details" => options.details += 1,
        "hide" => options.all = false,
        "oneliner" => options.one_line = true,
        "quiet" => options.quiet = true,
        "verbose" => options.verbose += 1,
        _ => return false,
    }
    true
}

/// Returns whether a command concerns a cluster. The others work without a controller, whatever `--clusters` names.
fn needs_controller(keyword: &str, rest: &[String]) -> bool {
    match (keyword, rest) {
        ("errnumstr" | "exit" | "help" | "listpids" | "quit" | "version", _) => false,
        ("show", [entity, ..]) => !matches!(options::entity(entity), Some("hostlist" | "hostlistsorted" | "hostnames")),
        _ => true,
    }
}

/// Checks that `clusters` names only this cluster. The error is the text for standard error.
fn check_clusters(clusters: &str) -> Result<(), String> {
    let mut client =
        controller::connect().map_err(|error| format!("scontrol: error: {}", controller::error_message(&error)))?;
    slurm::check_clusters(&mut client, COMMAND.program, Some(clusters))
}

/// Runs `scontrol errnumstr`.
fn print_error_text(number: &str, out: &mut Out) -> u8 {
    match number.parse().map(error::by_number) {
        Ok(Some(text)) => {
            out.line(text);
            0
        }
        Ok(None) => fail(&format!("{number} is not a known error number")),
        Err(_) => fail("numeric arguments required for keyword:errnumstr"),
    }
}

fn is_root() -> bool {
    nix::unistd::Uid::effective().is_root()
}

fn ping(out: &mut Out) -> u8 {
    let result = controller::connect().and_then(|mut client| controller::show_cluster(&mut client));
    match result {
        Ok(cluster) => {
            out.line(&format!("Slurmctld(primary) at {} is UP", cluster.host));
            0
        }
        Err(error) => {
            let host = gpun_proto::host_name();
            out.text(&format!(
                "Slurmctld(primary) at {host} is DOWN\n*****************************************\n\
                 ** RESTORE SLURMCTLD DAEMON TO SERVICE **\n*****************************************\n"
            ));
            controller::hint(&error);
            1
        }
    }
}

/// Runs `scontrol write batch_script JOB [FILE]`. The file `-` means standard output.
fn write_script(what: &str, rest: &[String], out: &mut Out) -> u8 {
    // The word may be abbreviated, like scontrol's other keywords.
    let is_script = what.len() >= 2 && "batch_script".starts_with(&what.to_ascii_lowercase());
    let (job, file) = match rest {
        _ if !is_script => return fail(&format!("invalid write argument:{what}")),
        [] => return fail(&message::too_few("write")),
        [job] => (job, None),
        [job, file] => (job, Some(file.as_str())),
        _ => return fail(&message::too_many("write")),
    };
    let Some(selector) = jobid::parse(job) else {
        return fail("job script retrieval failed: Invalid job id specified");
    };
    // A task that has left the queue cannot be resolved. The array's id is used then, because its tasks share
    // one script.
    let job_id = selector.part().and_then(|part| named::id_of_part(&part).ok()).unwrap_or(selector.job);
    let script = controller::connect()
        .and_then(|mut client| client.show_script(&pb::ShowScriptRequest { job_id, ..Default::default() }))
        .map(|reply| reply.script);
    let script = match script {
        Ok(script) => script,
        Err(error) => {
            controller::hint(&error);
            return fail(&format!("job script retrieval failed: {}", controller::error_message(&error)));
        }
    };
    let path = file.map_or_else(|| format!("slurm-{}.sh", selector.job), str::to_owned);
    if path == "-" {
        out.document(&script);
        return 0;
    }
    // A new file is readable by the caller only, because a script may contain secrets.
    let opened = fs::OpenOptions::new().write(true).create(true).truncate(true).mode(0o700).open(&path);
    match opened.and_then(|mut file| file.write_all(&script)) {
        Ok(()) => {
            out.line(&format!("batch script for job {} written to {path}", selector.job));
            0
        }
        Err(error) => fail(&format!("failed to open file `{path}`: {error}")),
    }
}

/// Waits until a job has its nodes.
fn wait_job(job: &str) -> u8 {
    let Some(selector) = jobid::parse(job) else { return fail(&format!("scontrol: error: Invalid job id {job}")) };
    let request = controller::request_jobs([&selector.reference()]);
    let mut client = match controller::connect() {
        Ok(client) => client,
        Err(error) => return slurm::failed("scontrol: error: ", &error),
    };
    loop {
        let listed = match controller::list_jobs(&mut client, &request) {
            Ok(listed) => listed,
            Err(error) => return slurm::failed("scontrol: error: ", &error),
        };
        match listed.jobs.first().map(|view| view.job.state) {
            Some(JobState::Running | JobState::Suspended) => {
                complain(&format!("scontrol: Nodes are ready for job {}", selector.job));
                return 0;
            }
            Some(JobState::Pending) => thread::sleep(WAIT_POLL_INTERVAL),
            Some(_) => return fail(&format!("scontrol: Job {} no longer running", selector.job)),
            None => return fail("scontrol: error: Invalid job id specified"),
        }
    }
}
