//! `gpun audit` prints the audit trail, or who has run jobs on a machine.

use std::ops::RangeInclusive;

use anyhow::{Context as _, bail, ensure};
use clap::Args;
use gpun_compat::{
    audit,
    text::{jobid, moment},
};
use gpun_proto::{
    core::{Refusal, audit::AuditEntry},
    decode, pb,
    quick::{CallError, Code},
};
use jiff::{Timestamp, ZonedDateTime, civil::Date};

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
pub(crate) struct Options {
    /// Only what these people did, or what concerns them; names or ids
    #[arg(short, long, value_name = "NAME,...")]
    user: Option<String>,
    /// Only what concerns this job, or its array
    #[arg(short, long, value_name = "JOB")]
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
    /// The end of the period; a day counts whole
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
        let now = Timestamp::now().to_zoned_datetime(crate::zone::local());
        let span = |option: &str, text: &Option<String>| {
            let advice = "use a form such as 2026-01-31, 2026-01-31T14:00, yesterday or now-2hours";
            let parse =
                |text| span_ms(text, &now).with_context(|| format!("{option}: {text:?} is not a time: {advice}"));
            text.as_deref().map(parse).transpose()
        };
        let job = |text| jobid::parse(text).with_context(|| format!("--job: {text:?} is not a job id such as 17"));
        let count = |text: &str| text.parse().ok().with_context(|| format!("--last: {text:?} is not a number"));
        let request = pb::ListAuditRequest {
            from_ms: span("--start", &self.start)?.map_or(0, |span| *span.start()),
            until_ms: span("--end", &self.end)?.map(|span| *span.end()),
            user: self.user.clone().unwrap_or_default(),
            machine: self.machine.clone().unwrap_or_default(),
            job_id: self.job.as_deref().map(job).transpose()?.map(|selector| selector.job),
            action: self.action.clone().unwrap_or_default(),
            only_refused: self.refused,
            only_transactions: false,
            last: self.last.as_deref().map(count).transpose()?,
        };
        ensure!(request.until_ms.is_none_or(|until| request.from_ms <= until), "--end is before --start");
        Ok(request)
    }
}

/// Returns the milliseconds of the day or the second that `text` names, in Slurm's notation or as `--json` prints it.
fn span_ms(text: &str, now: &ZonedDateTime) -> Option<RangeInclusive<u64>> {
    let day = match text.to_lowercase().as_str() {
        "today" => Some(now.date()),
        "yesterday" => now.date().yesterday().ok(),
        _ => Date::strptime("%Y-%m-%d", text).ok(),
    };
    let start_s = |day: Date| Some(day.to_zoned_datetime(now.time_zone().clone()).ok()?.timestamp().as_second());
    let seconds = match (day, text.parse::<Timestamp>()) {
        (Some(day), _) => start_s(day)?..start_s(day.tomorrow().ok()?)?,
        (None, exact) => {
            let in_slurms_notation = || moment::parse_past(text, now.timestamp().as_second(), now.time_zone()).ok();
            let second = exact.ok().map(Timestamp::as_second).or_else(in_slurms_notation)?;
            second..second.saturating_add(1)
        }
    };
    let to_ms = |second: i64| second.max(0).cast_unsigned().saturating_mul(1000);
    Some(to_ms(seconds.start)..=to_ms(seconds.end).saturating_sub(1))
}

/// Runs the command and returns its exit status.
pub(crate) fn run(args: &Options, out: &mut Out) -> anyhow::Result<u8> {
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
        Err(CallError::Status { code, message })
            if args.guests
                && (code == Code::PermissionDenied as u32 || message == Refusal::AccessDenied.to_string()) =>
        {
            bail!("only operators and a machine's own root can list its guests: run this with sudo on that machine")
        }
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_day_counts_whole_and_a_printed_time_can_be_given() {
        const DAY_MS: u64 = 86_400_000;
        let now = Timestamp::from_second(2 * 86_400 + 60).unwrap().to_zoned_datetime(jiff::tz::TimeZone::UTC);
        let rows = [
            ("1970-01-02", Some(DAY_MS..=2 * DAY_MS - 1)),
            ("Yesterday", Some(DAY_MS..=2 * DAY_MS - 1)),
            ("now-60seconds", Some(2 * DAY_MS..=2 * DAY_MS + 999)),
            ("1970-01-01T00:00:07.250Z", Some(7000..=7999)),
            ("1970-01-01T00:01", Some(60_000..=60_999)),
            ("soon", None),
        ];
        for (text, wanted) in rows {
            assert_eq!(span_ms(text, &now), wanted, "{text}");
        }
    }
}
