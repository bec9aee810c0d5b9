//! Weights of resources: `CPU=1000,GRES/gpu=3000` in a priority, `CPU=1.0,Mem=0.25G` in a bill.

use gpun_core::{
    accounting::Tres,
    priority::{Billing, ONE},
};

/// It can't be read.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "`{0}` is not RESOURCE=WEIGHT, such as cpu=1 or gres/gpu=8; resources are cpu, mem, node, gres/NAME and license/NAME"
)]
pub struct BadWeight(pub String);

fn resource(name: &str) -> Option<Tres> {
    let (class, rest) = name.split_once('/').unwrap_or((name, ""));
    let (own, kind) = rest.split_once(':').map_or((rest, None), |(own, kind)| (own, Some(kind.to_owned())));
    match (class.to_ascii_lowercase().as_str(), own) {
        ("cpu", "") => Some(Tres::Cpu),
        ("mem", "") => Some(Tres::Memory),
        ("node", "") => Some(Tres::Node),
        (_, "") => None,
        ("gres", _) => Some(Tres::Gres { name: own.to_lowercase(), kind }),
        ("license", _) => Some(Tres::License(rest.to_owned())),
        _ => None,
    }
}

/// A resource's name, as Slurm's documentation writes it in weights.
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

fn each<T>(text: &str, weight: impl Fn(&Tres, &str) -> Option<T>) -> Result<Vec<(Tres, T)>, BadWeight> {
    let one = |part: &str| {
        let (name, value) = part.split_once('=')?;
        let tres = resource(name.trim())?;
        weight(&tres, value.trim()).map(|weight| (tres, weight))
    };
    let parts = text.split(',').filter(|part| !part.trim().is_empty());
    parts.map(|part| one(part).ok_or_else(|| BadWeight(part.to_owned()))).collect()
}

/// Reads whole weights, as `PriorityWeightTRES` has them.
///
/// # Errors
/// [`BadWeight`], with the part that is none.
pub fn parse(text: &str) -> Result<Vec<(Tres, u32)>, BadWeight> {
    each(text, |_, value| value.parse().ok())
}

/// Writes them.
pub fn show(weights: &[(Tres, u32)]) -> String {
    weights.iter().map(|(tres, weight)| format!("{}={weight}", name(tres))).collect::<Vec<_>>().join(",")
}

/// Reads `TRESBillingWeights`. A weight of memory is for each MiB, unless a unit follows.
///
/// # Errors
/// [`BadWeight`], with the part that is none.
pub fn parse_billing(text: &str) -> Result<Billing, BadWeight> {
    let weight = |tres: &Tres, value: &str| {
        let number = value.trim_end_matches(char::is_alphabetic);
        let each = match value[number.len()..].to_ascii_uppercase().as_str() {
            "" => 1.0,
            unit if *tres == Tres::Memory => 1024_f64.powi("KMGTP".find(unit).filter(|_| unit.len() == 1)? as i32 - 1),
            _ => return None,
        };
        let weight = number.parse::<f64>().ok().filter(|weight| (0.0..=1e6).contains(weight))?;
        Some((weight / each * ONE as f64).round() as u64)
    };
    each(text, weight).map(Billing)
}

/// Writes them, memory for each GiB.
pub fn show_billing(billing: &Billing) -> String {
    let one = |(tres, weight): &(Tres, u64)| match *weight as f64 / ONE as f64 {
        each if *tres == Tres::Memory => format!("Mem={}G", (each * 1_024_000.0).round() / 1000.0),
        each => format!("{}={each}", name(tres)),
    };
    billing.0.iter().map(one).collect::<Vec<_>>().join(",")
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
}
