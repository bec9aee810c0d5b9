//! The time zone in which times are read and printed.

use jiff::tz::TimeZone;

/// That of `TZ`, or else the machine's. [`TimeZone::system`] first lists all zones, which takes longer than the rest of a command.
pub fn local() -> TimeZone {
    let of_machine = || TimeZone::tzif("Local", &std::fs::read("/etc/localtime").ok()?).ok();
    std::env::var_os("TZ").is_none().then(of_machine).flatten().unwrap_or_else(TimeZone::system)
}
