//! `sacctmgr`: shows and changes accounts, users, associations and qualities of service.

use std::{
    fs,
    io::{self, IsTerminal, Read, Write},
    os::fd::AsFd,
};

use gpun_compat::{
    option::{
        Flag, Support, Takes,
        getopt::{self, ParsedArgs},
        man,
    },
    sacctmgr::{
        AccountingContext, COMMIT_WAIT_S, DISCARDED, EarlyExit, Proposal, add, delete, dump,
        events::EventQuery,
        load, modify,
        period::Period,
        show::{self, ControllerAddress, TableOptions},
        table::TableStyle,
        transactions::TransactionQuery,
        words::{Entity, Verb, entity, verb},
    },
    text::{printable::printable_lines, saved},
};
use gpun_proto::{
    core::{Outcome, Refusal, accounting::Change, command::Act, preempt::PREEMPTION_LOOP},
    decode, pb,
    quick::{BlockingClient, CallError},
};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};

use crate::{
    controller,
    out::{Out, complain, hint},
    slurm::{self, slurm_version},
};

const fn flag(long: &'static str, short: Option<char>, help: &'static str) -> Flag {
    Flag {
        long,
        short,
        takes: Takes::Nothing,
        env: &[],
        help,
        man: man::of(man::SACCTMGR, long),
        support: Support::Done,
    }
}

/// The option table of `sacctmgr`.
pub(crate) static FLAGS: [Flag; 11] = [
    flag("help", Some('h'), "show this help"),
    flag("usage", None, "show this help"),
    flag("immediate", Some('i'), "commit changes without asking"),
    flag("noheader", Some('n'), "no headings"),
    flag("oneliner", Some('o'), "one line for each record"),
    flag("parsable", Some('p'), "fields end in `|`"),
    flag("parsable2", Some('P'), "fields with `|` between them"),
    flag("quiet", Some('Q'), "print only errors"),
    flag("readonly", Some('r'), "allow no changes"),
    flag("associations", Some('s'), "users and accounts with their associations"),
    flag("version", Some('V'), "show the version"),
];

#[derive(Default)]
struct Options {
    look: TableOptions,
    immediate: bool,
    quiet: bool,
    readonly: bool,
}

/// Runs the command and returns its exit status.
pub fn run(args: &[String]) -> u8 {
    let flags: Vec<&Flag> = FLAGS.iter().collect();
    let parsed = match getopt::parse(&flags, args, false) {
        Ok(parsed) => parsed,
        Err(error) => {
            complain(&format!("sacctmgr: {error}\nTry \"sacctmgr --help\" for more information"));
            return 1;
        }
    };
    let mut options = Options::default();
    for found in &parsed.options {
        match FLAGS.get(found.index).map(|flag| flag.long) {
            Some("help" | "usage") => return print(&usage(), 0),
            Some("version") => return print(&format!("{}\n", slurm_version()), 0),
            Some("immediate") => options.immediate = true,
            Some("noheader") => options.look.bare = true,
            Some("parsable") => options.look.style = TableStyle::Parsable,
            Some("parsable2") => options.look.style = TableStyle::Parsable2,
            Some("quiet") => options.quiet = true,
            Some("readonly") => options.readonly = true,
            Some("associations") => options.look.associations = true,
            _ => {}
        }
    }
    run_verb(&parsed, &options)
}

/// Runs the command that the operands spell, and returns the exit status.
fn run_verb(parsed: &ParsedArgs, options: &Options) -> u8 {
    let mut words: Vec<String> = parsed.operands.clone();
    if words.is_empty() {
        return print(&usage(), 0);
    }
    let first = words.remove(0);
    let Some(verb) = verb(&first) else {
        complain(&format!("invalid keyword: {first}"));
        return 1;
    };
    if options.readonly && matches!(verb, Verb::Add | Verb::Delete | Verb::Modify | Verb::Load | Verb::Clear) {
        complain("Can't run this command in readonly mode.");
        return 1;
    }
    match verb {
        Verb::Help => return print(&usage(), 0),
        Verb::Version => return print(&format!("{}\n", slurm_version()), 0),
        Verb::Archive => {
            complain(
                "sacctmgr: error: gpunion keeps the records of ended jobs itself: there is nothing to archive or load",
            );
            return 1;
        }
        Verb::Clear | Verb::Daemon => {
            complain("sacctmgr: error: there is no slurmdbd: the controller keeps accounting itself");
            return 1;
        }
        _ => {}
    }
    let mut client = match controller::connect() {
        Ok(client) => client,
        Err(error) => return report_call_error(&error),
    };
    let world = match controller::show_accounting(&mut client).map(AccountingContext::from) {
        Ok(world) => world,
        Err(error) => return report_call_error(&error),
    };
    let proposal = match verb {
        Verb::Show => return print_entities(&mut client, &world, &words, options.look),
        Verb::Ping => {
            let host = describe_controller(&mut client).map(|controller| controller.host).unwrap_or_default();
            return print(&format!("slurmdbd(primary) at {host} is UP\n"), 0);
        }
        Verb::Dump => return dump_to_file(&world, &words),
        Verb::Add => add::add(&world, &words),
        Verb::Modify => modify::modify(&world, &words),
        Verb::Delete => delete::delete(&world, &words),
        Verb::Load => load_from_file(&world, &words),
        _ => return 1,
    };
    match proposal {
        Ok(proposal) => commit(&mut client, &world, &proposal, options),
        Err(stop) => print_stop(&stop),
    }
}

/// Runs `sacctmgr show`.
fn print_entities(client: &mut BlockingClient, world: &AccountingContext, words: &[String], look: TableOptions) -> u8 {
    match table_of(client, world, words, look) {
        Ok(text) => print(&text, 0),
        Err(stop) => print_stop(&stop),
    }
}

fn table_of(
    client: &mut BlockingClient,
    world: &AccountingContext,
    words: &[String],
    look: TableOptions,
) -> Result<String, EarlyExit> {
    let stop = |error| EarlyExit::err(format!("sacctmgr: error: {}\n", controller::error_message(&error)));
    let zone = crate::zone::local();
    let context = slurm::context(&zone);
    let mut items = Vec::new();
    let collect = |chunk: pb::AuditChunk| items.extend(chunk.items);
    match words.split_first().and_then(|(first, rest)| Some((entity(first)?, rest))) {
        Some((Entity::Transaction, conditions)) => {
            let query = TransactionQuery::parse(conditions, &context)?;
            let request = pb::ListAuditRequest { only_transactions: true, ..request_for(query.period) };
            client.list_audit(&request, collect).map_err(stop)?;
            let entries = items.iter().map(|item| decode(item)).collect::<Result<Vec<_>, _>>();
            Ok(query.print(&entries.map_err(controller::undecodable).map_err(stop)?, &world.cluster, look, &context))
        }
        Some((Entity::Event, conditions)) => {
            let query = EventQuery::parse(conditions, &context)?;
            client.list_node_events(&request_for(query.period), collect).map_err(stop)?;
            let events = items.iter().map(|item| decode(item)).collect::<Result<Vec<_>, _>>();
            Ok(query.print(&events.map_err(controller::undecodable).map_err(stop)?, &world.cluster, look, &context))
        }
        _ => show::show(world, words, look, &describe_controller(client).map_err(stop)?),
    }
}

fn request_for(period: Period) -> pb::ListAuditRequest {
    let from_ms = period.start.unwrap_or_default().0;
    pb::ListAuditRequest { from_ms, until_ms: period.end.map(|end| end.0), ..Default::default() }
}

/// Returns the changes that `sacctmgr load` proposes. Its file is named by `file=`, or by the first plain word.
fn load_from_file(world: &AccountingContext, words: &[String]) -> Result<Proposal, EarlyExit> {
    let plain_word = words.iter().map(String::as_str).find(|word| !word.contains('=') && *word != "clean");
    let Some(path) = file_setting(words).or(plain_word) else { return Err(EarlyExit::err(" Need file to load\n")) };
    match fs::read(path) {
        Ok(bytes) => load::load(world, &saved::decode(&bytes)),
        Err(error) => Err(EarlyExit::err(format!("sacctmgr: error: Unable to read {path}: {}\n", error_text(&error)))),
    }
}

/// Prints `text` without control characters, and returns `status` unless the reader has gone.
fn print(text: &str, status: u8) -> u8 {
    let mut out = Out::default();
    out.text(&printable_lines(text));
    out.finish(status)
}

/// Prints the output of a command that has ended without a proposal, and returns its exit status.
fn print_stop(stop: &EarlyExit) -> u8 {
    if !stop.err.is_empty() {
        complain(stop.err.strip_suffix('\n').unwrap_or(&stop.err));
    }
    print(&stop.out, stop.status)
}

fn report_call_error(error: &CallError) -> u8 {
    slurm::failed("sacctmgr: error: ", error)
}

fn usage() -> String {
    let lines = FLAGS.iter().map(|flag| {
        let short = flag.short.map_or_else(|| "    ".to_owned(), |letter| format!("-{letter}, "));
        format!("  {short}--{:<14} {}\n", flag.long, flag.help)
    });
    format!(
        "Usage: sacctmgr [OPTIONS] add|delete|modify|show|list ENTITY [NAMES] [KEY=VALUE...] [where ...] [set \
         ...]\n                sacctmgr [OPTIONS] dump CLUSTER [file=FILE] | load FILE | ping | version\nEntities: \
         account, association, cluster, coordinator, event, problem, qos, runawayjobs, transaction, tres, user\nOptions:\n{}",
        lines.collect::<String>()
    )
}

fn describe_controller(client: &mut BlockingClient) -> Result<ControllerAddress, CallError> {
    let cluster = controller::show_cluster(client)?;
    Ok(ControllerAddress { host: cluster.host, port: 0 })
}

/// Returns the value of the first `file=` word.
fn file_setting(words: &[String]) -> Option<&str> {
    let mut settings = words.iter().filter_map(|word| word.split_once('='));
    settings.find(|(key, _)| key.eq_ignore_ascii_case("file")).map(|(_, value)| value)
}

/// Returns the system's description of an error, without the error's number.
fn error_text(error: &io::Error) -> String {
    let text = error.to_string();
    text.split(" (os error").next().unwrap_or_default().to_owned()
}

/// Runs `sacctmgr dump`. As in Slurm, the lines are also printed to standard error.
fn dump_to_file(world: &AccountingContext, words: &[String]) -> u8 {
    let cluster = words.iter().find_map(|word| match word.split_once('=') {
        None => Some(word.clone()),
        Some((key, value)) if key.eq_ignore_ascii_case("cluster") => Some(value.to_owned()),
        Some(_) => None,
    });
    let Some(cluster) = cluster else {
        complain(" We need a cluster to dump.");
        return 1;
    };
    if !cluster.eq_ignore_ascii_case(&world.cluster) {
        complain(&format!(" No cluster named {cluster}"));
        return 1;
    }
    let file = file_setting(words).map_or_else(|| format!("./{}.cfg", world.cluster), str::to_owned);
    let (head, lines) = dump::dump(&world.book, &world.cluster);
    let text: String = lines.iter().map(|line| format!("{line}\n")).collect();
    if let Err(error) = fs::write(&file, format!("{head}{text}")) {
        complain(&format!("sacctmgr: error: Can't open {file}: {}", error_text(&error)));
        return 1;
    }
    for line in &lines {
        complain(&format!("sacctmgr: {line}"));
    }
    0
}

/// Shows a proposal, asks for confirmation unless `--immediate` was given, and makes the change. Returns the exit
/// status.
fn commit(client: &mut BlockingClient, world: &AccountingContext, proposal: &Proposal, options: &Options) -> u8 {
    if !options.immediate && !proposal.is_announced_first() {
        // The change is tried on a local copy, so that the user is not asked about one that would be refused.
        let user = if world.is_operator { None } else { Some(world.caller.as_str()) };
        if let Err(refusal) = world.book.rehearse(user, &proposal.changes) {
            return report_refusal(world, proposal, &refusal);
        }
    }
    for warning in proposal.warnings(world) {
        complain(&format!("sacctmgr: warning: {}", printable_lines(&warning)));
    }
    let text = printable_lines(if options.quiet { "" } else { &proposal.text });
    let prints_first = !options.immediate || proposal.is_announced_first();
    let mut out = Out::default();
    if prints_first {
        out.text(&text);
        out.flush();
    }
    if !options.immediate && !confirm(proposal.question()) {
        return print(DISCARDED, 0);
    }
    match controller::act(client, &Act::Account(proposal.changes.clone())) {
        Ok(Outcome::Refused(refusal)) => report_refusal(world, proposal, &refusal),
        Ok(_) => {
            if !prints_first {
                out.text(&text);
            }
            out.finish(0)
        }
        Err(error) => report_call_error(&error),
    }
}

/// Reports a refusal, and returns the exit status.
fn report_refusal(world: &AccountingContext, proposal: &Proposal, refusal: &Refusal) -> u8 {
    let reason = match refusal {
        Refusal::AccessDenied => "Access/permission denied".to_owned(),
        Refusal::Invalid { what } if what == PREEMPTION_LOOP => "QOS Preemption loop detected".to_owned(),
        other => other.to_string(),
    };
    complain(&format!("{}{reason}", proposal.trouble));
    if *refusal == Refusal::AccessDenied && proposal.changes.iter().any(Change::resets_usage) {
        hint("only an operator can reset usage");
    } else if *refusal == Refusal::AccessDenied && world.is_coordinator() && !world.is_operator {
        hint("a coordinator can only divide the account's own limits among those below it: ask an operator for more");
    }
    1
}

/// Asks on standard output whether to commit. If no answer comes in time, the answer is no.
fn confirm(question: &str) -> bool {
    let mut stdout = io::stdout().lock();
    if stdout.write_all(question.as_bytes()).and_then(|()| stdout.flush()).is_err() {
        return false;
    }
    let stdin = io::stdin();
    let wait_ms = i32::try_from(COMMIT_WAIT_S * 1000).unwrap_or(i32::MAX);
    let mut fds = [PollFd::new(stdin.as_fd(), PollFlags::POLLIN)];
    let has_input =
        poll(&mut fds, PollTimeout::try_from(wait_ms).unwrap_or(PollTimeout::MAX)).is_ok_and(|ready| ready > 0);
    let mut first = [0];
    let is_yes =
        has_input && stdin.lock().read(&mut first).is_ok_and(|read| read == 1) && matches!(first[0], b'y' | b'Y');
    // On a terminal, the user's Enter has already ended the line.
    if !stdin.is_terminal() {
        #[expect(clippy::let_underscore_must_use, reason = "nobody reads a closed output")]
        let _ = stdout.write_all(b"\n");
    }
    is_yes
}
