//! The time zone in which times are read and printed.

use jiff::tz::TimeZone;

/// Returns the zone that `TZ` names, or else the machine's.
///
/// `/etc/localtime` is read directly, because [`TimeZone::system`] first lists all zones, which takes longer than the
/// rest of a command.
pub(crate) fn local() -> TimeZone {
    if std::env::var_os("TZ").is_none()
        && let Ok(data) = std::fs::read("/etc/localtime")
        && let Ok(zone) = TimeZone::tzif("Local", &data)
    {
        return zone;
    }
    TimeZone::system()
}
