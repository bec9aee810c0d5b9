//! Puts the figures of a budget into words, for `gpun why`, and lists the budgets for the dashboard.

use gpun_core::accounting::{
    Limits, ROOT, Rule, UsageGroup,
    book::BookView,
    budget::{BudgetOwner, BudgetStanding, LASTING_RULES},
    meter::Measure,
};

use super::usage::Usage;
use crate::{sacctmgr::limit::tres_name, text::time};

/// A budget whose usage stays when the jobs have ended. Amounts are in units of the measure multiplied by seconds.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BudgetUse {
    pub owner: BudgetOwner,
    /// The partition to which a user's budget is confined.
    pub partition: Option<String>,
    pub measure: Measure,
    pub size_s: u64,
    pub used_s: u64,
}

/// Lists the budgets of associations and qualities of service, without those whose usage is hidden.
pub fn list(book: &BookView) -> Vec<BudgetUse> {
    let mut budgets = Vec::new();
    for association in &book.associations {
        // As in Slurm, the root account has no such budgets.
        if association.user.is_none() && association.account == ROOT {
            continue;
        }
        let owner = BudgetOwner::Association { account: association.account.clone(), user: association.user.clone() };
        let usage = Usage::of(book, &UsageGroup::Association(association.id));
        budgets.extend(budgets_in(&association.limits, &usage, &owner, association.partition.as_deref()));
    }
    for qos in &book.qos {
        let usage = Usage::of(book, &UsageGroup::Qos(qos.id));
        budgets.extend(budgets_in(&qos.limits, &usage, &BudgetOwner::Qos(qos.name.clone()), None));
    }
    budgets
}

fn budgets_in(limits: &Limits, usage: &Usage<'_>, owner: &BudgetOwner, partition: Option<&str>) -> Vec<BudgetUse> {
    let mut budgets = Vec::new();
    if usage.is_hidden {
        return budgets;
    }
    for (tres, minutes) in LASTING_RULES.into_iter().flat_map(|rule| limits.of(rule)) {
        budgets.push(BudgetUse {
            owner: owner.clone(),
            partition: partition.map(str::to_owned),
            measure: tres.cloned(),
            size_s: minutes.saturating_mul(60),
            used_s: usage.used_s(tres),
        });
    }
    budgets
}

/// Explains how a budget holds a job back.
pub fn explain(standing: &BudgetStanding) -> String {
    let BudgetStanding { owner, minutes: size, .. } = standing;
    let unit = standing.measure.as_ref().map_or_else(|| "run time".to_owned(), tres_name);
    let reserved = minutes(standing.reserved_s);
    let mut text = match standing.used_s {
        Some(used_s) => {
            let name = if standing.rule == Rule::GrpWallMin { "GrpWall" } else { "GrpTRESMins" };
            format!("{owner} has used {} of its {size} minutes of {unit} ({name})", minutes(used_s))
        }
        None => {
            let (jobs, name) = match standing.rule {
                Rule::MaxTresRunMinPerUser => ("each user's running jobs", "MaxTRESRunMinsPerUser"),
                Rule::MaxTresRunMinPerAccount => ("each account's running jobs", "MaxTRESRunMinsPerAccount"),
                _ => ("its running jobs", "GrpTRESRunMins"),
            };
            format!("{owner} allows {jobs} {size} minutes of {unit} until their time limits ({name})")
        }
    };
    let Some(needed_s) = standing.needed_s else {
        return text + "; an operator can raise the budget, or reset its usage";
    };
    if standing.reserved_s > 0 {
        text.push_str(&format!("; running jobs may use {reserved} more"));
    }
    text.push_str(&format!("; this job needs at least {}", minutes(needed_s)));
    if let Some(limit_s) = standing.fitting_limit_s.filter(|limit_s| *limit_s >= 60) {
        text.push_str(&format!("; with --time={} it would fit", time::short(limit_s - limit_s % 60)));
    }
    text
}

/// Says that a budget will stop a running job in `left_s` seconds, which is before its time limit.
pub fn explain_stop(owner: &BudgetOwner, left_s: u64) -> String {
    let left = time::short(left_s);
    format!("it will be stopped earlier, in {left}, when the budget of {owner} is spent at the present rate of use")
}

/// Formats seconds as minutes, with one decimal place unless they are whole.
fn minutes(seconds: u64) -> String {
    match seconds % 60 / 6 {
        0 => (seconds / 60).to_string(),
        tenths => format!("{}.{tenths}", seconds / 60),
    }
}

#[cfg(test)]
mod tests {
    use gpun_core::accounting::Tres;

    use super::*;

    #[test]
    fn a_budget_is_explained_with_its_figures() {
        let spent = BudgetStanding {
            owner: BudgetOwner::Association { account: "lab".into(), user: None },
            rule: Rule::GrpTresMin,
            measure: Some(Tres::Gres { name: "gpu".into(), kind: None }),
            minutes: 100,
            used_s: Some(6000),
            reserved_s: 0,
            needed_s: None,
            fitting_limit_s: None,
        };
        let too_long = BudgetStanding {
            rule: Rule::GrpWallMin,
            measure: None,
            used_s: Some(3030),
            reserved_s: 600,
            needed_s: Some(3600),
            fitting_limit_s: Some(2370),
            ..spent.clone()
        };
        let of_user = BudgetStanding {
            owner: BudgetOwner::Qos("low".into()),
            rule: Rule::MaxTresRunMinPerUser,
            used_s: None,
            needed_s: Some(7200),
            ..spent.clone()
        };
        let rows = [
            (
                spent,
                "account lab has used 100 of its 100 minutes of gres/gpu (GrpTRESMins); an operator can raise the \
                 budget, or reset its usage",
            ),
            (
                too_long,
                "account lab has used 50.5 of its 100 minutes of run time (GrpWall); running jobs may use 10 more; \
                 this job needs at least 60; with --time=39:00 it would fit",
            ),
            (
                of_user,
                "quality of service low allows each user's running jobs 100 minutes of gres/gpu until their time \
                 limits (MaxTRESRunMinsPerUser); this job needs at least 120",
            ),
        ];
        for (standing, expected) in rows {
            assert_eq!(explain(&standing), expected);
        }
    }
}
