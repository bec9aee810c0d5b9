//! The output of `sshare`: the fair-share tree as a table or as a document.
//!
//! The field `Lent` is an addition to Slurm's.
//!
//! Unlike in Slurm, a user without an association has a row below `root`, except with `-U`.

use gpun_core::{
    accounting::{Book, Rule, UsageGroup, book::BookView},
    priority::ONE,
    view::ShareView,
};
use serde_json::{Value, json};

use super::{options::Options, usage::Usage};
use crate::{
    format::{
        columns::{FieldSpec, Table, name_grid},
        json::number,
    },
    sacctmgr::limit::{show_tres, tres_name},
};

/// The name, default width and description of each field.
pub const FIELDS: &[(FieldSpec, &str)] = &[
    (("Account", -20), "the account, indented by its depth"),
    (("Cluster", 10), "the cluster's name"),
    (("EffectvUsage", 13), "its part of the usage on its level"),
    (("FairShare", 10), "a user's fair-share factor"),
    (("GrpTRESMins", 30), "the association's limit of that name"),
    (("GrpTRESRaw", 30), "the minutes of each resource used, decayed"),
    (("ID", 6), "the association's number"),
    (("LevelFS", 10), "NormShares divided by EffectvUsage"),
    (("NormShares", 11), "its part of the shares on its level"),
    (("NormUsage", 11), "its part of all usage"),
    (("Partition", 12), "the association's partition"),
    (("RawShares", 10), "its shares"),
    (("RawUsage", 11), "billed units times seconds, decayed"),
    (("TRESRunMins", 30), "the minutes that running jobs may still use"),
    (("User", 10), "the user"),
    (("Lent", 11), "GPU seconds that a lab has lent, decayed"),
];

/// The number of shares that means `Fairshare=parent` in Slurm's documents.
pub(super) const PARENT_SHARES: u32 = i32::MAX.unsigned_abs();

/// Returns the output of `--helpformat`.
pub fn fields() -> String {
    name_grid(FIELDS.iter().map(|((name, _), _)| (*name).to_owned()), 4, 17)
}

fn default_format(options: &Options) -> String {
    let partition = if options.partition { "Partition," } else { "" };
    let usage = if options.long {
        "NormUsage,EffectvUsage,FairShare,LevelFS,GrpTRESMins,TRESRunMins"
    } else {
        "EffectvUsage,FairShare"
    };
    format!("Account,User,{partition}RawShares,NormShares,RawUsage,{usage}")
}

/// Formats a number of millionths with six decimal places.
fn fraction_text(value: u64) -> String {
    format!("{}.{:06}", value / ONE, value % ONE)
}

/// Converts a number of millionths to Slurm's object for a real number that may be unset.
fn fraction_json(value: Option<u64>) -> Value {
    json!({"set": value.is_some(), "infinite": false, "number": value.unwrap_or(0) as f64 / ONE as f64})
}

/// A figure that an association has for each resource.
#[derive(Clone, Copy)]
enum Amount {
    Used,
    /// The amount that running jobs may still use.
    Reserved,
}

/// A line of output: an account or a user.
struct Line<'a> {
    view: &'a ShareView,
    /// The name of the parent account, which is empty for `root`.
    parent: &'a str,
    /// The number of ancestors that are listed too.
    indent: usize,
}

impl Line<'_> {
    fn is_root(&self) -> bool {
        self.view.depth == 0
    }

    fn has_level(&self) -> bool {
        !self.is_root() && self.view.shares.is_some()
    }

    /// Returns the normalised shares. As in Slurm, they are 0 for an account with `Fairshare=parent`.
    fn normal_shares(&self) -> u64 {
        if self.view.shares.is_none() && self.view.user.is_none() { 0 } else { self.view.normal_shares }
    }

    /// Returns each resource with the seconds that `amount` finds for it. A user without an association has none.
    fn seconds_by_tres(&self, book: &Book, accounting: &BookView, amount: Amount) -> Vec<(String, u64)> {
        let Some(association) = self.view.association.and_then(|id| book.association(id)) else { return Vec::new() };
        let usage = Usage::of(accounting, &UsageGroup::Association(association.id));
        let mut all = Vec::new();
        for tres in usage.resources(&association.limits) {
            let seconds = match amount {
                Amount::Used => usage.used_s(Some(&tres)),
                Amount::Reserved => usage.reserved_s(&tres),
            };
            all.push((tres_name(&tres), seconds));
        }
        all
    }

    fn minutes_text(&self, book: &Book, accounting: &BookView, amount: Amount) -> String {
        let all = self.seconds_by_tres(book, accounting, amount);
        all.iter().map(|(name, seconds)| format!("{name}={}", seconds / 60)).collect::<Vec<_>>().join(",")
    }

    fn text(&self, field: &str, book: &Book, accounting: &BookView) -> Option<String> {
        let view = self.view;
        match field {
            "Account" => Some(" ".repeat(self.indent) + &view.account),
            "Cluster" => Some(accounting.cluster.clone()),
            "EffectvUsage" => Some(fraction_text(view.effective_usage)),
            "FairShare" => view.fairshare.map(fraction_text),
            "GrpTRESMins" => Some(show_tres(&book.association(view.association?)?.limits, Rule::GrpTresMin)),
            "GrpTRESRaw" => Some(self.minutes_text(book, accounting, Amount::Used)),
            "ID" => view.association.map(|id| id.0.to_string()),
            "Lent" => view.user.is_none().then(|| view.lent_s.to_string()),
            "LevelFS" if self.has_level() => Some(view.level.map_or_else(|| "inf".to_owned(), fraction_text)),
            "NormShares" => Some(fraction_text(self.normal_shares())),
            "NormUsage" if !self.is_root() => Some(fraction_text(view.normal_usage)),
            "Partition" => view.partition.clone(),
            "RawShares" if !self.is_root() => Some(view.shares.map_or_else(|| "parent".to_owned(), |n| n.to_string())),
            "RawUsage" => Some(view.usage_s.to_string()),
            "TRESRunMins" => Some(self.minutes_text(book, accounting, Amount::Reserved)),
            "User" => view.user.clone(),
            _ => None,
        }
    }

    fn value(&self, book: &Book, accounting: &BookView) -> Value {
        let view = self.view;
        let association = view.association.and_then(|id| book.association(id));
        let limits = association.into_iter().flat_map(|association| association.limits.of(Rule::GrpTresMin));
        let limits =
            limits.filter_map(|(tres, max)| Some(json!({"name": tres_name(tres?), "value": number(Some(max))})));
        let mut reserved = Vec::new();
        for (name, seconds) in self.seconds_by_tres(book, accounting, Amount::Reserved) {
            reserved.push(json!({"name": name, "value": number(Some(seconds))}));
        }
        let mut used = Vec::new();
        for (name, seconds) in self.seconds_by_tres(book, accounting, Amount::Used) {
            used.push(json!({"name": name, "value": seconds}));
        }
        let mut level = fraction_json(view.level);
        level["infinite"] = (self.has_level() && view.level.is_none()).into();
        json!({
            "id": view.association.map_or(0, |id| id.0),
            "cluster": accounting.cluster,
            "name": view.user.as_ref().unwrap_or(&view.account),
            "parent": self.parent,
            "partition": view.partition.as_deref().unwrap_or_default(),
            "shares_normalized": fraction_json(Some(self.normal_shares())),
            "shares": number((!self.is_root()).then(|| view.shares.unwrap_or(PARENT_SHARES).into())),
            "tres": {"run_seconds": reserved, "group_minutes": limits.collect::<Vec<_>>(), "usage": used},
            "effective_usage": fraction_json(Some(view.effective_usage)),
            "usage_normalized": fraction_json((!self.is_root()).then_some(view.normal_usage)),
            "usage": view.usage_s,
            "fairshare": {
                "factor": fraction_json(view.fairshare.or(Some(0))),
                "level": level,
            },
            "type": [if view.user.is_some() { "USER" } else { "ASSOCIATION" }],
            "lent": view.lent_s,
        })
    }
}

fn is_selected(options: &Options, view: &ShareView, caller: &str) -> bool {
    let user_matches = match &view.user {
        None => !options.only_users,
        // Programs take the accounts in `sshare -U` for the only ones that the user may name. A user without an
        // association is listed below `root` in the tree, but was not given that account.
        Some(_) if options.only_users && view.uid.is_some() => false,
        Some(_) if options.all => true,
        Some(user) if options.users.is_empty() => user.eq_ignore_ascii_case(caller),
        Some(user) => options.users.iter().any(|name| name.eq_ignore_ascii_case(user)),
    };
    user_matches && (options.accounts.is_empty() || options.accounts.contains(&view.account))
}

fn lines<'a>(options: &Options, views: &'a [ShareView], caller: &str) -> Vec<Line<'a>> {
    // This stack holds the ancestors of the current view, each with its depth and whether it is listed. Some are
    // missing if usage is private.
    let mut ancestors: Vec<(u32, &str, bool)> = Vec::new();
    let mut lines = Vec::new();
    for view in views {
        ancestors.retain(|(depth, ..)| *depth < view.depth);
        let is_shown = is_selected(options, view, caller);
        if is_shown {
            let indent = ancestors.iter().filter(|(_, _, is_shown)| *is_shown).count();
            lines.push(Line { view, parent: ancestors.last().map_or("", |(_, name, _)| name), indent });
        }
        if view.user.is_none() {
            ancestors.push((view.depth, &view.account, is_shown));
        }
    }
    lines
}

/// Returns the fair-share tree as a table. The error is Slurm's message for an unknown field.
pub fn text(options: &Options, views: &[ShareView], accounting: &BookView) -> Result<String, String> {
    let named: Vec<FieldSpec> = FIELDS.iter().map(|(named, _)| *named).collect();
    let format = options.format.clone().unwrap_or_else(|| default_format(options));
    let mut table = Table::new(&named, &format, options.parsable, None)?;
    if !options.no_header {
        table.header();
    }
    let book = Book::from_view(accounting);
    for line in lines(options, views, &accounting.caller) {
        table.line(|index| line.text(named[index].0, &book, accounting).unwrap_or_default());
    }
    let heading = if options.clusters.is_some() { format!("CLUSTER: {}\n", accounting.cluster) } else { String::new() };
    Ok(heading + &table.take())
}

/// Returns the fair-share tree for `--json` and `--yaml`.
pub fn value(options: &Options, views: &[ShareView], accounting: &BookView) -> Value {
    let book = Book::from_view(accounting);
    let lines = lines(options, views, &accounting.caller);
    let shares: Vec<Value> = lines.iter().map(|line| line.value(&book, accounting)).collect();
    json!({"shares": shares, "total_shares": 0})
}
