//! The JSON objects of the controller's counters and of the fair-share tree.

use gpun_core::{accounting::book::BookView, stats::StatsView, view::ShareView};
use serde_json::{Value, json};

use crate::{
    format::FormatContext,
    sdiag::{self, options::Order},
    sshare::{self, options::Options},
};

/// Returns `shares`, with all accounts and users.
pub fn shares(views: &[ShareView], accounting: &BookView) -> Value {
    let mut all = sshare::report::value(&Options { all: true, ..Options::default() }, views, accounting);
    // Strict clients refuse a field that Slurm does not have.
    for share in all["shares"].as_array_mut().into_iter().flatten().filter_map(Value::as_object_mut) {
        share.remove("lent");
    }
    all
}

/// Returns `statistics` below `/slurm`.
pub fn diag(stats: &StatsView, shown: &FormatContext<'_>) -> Value {
    sdiag::report::value(stats, Order::Count, &mut |uid| shown.user(uid))
}

/// Returns `statistics` below `/slurmdb`. There is no database daemon, so it has no rollups and no calls.
pub fn db_diag(stats: &StatsView) -> Value {
    let none = json!({"count": 0, "last_run": 0, "duration": {"last": 0, "max": 0, "time": 0}});
    json!({
        "time_start": stats.since.as_s(), "rollups": {"hourly": none, "daily": none, "monthly": none},
        "RPCs": [], "users": [],
    })
}
