//! The task file, which tells process 1 how to start the batch script or one task of a step.

/// A program to start, with its surroundings. All paths are those inside the container.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Task {
    /// The prefix of error messages for the user, such as `slurmstepd`.
    pub signature: Vec<u8>,
    /// The program, followed by its arguments.
    pub argv: Vec<Vec<u8>>,
    /// The complete environment, as `NAME=value`.
    pub env: Vec<Vec<u8>>,
    pub work_dir: Vec<u8>,
    pub stdin: Vec<u8>,
    pub stdout: Vec<u8>,
    /// If this equals `stdout`, the script gets one open file for both.
    pub stderr: Vec<u8>,
    /// Appends to the output files instead of truncating them.
    pub append: bool,
    pub umask: u32,
    /// Pairs of a resource's number and its soft limit.
    pub rlimits: Vec<(u32, u64)>,
    /// There is no script. The container waits for steps until it is told to end.
    pub hold: bool,
    /// The seconds that the tasks of steps may take to end after the script.
    pub kill_wait_s: u32,
    /// For a step's task: the datagram socket to which its start and its exit are reported.
    pub status: Vec<u8>,
    /// For a step's task: a pipe from which it reads one byte before it starts.
    pub go: Vec<u8>,
    /// For a step's task: a terminal that replaces all three streams. Empty if it has none.
    pub terminal: Vec<u8>,
    /// For an MPI task: the socket through which its library talks to the node. Otherwise empty.
    pub pmi: Vec<u8>,
    /// The program runs as root of a user namespace of its own.
    pub is_root: bool,
    /// The site's program that runs before this one, and can change its environment. Empty if there is none.
    pub prolog: Vec<u8>,
    /// The site's program that runs after this one. Empty if there is none.
    pub epilog: Vec<u8>,
    /// For a step's task: `argv` is a shell of srun's, and the signals for the task belong to that shell's child.
    pub is_wrapped: bool,
    /// For the script: a seccomp filter in the kernel's layout, which process 1 puts on itself and so on the whole job.
    /// Empty if there is none.
    pub filter: Vec<u8>,
}

/// The task file is damaged at this offset.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BadTask(pub usize);

const MAGIC: &[u8] = b"gpun-task 1\n";

fn put_field(out: &mut Vec<u8>, tag: u8, value: &[u8]) {
    out.push(tag);
    out.extend_from_slice(&(value.len() as u32).to_le_bytes());
    out.extend_from_slice(value);
}

impl Task {
    /// Encodes the task as the magic line followed by fields. A field is a tag byte, a 32-bit little-endian length and
    /// the value.
    pub fn encode(&self) -> Vec<u8> {
        let mut out = MAGIC.to_vec();
        put_field(&mut out, b'n', &self.signature);
        for argument in &self.argv {
            put_field(&mut out, b'a', argument);
        }
        for variable in &self.env {
            put_field(&mut out, b'e', variable);
        }
        put_field(&mut out, b'w', &self.work_dir);
        put_field(&mut out, b'0', &self.stdin);
        put_field(&mut out, b'1', &self.stdout);
        put_field(&mut out, b'2', &self.stderr);
        put_field(&mut out, b'+', &[u8::from(self.append)]);
        put_field(&mut out, b'u', &self.umask.to_le_bytes());
        put_field(&mut out, b'k', &self.kill_wait_s.to_le_bytes());
        let of_steps = [(b's', &self.status), (b'g', &self.go), (b't', &self.terminal), (b'p', &self.pmi)];
        for (tag, value) in
            of_steps.into_iter().chain([(b'<', &self.prolog), (b'>', &self.epilog), (b'f', &self.filter)])
        {
            if !value.is_empty() {
                put_field(&mut out, tag, value);
            }
        }
        if self.hold {
            put_field(&mut out, b'h', &[1]);
        }
        if self.is_root {
            put_field(&mut out, b'r', &[1]);
        }
        if self.is_wrapped {
            put_field(&mut out, b'W', &[1]);
        }
        for (resource, soft) in &self.rlimits {
            let mut value = resource.to_le_bytes().to_vec();
            value.extend_from_slice(&soft.to_le_bytes());
            put_field(&mut out, b'l', &value);
        }
        out
    }

    /// Decodes the output of [`Task::encode`]. `argv` may be empty only if `hold` is set.
    ///
    /// Unknown tags are skipped, because a job keeps its process 1 when a newer node writes its steps' tasks.
    pub fn decode(bytes: &[u8]) -> Result<Self, BadTask> {
        let mut rest = bytes.strip_prefix(MAGIC).ok_or(BadTask(0))?;
        let mut task = Self::default();
        while let Some((&tag, after)) = rest.split_first() {
            let damaged = BadTask(bytes.len() - rest.len());
            let (length, after) = after.split_first_chunk::<4>().ok_or(damaged)?;
            let (value, after) = after.split_at_checked(u32::from_le_bytes(*length) as usize).ok_or(damaged)?;
            task.set_field(tag, value).ok_or(damaged)?;
            rest = after;
        }
        if task.argv.is_empty() && !task.hold { Err(BadTask(bytes.len())) } else { Ok(task) }
    }

    /// Returns `None` if the value has the wrong length for its tag.
    fn set_field(&mut self, tag: u8, value: &[u8]) -> Option<()> {
        match tag {
            b'n' => self.signature = value.to_vec(),
            b'a' => self.argv.push(value.to_vec()),
            b'e' => self.env.push(value.to_vec()),
            b'w' => self.work_dir = value.to_vec(),
            b'0' => self.stdin = value.to_vec(),
            b'1' => self.stdout = value.to_vec(),
            b'2' => self.stderr = value.to_vec(),
            b'+' => self.append = value == [1],
            b's' => self.status = value.to_vec(),
            b'g' => self.go = value.to_vec(),
            b't' => self.terminal = value.to_vec(),
            b'p' => self.pmi = value.to_vec(),
            b'<' => self.prolog = value.to_vec(),
            b'>' => self.epilog = value.to_vec(),
            b'f' => self.filter = value.to_vec(),
            b'h' => self.hold = value == [1],
            b'r' => self.is_root = value == [1],
            b'W' => self.is_wrapped = value == [1],
            b'u' => self.umask = u32::from_le_bytes(value.try_into().ok()?),
            b'k' => self.kill_wait_s = u32::from_le_bytes(value.try_into().ok()?),
            b'l' => {
                let (resource, soft) = value.split_first_chunk::<4>()?;
                self.rlimits.push((u32::from_le_bytes(*resource), u64::from_le_bytes(soft.try_into().ok()?)));
            }
            _ => {}
        }
        Some(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample() -> Task {
        Task {
            filter: vec![6, 0, 0, 0, 0, 0, 0, 0],
            signature: b"slurmstepd".to_vec(),
            argv: vec![b"/.gpun/script".to_vec(), b"".to_vec(), vec![0xff, b' ']],
            env: vec![b"A=1\n2".to_vec(), b"B=".to_vec()],
            work_dir: b"/home/u".to_vec(),
            stdin: b"/dev/null".to_vec(),
            stdout: b"/o".to_vec(),
            stderr: b"/e".to_vec(),
            append: true,
            umask: 0o027,
            rlimits: vec![(7, 1024), (3, u64::MAX)],
            hold: true,
            kill_wait_s: 30,
            status: b"/.gpun/steps/s0".to_vec(),
            go: b"/.gpun/steps/g0".to_vec(),
            terminal: b"/dev/pts/0".to_vec(),
            pmi: b"/.gpun/steps/0.pmi".to_vec(),
            is_root: true,
            prolog: b"/etc/before".to_vec(),
            epilog: b"/etc/after".to_vec(),
            is_wrapped: true,
        }
    }

    #[test]
    fn what_is_encoded_is_decoded() {
        assert_eq!(Task::decode(&sample().encode()), Ok(sample()));
    }

    #[test]
    fn a_cut_file_is_refused_or_shorter_and_never_a_panic() {
        let whole = sample().encode();
        for cut in 0..whole.len() {
            if let Ok(task) = Task::decode(&whole[..cut]) {
                assert_ne!(task, sample(), "cut at {cut}");
            }
        }
        assert_eq!(Task::decode(b""), Err(BadTask(0)));
        assert_eq!(Task::decode(b"gpun-task 1\nu\x01\0\0\0\x01"), Err(BadTask(12)));
        assert_eq!(Task::decode(b"gpun-task 1\nw\xff\xff\xff\xff/"), Err(BadTask(12)));
    }
}
