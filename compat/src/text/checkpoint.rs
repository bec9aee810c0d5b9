//! What a job or a partition says of checkpoints: `auto`, `signal`, `every=30m`.

use gpun_core::checkpoint::Wanted;

use super::time;

/// It can't be read.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("`{0}` is not auto, signal, every=auto, every=never or every=TIME such as every=30m")]
pub struct BadCheckpoint(pub String);

/// Reads it: words with commas between.
///
/// # Errors
/// [`BadCheckpoint`], with the word that is none.
pub fn parse(text: &str) -> Result<Wanted, BadCheckpoint> {
    let mut wanted = Wanted::default();
    for word in text.split(',') {
        match (word, word.strip_prefix("every=").and_then(time::span)) {
            ("every=auto", _) => (wanted.every_s, wanted.timed) = (0, Some(true)),
            ("every=never", _) => (wanted.every_s, wanted.timed) = (0, Some(false)),
            (_, Some(every_s)) => wanted.every_s = every_s,
            ("auto" | "criu", _) => wanted.by_itself = false,
            ("signal" | "none", _) => wanted.by_itself = true,
            _ => return Err(BadCheckpoint(word.to_owned())),
        }
    }
    Ok(wanted)
}

/// Writes it.
pub fn show(wanted: Wanted) -> String {
    match (wanted.by_itself, wanted.every_s, wanted.timed) {
        (true, ..) => "signal".to_owned(),
        (_, 0, None) => "auto".to_owned(),
        (_, 0, Some(timed)) => format!("every={}", if timed { "auto" } else { "never" }),
        (_, every_s, _) => format!("every={every_s}s"),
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
        ];
        for (text, right) in rows {
            let right = right.map(|(every_s, by_itself)| Wanted { every_s, by_itself, timed: None });
            assert_eq!(parse(text).ok(), right, "{text}");
        }
    }
}
