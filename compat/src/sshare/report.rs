//! What `sshare` prints. The field `Lent` is not Slurm's. `GrpTRESRaw` and `TRESRunMins` are not measured, and are empty.

use gpun_core::{
    accounting::{Book, Rule, book::BookView},
    priority::ONE,
    view::ShareView,
};
use serde_json::{Value, json};

use super::options::Options;
use crate::{
    format::{
        columns::{Named, Table, rows},
        json::number,
    },
    sacctmgr::limit::{show_tres, tres_name},
};

/// Each field with its usual width, and its meaning.
pub const FIELDS: &[(Named, &str)] = &[
    (("Account", -20), "the account, indented by its depth"),
    (("Cluster", 10), "the cluster's name"),
    (("EffectvUsage", 13), "its part of the usage on its level"),
    (("FairShare", 10), "a user's fair-share factor"),
    (("GrpTRESMins", 30), "the association's limit of that name"),
    (("GrpTRESRaw", 30), "always empty"),
    (("ID", 6), "the association's number"),
    (("LevelFS", 10), "NormShares divided by EffectvUsage"),
    (("NormShares", 11), "its part of the shares on its level"),
    (("NormUsage", 11), "its part of all usage"),
    (("Partition", 12), "the association's partition"),
    (("RawShares", 10), "its shares"),
    (("RawUsage", 11), "billed units times seconds, decayed"),
    (("TRESRunMins", 30), "always empty"),
    (("User", 10), "the user"),
    (("Lent", 11), "GPU seconds that a lab has lent, decayed"),
];

/// What Slurm's documents have as the shares of `parent`.
const PARENT_SHARES: u32 = i32::MAX.unsigned_abs();

/// What `--helpformat` prints.
pub fn fields() -> String {
    rows(FIELDS.iter().map(|((name, _), _)| (*name).to_owned()), 4, 17)
}

fn usual_format(asked: &Options) -> String {
    let partition = if asked.partition { "Partition," } else { "" };
    let usage = match asked.long {
        true => "NormUsage,EffectvUsage,FairShare,LevelFS,GrpTRESMins,TRESRunMins",
        false => "EffectvUsage,FairShare",
    };
    format!("Account,User,{partition}RawShares,NormShares,RawUsage,{usage}")
}

/// An account or a user that is shown.
struct Line<'a> {
    view: &'a ShareView,
    /// The account above it; empty for `root`.
    parent: &'a str,
    /// How many of the accounts above it are shown.
    indent: usize,
}

impl Line<'_> {
    fn is_root(&self) -> bool {
        self.view.depth == 0
    }

    fn has_level(&self) -> bool {
        !self.is_root() && self.view.shares.is_some()
    }

    /// As in Slurm, an account without shares of its own has no part of them.
    fn normal_shares(&self) -> u64 {
        if self.view.shares.is_none() && self.view.user.is_none() { 0 } else { self.view.normal_shares }
    }

    fn text(&self, field: &str, book: &Book, cluster: &str) -> Option<String> {
        let fraction = |value: u64| format!("{}.{:06}", value / ONE, value % ONE);
        let view = self.view;
        match field {
            "Account" => Some(" ".repeat(self.indent) + &view.account),
            "Cluster" => Some(cluster.to_owned()),
            "EffectvUsage" => Some(fraction(view.effective_usage)),
            "FairShare" => view.fairshare.map(fraction),
            "GrpTRESMins" => Some(show_tres(&book.association(view.association?)?.limits, Rule::GrpTresMin)),
            "ID" => view.association.map(|id| id.0.to_string()),
            "Lent" => view.user.is_none().then(|| view.lent_s.to_string()),
            "LevelFS" if self.has_level() => Some(view.level.map_or_else(|| "inf".to_owned(), fraction)),
            "NormShares" => Some(fraction(self.normal_shares())),
            "NormUsage" if !self.is_root() => Some(fraction(view.normal_usage)),
            "Partition" => view.partition.clone(),
            "RawShares" if !self.is_root() => Some(view.shares.map_or_else(|| "parent".to_owned(), |n| n.to_string())),
            "RawUsage" => Some(view.usage_s.to_string()),
            "User" => view.user.clone(),
            _ => None,
        }
    }

    fn value(&self, book: &Book, cluster: &str) -> Value {
        let fraction = |value: Option<u64>, infinite: bool| json!({"set": value.is_some(), "infinite": infinite, "number": value.unwrap_or(0) as f64 / ONE as f64});
        let view = self.view;
        let association = view.association.and_then(|id| book.association(id));
        let limits = association.into_iter().flat_map(|one| one.limits.of(Rule::GrpTresMin));
        let limits =
            limits.filter_map(|(tres, most)| Some(json!({"name": tres_name(tres?), "value": number(Some(most))})));
        json!({
            "id": view.association.map_or(0, |id| id.0),
            "cluster": cluster,
            "name": view.user.as_ref().unwrap_or(&view.account),
            "parent": self.parent,
            "partition": view.partition.as_deref().unwrap_or_default(),
            "shares_normalized": fraction(Some(self.normal_shares()), false),
            "shares": number((!self.is_root()).then(|| view.shares.unwrap_or(PARENT_SHARES).into())),
            "tres": {"run_seconds": [], "group_minutes": limits.collect::<Vec<_>>(), "usage": []},
            "effective_usage": fraction(Some(view.effective_usage), false),
            "usage_normalized": fraction((!self.is_root()).then_some(view.normal_usage), false),
            "usage": view.usage_s,
            "fairshare": {
                "factor": fraction(view.fairshare.or(Some(0)), false),
                "level": fraction(view.level, self.has_level() && view.level.is_none()),
            },
            "type": [if view.user.is_some() { "USER" } else { "ASSOCIATION" }],
            "lent": view.lent_s,
        })
    }
}

fn is_asked(asked: &Options, view: &ShareView, caller: &str) -> bool {
    let is_of_user = match &view.user {
        None => !asked.only_users,
        Some(_) if asked.all => true,
        Some(user) if asked.users.is_empty() => user.eq_ignore_ascii_case(caller),
        Some(user) => asked.users.iter().any(|name| name.eq_ignore_ascii_case(user)),
    };
    is_of_user && (asked.accounts.is_empty() || asked.accounts.contains(&view.account))
}

fn lines<'a>(asked: &Options, views: &'a [ShareView], caller: &str) -> Vec<Line<'a>> {
    // The accounts above the current view, and whether each is shown.
    let mut above: Vec<(&str, bool)> = Vec::new();
    let mut lines = Vec::new();
    for view in views {
        above.truncate(view.depth as usize);
        let is_shown = is_asked(asked, view, caller);
        if is_shown {
            let indent = above.iter().filter(|(_, is_shown)| *is_shown).count();
            lines.push(Line { view, parent: above.last().map_or("", |(name, _)| name), indent });
        }
        above.push((&view.account, is_shown));
    }
    lines
}

/// The table of the fair tree.
///
/// # Errors
/// A field does not exist.
pub fn text(asked: &Options, views: &[ShareView], accounting: &BookView) -> Result<String, String> {
    let named: Vec<Named> = FIELDS.iter().map(|(named, _)| *named).collect();
    let format = asked.format.clone().unwrap_or_else(|| usual_format(asked));
    let mut table = Table::new(&named, &format, asked.parsable, None)?;
    if !asked.no_header {
        table.header();
    }
    let book = Book::from_view(accounting);
    for line in lines(asked, views, &accounting.caller) {
        table.line(|at| line.text(named[at].0, &book, &accounting.cluster).unwrap_or_default());
    }
    let cluster = asked.clusters.as_ref().map(|_| format!("CLUSTER: {}\n", accounting.cluster));
    Ok(cluster.unwrap_or_default() + &table.take())
}

/// The same for a document.
pub fn value(asked: &Options, views: &[ShareView], accounting: &BookView) -> Value {
    let book = Book::from_view(accounting);
    let lines = lines(asked, views, &accounting.caller);
    let shares: Vec<Value> = lines.iter().map(|line| line.value(&book, &accounting.cluster)).collect();
    json!({"shares": shares, "total_shares": 0})
}
