//! Parses and prints the limits of associations and qualities of service, and the names of trackable resources.

use gpun_core::accounting::{
    Limits, Rule, Tres,
    limit::{Limit, LimitEdit},
};

use crate::text::{memory, time};

/// An option that sets a limit: its name, its rule, and the resource if the name implies one, as `grpcpus` does.
type LimitOption = (&'static str, Rule, Option<Tres>);

const CPU: Option<Tres> = Some(Tres::Cpu);
const MEMORY: Option<Tres> = Some(Tres::Memory);
const NODE: Option<Tres> = Some(Tres::Node);

/// The limits of associations. An abbreviation means the first row that it matches.
pub(crate) const ASSOCIATION: &[LimitOption] = &[
    ("grpcpumins", Rule::GrpTresMin, CPU),
    ("grpcpurunmins", Rule::GrpTresRunMin, CPU),
    ("grpcpus", Rule::GrpTres, CPU),
    ("grpjobs", Rule::GrpJobs, None),
    ("grpjobsaccrue", Rule::GrpJobsAccrue, None),
    ("grpmemory", Rule::GrpTres, MEMORY),
    ("grpnodes", Rule::GrpTres, NODE),
    ("grpsubmitjobs", Rule::GrpSubmit, None),
    ("grptres", Rule::GrpTres, None),
    ("grptresmins", Rule::GrpTresMin, None),
    ("grptresrunmins", Rule::GrpTresRunMin, None),
    ("grpwall", Rule::GrpWallMin, None),
    ("maxcpuminsperjob", Rule::MaxTresMin, CPU),
    ("maxcpusperjob", Rule::MaxTres, CPU),
    ("maxjobs", Rule::MaxJobs, None),
    ("maxjobsaccrue", Rule::MaxJobsAccrue, None),
    ("maxnodesperjob", Rule::MaxTres, NODE),
    ("maxsubmitjobs", Rule::MaxSubmit, None),
    ("maxtresperjob", Rule::MaxTres, None),
    ("maxtrespernode", Rule::MaxTresPerNode, None),
    ("maxtresminsperjob", Rule::MaxTresMin, None),
    ("maxwalldurationperjob", Rule::MaxWallMin, None),
    ("minpriothresh", Rule::MinPriority, None),
];

/// The limits of qualities of service. An abbreviation means the first row that it matches.
pub const QOS: &[LimitOption] = &[
    ("grpcpumins", Rule::GrpTresMin, CPU),
    ("grpcpurunmins", Rule::GrpTresRunMin, CPU),
    ("grpcpus", Rule::GrpTres, CPU),
    ("grpjobs", Rule::GrpJobs, None),
    ("grpjobsaccrue", Rule::GrpJobsAccrue, None),
    ("grpmemory", Rule::GrpTres, MEMORY),
    ("grpnodes", Rule::GrpTres, NODE),
    ("grpsubmitjobs", Rule::GrpSubmit, None),
    ("grptres", Rule::GrpTres, None),
    ("grptresmins", Rule::GrpTresMin, None),
    ("grptresrunmins", Rule::GrpTresRunMin, None),
    ("grpwall", Rule::GrpWallMin, None),
    ("maxcpuminsperjob", Rule::MaxTresMin, CPU),
    ("maxcpusperjob", Rule::MaxTres, CPU),
    ("maxcpusperuser", Rule::MaxTresPerUser, CPU),
    ("maxjobsperuser", Rule::MaxJobsPerUser, None),
    ("maxjobspu", Rule::MaxJobsPerUser, None),
    ("maxjobsperaccount", Rule::MaxJobsPerAccount, None),
    ("maxjobspa", Rule::MaxJobsPerAccount, None),
    ("maxjobsaccrueperuser", Rule::MaxJobsAccruePerUser, None),
    ("maxjobsaccruepu", Rule::MaxJobsAccruePerUser, None),
    ("maxjobsaccrueperaccount", Rule::MaxJobsAccruePerAccount, None),
    ("maxjobsaccruepa", Rule::MaxJobsAccruePerAccount, None),
    ("maxnodesperjob", Rule::MaxTres, NODE),
    ("maxnodesperuser", Rule::MaxTresPerUser, NODE),
    ("maxsubmitjobsperuser", Rule::MaxSubmitPerUser, None),
    ("maxsubmitpu", Rule::MaxSubmitPerUser, None),
    ("maxsubmitjobspu", Rule::MaxSubmitPerUser, None),
    ("maxsubmitjobsperaccount", Rule::MaxSubmitPerAccount, None),
    ("maxsubmitpa", Rule::MaxSubmitPerAccount, None),
    ("maxsubmitjobspa", Rule::MaxSubmitPerAccount, None),
    ("maxtresperjob", Rule::MaxTres, None),
    ("maxtrespernode", Rule::MaxTresPerNode, None),
    ("maxtresperuser", Rule::MaxTresPerUser, None),
    ("maxtrespu", Rule::MaxTresPerUser, None),
    ("maxtresperaccount", Rule::MaxTresPerAccount, None),
    ("maxtrespa", Rule::MaxTresPerAccount, None),
    ("maxtresminsperjob", Rule::MaxTresMin, None),
    ("maxtresrunminsperuser", Rule::MaxTresRunMinPerUser, None),
    ("maxtresrunminspu", Rule::MaxTresRunMinPerUser, None),
    ("maxtresrunminsperaccount", Rule::MaxTresRunMinPerAccount, None),
    ("maxtresrunminspa", Rule::MaxTresRunMinPerAccount, None),
    ("maxwalldurationperjob", Rule::MaxWallMin, None),
    ("mincpus", Rule::MinTres, CPU),
    ("mintresperjob", Rule::MinTres, None),
    ("minpriothreshold", Rule::MinPriority, None),
];

/// Returns the row that `key` names exactly, or else the first one that it abbreviates.
pub fn named<'a>(rows: &'a [LimitOption], key: &str) -> Option<&'a LimitOption> {
    // A shorter prefix, such as `max`, names a whole family of limits.
    const MIN_PREFIX_LEN: usize = 4;
    let exact = rows.iter().find(|(name, ..)| *name == key);
    exact.or_else(|| rows.iter().find(|(name, ..)| key.len() >= MIN_PREFIX_LEN && name.starts_with(key)))
}

/// Parses the name of a resource, such as `cpu` or `gres/gpu:a100`, ignoring case.
pub fn tres(name: &str) -> Option<Tres> {
    let name = name.to_lowercase();
    Some(match name.as_str() {
        "cpu" => Tres::Cpu,
        "mem" => Tres::Memory,
        "energy" => Tres::Energy,
        "node" => Tres::Node,
        "billing" => Tres::Billing,
        "fs/disk" => Tres::Disk,
        "vmem" => Tres::Vmem,
        "pages" => Tres::Pages,
        _ => {
            if let Some(license) = name.strip_prefix("license/").filter(|rest| !rest.is_empty()) {
                return Some(Tres::License(license.to_owned()));
            }
            let gres = name.strip_prefix("gres/").filter(|rest| !rest.is_empty())?;
            let (name, kind) = gres.split_once(':').map_or((gres, None), |(name, kind)| (name, Some(kind.to_owned())));
            Tres::Gres { name: name.to_owned(), kind }
        }
    })
}

/// Returns Slurm's name for a resource.
pub fn tres_name(tres: &Tres) -> String {
    match tres {
        Tres::Cpu => "cpu".to_owned(),
        Tres::Memory => "mem".to_owned(),
        Tres::Energy => "energy".to_owned(),
        Tres::Node => "node".to_owned(),
        Tres::Billing => "billing".to_owned(),
        Tres::Disk => "fs/disk".to_owned(),
        Tres::Vmem => "vmem".to_owned(),
        Tres::Pages => "pages".to_owned(),
        Tres::Gres { name, kind: None } => format!("gres/{name}"),
        Tres::Gres { name, kind: Some(kind) } => format!("gres/{name}:{kind}"),
        Tres::License(name) => format!("license/{name}"),
    }
}

fn means_unlimited(value: &str) -> bool {
    matches!(value.to_lowercase().as_str(), "-1" | "none" | "unlimited" | "infinite")
}

/// Returns whether the resource is measured in MiB, and written with a unit such as `G`.
fn is_size(tres: &Tres) -> bool {
    matches!(tres, Tres::Memory | Tres::Vmem | Tres::Disk)
}

/// Parses the value of a limit. `-1` removes the limit. `text` is the whole argument, and an error is the message to
/// print.
pub fn edits(row: &LimitOption, text: &str, value: &str) -> Result<Vec<LimitEdit>, String> {
    parse_edits(row, value)
        .ok_or_else(|| format!(" Bad {} value: {value}\n", text.split('=').next().unwrap_or_default()))
}

fn parse_edits((_, rule, implied_tres): &LimitOption, value: &str) -> Option<Vec<LimitEdit>> {
    if let Some(tres) = implied_tres {
        return Some(vec![parse_tres_edit(*rule, tres.clone(), value)?]);
    }
    let limit = Limit { rule: *rule, tres: None };
    if means_unlimited(value) || (value.is_empty() && rule.of_tres()) {
        return Some(vec![LimitEdit { limit, value: None }]);
    }
    if !rule.of_tres() {
        let value = match rule {
            Rule::MaxWallMin | Rule::GrpWallMin => {
                time::Limit::parse(value).ok()?.seconds().map(|seconds| seconds.div_ceil(60))
            }
            _ => Some(value.parse().ok()?),
        };
        return Some(vec![LimitEdit { limit, value }]);
    }
    let mut edits = Vec::new();
    for part in value.split(',').filter(|part| !part.is_empty()) {
        let (name, amount) = part.split_once('=')?;
        edits.push(parse_tres_edit(*rule, tres(name)?, amount)?);
    }
    Some(edits)
}

fn parse_tres_edit(rule: Rule, tres: Tres, amount: &str) -> Option<LimitEdit> {
    let value = if means_unlimited(amount) {
        None
    } else if is_size(&tres) {
        Some(memory::parse_mib(amount).ok()?)
    } else {
        Some(amount.parse().ok()?)
    };
    Some(LimitEdit { limit: Limit { rule, tres: Some(tres) }, value })
}

/// Formats a limit on resources in the order of their ids, as `sshare` does: `cpu=10,mem=1G,gres/gpu=2`.
pub(crate) fn show_tres(limits: &Limits, rule: Rule) -> String {
    tres_parts(limits, rule).join(",")
}

fn tres_parts(limits: &Limits, rule: Rule) -> Vec<String> {
    let mut parts = Vec::new();
    for (tres, value) in limits.of(rule) {
        let Some(tres) = tres else { continue };
        let value = if is_size(tres) { memory::exact(value) } else { value.to_string() };
        parts.push(format!("{}={value}", tres_name(tres)));
    }
    parts
}

/// Formats a limit that is a single number or time. The result is empty if the limit is not set.
pub(crate) fn show_plain(limits: &Limits, rule: Rule) -> String {
    match (rule, limits.plain(rule)) {
        (_, None) => String::new(),
        (Rule::MaxWallMin | Rule::GrpWallMin, Some(minutes)) => time::long(minutes.saturating_mul(60)),
        (_, Some(value)) => value.to_string(),
    }
}

/// Formats a limit of either kind as `sacctmgr` does, with resources in the order of their names.
pub fn show(limits: &Limits, rule: Rule) -> String {
    if !rule.of_tres() {
        return show_plain(limits, rule);
    }
    let mut parts = tres_parts(limits, rule);
    parts.sort_unstable();
    parts.join(",")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn after(rows: &[LimitOption], words: &[(&str, &str)], rule: Rule) -> String {
        let mut limits = Limits::default();
        for (key, value) in words {
            let row = named(rows, key).unwrap();
            limits.edit(&edits(row, key, value).unwrap());
        }
        show(&limits, rule)
    }

    #[test]
    fn limits_are_set_and_taken_away() {
        type Case<'a> = (&'a [LimitOption], &'a [(&'a str, &'a str)], Rule, &'a str);
        let rows: &[Case<'_>] = &[
            (ASSOCIATION, &[("grptres", "cpu=10,mem=1G")], Rule::GrpTres, "cpu=10,mem=1G"),
            (ASSOCIATION, &[("grptres", "cpu=10,mem=1G"), ("grptres", "cpu=-1")], Rule::GrpTres, "mem=1G"),
            (ASSOCIATION, &[("grptres", "mem=2G"), ("grptres", "gres/gpu=2")], Rule::GrpTres, "gres/gpu=2,mem=2G"),
            (ASSOCIATION, &[("grptres", "node=2,cpu=3,billing=4")], Rule::GrpTres, "billing=4,cpu=3,node=2"),
            (ASSOCIATION, &[("grptres", "cpu=10"), ("grptres", "-1")], Rule::GrpTres, ""),
            (ASSOCIATION, &[("grpcpus", "4")], Rule::GrpTres, "cpu=4"),
            (ASSOCIATION, &[("maxwall", "1:00:00")], Rule::MaxWallMin, "01:00:00"),
            (ASSOCIATION, &[("maxwall", "5"), ("maxwall", "-1")], Rule::MaxWallMin, ""),
            (ASSOCIATION, &[("maxjobs", "3")], Rule::MaxJobs, "3"),
            (QOS, &[("maxtresperuser", "gres/gpu:a100=2")], Rule::MaxTresPerUser, "gres/gpu:a100=2"),
            (QOS, &[("maxjobsperuser", "2")], Rule::MaxJobsPerUser, "2"),
            (QOS, &[("maxwall", "1-0")], Rule::MaxWallMin, "1-00:00:00"),
        ];
        for (table, words, rule, want) in rows {
            assert_eq!(after(table, words, *rule), *want, "{words:?}");
        }
    }

    #[test]
    fn what_is_no_value_is_refused() {
        for (key, value) in
            [("maxjobs", "x"), ("grptres", "cpu"), ("grptres", "foo=1"), ("grptres", "cpu=x"), ("maxwall", "x")]
        {
            assert!(edits(named(ASSOCIATION, key).unwrap(), key, value).is_err(), "{key}={value}");
        }
        assert!(named(ASSOCIATION, "foo").is_none());
        assert!(named(ASSOCIATION, "max").is_none());
    }
}
