//! The checkpoint setting of a job or a partition: `best`, `auto`, `signal`, `training`, `every=30m`, `total=3d`.

use gpun_core::checkpoint::CheckpointOptions;

use super::time;

/// A word that is not a valid checkpoint setting.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "`{0}` is not best, auto, signal, none, training, total=TIME such as total=3d, every=auto, every=never or \
     every=TIME such as every=30m"
)]
pub struct BadCheckpoint(pub String);

/// Parses a comma-separated list of settings in any case, and ignores blanks around them. Later words override earlier
/// ones, but none takes back `training` or `best`.
pub fn parse(text: &str) -> Result<CheckpointOptions, BadCheckpoint> {
    let mut wanted = CheckpointOptions::default();
    for given in text.split(',').map(str::trim) {
        let word = given.to_ascii_lowercase();
        match word.as_str() {
            "auto" | "criu" => wanted.by_itself = false,
            "signal" | "none" => wanted.by_itself = true,
            "training" => wanted.training = true,
            "best" => {
                wanted.training = true;
                wanted.best = true;
            }
            _ if let Some(total) = word.strip_prefix("total=") => {
                wanted.total_s = parse_total(total).ok_or_else(|| BadCheckpoint(given.to_owned()))?;
            }
            "every=auto" | "every=never" => {
                wanted.every_s = 0;
                wanted.timed = Some(word == "every=auto");
            }
            _ => {
                let interval = word.strip_prefix("every=").and_then(time::span);
                wanted.every_s = interval.ok_or_else(|| BadCheckpoint(given.to_owned()))?;
            }
        }
    }
    Ok(wanted)
}

/// Reads a time as `--time` does, in which a bare number is minutes, or else one with a unit.
fn parse_total(text: &str) -> Option<u64> {
    match time::Limit::parse(text) {
        Ok(limit) => limit.seconds().filter(|seconds| *seconds > 0),
        Err(_) => time::span(text),
    }
}

/// Returns the setting of a job that has the option twice. The later one counts, but an interval, a total and a saved
/// training add to each other, so that none turns another off unnoticed.
pub(crate) fn combine(earlier: CheckpointOptions, later: CheckpointOptions) -> CheckpointOptions {
    let names_interval = interval_word(later).is_some();
    let names_only_times = (names_interval || later.total_s > 0) && !later.training && !later.by_itself;
    let has_training = earlier.training || earlier.total_s > 0 || later.total_s > 0;
    let adds_times = names_only_times && has_training;
    if !later.training && !adds_times {
        return later;
    }
    let way = if adds_times { earlier } else { later };
    let interval = if names_interval { later } else { earlier };
    let total_s = if later.total_s > 0 { later.total_s } else { earlier.total_s };
    CheckpointOptions { every_s: interval.every_s, timed: interval.timed, total_s, ..way }
}

/// Formats a setting so that [`parse`] accepts it.
pub fn show(wanted: CheckpointOptions) -> String {
    let mut words = Vec::new();
    if wanted.best {
        words.push("best".to_owned());
    } else if wanted.training {
        words.push("training".to_owned());
    }
    if wanted.by_itself {
        words.push("signal".to_owned());
    }
    // With `signal` alone, the interval has no effect.
    if wanted.training || !wanted.by_itself {
        words.extend(interval_word(wanted));
    }
    if wanted.total_s > 0 {
        words.push(format!("total={}", time::long(wanted.total_s)));
    }
    if words.is_empty() { "auto".to_owned() } else { words.join(",") }
}

fn interval_word(wanted: CheckpointOptions) -> Option<String> {
    match (wanted.every_s, wanted.timed) {
        (0, None) => None,
        (0, Some(true)) => Some("every=auto".to_owned()),
        (0, Some(false)) => Some("every=never".to_owned()),
        (every_s, _) => Some(format!("every={every_s}s")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn words_are_read_one_by_one() {
        let rows = [
            ("auto", Some((0, false))),
            ("signal", Some((0, true))),
            ("every=30m", Some((1800, false))),
            ("criu,every=2h", Some((7200, false))),
            ("signal,every=90", Some((90, true))),
            ("", None),
            ("every=", None),
            ("every=soon", None),
            ("auto,often", None),
            ("training,", None),
            ("train", None),
            ("total=0", None),
            ("total=infinite", None),
        ];
        for (text, right) in rows {
            let right =
                right.map(|(every_s, by_itself)| CheckpointOptions { every_s, by_itself, ..Default::default() });
            assert_eq!(parse(text).ok(), right, "{text}");
        }
    }

    #[test]
    fn training_goes_with_any_word_in_any_order_and_case() {
        let rows = [
            ("Training", "training"),
            ("training,auto", "training"),
            ("signal,training", "training,signal"),
            (" training , signal", "training,signal"),
            ("TRAINING,NONE", "training,signal"),
            ("Every=30M,training", "training,every=1800s"),
            ("every=never,signal,training", "training,signal,every=never"),
            ("signal,every=90", "signal"),
            ("training,Best", "best"),
            ("total=3d,best", "best,total=3-00:00:00"),
            ("training,total=90", "training,total=01:30:00"),
            ("best,total=1-12", "best,total=1-12:00:00"),
        ];
        for (text, shown) in rows {
            assert_eq!(show(parse(text).unwrap()), shown, "{text}");
        }
    }

    #[test]
    fn a_second_option_replaces_the_first_unless_it_adds_an_interval_to_training() {
        let rows = [
            ("training,signal", "every=1m", "training,signal,every=60s"),
            ("every=1m", "training", "training,every=60s"),
            ("training,every=1m", "training,every=never", "training,every=never"),
            ("training", "auto", "auto"),
            ("training", "signal,every=1m", "signal"),
            ("signal", "every=1m", "every=60s"),
            ("every=1m", "auto", "auto"),
            ("training,every=1m", "total=1h", "training,every=60s,total=01:00:00"),
            ("total=1h", "best", "best,total=01:00:00"),
            ("best,total=1h", "every=1m", "best,every=60s,total=01:00:00"),
            ("best,total=1h", "auto", "auto"),
        ];
        for (earlier, later, shown) in rows {
            assert_eq!(show(combine(parse(earlier).unwrap(), parse(later).unwrap())), shown, "{earlier} {later}");
        }
    }
}
