//! Parses `--constraint`: features joined by `&` (or `,`) and `|`.
//!
//! Operators apply from left to right, without precedence, and one level of parentheses is allowed. The expression is
//! multiplied out into a list of alternatives, each a list of features that a node must all have. Brackets, as in
//! `[a|b]`, require all nodes of the job to satisfy the same alternative.

/// Why a constraint was refused.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ConstraintError {
    /// The syntax is wrong, or the expression has too many alternatives.
    #[error("Batch job submission failed: Invalid feature specification")]
    Invalid,
    /// The constraint counts nodes with a feature, as in `a*2`.
    #[error("--constraint with counts is not supported yet: join features by & and |, with parentheses or brackets")]
    Unsupported,
}

/// The features that each node of a job must have.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Constraint {
    /// The required features, if the expression has no alternatives.
    pub all: Vec<String>,
    /// The alternatives, if there are several. A node must have all features of one of them.
    pub any: Vec<Vec<String>>,
    /// Whether all nodes must satisfy the same alternative.
    pub same: bool,
    /// The expression with `&` for `,`. `None` if it is just `all`, joined by `&`.
    pub text: Option<String>,
}

/// The most alternatives that an expression may expand to. Each `&(a|b)` doubles their number.
const ALTERNATIVES_MAX: usize = 64;

type Alternatives = Vec<Vec<String>>;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Nesting {
    TopLevel,
    InParentheses,
}

/// Parses the value of `--constraint`. As in Slurm, an operator at its end has no effect.
pub fn parse(text: &str) -> Result<Constraint, ConstraintError> {
    if text.contains('*') {
        return Err(ConstraintError::Unsupported);
    }
    let normalized = text.replace(',', "&");
    let same = normalized.contains(['[', ']']);
    let expression = normalized.strip_suffix(['&', '|']).unwrap_or(&normalized);
    let any = if same { parse_bracketed(expression)? } else { parse_expression(expression, Nesting::TopLevel)? };
    match any.as_slice() {
        [all] => {
            let text = (all.join("&") != normalized).then_some(normalized);
            Ok(Constraint { all: all.clone(), any: Vec::new(), same: false, text })
        }
        _ => Ok(Constraint { all: Vec::new(), any, same, text: Some(normalized) }),
    }
}

/// Returns true if `c` may appear in the name of a feature.
pub(crate) fn is_feature_char(c: char) -> bool {
    c.is_ascii_alphanumeric() || matches!(c, '_' | '-' | '.' | '/' | '=' | ':' | '+')
}

/// Parses `[a|b]` or `c&[a|b]&d`. The features outside the brackets are added to each alternative inside.
fn parse_bracketed(text: &str) -> Result<Alternatives, ConstraintError> {
    let (before, rest) = text.split_once('[').ok_or(ConstraintError::Invalid)?;
    let (inside, after) = rest.split_once(']').ok_or(ConstraintError::Invalid)?;
    let mut alternatives = parse_expression(inside, Nesting::TopLevel)?;
    if !before.is_empty() {
        alternatives = both(parse_outside_brackets(before.strip_suffix('&'))?, alternatives)?;
    }
    if !after.is_empty() {
        alternatives = both(parse_outside_brackets(after.strip_prefix('&'))?, alternatives)?;
    }
    Ok(alternatives)
}

/// Parses the text before or after the brackets, which is `None` if no `&` joins it to them.
fn parse_outside_brackets(text: Option<&str>) -> Result<Alternatives, ConstraintError> {
    let alternatives = parse_expression(text.ok_or(ConstraintError::Invalid)?, Nesting::TopLevel)?;
    // Alternatives here would be chosen for each node and those in the brackets for the whole job. A `Constraint`
    // cannot express both kinds of choice.
    if alternatives.len() == 1 { Ok(alternatives) } else { Err(ConstraintError::Invalid) }
}

fn parse_expression(text: &str, nesting: Nesting) -> Result<Alternatives, ConstraintError> {
    let (mut alternatives, mut rest) = parse_term(text, nesting)?;
    while !rest.is_empty() {
        let operand = rest.strip_prefix(['&', '|']).ok_or(ConstraintError::Invalid)?;
        let (term, after) = parse_term(operand, nesting)?;
        alternatives = if rest.starts_with('&') { both(alternatives, term)? } else { either(alternatives, term)? };
        rest = after;
    }
    Ok(alternatives)
}

/// Parses a feature or a parenthesized expression at the start of `text`. Also returns the text after it.
fn parse_term(text: &str, nesting: Nesting) -> Result<(Alternatives, &str), ConstraintError> {
    if nesting == Nesting::TopLevel
        && let Some(inner) = text.strip_prefix('(')
    {
        let (inner, after) = inner.split_once(')').ok_or(ConstraintError::Invalid)?;
        return Ok((parse_expression(inner, Nesting::InParentheses)?, after));
    }
    let end = text.find(|c| !is_feature_char(c)).unwrap_or(text.len());
    let (name, after) = text.split_at(end);
    if name.is_empty() { Err(ConstraintError::Invalid) } else { Ok((vec![vec![name.to_owned()]], after)) }
}

/// Evaluates `left|right`.
fn either(mut left: Alternatives, right: Alternatives) -> Result<Alternatives, ConstraintError> {
    if left.len() + right.len() > ALTERNATIVES_MAX {
        return Err(ConstraintError::Invalid);
    }
    left.extend(right);
    Ok(left)
}

/// Evaluates `left&right`, by combining each alternative on the left with each on the right.
fn both(left: Alternatives, right: Alternatives) -> Result<Alternatives, ConstraintError> {
    if left.len() * right.len() > ALTERNATIVES_MAX {
        return Err(ConstraintError::Invalid);
    }
    let mut product = Vec::new();
    for left_features in &left {
        for right_features in &right {
            let mut features = left_features.clone();
            features.extend(right_features.iter().filter(|name| !left_features.contains(name)).cloned());
            product.push(features);
        }
    }
    Ok(product)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn expressions_are_read_from_the_left() {
        for (text, want) in [
            ("a", Ok("a")),
            ("a&b", Ok("a&b")),
            ("a,b", Ok("a&b")),
            ("a|b", Ok("a | b")),
            ("a|b&c", Ok("a&c | b&c")),
            ("c&a|b", Ok("c&a | b")),
            ("(a|b)&c", Ok("a&c | b&c")),
            ("c&(a|b)", Ok("c&a | c&b")),
            ("(a|b)&(c|d)", Ok("a&c | a&d | b&c | b&d")),
            ("a&a", Ok("a")),
            ("a|", Ok("a")),
            ("a&", Ok("a")),
            ("a&&", Err(ConstraintError::Invalid)),
            ("|a", Err(ConstraintError::Invalid)),
            ("a||b", Err(ConstraintError::Invalid)),
            ("a&&b", Err(ConstraintError::Invalid)),
            ("()", Err(ConstraintError::Invalid)),
            ("", Err(ConstraintError::Invalid)),
            ("(a", Err(ConstraintError::Invalid)),
            ("a)", Err(ConstraintError::Invalid)),
            ("((a|b)&c)|d", Err(ConstraintError::Invalid)),
            ("(a)b", Err(ConstraintError::Invalid)),
            ("!a", Err(ConstraintError::Invalid)),
            ("a b", Err(ConstraintError::Invalid)),
            ("[a|b]", Ok("a | b")),
            ("c&[a|b]", Ok("c&a | c&b")),
            ("[a|b]&c", Ok("c&a | c&b")),
            ("[a]", Ok("a")),
            ("c[a|b]", Err(ConstraintError::Invalid)),
            ("c|[a|b]", Err(ConstraintError::Invalid)),
            ("(c|d)&[a|b]", Err(ConstraintError::Invalid)),
            ("[a|b", Err(ConstraintError::Invalid)),
            ("[a|b]&[c|d]", Err(ConstraintError::Invalid)),
            ("[a*2&b*1]", Err(ConstraintError::Unsupported)),
            ("a*2", Err(ConstraintError::Unsupported)),
        ] {
            let shown = |c: Constraint| {
                let all = if c.any.is_empty() { vec![c.all] } else { c.any };
                all.iter().map(|one| one.join("&")).collect::<Vec<_>>().join(" | ")
            };
            assert_eq!(parse(text).map(shown), want.map(str::to_owned), "{text}");
        }
        assert_eq!(parse("a|b,c").map(|c| c.text), Ok(Some("a|b&c".to_owned())));
        assert_eq!(parse("a,b").map(|c| c.text), Ok(None));
        assert_eq!(["[a|b]", "a|b", "[a]"].map(|text| parse(text).map(|c| c.same)), [Ok(true), Ok(false), Ok(false)]);
        let wide = ["(a|b|c|d)"; 4].join("&");
        assert_eq!(parse(&wide), Err(ConstraintError::Invalid), "too many alternatives");
    }

    proptest::proptest! {
        #[test]
        fn any_text_is_answered(text in "[ab&|(),\\[\\]*]{0,16}") {
            if let Ok(Constraint { text: Some(shown), any, .. }) = parse(&text) {
                proptest::prop_assert_eq!(parse(&shown).map(|again| again.any), Ok(any));
            }
        }
    }
}
