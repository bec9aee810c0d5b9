//! Reads the operators' names, of which the settings themselves hold only the user ids.

use gpun_core::settings::Settings;

/// Returns `operators` as it is written in the text of the settings.
pub fn operator_names(settings: &Settings) -> Option<Vec<String>> {
    let text: toml::Table = settings.source.as_ref()?.text.parse().ok()?;
    text.get("cluster")?.get("operators")?.clone().try_into().ok()
}
