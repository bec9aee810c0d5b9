//! `gpun audit` prints the audit trail, or who has run jobs on a machine.

use anyhow::{Context as _, bail, ensure};
use clap::Args;
use gpun_compat::{audit, text::moment};
use gpun_proto::{
    core::{Refusal, audit::AuditEntry},
    decode, pb,
    quick::{CallError, Code},
};

use crate::{
    catalog::examples,
    controller,
    out::{Out, complain},
};

/// Show who did what: changes, credentials, logins, looks into other people's jobs, and refusals.
///
/// Operators see the whole trail. Others see what concerns them, such as who has looked into their jobs. What people do
/// with their own jobs is not in it: see `sacct`. The oldest entry comes first. Refusals and looks that repeat are
/// counted, and the count follows within a minute.
#[derive(Args)]
#[command(after_help = examples(&[
    ("gpun audit --last 20", "the latest entries"),
    ("gpun audit --user erik --start 2026-03-01", "what Erik did since March, and what was done to him"),
    ("gpun audit --refused --start today --json", "today's refusals, for a program"),
    ("sudo gpun audit --guests", "who has run jobs on this machine; for its owner"),
]))]
pub struct Options {
    /// Only what this person did, or what concerns her
    #[arg(short, long, value_name = "NAME")]
    user: Option<String>,
    /// Only what concerns this job or array
    #[arg(short, long, value_name = "NUMBER")]
    job: Option<String>,
    /// Only calls from this machine, or about it
    #[arg(long, value_name = "NAME")]
    machine: Option<String>,
    /// Only actions whose name has this text, such as token or cancel
    #[arg(long, value_name = "TEXT")]
    action: Option<String>,
    /// Only what was refused
    #[arg(long)]
    refused: bool,
    /// The beginning of the period, such as 2026-01-31, today or now-2hours
    #[arg(short = 'S', long, value_name = "TIME")]
    start: Option<String>,
    /// The end of the period
    #[arg(short = 'E', long, value_name = "TIME")]
    end: Option<String>,
    /// Only so many of the latest entries
    #[arg(short = 'n', long, value_name = "COUNT")]
    last: Option<String>,
    /// List the jobs that have run on this machine, or on --machine
    #[arg(long)]
    guests: bool,
    /// Print one JSON object on each line; fields are added, never changed
    #[arg(long)]
    json: bool,
}

impl Options {
    fn request(&self) -> anyhow::Result<pb::ListAuditRequest> {
        let zone = crate::zone::local();
        let now_s = jiff::Timestamp::now().as_second();
        let time_ms = |option: &str, text: &String| {
            let seconds = moment::parse_past(text, now_s, &zone).ok();
            let advice = "use a form such as 2026-01-31, 2026-01-31T14:00 or now-2hours";
            let seconds = seconds.with_context(|| format!("{option}: {text:?} is not a time: {advice}"))?;
            anyhow::Ok(seconds.max(0).cast_unsigned().saturating_mul(1000))
        };
        let number = |option: &str, text: &String| {
            text.parse::<u32>().ok().with_context(|| format!("{option}: {text:?} is not a number"))
        };
        let request = pb::ListAuditRequest {
            from_ms: self.start.as_ref().map(|text| time_ms("--start", text)).transpose()?.unwrap_or(0),
            until_ms: self
                .end
                .as_ref()
                .map(|text| time_ms("--end", text))
                .transpose()?
                .map(|ms| ms.saturating_add(999)),
            user: self.user.clone().unwrap_or_default(),
            machine: self.machine.clone().unwrap_or_default(),
            job_id: self.job.as_ref().map(|text| number("--job", text)).transpose()?,
            action: self.action.clone().unwrap_or_default(),
            only_refused: self.refused,
            only_transactions: false,
            last: self.last.as_ref().map(|text| number("--last", text)).transpose()?,
        };
        ensure!(request.until_ms.is_none_or(|until| request.from_ms <= until), "--end is before --start");
        Ok(request)
    }
}

/// Runs the command and returns its exit status.
pub fn run(args: &Options, out: &mut Out) -> anyhow::Result<u8> {
    let request = args.request()?;
    let mut client = controller::connect().inspect_err(controller::hint)?;
    let zone = crate::zone::local();
    let mut printed = Ok(0);
    let mut is_own = false;
    let print = |chunk: pb::AuditChunk| {
        is_own = chunk.is_own;
        for item in chunk.items {
            let Ok(count) = printed else { return };
            printed = decode::<AuditEntry>(&item).map(|entry| {
                if count == 0 && !args.json {
                    out.line(&audit::heading());
                }
                out.line(&if args.json { audit::json(&entry).to_string() } else { audit::line(&entry, &zone) });
                count + 1
            });
        }
    };
    let listed = if args.guests { client.list_guests(&request, print) } else { client.list_audit(&request, print) };
    match listed {
        Err(CallError::Status { message, .. }) if message == Refusal::AccessDenied.to_string() => match args.guests {
            true => bail!("only operators and a machine's root can list its guests; try `sacct --allusers --nodelist`"),
            false => bail!("only operators can read about other people: leave out --user"),
        },
        Err(CallError::Status { code, message }) if code == Code::NotFound as u32 => {
            bail!("{message}: name one of those that `sinfo --Node` lists with --machine")
        }
        Err(error) => bail!(controller::error_message(&error)),
        Ok(()) => {}
    }
    if printed? == 0 && !args.json {
        complain(if is_own { "gpun audit: no entry about you matches" } else { "gpun audit: no entry matches" });
    }
    Ok(0)
}
