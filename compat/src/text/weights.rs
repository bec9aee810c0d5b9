//! Weights of resources, as in `PriorityWeightTRES` (`CPU=1000,GRES/gpu=3000`) and `TRESBillingWeights`
//! (`CPU=1.0,Mem=0.25G`), and the words of `PriorityFlags` and `PriorityUsageResetPeriod`.

use gpun_core::{
    accounting::Tres,
    priority::{Billing, ONE, PriorityFlag, ResetPeriod, Weights},
};

/// The item of a list of weights that is not valid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "`{0}` is not RESOURCE=WEIGHT, such as cpu=1 or gres/gpu=8; resources are cpu, mem, node, gres/NAME and license/NAME"
)]
pub struct BadWeight(pub String);

fn parse_resource(name: &str) -> Option<Tres> {
    let (class, rest) = name.split_once('/').unwrap_or((name, ""));
    let (resource, kind) = match rest.split_once(':') {
        Some((resource, kind)) => (resource, Some(kind.to_owned())),
        None => (rest, None),
    };
    match (class.to_ascii_lowercase().as_str(), resource) {
        ("cpu", "") => Some(Tres::Cpu),
        ("mem", "") => Some(Tres::Memory),
        ("node", "") => Some(Tres::Node),
        (_, "") => None,
        ("gres", _) => Some(Tres::Gres { name: resource.to_lowercase(), kind }),
        ("license", _) => Some(Tres::License(rest.to_owned())),
        _ => None,
    }
}

/// Returns a resource's name as Slurm's documentation writes it in weights.
pub fn name(tres: &Tres) -> String {
    match tres {
        Tres::Cpu => "CPU".to_owned(),
        Tres::Memory => "Mem".to_owned(),
        Tres::Gres { name, kind: None } => format!("GRES/{name}"),
        Tres::Gres { name, kind: Some(kind) } => format!("GRES/{name}:{kind}"),
        Tres::License(name) => format!("License/{name}"),
        other => format!("{other:?}"),
    }
}

/// Parses a list of `RESOURCE=WEIGHT`, using `parse_weight` for each weight.
fn parse_list<T>(text: &str, parse_weight: impl Fn(&Tres, &str) -> Option<T>) -> Result<Vec<(Tres, T)>, BadWeight> {
    let mut weights = Vec::new();
    for part in text.split(',').filter(|part| !part.trim().is_empty()) {
        if let Some((name, value)) = part.split_once('=')
            && let Some(tres) = parse_resource(name.trim())
            && let Some(weight) = parse_weight(&tres, value.trim())
        {
            weights.push((tres, weight));
        } else {
            return Err(BadWeight(part.to_owned()));
        }
    }
    Ok(weights)
}

/// Parses the integer weights of `PriorityWeightTRES`.
pub fn parse(text: &str) -> Result<Vec<(Tres, u32)>, BadWeight> {
    parse_list(text, |_, value| value.parse().ok())
}

/// Formats the weights of `PriorityWeightTRES`.
pub fn show(weights: &[(Tres, u32)]) -> String {
    weights.iter().map(|(tres, weight)| format!("{}={weight}", name(tres))).collect::<Vec<_>>().join(",")
}

/// Parses `PriorityWeightTRES` into millionths. A weight may be a fraction, or negative.
pub fn parse_exact(text: &str) -> Result<Vec<(Tres, i64)>, BadWeight> {
    parse_list(text, |_, value| {
        let weight = value.parse::<f64>().ok().filter(|weight| weight.abs() <= f64::from(u32::MAX))?;
        Some((weight * ONE as f64).round() as i64)
    })
}

/// Formats a site's `PriorityWeightTRES`.
pub(crate) fn show_tres(weights: &Weights) -> String {
    let parts = weights.tres_weights().map(|(tres, weight)| format!("{}={}", name(tres), weight as f64 / ONE as f64));
    parts.collect::<Vec<_>>().join(",")
}

/// The flags that have an effect, in the order in which Slurm shows them.
const FLAGS: [(&str, PriorityFlag); 7] = [
    ("ACCRUE_ALWAYS", PriorityFlag::AccrueAlways),
    ("SMALL_RELATIVE_TO_TIME", PriorityFlag::SmallRelativeToTime),
    ("MAX_TRES", PriorityFlag::MaxTres),
    ("NO_NORMAL_ASSOC", PriorityFlag::NoNormalAssoc),
    ("NO_NORMAL_PART", PriorityFlag::NoNormalPart),
    ("NO_NORMAL_QOS", PriorityFlag::NoNormalQos),
    ("NO_NORMAL_TRES", PriorityFlag::NoNormalTres),
];

/// Slurm's other flags, each with what happens instead.
const FLAGS_WITHOUT_EFFECT: [(&str, &str); 4] = [
    ("CALCULATE_RUNNING", "CALCULATE_RUNNING has no effect: a running job keeps the priority with which it started"),
    ("DEPTH_OBLIVIOUS", "DEPTH_OBLIVIOUS has no effect: shares are ranked by the fair tree"),
    ("INCR_ONLY", "INCR_ONLY has no effect: a waiting job's priority can fall"),
    ("NO_FAIR_TREE", "NO_FAIR_TREE has no effect: shares are ranked by the fair tree"),
];

/// Returns the flags that a word sets, or `None` if it is not one that has an effect.
fn flags_named(word: &str) -> Option<Vec<PriorityFlag>> {
    let word = word.to_ascii_uppercase();
    let mut flags = Vec::new();
    for (name, flag) in FLAGS {
        if name == word || (word == "NO_NORMAL_ALL" && name.starts_with("NO_NORMAL_")) {
            flags.push(flag);
        }
    }
    if flags.is_empty() { None } else { Some(flags) }
}

fn words(text: &str) -> impl Iterator<Item = &str> {
    text.split(',').map(str::trim).filter(|word| !word.is_empty())
}

fn unknown_flag(word: &str) -> String {
    let names: Vec<String> = FLAGS.iter().map(|(name, _)| name.to_ascii_lowercase()).collect();
    format!("`{word}` is not one of {}, no_normal_all", names.join(", "))
}

/// Parses a list of flags, in any case. The result is sorted and unique.
pub fn parse_flags(text: &str) -> Result<Vec<PriorityFlag>, String> {
    let mut flags = Vec::new();
    for word in words(text) {
        flags.extend(flags_named(word).ok_or_else(|| unknown_flag(word))?);
    }
    flags.sort_unstable();
    flags.dedup();
    Ok(flags)
}

/// Formats `PriorityFlags`.
pub(crate) fn show_flags(flags: &[PriorityFlag]) -> String {
    let names = FLAGS.iter().filter(|(_, flag)| flags.contains(flag)).map(|(name, _)| *name);
    names.collect::<Vec<_>>().join(",")
}

/// Converts Slurm's `PriorityFlags` for `gpunion.toml`, and adds a sentence to `differences` for each flag without
/// effect. Returns `None` if no flag is left.
pub(crate) fn import_flags(text: &str, differences: &mut Vec<&str>) -> Result<Option<String>, String> {
    let mut kept = Vec::new();
    // Earlier versions of Slurm had to be asked for the fair tree.
    for word in words(text).filter(|word| !word.eq_ignore_ascii_case("FAIR_TREE")) {
        if flags_named(word).is_some() {
            kept.push(word.to_ascii_lowercase());
            continue;
        }
        let without_effect = FLAGS_WITHOUT_EFFECT.iter().find(|(name, _)| word.eq_ignore_ascii_case(name));
        let (_, difference) = without_effect.ok_or_else(|| unknown_flag(word))?;
        differences.push(*difference);
    }
    Ok(if kept.is_empty() { None } else { Some(kept.join(",")) })
}

const RESET_PERIODS: [(&str, Option<ResetPeriod>); 6] = [
    ("NONE", None),
    ("DAILY", Some(ResetPeriod::Daily)),
    ("WEEKLY", Some(ResetPeriod::Weekly)),
    ("MONTHLY", Some(ResetPeriod::Monthly)),
    ("QUARTERLY", Some(ResetPeriod::Quarterly)),
    ("YEARLY", Some(ResetPeriod::Yearly)),
];

/// Parses the period after which usage is reset, in any case.
pub fn parse_reset_period(text: &str) -> Result<Option<ResetPeriod>, String> {
    match RESET_PERIODS.iter().find(|(name, _)| text.eq_ignore_ascii_case(name)) {
        Some((_, period)) => Ok(*period),
        None => Err(format!("`{text}` is not one of none, daily, weekly, monthly, quarterly, yearly")),
    }
}

/// Formats `PriorityUsageResetPeriod`.
pub(crate) fn show_reset_period(period: Option<ResetPeriod>) -> &'static str {
    RESET_PERIODS.iter().find(|(_, other)| *other == period).map_or("NONE", |(name, _)| *name)
}

/// Converts Slurm's `PriorityUsageResetPeriod` for `gpunion.toml`, and adds to `differences` what will be different.
/// Returns `None` if there is no period.
pub(crate) fn import_reset_period(text: &str, differences: &mut Vec<&str>) -> Result<Option<String>, String> {
    if text.eq_ignore_ascii_case("NOW") {
        differences.push("a restart does not reset usage: run `sacctmgr modify account root set RawUsage=0`");
        return Ok(None);
    }
    if parse_reset_period(text)?.is_none() {
        return Ok(None);
    }
    differences.push("a period begins at midnight UTC, not at local midnight");
    Ok(Some(text.to_ascii_lowercase()))
}

/// Parses `TRESBillingWeights`. The weight of memory is per MiB, unless a unit follows it.
pub fn parse_billing(text: &str) -> Result<Billing, BadWeight> {
    parse_list(text, parse_billing_weight).map(Billing)
}

/// Returns a weight as a fixed-point number, in which [`ONE`] means 1.
fn parse_billing_weight(tres: &Tres, value: &str) -> Option<u64> {
    let number = value.trim_end_matches(char::is_alphabetic);
    let unit = value[number.len()..].to_ascii_uppercase();
    let mib_per_unit = match unit.as_str() {
        "" => 1.0,
        _ if *tres != Tres::Memory => return None,
        "K" => 1.0 / 1024.0,
        "M" => 1.0,
        "G" => 1024.0,
        "T" => 1024.0 * 1024.0,
        "P" => 1024.0 * 1024.0 * 1024.0,
        _ => return None,
    };
    let weight = number.parse::<f64>().ok().filter(|weight| (0.0..=1e6).contains(weight))?;
    Some((weight / mib_per_unit * ONE as f64).round() as u64)
}

/// Formats `TRESBillingWeights`. The weight of memory is shown per GiB, with three decimals at most.
pub(crate) fn show_billing(billing: &Billing) -> String {
    let mut parts = Vec::new();
    for (tres, fixed_point) in &billing.0 {
        let weight = *fixed_point as f64 / ONE as f64;
        if *tres == Tres::Memory {
            parts.push(format!("Mem={}G", (weight * 1_024_000.0).round() / 1000.0));
        } else {
            parts.push(format!("{}={weight}", name(tres)));
        }
    }
    parts.join(",")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn billing_weights_are_read_in_any_case_and_written_back() {
        let rows = [
            ("CPU=1.5,Mem=0.25G,GRES/gpu=4", Some("CPU=1.5,Mem=0.25G,GRES/gpu=4")),
            ("cpu=1, gres/GPU:a100=8,license/ansys=0.5,", Some("CPU=1,GRES/gpu:a100=8,License/ansys=0.5")),
            ("mem=1,node=2", Some("Mem=1024G,Node=2")),
            ("", Some("")),
            ("cpu=1G", None),
            ("cpu=-1", None),
            ("cpu=NaN", None),
            ("mem=1GT", None),
            ("gres/=1", None),
            ("zz=1", None),
        ];
        for (text, shown) in rows {
            assert_eq!(parse_billing(text).ok().map(|billing| show_billing(&billing)).as_deref(), shown, "{text}");
        }
        assert_eq!(parse("CPU=1000,GRES/gpu=3000").map(|all| show(&all)).as_deref(), Ok("CPU=1000,GRES/gpu=3000"));
        assert_eq!(parse("CPU=0.5"), Err(BadWeight("CPU=0.5".to_owned())));
    }

    #[test]
    fn priority_weights_may_be_fractions_or_negative() {
        // Each row has the text, how it is shown, and whether earlier versions can read it.
        let rows = [
            ("CPU=1000,GRES/gpu=3000", "CPU=1000,GRES/gpu=3000", true),
            ("cpu=1000,mem=.03", "CPU=1000,Mem=0.03", false),
            ("GRES/gpu=-500", "GRES/gpu=-500", false),
        ];
        for (text, shown, is_whole) in rows {
            let mut weights = Weights::default();
            weights.set_tres_weights(parse_exact(text).unwrap());
            assert_eq!(show_tres(&weights), shown);
            assert_eq!(weights.exact_tres.is_empty(), is_whole, "{text}");
        }
        for text in ["cpu=NaN", "cpu=inf", "cpu=1e10", "cpu="] {
            assert_eq!(parse_exact(text), Err(BadWeight(text.to_owned())));
        }
    }

    #[test]
    fn the_import_keeps_flags_with_an_effect_and_names_the_others() {
        let rows = [
            ("FAIR_TREE", None, 0),
            ("MAX_TRES,Small_Relative_To_Time", Some("SMALL_RELATIVE_TO_TIME,MAX_TRES"), 0),
            ("NO_NORMAL_ALL,NO_FAIR_TREE", Some("NO_NORMAL_ASSOC,NO_NORMAL_PART,NO_NORMAL_QOS,NO_NORMAL_TRES"), 1),
            ("CALCULATE_RUNNING,DEPTH_OBLIVIOUS,INCR_ONLY", None, 3),
        ];
        for (text, shown, count) in rows {
            let mut differences = Vec::new();
            let kept = import_flags(text, &mut differences).unwrap();
            assert_eq!(kept.map(|kept| show_flags(&parse_flags(&kept).unwrap())).as_deref(), shown);
            assert_eq!(differences.len(), count, "{text}");
        }
        assert!(import_flags("FASTEST", &mut Vec::new()).is_err());
        assert!(parse_flags("no_fair_tree").is_err());
    }

    #[test]
    fn reset_periods_are_imported() {
        let rows = [("MONTHLY", Ok(Some("monthly"))), ("none", Ok(None)), ("NOW", Ok(None)), ("hourly", Err(()))];
        for (text, expected) in rows {
            let imported = import_reset_period(text, &mut Vec::new());
            assert_eq!(imported.as_ref().map(Option::as_deref).map_err(|_| ()), expected);
        }
        assert_eq!(show_reset_period(parse_reset_period("weekly").unwrap()), "WEEKLY");
    }
}
