//! The files in `/.gpun` by which the node and a job's SSH server work together.

/// The server's program.
pub const PROGRAM: &str = "ssh";

/// A folder that only the job's user can open: the server's socket, and those of the user's programs.
pub const FOLDER: &str = "ssh.d";

/// In the server's environment: the 32 bytes of its host key, in hexadecimal.
pub const KEY: &str = "GPUN_SSH_KEY";

/// Holds a [`Stay`].
pub const STAY: &str = "stay";

/// Lines for the job's terminals that name the processes that were ended so that the job could be saved.
pub const ENDED: &str = "ended";

/// Folders in the home in which editors note their server's process number and port. A session has its own of each.
pub const EDITORS: [&str; 6] = [
    ".vscode-server",
    ".vscode-server-insiders",
    ".vscodium-server",
    ".openvscode-server",
    ".cursor-server",
    ".windsurf-server",
];

/// Where and until when the job runs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Stay {
    /// The job.
    pub job: u32,
    /// Its node.
    pub node: String,
    /// The end of its time limit: in seconds since 1970, and in the node's local time.
    pub end: Option<(u64, String)>,
}

impl Stay {
    /// One field on each line.
    pub fn encode(&self) -> String {
        let end = self.end.as_ref().map(|(at_s, shown)| format!("{at_s}\n{shown}\n"));
        format!("{}\n{}\n{}", self.job, self.node, end.unwrap_or_default())
    }

    /// Reads what [`Stay::encode`] wrote.
    pub fn decode(text: &str) -> Option<Self> {
        let mut lines = text.lines();
        let (job, node) = (lines.next()?.parse().ok()?, lines.next()?.to_owned());
        let end = lines.next().and_then(|at_s| Some((at_s.parse().ok()?, lines.next()?.to_owned())));
        Some(Self { job, node, end })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stay_is_read_as_it_was_written() {
        for end in [None, Some((1_800_000_000, "Mon 17:12".to_owned()))] {
            let stay = Stay { job: 7, node: "n1".to_owned(), end };
            assert_eq!(Stay::decode(&stay.encode()), Some(stay));
        }
        assert_eq!(Stay::decode(""), None);
    }
}
