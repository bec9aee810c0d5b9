//! Generic resources: `gpu`, `gpu:2`, `gpu:a100:4`, `gres/gpu=1`, and how they are printed.

/// A generic resource with its count.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Gres {
    /// The resource, such as `gpu`.
    pub name: String,
    /// The type, such as `a100`.
    pub kind: Option<String>,
    pub count: u64,
    /// Whether the count was left out, and so defaulted to 1.
    pub bare: bool,
}

/// Why a list of generic resources was refused. The texts are Slurm's, and the field holds the refused item.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum GresError {
    /// The name, the type or the count is malformed.
    #[error("Invalid generic resource (gres) specification")]
    Invalid(String),
    /// The item has too many colons.
    #[error("Invalid Trackable RESource (TRES) specification")]
    Shape(String),
}

/// Parses a comma-separated list of `[gres/]name[[:type]:count]`. `none` is the empty list.
///
/// The count defaults to 1, and may end in k, m, g, t or p. Slurm takes a count that is not a number for a type; so
/// does this function, if it begins with a letter, `_` or `-`.
pub fn parse(text: &str) -> Result<Vec<Gres>, GresError> {
    if text.is_empty() || text.eq_ignore_ascii_case("none") {
        return Ok(Vec::new());
    }
    text.split(',').map(|part| parse_item(part.strip_prefix("gres/").unwrap_or(part))).collect()
}

/// Parses a list of `[type:]count`, as in `--gpus-per-node`, into resources called `name`.
pub fn parse_of(name: &str, text: &str) -> Result<Vec<Gres>, GresError> {
    text.split(',').filter(|part| !part.is_empty()).map(|part| parse_item(&format!("{name}:{part}"))).collect()
}

fn parse_item(item: &str) -> Result<Gres, GresError> {
    let (head, count_after_equals) = match item.split_once('=') {
        Some((head, count)) => (head, Some(count)),
        None => (item, None),
    };
    let fields: Vec<&str> = head.split(':').collect();
    let (name, kind, count_text) = match (fields.as_slice(), count_after_equals) {
        (&[name], count) => (name, None, count),
        (&[name, kind], Some(count)) => (name, Some(kind), Some(count)),
        (&[name, kind], None) if looks_like_type(kind) => (name, Some(kind), None),
        (&[name, count], None) => (name, None, Some(count)),
        (&[name, kind, count], None) => (name, Some(kind), Some(count)),
        _ => return Err(GresError::Shape(item.to_owned())),
    };
    if !is_name(name) || !name.starts_with(|c: char| c.is_ascii_alphabetic()) || !kind.is_none_or(is_name) {
        return Err(GresError::Invalid(item.to_owned()));
    }
    let count = match count_text {
        Some(text) => parse_count(text).ok_or_else(|| GresError::Invalid(item.to_owned()))?,
        None => 1,
    };
    Ok(Gres { name: name.to_owned(), kind: kind.map(str::to_owned), count, bare: count_text.is_none() })
}

/// Returns true if the second field of `name:field` is a type, not a count.
fn looks_like_type(field: &str) -> bool {
    // MIG profiles, such as `1g.5gb`, are types that begin with a digit.
    field.starts_with(|c: char| c.is_ascii_alphabetic() || matches!(c, '_' | '-')) || field.contains("g.")
}

fn is_name(text: &str) -> bool {
    !text.is_empty() && text.chars().all(|c| c.is_ascii_alphanumeric() || matches!(c, '_' | '-' | '.'))
}

fn parse_count(text: &str) -> Option<u64> {
    let digits = text.bytes().take_while(u8::is_ascii_digit).count();
    let (number, unit) = text.split_at(digits);
    let shift = match unit.to_ascii_lowercase().as_str() {
        "" => 0,
        "k" => 10,
        "m" => 20,
        "g" => 30,
        "t" => 40,
        "p" => 50,
        _ => return None,
    };
    let number: u64 = number.parse().ok()?;
    number.checked_mul(1u64 << shift)
}

impl std::fmt::Display for Gres {
    /// Prints `gpu:a100:4` or `gpu:4`, or just `gpu` if the count was left out.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.name)?;
        if let Some(kind) = &self.kind {
            write!(f, ":{kind}")?;
        }
        if self.bare { Ok(()) } else { write!(f, ":{}", self.count) }
    }
}

/// Formats a list as `gpu:a100:4,fpga:1`, or as `(null)` if it is empty.
pub fn show(list: &[Gres]) -> String {
    if list.is_empty() {
        return "(null)".to_owned();
    }
    list.iter().map(Gres::to_string).collect::<Vec<_>>().join(",")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lists_are_read() {
        for (text, want) in [
            ("gpu:1", Ok("gpu:1")),
            ("gpu", Ok("gpu")),
            ("gpu:a100:2", Ok("gpu:a100:2")),
            ("gpu:a100", Ok("gpu:a100")),
            ("none", Ok("(null)")),
            ("NONE", Ok("(null)")),
            ("", Ok("(null)")),
            ("gres/gpu:1", Ok("gpu:1")),
            ("gpu=2", Ok("gpu:2")),
            ("gpu:a100=2", Ok("gpu:a100:2")),
            ("gpu:1k", Ok("gpu:1024")),
            ("gpu:0", Ok("gpu:0")),
            ("gpu:a100:1,gpu:v100:1", Ok("gpu:a100:1,gpu:v100:1")),
            ("gpu:a100_3g.20gb:1", Ok("gpu:a100_3g.20gb:1")),
            ("shard:8", Ok("shard:8")),
            ("gpu:x:y:z", Err("Invalid Trackable RESource (TRES) specification")),
            ("gpu:-1", Ok("gpu:-1")),
            ("gpu:a100:-1", Err("Invalid generic resource (gres) specification")),
            ("gpu:a100:x", Err("Invalid generic resource (gres) specification")),
            ("gpu:2x", Err("Invalid generic resource (gres) specification")),
            (":1", Err("Invalid generic resource (gres) specification")),
            ("gpu:99999999999999999999", Err("Invalid generic resource (gres) specification")),
            ("gpu:99999999999p", Err("Invalid generic resource (gres) specification")),
        ] {
            let got = parse(text).map(|l| show(&l)).map_err(|e| e.to_string());
            assert_eq!(got, want.map(str::to_owned).map_err(str::to_owned), "{text}");
        }
        assert_eq!(parse_of("gpu", "a100:2").map(|l| show(&l)), Ok("gpu:a100:2".to_owned()));
        assert_eq!(parse_of("gpu", "3").map(|l| show(&l)), Ok("gpu:3".to_owned()));
    }

    proptest::proptest! {
        #[test]
        fn any_text_is_answered(text in ".*") {
            if let Ok(list) = parse(&text) && !list.is_empty() {
                proptest::prop_assert_eq!(parse(&show(&list)).unwrap(), list);
            }
        }
    }
}
