//! Owners who take their machines back at about the same time of each day. A simulation begins at midnight.

use gpun_sim::{campus::Absence, dice::Dice, message::Ms};
use serde::Deserialize;

use crate::campus::{DAY, HOUR, check_range};

/// A machine stays for at least this long between two absences.
const STAY_MIN: Ms = 1000;

/// The key `owner` of a `[[machine]]`.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields, default, expecting = "a table such as { returns_hour = 8, within_minutes = 60 }")]
pub(crate) struct DailyOwner {
    returns_hour: f64,
    within_minutes: f64,
    stays_hours: f64,
}

impl Default for DailyOwner {
    fn default() -> Self {
        Self { returns_hour: 8.0, within_minutes: 60.0, stays_hours: 9.0 }
    }
}

impl DailyOwner {
    pub(crate) fn check(&self, machine: &str) -> Result<(), String> {
        let key = |name| format!("owner.{name} of the machine {machine:?}");
        check_range(&key("returns_hour"), self.returns_hour, 0.0, 24.0)?;
        check_range(&key("within_minutes"), self.within_minutes, 0.0, 1440.0)?;
        check_range(&key("stays_hours"), self.stays_hours, 0.02, 24.0)
    }

    /// Returns a machine's `other` absences together with the owner's stays that begin within `length`.
    pub(crate) fn add_stays(&self, mut other: Vec<Absence>, length: f64, dice: &mut Dice) -> Vec<Absence> {
        for day in 0..(length / DAY).ceil() as u64 {
            let earliest = (day as f64 * DAY + self.returns_hour * HOUR) as Ms;
            let from = earliest + dice.range(0, (self.within_minutes * 60_000.0) as Ms);
            if from < length as Ms {
                other.push(Absence { from, until: from + (self.stays_hours * HOUR) as Ms, with_notice: true });
            }
        }
        join_overlaps(other)
    }
}

/// Sorts absences. One that begins while the machine is away only extends that time.
fn join_overlaps(mut absences: Vec<Absence>) -> Vec<Absence> {
    absences.sort_by_key(|absence| absence.from);
    let mut joined: Vec<Absence> = Vec::new();
    for absence in absences {
        match joined.last_mut() {
            Some(last) if absence.from < last.until + STAY_MIN => last.until = last.until.max(absence.until),
            _ => joined.push(absence),
        }
    }
    joined
}
