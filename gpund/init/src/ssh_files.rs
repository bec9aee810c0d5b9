//! The files in `/.gpun` through which the node and a job's SSH server cooperate.

/// The name of the server's program.
pub const PROGRAM: &str = "ssh";

/// The name of a folder that only the job's user can open. It holds the sockets of the server and of the user's
/// programs.
pub const FOLDER: &str = "ssh.d";

/// The name of a file in [`FOLDER`] whose time of modification changes with a person's input. Earlier servers have none.
pub const INPUT: &str = "input";

/// The environment variable that passes the server its host key: 32 bytes in hexadecimal.
pub const KEY: &str = "GPUN_SSH_KEY";

/// The name of the file that holds the [`JobStay`].
pub const STAY: &str = "stay";

/// The name of a file with lines for the job's terminals. They name the processes that were ended so that the job could
/// be saved.
pub const ENDED: &str = "ended";

/// The folders in the home in which editors record their server's pid and port. A session has a private one of each.
pub const EDITORS: [&str; 6] = [
    ".vscode-server",
    ".vscode-server-insiders",
    ".vscodium-server",
    ".openvscode-server",
    ".cursor-server",
    ".windsurf-server",
];

/// Tells the SSH server on which node the job runs, and until when.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JobStay {
    pub job: u32,
    pub node: String,
    /// The end of the time limit, as Unix seconds and as text in the node's local time. `None` means no limit.
    pub end: Option<(u64, String)>,
}

impl JobStay {
    /// Encodes each value on a line of its own.
    pub fn encode(&self) -> String {
        let end = self.end.as_ref().map(|(unix_s, local_time)| format!("{unix_s}\n{local_time}\n"));
        format!("{}\n{}\n{}", self.job, self.node, end.unwrap_or_default())
    }

    /// Decodes the output of [`JobStay::encode`].
    pub fn decode(text: &str) -> Option<Self> {
        let mut lines = text.lines();
        let job = lines.next()?.parse().ok()?;
        let node = lines.next()?.to_owned();
        let end = lines.next().and_then(|unix_s| Some((unix_s.parse().ok()?, lines.next()?.to_owned())));
        Some(Self { job, node, end })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stay_is_read_as_it_was_written() {
        for end in [None, Some((1_800_000_000, "Mon 17:12".to_owned()))] {
            let stay = JobStay { job: 7, node: "n1".to_owned(), end };
            assert_eq!(JobStay::decode(&stay.encode()), Some(stay));
        }
        assert_eq!(JobStay::decode(""), None);
    }
}
