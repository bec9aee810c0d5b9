//! Copies each new entry of the audit trail to systemd's journal, with a field for each of its parts.
//!
//! Every controller does so, so a site's collector misses none when the leader fails. It tells the copies by their number.

use gpun_compat::audit::{origin, summary};
use gpun_core::{
    TimeMs,
    audit::{AuditEntry, AuditPerson},
    mirror::{Table, decode},
};
use gpun_raft_store::{BoxError, MirrorRead, Store};
use tracing::Dispatch;
use tracing_subscriber::{filter::LevelFilter, layer::SubscriberExt as _};

use crate::log::app::StateMachine;

/// Copies the entries since `started`, for ever.
pub(crate) async fn run(store: Store<StateMachine>, started: TimeMs) {
    match tracing_journald::Layer::new() {
        Ok(layer) => {
            let layer = layer.with_syslog_identifier("gpunion-audit".into()).with_field_prefix(Some("GPUNION".into()));
            follow(store, started, Dispatch::new(tracing_subscriber::registry().with(LevelFilter::INFO).with(layer)))
                .await;
        }
        Err(error) => tracing::debug!(%error, "this machine has no journal for the audit trail"),
    }
    std::future::pending().await
}

async fn follow(store: Store<StateMachine>, started: TimeMs, journal: Dispatch) {
    let mut applied = store.watch_applied();
    let mut copied = 0;
    while applied.changed().await.is_ok() {
        let last = store.view().view.last_audit_number();
        if last <= copied {
            continue;
        }
        let mirror = store.mirror();
        let journal = journal.clone();
        // A journal that is slow blocks the sender.
        let sent = tokio::task::spawn_blocking(move || {
            let entries = new_entries(&*mirror, copied, last, started)?;
            tracing::dispatcher::with_default(&journal, || entries.iter().for_each(send));
            Ok::<(), BoxError>(())
        });
        match sent.await.unwrap_or_else(|error| Err(error.into())) {
            Ok(()) => copied = last,
            Err(error) => tracing::warn!(%error, "cannot copy the audit trail to the journal; retrying"),
        }
    }
}

/// Returns the entries after `copied` up to `last`. The first time, those from before the start are left out.
fn new_entries(mirror: &dyn MirrorRead, copied: u64, last: u64, started: TimeMs) -> Result<Vec<AuditEntry>, BoxError> {
    let mut entries = Vec::new();
    for number in (copied + 1..=last).rev() {
        let Some(bytes) = mirror.get(Table::Audit as u8, &number.to_be_bytes())? else { break };
        let entry: AuditEntry = decode(&bytes)?;
        if copied == 0 && entry.time < started {
            break;
        }
        entries.push(entry);
    }
    entries.reverse();
    Ok(entries)
}

fn send(entry: &AuditEntry) {
    fn name(person: Option<&AuditPerson>) -> Option<&str> {
        person.map(|person| person.name.as_str())
    }
    let AuditEntry { number, time, call, action, .. } = entry;
    let actor = call.actor.person.as_ref();
    let line =
        format!("{} from {}: {}: {}", name(actor).unwrap_or("-"), origin(entry), call.outcome.name(), summary(entry));
    tracing::info!(
        number,
        time_ms = time.0,
        user = name(actor),
        uid = actor.and_then(|person| person.uid),
        via = call.actor.via,
        machine = call.actor.machine,
        call = call.row,
        action = action.name,
        subject = action.subject,
        subject_user = name(action.person.as_ref()),
        subject_uid = action.person.as_ref().and_then(|person| person.uid),
        change = action.change,
        outcome = call.outcome.name(),
        reason = call.reason,
        repeats = call.repeats,
        "{}",
        gpun_compat::text::printable::printable(&line)
    );
}
