//! The Gregorian calendar, for days that are counted from the beginning of 1970.

/// A day's place in its month, year and week.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Date {
    /// The day of the month, counted from 1.
    pub(crate) day: u64,
    /// January is 1.
    pub(crate) month: u64,
    /// Sunday is 0.
    pub(crate) weekday: u64,
}

impl Date {
    pub(crate) fn of_day(day: u64) -> Self {
        // Years are counted from 1 March of the year 0, so that a leap day is the last of its year. The calendar
        // repeats after 400 years, or 146,097 days.
        let in_cycle = (day + 719_468) % 146_097;
        let year = (in_cycle - in_cycle / 1460 + in_cycle / 36_524 - in_cycle / 146_096) / 365;
        let in_year = in_cycle - (365 * year + year / 4 - year / 100);
        // From March on, each five months have 153 days.
        let months_after_march = (5 * in_year + 2) / 153;
        Self {
            day: in_year - (153 * months_after_march + 2) / 5 + 1,
            month: (months_after_march + 2) % 12 + 1,
            // Day 0 was a Thursday.
            weekday: (day + 4) % 7,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn days_have_their_dates() {
        // The rows are 1970-01-01, 2000-02-29, 2026-12-31, 2100-02-28 and the day after it.
        for (number, day, month, weekday) in
            [(0, 1, 1, 4), (11_016, 29, 2, 2), (20_818, 31, 12, 4), (47_540, 28, 2, 0), (47_541, 1, 3, 1)]
        {
            assert_eq!(Date::of_day(number), Date { day, month, weekday }, "{number}");
        }
    }
}
