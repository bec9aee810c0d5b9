//! Reads the table. It consists of words between white space; a line that begins with `#` is a comment.
//!
//! A schema is `NAME { ... }`, and stands before its first use. Between the braces:
//!
//! | words | meaning |
//! | --- | --- |
//! | `TYPE: a b c` | fields of that type |
//! | `a { ... }` | a field that is an object |
//! | `+NAME` | all fields of that schema |
//!
//! | type | meaning |
//! | --- | --- |
//! | `text`, `bool`, `i32`, `i64`, `real`, `any` | a value |
//! | `object` | an object with any fields |
//! | `NAME`, `[TYPE]`, `TYPE?` | a schema, a list, that type or null |
//! | `capped_i32`, `cr_words`, `binding_words` | an `i32` and two lists of words that `fit` converts |
//!
//! An operation is `METHOD PATH NAME { body: SCHEMA  answer: SCHEMA  query: a b c }`. The path has no version, the name
//! is the end of the `operationId`, and `+` in the name of a query stands for a space.
//!
//! The name of a field, operation or query may end in its versions: `a@43-`, `a@-44`, `a@43-44`.

use std::{collections::HashMap, iter::Peekable, sync::Arc, vec::IntoIter};

use super::{Field, Kind, Operation, Schema, Version, Versions, fit::Plan};

const ALWAYS: Versions = Version(u8::MIN)..=Version(u8::MAX);

type Words = Peekable<IntoIter<&'static str>>;
type Schemas = HashMap<&'static str, Arc<Schema>>;

/// The operations, each with its schemas.
pub(super) fn table(schemas: &[&'static str], operations: &'static str) -> Result<Vec<Operation>, String> {
    let mut known = Schemas::new();
    for text in schemas {
        let mut words = words(text);
        while let Some(name) = words.next() {
            let fields = fields(&mut words, &known).map_err(|flaw| format!("{name}: {flaw}"))?;
            if known.insert(name, Arc::new(Schema { name, fields })).is_some() {
                return Err(format!("{name}: defined twice"));
            }
        }
    }
    let (mut words, mut all) = (words(operations), Vec::new());
    while let Some(method) = words.next() {
        let path = next(&mut words)?;
        all.push(operation(method, path, &mut words, &known).map_err(|flaw| format!("{method} {path}: {flaw}"))?);
    }
    Ok(all)
}

fn words(text: &'static str) -> Words {
    let lines = text.lines().filter(|line| !line.starts_with('#'));
    lines.flat_map(str::split_whitespace).collect::<Vec<_>>().into_iter().peekable()
}

fn next(words: &mut Words) -> Result<&'static str, String> {
    words.next().ok_or_else(|| "the text ends early".to_owned())
}

fn open(words: &mut Words) -> Result<(), String> {
    match next(words)? {
        "{" => Ok(()),
        word => Err(format!("{word} instead of {{")),
    }
}

fn schema(name: &str, known: &Schemas) -> Result<Arc<Schema>, String> {
    known.get(name).cloned().ok_or_else(|| format!("no schema {name}"))
}

fn versioned(word: &'static str) -> Result<(&'static str, Versions), String> {
    let Some((name, range)) = word.split_once('@') else { return Ok((word, ALWAYS)) };
    let end = |text: &str, open: &Version| if text.is_empty() { Some(*open) } else { text.parse().ok().map(Version) };
    let range = range.split_once('-').and_then(|(from, to)| Some(end(from, ALWAYS.start())?..=end(to, ALWAYS.end())?));
    Ok((name, range.filter(|range| !range.is_empty()).ok_or_else(|| format!("wrong versions in {word}"))?))
}

fn kind(word: &str, known: &Schemas) -> Result<Kind, String> {
    if let Some(inner) = word.strip_suffix('?') {
        return Ok(Kind::OrNull(Box::new(kind(inner, known)?)));
    }
    if let Some(inner) = word.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')) {
        return Ok(Kind::List(Box::new(kind(inner, known)?)));
    }
    Ok(match word {
        "text" => Kind::Text,
        "bool" => Kind::Bool,
        "i32" => Kind::Int32,
        "i64" => Kind::Int64,
        "real" => Kind::Real,
        "any" => Kind::Any,
        "object" => Kind::Free,
        "capped_i32" => Kind::Capped,
        "cr_words" => Kind::CrWords,
        "binding_words" => Kind::BindingWords,
        name => Kind::Named(schema(name, known)?),
    })
}

fn fields(words: &mut Words, known: &Schemas) -> Result<Vec<Field>, String> {
    open(words)?;
    let (mut all, mut current) = (Vec::<Field>::new(), None);
    loop {
        let word = next(words)?;
        if word == "}" {
            return Ok(all);
        } else if let Some(name) = word.strip_prefix('+') {
            all.extend_from_slice(&schema(name, known)?.fields);
        } else if let Some(name) = word.strip_suffix(':') {
            current = Some(kind(name, known)?);
        } else {
            let (name, versions) = versioned(word)?;
            if Version::ALL.iter().any(|one| versions.contains(one) && super::field(&all, *one, name).is_some()) {
                return Err(format!("{name} twice in a version"));
            }
            let kind = match words.peek() {
                Some(&"{") => Kind::Inline(fields(words, known)?),
                _ => current.clone().ok_or_else(|| format!("{name} has no type"))?,
            };
            all.push(Field { name, versions, kind });
        }
    }
}

fn operation(
    method: &'static str,
    path: &'static str,
    words: &mut Words,
    known: &Schemas,
) -> Result<Operation, String> {
    let (root, path) = path.strip_prefix('/').and_then(|path| path.split_once('/')).ok_or("not a path")?;
    let (name, versions) = versioned(next(words)?)?;
    open(words)?;
    let (mut body, mut answer, mut query) = (None, None, Vec::new());
    loop {
        match next(words)? {
            "}" => break,
            "body:" => body = Some(schema(next(words)?, known)?),
            "answer:" => answer = Some(schema(next(words)?, known)?),
            "query:" => {
                while let Some(word) = words.next_if(|word| *word != "}" && !word.ends_with(':')) {
                    let (name, versions) = versioned(word)?;
                    query.push((name.replace('+', " "), versions));
                }
            }
            word => return Err(format!("unknown word {word}")),
        }
    }
    let answer = answer.ok_or("no answer")?;
    let plans = Version::ALL.map(|version| (version, Plan::new(&answer.fields, version)));
    Ok(Operation { method, root, path, name, versions, query, body, answer, plans })
}
