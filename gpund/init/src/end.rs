//! The exit record that process 1 leaves for the supervisor: exit code, signal, peak memory and start error.

use crate::ResourceUsage;

/// The size of `/.gpun/exit`. The file is written in full before the job runs, so that a full disk cannot lose the
/// record.
pub const END_FILE_SIZE: usize = 2048;

/// The way the script ended, as process 1 saw it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ScriptExit {
    /// The exit code, or 0 if a signal ended the script.
    pub code: u8,
    /// The signal that ended the script, or 0.
    pub signal: u8,
    /// The peak memory of the largest process.
    pub max_rss_kib: u64,
    /// The reason why the script could not be started. Empty if it was started.
    pub reason: String,
    /// The script's own usage. It is on a second line, which earlier versions neither write nor read.
    pub usage: Option<ResourceUsage>,
}

impl ScriptExit {
    /// Encodes the record in at most [`END_FILE_SIZE`] bytes, cutting `reason` if necessary. The line feed at the end
    /// of a line shows that it is complete.
    pub fn encode(&self) -> Vec<u8> {
        let mut line = format!("end {} {} {} ", self.code, self.signal, self.max_rss_kib);
        for character in self.reason.chars() {
            if line.len() + character.len_utf8() + 1 > END_FILE_SIZE {
                break;
            }
            line.push(if character.is_control() { ' ' } else { character });
        }
        line.push('\n');
        let usage = self.usage.map(|usage| format!("used {}\n", usage.encode())).unwrap_or_default();
        if line.len() + usage.len() <= END_FILE_SIZE {
            line.push_str(&usage);
        }
        line.into_bytes()
    }

    /// Decodes the output of [`ScriptExit::encode`]. Returns `None` if the record is missing or incomplete, or the job
    /// has overwritten it. A job can make the file as large as it likes, so only the first [`END_FILE_SIZE`] bytes are
    /// read.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let bytes = bytes.get(..END_FILE_SIZE).unwrap_or(bytes);
        let line = bytes.get(..bytes.iter().position(|&byte| byte == b'\n')?)?;
        let mut fields = std::str::from_utf8(line).ok()?.strip_prefix("end ")?.splitn(4, ' ');
        Some(Self {
            code: fields.next()?.parse().ok()?,
            signal: fields.next()?.parse().ok()?,
            max_rss_kib: fields.next()?.parse().ok()?,
            reason: fields.next()?.to_owned(),
            usage: bytes.get(line.len() + 1..).and_then(decode_usage),
        })
    }
}

fn decode_usage(bytes: &[u8]) -> Option<ResourceUsage> {
    let line = bytes.get(..bytes.iter().position(|&byte| byte == b'\n')?)?;
    let words = std::str::from_utf8(line).ok()?.strip_prefix("used ")?.split(' ');
    let numbers: Vec<u64> = words.map(|word| word.parse().ok()).collect::<Option<_>>()?;
    ResourceUsage::from_numbers(&numbers)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_encoded_is_decoded() {
        for (end, line) in [
            (ScriptExit { code: 3, ..ScriptExit::default() }, "end 3 0 0 \n"),
            (ScriptExit { signal: 9, max_rss_kib: 77, ..ScriptExit::default() }, "end 0 9 77 \n"),
            (ScriptExit { reason: "no such\nfile é".into(), ..ScriptExit::default() }, "end 0 0 0 no such file é\n"),
        ] {
            assert_eq!(end.encode(), line.as_bytes());
            let mut file = vec![0; END_FILE_SIZE];
            file[..line.len()].copy_from_slice(line.as_bytes());
            let back = ScriptExit::decode(&file).unwrap();
            assert_eq!((back.code, back.signal, back.max_rss_kib), (end.code, end.signal, end.max_rss_kib));
        }
        let long = ScriptExit { reason: "é".repeat(5000), ..ScriptExit::default() };
        assert!(long.encode().len() <= END_FILE_SIZE && ScriptExit::decode(&long.encode()).is_some());
    }

    #[test]
    fn the_end_does_not_depend_on_the_line_of_usage() {
        let usage = ResourceUsage::from_numbers(&[1, 2, 3, 4, 5, 6]);
        let end = ScriptExit { code: 3, usage, ..ScriptExit::default() };
        assert_eq!(end.encode(), b"end 3 0 0 \nused 1 2 3 4 5 6\n");
        assert_eq!(ScriptExit::decode(&end.encode()), Some(end));
        for second_line in ["", "used 1 2 3 4 5 6", "used 1 2\n", "used 1 2 3 4 5 -6\n"] {
            let decoded = ScriptExit::decode(format!("end 3 0 0 \n{second_line}").as_bytes());
            assert_eq!(decoded, Some(ScriptExit { code: 3, ..ScriptExit::default() }), "{second_line}");
        }
    }

    #[test]
    fn anything_else_is_no_end() {
        let endless = [&b"end 1 0 5 "[..], &[b'x'; 3 << 20], b"\n"].concat();
        for bad in
            [&endless, &b""[..], b"\0\0\0", b"end 1 0 5", b"end 256 0 0 \n", b"end -1 0 0 \n", b"end 1 0\n", b"\xff\n"]
        {
            assert_eq!(ScriptExit::decode(bad), None, "{bad:?}");
        }
    }
}
