//! `scontrol show reservation` and `sinfo --reservation`.

use gpun_core::view::ReservationView;

use super::reservation_keys::flag_names;
use crate::{
    format::{FormatContext, block},
    text::{hostlist::compress, printable::printable, time},
};

/// Formats a reservation as a block, or as one line.
pub fn show(view: &ReservationView, one_line: bool, shown: &FormatContext<'_>) -> String {
    let reservation = &view.reservation;
    let lines = [
        format!(
            "ReservationName={} StartTime={} EndTime={} Duration={}",
            reservation.name,
            shown.time(reservation.start),
            shown.time(reservation.end),
            duration(view)
        ),
        format!(
            "Nodes={} NodeCnt={} CoreCnt={} Features=(null) PartitionName={} Flags={}",
            compress(reservation.nodes.iter().map(String::as_str)),
            reservation.nodes.len(),
            view.cores,
            reservation.partition.as_deref().unwrap_or("(null)"),
            flag_names(&reservation.flags)
        ),
        format!("TRES=cpu={}", view.cpus),
        format!(
            "Users={} Groups=(null) Accounts={} Licenses=(null) State={} BurstBuffer=(null)",
            list_or_null(&reservation.users),
            list_or_null(&reservation.accounts),
            state(view, shown)
        ),
        "MaxStartDelay=(null)".to_owned(),
    ];
    if one_line { block(&lines, " ", "\n") } else { block(&lines, "\n   ", "\n\n") }
}

/// Returns the message for a reservation that does not exist.
pub fn not_found(name: &str) -> String {
    format!("Reservation {} not found\n", printable(name))
}

/// Returns the output of `sinfo --reservation`.
pub fn table(views: &[ReservationView], no_header: bool, shown: &FormatContext<'_>) -> String {
    let longest_name = views.iter().map(|view| printable(&view.reservation.name).chars().count()).max();
    let name_width = longest_name.unwrap_or(0).max("RESV_NAME".len());
    let mut out = String::new();
    if !no_header {
        out.push_str(&table_line(name_width, ["RESV_NAME", "STATE", "START_TIME", "END_TIME", "DURATION", "NODELIST"]));
    }
    for view in views {
        let reservation = &view.reservation;
        let name = printable(&reservation.name);
        let start = shown.time(reservation.start);
        let end = shown.time(reservation.end);
        let nodes = compress(reservation.nodes.iter().map(String::as_str));
        out.push_str(&table_line(name_width, [&name, state(view, shown), &start, &end, &duration(view), &nodes]));
    }
    out
}

fn table_line(name_width: usize, [name, state, start, end, duration, nodes]: [&str; 6]) -> String {
    format!("{name:<name_width$}  {state:>8}  {start:>19}  {end:>19}  {duration:>11}  {nodes}\n")
}

fn list_or_null(list: &[String]) -> String {
    if list.is_empty() { "(null)".to_owned() } else { list.join(",") }
}

fn state(view: &ReservationView, shown: &FormatContext<'_>) -> &'static str {
    if view.reservation.is_active(shown.now()) { "ACTIVE" } else { "INACTIVE" }
}

fn duration(view: &ReservationView) -> String {
    let reservation = &view.reservation;
    time::long(reservation.end.0.saturating_sub(reservation.start.0) / 1_000)
}

#[cfg(test)]
mod tests {
    use gpun_core::{
        TimeMs,
        reservation::{Reservation, ReservationFlag},
    };
    use jiff::tz::TimeZone;

    use super::*;
    use crate::text::moment::Style;

    const START: TimeMs = TimeMs(1_796_128_916_000);

    fn views() -> Vec<ReservationView> {
        let reservation = Reservation {
            name: "alice_5".into(),
            start: START,
            end: START.plus_s(1800),
            nodes: vec!["n5".into(), "n6".into()],
            users: vec!["alice".into()],
            flags: vec![ReservationFlag::SpecNodes, ReservationFlag::Maint],
            ..Reservation::default()
        };
        let year = Reservation {
            name: "y".into(),
            end: START.plus_s(365 * 86_400),
            nodes: vec!["n3".into()],
            users: Vec::new(),
            accounts: vec!["chem".into(), "bio".into()],
            partition: Some("debug".into()),
            flags: Vec::new(),
            ..reservation.clone()
        };
        [(reservation, 16), (year, 8)]
            .map(|(reservation, cpus)| ReservationView { reservation, cpus, cores: cpus })
            .to_vec()
    }

    fn with_shown(now: TimeMs, check: impl FnOnce(&FormatContext<'_>)) {
        check(&FormatContext {
            now_s: (now.0 / 1_000) as i64,
            zone: &TimeZone::UTC,
            style: Style::Standard,
            cluster: "ref",
            user_name: &|_| None,
            def_mem_per_cpu_mib: None,
            bitstr_len: None,
            noconvert: false,
        });
    }

    #[test]
    fn blocks_lines_and_the_table_are_slurms() {
        let views = views();
        with_shown(TimeMs(START.0 - 1_000), |shown| {
            assert_eq!(
                show(&views[0], false, shown),
                "ReservationName=alice_5 StartTime=2026-12-01T12:41:56 EndTime=2026-12-01T13:11:56 Duration=00:30:00\n   \
                 Nodes=n[5-6] NodeCnt=2 CoreCnt=16 Features=(null) PartitionName=(null) Flags=MAINT,SPEC_NODES\n   \
                 TRES=cpu=16\n   \
                 Users=alice Groups=(null) Accounts=(null) Licenses=(null) State=INACTIVE BurstBuffer=(null)\n   \
                 MaxStartDelay=(null)\n\n"
            );
            let line = show(&views[1], true, shown);
            let middle = " PartitionName=debug Flags= TRES=cpu=8 Users=(null) Groups=(null) Accounts=chem,bio ";
            assert!(line.contains(middle), "{line}");
            assert!(line.ends_with(" MaxStartDelay=(null)\n") && line.lines().count() == 1, "{line}");
            assert_eq!(
                table(&views, false, shown),
                "RESV_NAME     STATE           START_TIME             END_TIME     DURATION  NODELIST\n\
                 alice_5    INACTIVE  2026-12-01T12:41:56  2026-12-01T13:11:56     00:30:00  n[5-6]\n\
                 y          INACTIVE  2026-12-01T12:41:56  2027-12-01T12:41:56  365-00:00:00  n3\n"
            );
        });
        with_shown(START, |shown| {
            assert!(show(&views[0], true, shown).contains(" State=ACTIVE "));
        });
        assert_eq!(not_found("x"), "Reservation x not found\n");
    }
}
