//! Selects entries of the audit trail. A query for a person or a period reads only that part of an index.

use std::ops::Bound;

use gpun_core::{
    TimeMs,
    audit::{AuditEntry, AuditOutcome, index_key},
    mirror::Table,
};
use gpun_proto::{decode, pb};
use gpun_raft_store::MirrorRead;

use crate::api::Error;

/// Returns the numbers of the entries that match `request` and pass `is_visible`, in ascending order.
///
/// Only those under `names` in the index by person are read. Without names, all of the period are.
pub(crate) fn select(
    mirror: &dyn MirrorRead,
    request: &pb::ListAuditRequest,
    names: &[String],
    is_visible: impl Fn(&AuditEntry) -> bool,
) -> Result<Vec<u64>, Error> {
    let last = request.last.map_or(usize::MAX, |last| last as usize);
    let until = TimeMs(request.until_ms.unwrap_or(u64::MAX));
    let mut numbers = Vec::new();
    if request.from_ms > until.0 {
        return Ok(numbers);
    }
    let table = if names.is_empty() { Table::AuditByTime } else { Table::AuditByPerson };
    for name in names.iter().map(|name| Some(name.as_str())).chain(names.is_empty().then_some(None)) {
        let enough = numbers.len().saturating_add(last);
        let first_key = index_key(name, TimeMs(request.from_ms), 0);
        let last_key = index_key(name, until, u64::MAX);
        let mut read = Ok(());
        mirror.scan_back(table as u8, Bound::Included(&first_key), Bound::Included(&last_key), &mut |key, _| {
            read = entry(mirror, number_of(key)).map(|entry| {
                numbers.extend(
                    entry.filter(|entry| matches(request, entry) && is_visible(entry)).map(|entry| entry.number),
                );
            });
            read.is_ok() && numbers.len() < enough
        })?;
        read?;
    }
    numbers.sort_unstable();
    numbers.dedup();
    Ok(numbers.split_off(numbers.len().saturating_sub(last)))
}

/// Returns the number of the entry to which a key of an index leads.
pub(crate) fn number_of(key: &[u8]) -> u64 {
    u64::from_be_bytes(key.last_chunk().copied().unwrap_or_default())
}

/// Returns `None` if the entry has been deleted meanwhile.
pub(crate) fn entry(mirror: &dyn MirrorRead, number: u64) -> Result<Option<AuditEntry>, Error> {
    let bytes = mirror.get(Table::Audit as u8, &number.to_be_bytes())?;
    bytes.map(|bytes| decode(&bytes).map_err(Error::internal)).transpose()
}

/// Applies the conditions for which there is no index.
pub(crate) fn matches(request: &pb::ListAuditRequest, entry: &AuditEntry) -> bool {
    let (kind, name) = entry.action.subject.split_once(' ').unwrap_or_default();
    let is_about_machine = ["node", "machine"].contains(&kind) && name == request.machine;
    let is_about_job = |id: u32| kind == "job" && name.split(['_', '+']).next() == Some(&id.to_string());
    (request.machine.is_empty() || entry.call.actor.machine == request.machine || is_about_machine)
        && request.job_id.is_none_or(is_about_job)
        && (request.action.is_empty() || entry.action.name.to_lowercase().contains(&request.action.to_lowercase()))
        && (!request.only_refused || entry.call.outcome == AuditOutcome::Refused)
        && (!request.only_transactions || entry.is_transaction())
}

#[cfg(test)]
mod tests {
    use std::{sync::Arc, time::Instant};

    use gpun_core::{
        Command, Entry,
        audit::{Action, Actor, AuditPerson, AuditRecord, AuditedCall},
        command::ENTRY_VERSION,
    };
    use gpun_proto::encode;
    use gpun_raft_store::{Config, NoTransport, Store};

    use super::*;
    use crate::log::app::StateMachine;

    const DAY_MS: u64 = 86_400_000;
    const PER_DAY: u64 = 1000;

    /// Adds a day's entries: root reads the scripts of jobs from 0, of which each tenth is Erik's in the first two days.
    async fn add_day(store: &Store<StateMachine>, day: u64) {
        let action = |job| {
            let name = if day < 2 && job % 10 == 0 { "Erik".to_owned() } else { format!("user{}", job % 500) };
            Action::new("read script", format!("job {job}_1")).about(AuditPerson::new(&name, None))
        };
        let mut actor = Actor::without_person("command", "ctl");
        actor.person = Some(AuditPerson::new("root", Some(0)));
        let record = AuditRecord::new(AuditedCall::new(actor, None), (0..PER_DAY).map(action).collect());
        let commands = vec![Command::Audit(Box::new(record))];
        store.propose(encode(&Entry { version: ENTRY_VERSION, stamp: TimeMs(day * DAY_MS), commands })).await.unwrap();
    }

    /// With `GPUN_RECORDS=1000000`, this test prints how long queries take with a tenth of that, and with all.
    #[tokio::test(flavor = "multi_thread")]
    async fn a_query_reads_only_its_person_or_its_day() {
        let days = std::env::var("GPUN_RECORDS").map_or(3, |text| text.parse::<u64>().unwrap() / PER_DAY);
        let dir = tempfile::tempdir().unwrap();
        let config = Config {
            min_free_mib: 0,
            reserve_mib: 1,
            cache_mib: 8,
            write_buffer_mib: 16,
            ..Config::new(dir.path(), 1)
        };
        let store = Store::open(config, StateMachine::default(), Arc::new(NoTransport)).await.unwrap();
        store.initialize_single("here").await.unwrap();
        let all = pb::ListAuditRequest::default;
        let second_day = || pb::ListAuditRequest { from_ms: DAY_MS, until_ms: Some(2 * DAY_MS - 1), ..all() };
        let erik = ["erik".to_owned()];
        let rows: [(&str, _, &[String], Vec<u64>); 5] = [
            ("one person", all(), &erik, (1..2000).step_by(10).collect()),
            ("one day", second_day(), &[], (1001..=2000).collect()),
            ("one job", pb::ListAuditRequest { job_id: Some(10), ..second_day() }, &[], vec![1011]),
            ("her last two", pb::ListAuditRequest { last: Some(2), ..all() }, &erik, vec![1981, 1991]),
            ("a part of a name", all(), &["eri".to_owned()], Vec::new()),
        ];
        for day in 0..days {
            add_day(&store, day).await;
            for (case, request, names, wanted) in rows.iter().filter(|_| [days / 10, days].contains(&(day + 1))) {
                let timed = (0..if days > 3 { 20 } else { 1 }).map(|_| {
                    let began = Instant::now();
                    assert_eq!(&select(&*store.mirror(), request, names, |_| true).unwrap(), wanted, "{case}");
                    began.elapsed()
                });
                println!("{} entries, {case}: {:.2?}", (day + 1) * PER_DAY, timed.min().unwrap());
            }
        }
        store.shutdown().await;
    }
}
