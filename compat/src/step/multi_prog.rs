//! Parses the file of `srun --multi-prog`, which assigns a program to each task.
//!
//! The format is that of srun(1), MULTIPLE PROGRAM CONFIGURATION. Each line has a list of tasks, a program and its
//! arguments. The list is `0`, `1-3` or `5,7`, or `*` for all tasks that no other line names. In the program and its
//! arguments, `%t` is the task's number and `%o` its offset in the list.

/// The most tasks that a list may name. Task numbers must be lower, too. This bounds memory, since ranges are expanded.
const TASKS_MAX: u32 = 1 << 20;

/// An error in the file. The `usize` is the number of the line, counted from 1.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum MultiProgError {
    #[error("line {0}: `{1}` is not a list of tasks")]
    Tasks(usize, String),
    #[error("line {0}: there is no program after the tasks")]
    NoProgram(usize),
    #[error("line {0}: task {1} already has a program")]
    Twice(usize, u32),
    #[error("no program is given for task {0}")]
    Missing(u32),
    #[error("line {0}: a quote is not closed")]
    Quote(usize),
}

/// Returns the command of each of the step's `count` tasks.
pub fn parse(text: &str, count: u32) -> Result<Vec<Vec<String>>, MultiProgError> {
    let mut listed: Vec<Option<Vec<String>>> = vec![None; count as usize];
    let mut wildcard: Option<Vec<String>> = None;
    for (line_number, line) in logical_lines(text) {
        let words = split_words(&line, line_number)?;
        let Some((list, command)) = words.split_first() else { continue };
        if command.is_empty() {
            return Err(MultiProgError::NoProgram(line_number));
        }
        if list == "*" {
            wildcard.get_or_insert_with(|| command.to_vec());
            continue;
        }
        let tasks = parse_task_list(list).ok_or_else(|| MultiProgError::Tasks(line_number, list.clone()))?;
        for (task, offset) in tasks.into_iter().zip(0..) {
            // The file may have been written for a larger step, so surplus tasks are skipped.
            let Some(slot) = listed.get_mut(task as usize) else { continue };
            if slot.is_some() {
                return Err(MultiProgError::Twice(line_number, task));
            }
            *slot = Some(substitute(command, task, offset));
        }
    }

    let mut commands = Vec::new();
    let mut wildcard_offset = 0;
    for (command, task) in listed.into_iter().zip(0..) {
        if let Some(command) = command {
            commands.push(command);
        } else {
            let command = wildcard.as_ref().ok_or(MultiProgError::Missing(task))?;
            commands.push(substitute(command, task, wildcard_offset));
            wildcard_offset += 1;
        }
    }
    Ok(commands)
}

/// Returns the lines of `text` without comments, each with the number at which it begins. A line that ends in a
/// backslash is joined to the next.
fn logical_lines(text: &str) -> Vec<(usize, String)> {
    let mut lines = Vec::new();
    let mut continued = String::new();
    let mut first_number = 1;
    for (line, number) in text.lines().zip(1..) {
        let line = line.trim();
        if continued.is_empty() {
            if line.starts_with('#') {
                continue;
            }
            first_number = number;
        }
        match line.strip_suffix('\\') {
            Some(more) => continued.push_str(&format!("{more} ")),
            None => lines.push((first_number, std::mem::take(&mut continued) + line)),
        }
    }
    if !continued.is_empty() {
        lines.push((first_number, continued));
    }
    lines
}

/// Splits a line at whitespace outside quotes. Outside quotes, a backslash escapes the next character.
fn split_words(line: &str, line_number: usize) -> Result<Vec<String>, MultiProgError> {
    let mut words = Vec::new();
    let mut word: Option<String> = None;
    let mut quote = None;
    let mut chars = line.chars();
    while let Some(c) = chars.next() {
        match (c, quote) {
            (c, Some(open)) if c == open => quote = None,
            (c, Some(_)) => word.get_or_insert_default().push(c),
            ('"' | '\'', None) => {
                quote = Some(c);
                word.get_or_insert_default();
            }
            ('\\', None) => word.get_or_insert_default().extend(chars.next()),
            (c, None) if c.is_whitespace() => words.extend(word.take()),
            (c, None) => word.get_or_insert_default().push(c),
        }
    }
    if quote.is_some() {
        return Err(MultiProgError::Quote(line_number));
    }
    words.extend(word);
    Ok(words)
}

fn parse_task_list(list: &str) -> Option<Vec<u32>> {
    let mut tasks = Vec::new();
    for part in list.split(',') {
        let (first, last) = part.split_once('-').unwrap_or((part, part));
        let first: u32 = first.parse().ok()?;
        let last: u32 = last.parse().ok()?;
        if first > last || last >= TASKS_MAX || tasks.len() as u32 + (last - first) >= TASKS_MAX {
            return None;
        }
        tasks.extend(first..=last);
    }
    Some(tasks)
}

/// Replaces `%t` and `%o` in a command.
fn substitute(command: &[String], task: u32, offset: u32) -> Vec<String> {
    command.iter().map(|word| word.replace("%t", &task.to_string()).replace("%o", &offset.to_string())).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shown(text: &str, count: u32) -> Result<String, String> {
        let commands = parse(text, count).map_err(|fault| fault.to_string())?;
        Ok(commands.iter().map(|command| command.join(" ")).collect::<Vec<_>>().join(" / "))
    }

    #[test]
    fn lists_wildcards_and_places() {
        let rows = [
            ("0-1 a %t %o\n2 b\n", 3, "a 0 0 / a 1 1 / b"),
            ("# c\n\n1,3 x%t%o\n* rest %t %o\n", 4, "rest 0 0 / x10 / rest 2 1 / x31"),
            ("0 a \"b  c\" 'd e' \\\n f\\ g\n", 1, "a b  c d e f g"),
            ("0-9 a\n", 2, "a / a"),
        ];
        for (text, count, right) in rows {
            assert_eq!(shown(text, count).as_deref(), Ok(right), "{text:?}");
        }
    }

    #[test]
    fn faults_name_their_line() {
        let rows = [
            ("0 a\n0 b\n", 1, "line 2: task 0 already has a program"),
            ("0 a \\\n b\n# c\n0 d \\\n e\n", 1, "line 4: task 0 already has a program"),
            ("0 a\n", 2, "no program is given for task 1"),
            ("0\n", 1, "line 1: there is no program after the tasks"),
            ("1-0 a\n", 1, "line 1: `1-0` is not a list of tasks"),
            ("x a\n", 1, "line 1: `x` is not a list of tasks"),
            ("0 'a\n", 1, "line 1: a quote is not closed"),
            ("0-4294967295 a\n", 1, "line 1: `0-4294967295` is not a list of tasks"),
        ];
        for (text, count, right) in rows {
            assert_eq!(shown(text, count), Err(right.to_owned()), "{text:?}");
        }
    }

    proptest::proptest! {
        #[test]
        fn any_text_is_read_or_refused(text in "[0-9a-c*,\\-%to #\"'\\\\ \n]{0,80}", count in 0u32..20) {
            if let Ok(commands) = parse(&text, count) {
                proptest::prop_assert_eq!(commands.len(), count as usize);
            }
        }
    }
}
