//! Parses one entry of `--container-mounts`: `SOURCE:TARGET[:FLAGS]`.

/// A bind mount into a container.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Mount<'a> {
    /// The path on the node.
    pub source: &'a str,
    /// The path in the container. It defaults to `source`.
    pub target: &'a str,
    /// Whether the flags contain `ro`.
    pub read_only: bool,
}

impl<'a> Mount<'a> {
    /// Parses an entry. Unknown flags are ignored.
    pub fn parse(text: &'a str) -> Self {
        let mut parts = text.split(':');
        let source = parts.next().unwrap_or_default();
        let target = parts.next().filter(|target| !target.is_empty()).unwrap_or(source);
        let read_only = parts.next().is_some_and(|flags| flags.split(['+', ',']).any(|flag| flag == "ro"));
        Self { source, target, read_only }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_are_read_as_pyxis_reads_them() {
        for (text, source, target, read_only) in [
            ("/a:/b", "/a", "/b", false),
            ("/a", "/a", "/a", false),
            ("/a::ro", "/a", "/a", true),
            ("/a:/b:x-create=dir+ro", "/a", "/b", true),
            ("/a:/b:rw", "/a", "/b", false),
        ] {
            assert_eq!(Mount::parse(text), Mount { source, target, read_only }, "{text}");
        }
    }
}
