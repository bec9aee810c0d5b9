//! Encodes and decodes the messages of PMI-1 and PMI-2.
//!
//! A PMI-1 message is a line of `name=value` words. PMI-2 begins with one such line. After that, each message is its
//! length in six characters, followed by `name=value;` fields.

/// The size of the longest message from a task. A value has at most 1024 bytes.
const MESSAGE_MAX: usize = 8 << 10;

/// The most fields in a message. Each costs more memory than its bytes.
const FIELDS_MAX: usize = 32;

/// The width of the length that precedes a PMI-2 message.
const LENGTH_WIDTH: usize = 6;

/// The protocol that a task speaks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Version {
    #[default]
    One,
    Two,
}

/// A request from a task.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Request {
    /// The protocol in which the request came, and in which it is answered.
    pub version: Version,
    /// The value of the field `cmd`, or empty if that field is missing.
    pub command: String,
    fields: Vec<(String, String)>,
}

/// The error for bytes that are not a PMI message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NotPmi;

impl Request {
    /// Returns the value of a field.
    pub fn get(&self, name: &str) -> Option<&str> {
        self.fields.iter().find(|(field, _)| field == name).map(|(_, value)| value.as_str())
    }

    /// Encodes an answer to this request. In PMI-2 it repeats the id of the thread that asked, which waits for its own
    /// answer.
    pub fn answer(&self, command: &str, fields: &[(&str, &str)]) -> Vec<u8> {
        match self.version {
            Version::One => {
                let mut line = format!("cmd={command}");
                for (name, value) in fields {
                    line.push_str(&format!(" {name}={value}"));
                }
                line.push('\n');
                line.into_bytes()
            }
            Version::Two => {
                let mut body = format!("cmd={command};");
                let thread = self.get("thrid").map(|thread| ("thrid", thread));
                for (name, value) in thread.iter().chain(fields) {
                    body.push_str(&format!("{name}={};", value.replace(';', ";;")));
                }
                format!("{:>LENGTH_WIDTH$}{body}", body.len()).into_bytes()
            }
        }
    }
}

/// Assembles the bytes from one task into requests.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Reader {
    version: Version,
    bytes: Vec<u8>,
}

/// The position of a complete message in a [`Reader`]'s buffer.
struct MessageBounds {
    text: std::ops::Range<usize>,
    /// The size of the message, including its length or line feed.
    size: usize,
}

impl Reader {
    pub fn push(&mut self, bytes: &[u8]) {
        self.bytes.extend_from_slice(bytes);
    }

    /// Returns the next request, or `None` until it is complete. After an error, the caller must stop reading from this
    /// task.
    pub(crate) fn next_request(&mut self) -> Result<Option<Request>, NotPmi> {
        let bounds = match self.version {
            Version::One => self.find_line()?,
            Version::Two => self.find_sized_message()?,
        };
        let Some(bounds) = bounds else { return Ok(None) };
        let text = std::str::from_utf8(&self.bytes[bounds.text]).map_err(|_| NotPmi)?;
        let fields = match self.version {
            Version::One => parse_pmi1_fields(text),
            Version::Two => parse_pmi2_fields(text),
        };
        if fields.len() > FIELDS_MAX {
            return Err(NotPmi);
        }
        self.bytes.drain(..bounds.size);
        let mut request = Request { version: self.version, command: String::new(), fields };
        // A request to spawn processes has several lines. Only the last, `endcmd`, gets a command.
        request.command = request.get("cmd").unwrap_or_default().to_owned();
        if request.command == "init" && request.get("pmi_version") == Some("2") {
            self.version = Version::Two;
        }
        Ok(Some(request))
    }

    fn find_line(&self) -> Result<Option<MessageBounds>, NotPmi> {
        match self.bytes.iter().position(|byte| *byte == b'\n') {
            Some(end) => Ok(Some(MessageBounds { text: 0..end, size: end + 1 })),
            None if self.bytes.len() > MESSAGE_MAX => Err(NotPmi),
            None => Ok(None),
        }
    }

    fn find_sized_message(&self) -> Result<Option<MessageBounds>, NotPmi> {
        let Some(digits) = self.bytes.first_chunk::<LENGTH_WIDTH>() else { return Ok(None) };
        let length: usize = std::str::from_utf8(digits).map_err(|_| NotPmi)?.trim().parse().map_err(|_| NotPmi)?;
        if length > MESSAGE_MAX {
            return Err(NotPmi);
        }
        let size = LENGTH_WIDTH + length;
        if self.bytes.len() < size {
            return Ok(None);
        }
        Ok(Some(MessageBounds { text: LENGTH_WIDTH..size, size }))
    }
}

/// Parses a line such as `cmd=put key=a value=b c`. The field `value` extends to the end of the line, and a word
/// without `=` is a command.
fn parse_pmi1_fields(line: &str) -> Vec<(String, String)> {
    let (words, value) = match line.split_once(" value=") {
        Some((words, value)) => (words, Some(value)),
        None => (line, None),
    };
    let mut fields = Vec::new();
    for word in words.split_whitespace() {
        let (name, value) = word.split_once('=').unwrap_or(("cmd", word));
        fields.push((name.to_owned(), value.to_owned()));
    }
    if let Some(value) = value {
        fields.push(("value".to_owned(), value.to_owned()));
    }
    fields
}

/// Parses a message such as `cmd=kvs-put;key=a;value=b;;c;`. A semicolon in a value is doubled.
fn parse_pmi2_fields(body: &str) -> Vec<(String, String)> {
    let mut fields = Vec::new();
    let mut rest = body;
    while !rest.is_empty() {
        let end = end_of_field(rest);
        if let Some((name, value)) = rest[..end].split_once('=') {
            fields.push((name.to_owned(), value.replace(";;", ";")));
        }
        rest = rest.get(end + 1..).unwrap_or_default();
    }
    fields
}

/// Returns the position of the first semicolon that is not doubled, or the text's length.
fn end_of_field(text: &str) -> usize {
    let bytes = text.as_bytes();
    let mut at = 0;
    while at < bytes.len() {
        match (bytes[at], bytes.get(at + 1)) {
            (b';', Some(b';')) => at += 2,
            (b';', _) => return at,
            _ => at += 1,
        }
    }
    bytes.len()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_protocols_are_read_however_they_are_cut() {
        let input: &[u8] = b"cmd=init pmi_version=2 pmi_subversion=0\n    33cmd=kvs-put;key=a;value=x;;y=z;;;";
        for cut in 0..=input.len() {
            let mut reader = Reader::default();
            let mut requests = Vec::new();
            for piece in [&input[..cut], &input[cut..]] {
                reader.push(piece);
                while let Some(request) = reader.next_request().unwrap() {
                    requests.push(request);
                }
            }
            let commands: Vec<&str> = requests.iter().map(|request| request.command.as_str()).collect();
            assert_eq!(commands, ["init", "kvs-put"], "cut at {cut}");
            assert_eq!((requests[1].get("key"), requests[1].get("value")), (Some("a"), Some("x;y=z;")));
        }
    }

    #[test]
    fn a_value_of_the_first_protocol_may_have_blanks() {
        let mut reader = Reader::default();
        reader.push(b"cmd=put kvsname=7.0 key=k value=a b = c\nendcmd\n");
        let put = reader.next_request().unwrap().unwrap();
        assert_eq!((put.get("key"), put.get("value")), (Some("k"), Some("a b = c")));
        assert_eq!(reader.next_request().unwrap().unwrap().command, "endcmd");
        assert_eq!(reader.next_request(), Ok(None));
    }

    #[test]
    fn what_is_no_message_is_refused() {
        let many = format!("{}\n", "a=b ".repeat(FIELDS_MAX + 1));
        for input in [&b"\xff\xfe\n"[..], &[b'x'; MESSAGE_MAX + 1], many.as_bytes()] {
            let mut reader = Reader::default();
            reader.push(input);
            assert_eq!(reader.next_request(), Err(NotPmi));
        }
        for length in ["999999", "  -1  ", "abcdef"] {
            let mut reader = Reader { version: Version::Two, bytes: Vec::new() };
            reader.push(length.as_bytes());
            assert_eq!(reader.next_request(), Err(NotPmi), "{length}");
        }
    }

    #[test]
    fn answers_have_their_length_and_the_thread() {
        let mut reader = Reader { version: Version::Two, bytes: b"    26cmd=kvs-get;thrid=5;key=a;".to_vec() };
        let request = reader.next_request().unwrap().unwrap();
        let answer = request.answer("kvs-get-response", &[("rc", "0"), ("value", "a;b")]);
        assert_eq!(String::from_utf8(answer).unwrap(), "    45cmd=kvs-get-response;thrid=5;rc=0;value=a;;b;");
    }
}
