//! Renders figures as JSON. Programs read it, so fields may be added but never changed.

use serde_json::{Map, Value, json};

use crate::{
    arms::ArmResult,
    figures::{Figures, LabFigures},
    measures::{DEPOT_MEASURES, Quantity, measures_of},
    seeds::SeedResult,
    text::hours,
};

fn lab(figures: &Figures, name: Option<&str>, lab: &LabFigures) -> Value {
    json!({
        "name": name,
        "owned": lab.owned,
        "utilisation": figures.utilisation(lab),
        "used_hours": hours(lab.used_ms),
        "lent_hours": hours(lab.lent_ms),
        "borrowed_hours": hours(lab.borrowed_ms),
        "lost_hours": hours(lab.lost_ms),
        "jobs": { "started": lab.waits_s.len(), "completed": lab.completed, "waiting": lab.waiting },
        "wait_s": { "median": lab.wait_s(0.5), "p95": lab.wait_s(0.95), "max": lab.wait_s(1.0) },
        "moves": {
            "continued": lab.moves.continued,
            "went_back": lab.moves.went_back,
            "restarted": lab.moves.restarted,
            "with_notice": lab.moves.with_notice,
        },
    })
}

/// Returns the figures of one campus.
pub fn figures(figures: &Figures) -> Value {
    json!({
        "from_ms": figures.from.0,
        "until_ms": figures.until.0,
        "unit": figures.unit().to_lowercase(),
        "total": lab(figures, None, &figures.total),
        "labs": figures.labs.iter().map(|(name, row)| lab(figures, Some(name), row)).collect::<Vec<_>>(),
        "measured_gpu_utilisation": figures.measured(),
        "utilisation_over_time": figures.utilisation_over_time(),
    })
}

/// Returns the results of each arm of a simulation.
pub fn arms(runs: &[ArmResult]) -> Value {
    json!({ "simulated": true, "arms": runs.iter().map(arm).collect::<Vec<_>>() })
}

/// Returns what [`arms`] returns for the first seed, together with the arms of every seed and their ranges.
pub fn study(results: &[SeedResult]) -> Value {
    let seeds = SeedResult::arms_of_each(results);
    let first = seeds.first().copied().unwrap_or_default();
    let mut value = arms(first);
    value["seeds"] = results.iter().map(seed).collect();
    value["ranges"] = first.iter().enumerate().map(|(index, run)| ranges(&seeds, index, run.name)).collect();
    value
}

fn seed(result: &SeedResult) -> Value {
    json!({ "seed": result.seed, "arms": result.arms.iter().map(arm).collect::<Vec<_>>() })
}

/// Returns the mean, the least and the greatest value of each measure in the arm at `index`.
fn ranges(seeds: &[&[ArmResult]], index: usize, name: &str) -> Value {
    let mut object = Map::new();
    object.insert("arm".to_owned(), name.into());
    for row in measures_of(seeds) {
        let range = match row.measure.spread(seeds, index) {
            Some(spread) => json!({ "mean": spread.mean, "min": spread.min, "max": spread.max }),
            None => Value::Null,
        };
        object.insert(row.key.to_owned(), range);
    }
    Value::Object(object)
}

fn arm(run: &ArmResult) -> Value {
    json!({
        "arm": run.name,
        "useful_utilisation": run.useful(),
        "refused": run.outcome.refused,
        "sessions": run.outcome.sessions,
        "sessions_served": run.outcome.sessions_served,
        "checkpoint_hours": hours(run.outcome.saving_ms),
        "depot": run.outcome.depot.map(|_| depot(run)),
        "figures": figures(&run.figures),
    })
}

fn depot(run: &ArmResult) -> Value {
    let mut object = Map::new();
    for row in &DEPOT_MEASURES {
        let value = row.measure.value(run, &[]);
        let value = if row.quantity == Quantity::Count { json!(value.map(|count| count as u64)) } else { json!(value) };
        object.insert(row.key.to_owned(), value);
    }
    Value::Object(object)
}
