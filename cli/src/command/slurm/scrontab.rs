//! `scrontab`: lists, edits, installs and removes a user's table of recurring jobs.

use std::{
    fs::{self, File},
    io::{self, IsTerminal, Read, Write},
    path::Path,
    process::Command,
    time::Duration,
};

use anyhow::{Context as _, anyhow, bail};
use gpun_compat::scrontab::{
    options::{self, Action, COMMAND},
    table::{self, Entry},
};
use gpun_proto::{core::cron::TEXT_MAX, encode, host_name, pb, quick::CallError};

use crate::{
    controller,
    job::{
        depot,
        environment::{self, Caller},
        login, request,
    },
    out::{Out, complain},
    people::{self, People, Person},
    random, slurm,
};

const STANDARD_INPUT: &str = "-";

/// Runs the command and returns its exit status.
pub(crate) fn run(args: &[String]) -> u8 {
    let zone = crate::zone::local();
    let options = match options::parse(args, &slurm::context(&zone)) {
        Ok(options) => options,
        Err(error) => return slurm::refuse(&error),
    };
    if let Some(show) = options.show {
        return slurm::show(show, &COMMAND, "[OPTIONS...] [FILE]", "[file]");
    }
    let action = match options.action {
        Some(action) => action,
        None if io::stdin().is_terminal() => Action::Edit,
        None => Action::Install(STANDARD_INPUT.to_owned()),
    };
    let result = find_uid(options.user.as_deref()).and_then(|uid| match action {
        Action::List => list(uid),
        Action::Edit => edit(uid),
        Action::Remove => install(uid, &[]).map(|()| 0),
        Action::Install(file) => install(uid, &read_table(&file)?).map(|()| 0),
    });
    result.unwrap_or_else(|error| {
        report(&error);
        1
    })
}

fn report(error: &anyhow::Error) {
    for line in format!("{error:#}").lines() {
        complain(&format!("scrontab: error: {line}"));
    }
}

fn find_uid(user: Option<&str>) -> anyhow::Result<u32> {
    match user {
        Some(name) => people::uid_of(name).with_context(|| format!("Could not find user {name}")),
        None => Ok(nix::unistd::Uid::effective().as_raw()),
    }
}

fn call_failed(error: &CallError) -> anyhow::Error {
    controller::hint(error);
    anyhow!(controller::error_message(error))
}

fn fetch(uid: u32) -> anyhow::Result<Option<Vec<u8>>> {
    let request = pb::ShowCrontabRequest { user: Some(uid) };
    let reply = controller::connect().and_then(|mut client| client.show_crontab(&request));
    Ok(reply.map_err(|error| call_failed(&error))?.text)
}

fn list(uid: u32) -> anyhow::Result<u8> {
    let Some(text) = fetch(uid)? else {
        // The usual `(scrontab -l; echo ENTRY) | scrontab -` must not get this line.
        complain(&format!("no crontab for {}", People::default().name(uid)));
        return Ok(1);
    };
    let mut out = Out::default();
    out.document(&text);
    Ok(out.finish(0))
}

/// Reads a table, or as much of it as shows that it is too long.
fn read_table(file: &str) -> anyhow::Result<Vec<u8>> {
    let source: Box<dyn Read> = if file == STANDARD_INPUT {
        Box::new(io::stdin())
    } else {
        Box::new(File::open(file).with_context(|| format!("failed to open {file}"))?)
    };
    let mut text = Vec::new();
    source.take(TEXT_MAX as u64 + 1).read_to_end(&mut text).with_context(|| format!("cannot read {file}"))?;
    Ok(text)
}

/// Lets the user edit a copy of the table. The copy is removed only if it is unchanged or has been installed.
fn edit(uid: u32) -> anyhow::Result<u8> {
    let original = fetch(uid)?.unwrap_or_else(|| table::EXAMPLE.into());
    let created = tempfile::Builder::new().prefix("scrontab-").tempfile();
    let mut file = created.context("cannot create a temporary file: set TMPDIR to a folder that you can write")?;
    file.write_all(&original).context("cannot write the temporary file")?;
    // From here on the file outlives this process, even if a signal ends it.
    let (_, path) = file.keep()?;
    while let Err(error) = edit_once(uid, &path, &original) {
        report(&error);
        if wants_retry() {
            continue;
        }
        if fs::read(&path).is_ok_and(|text| text == original) {
            #[expect(clippy::let_underscore_must_use, reason = "a temporary file that stays does no harm")]
            let _ = fs::remove_file(&path);
        } else {
            complain(&format!("scrontab: your edit is kept in {}: pass that file to scrontab", path.display()));
        }
        return Ok(1);
    }
    #[expect(clippy::let_underscore_must_use, reason = "a temporary file that stays does no harm")]
    let _ = fs::remove_file(&path);
    Ok(0)
}

fn edit_once(uid: u32, path: &Path, original: &[u8]) -> anyhow::Result<()> {
    let named = ["VISUAL", "EDITOR"].into_iter().filter_map(slurm::variable).find(|editor| !editor.is_empty());
    let editor = named.unwrap_or_else(|| "vi".to_owned());
    // The variable may hold arguments, as in `code --wait`.
    let status = Command::new("/bin/sh").arg("-c").arg(format!("{editor} \"$1\"")).arg("sh").arg(path).status();
    if !status.context("cannot start /bin/sh")?.success() {
        bail!("the editor {editor:?} has failed, so the table is unchanged: EDITOR selects another");
    }
    let text = fs::read(path).with_context(|| format!("cannot read {}", path.display()))?;
    if text == original {
        complain("scrontab: no changes made");
        return Ok(());
    }
    install(uid, &text)
}

fn wants_retry() -> bool {
    if !io::stdin().is_terminal() {
        return false;
    }
    #[expect(clippy::let_underscore_must_use, reason = "nobody reads a closed output")]
    let _ = io::stderr().write_all(b"Do you want to retry the edit? (y/n) ");
    let mut answer = String::new();
    io::stdin().read_line(&mut answer).is_ok() && answer.trim_start().starts_with(['y', 'Y'])
}

/// Replaces the table by `text`. An empty one removes it.
fn install(uid: u32, text: &[u8]) -> anyhow::Result<()> {
    if text.len() > TEXT_MAX {
        bail!("the table has more than {TEXT_MAX} bytes: put long commands into scripts");
    }
    let zone = crate::zone::local();
    let mut entries = table::parse(text, &slurm::context(&zone)).map_err(|errors| {
        let lines: Vec<String> = errors.iter().map(ToString::to_string).collect();
        anyhow!("{}\nThere are errors in your crontab, so it was not installed.", lines.join("\n"))
    })?;
    for warning in table::warnings(text) {
        complain(&format!("scrontab: warning: {warning}"));
    }
    let mut request = pb::SetCrontabRequest { user: Some(uid), text: text.to_vec(), entries: Vec::new() };
    let mut people = People::default();
    for entry in &mut entries {
        let person = people.find(uid).with_context(|| format!("cannot find the home folder of user {uid}"))?;
        let encoded = encode_entry(entry, person).with_context(|| entry.place())?;
        request.entries.push(encoded);
    }

    let mut client = controller::connect().map_err(|error| call_failed(&error))?;
    let reply = match client.set_crontab(&request) {
        Ok(reply) => reply,
        Err(error) if client.is_in_doubt() => {
            bail!("{}\nThe table may have been changed: `scrontab -l` shows it.", call_failed(&error))
        }
        Err(error) => return Err(call_failed(&error)),
    };
    for message in reply.messages {
        complain(&format!("scrontab: {message}"));
    }
    let Some(index) = reply.refused_entry else { return Ok(()) };
    let place = entries.get(index as usize).map(Entry::place).unwrap_or_default();
    bail!("{place}: {}\nThis job is refused, so the table was not installed.", reply.reason)
}

/// Completes an entry's job, which starts in the home of `person` unless it has `--chdir`.
fn encode_entry(entry: &mut Entry, person: &Person) -> anyhow::Result<pb::CrontabEntry> {
    let submission = &mut entry.submission;
    let home = Path::new(&person.home);
    let host = host_name();
    request::describe(&mut submission.spec, COMMAND.program, &[], home, &host);
    // An entry keeps its job only while its request is the same, so that must not depend on the caller's shell.
    submission.spec.submit_sid = None;
    submission.spec.rlimits.clear();
    depot::pin(COMMAND.program, &mut submission.spec)?;
    let user_env = match submission.user_env_s {
        Some(limit_s) => login::of_login(person, Duration::from_secs(limit_s))
            .map_err(|reason| anyhow!("Failed to load the user's environment: {reason}"))?,
        None => Vec::new(),
    };
    let caller = Caller { variables: Vec::new(), dir: home, host: &host, user_env };
    Ok(pb::CrontabEntry {
        request_id: random::bytes::<16>()?.into(),
        lines: entry.lines.clone(),
        schedule: encode(&entry.schedule),
        spec: encode(&submission.spec),
        script: entry.script.clone().into_bytes(),
        environment: environment::build(submission, caller, || Some(person.clone())),
    })
}
