//! The kernel's figures for a process that has ended, as process 1 passes them on.

/// The resources that a child, and the children that it waited for, have used.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ResourceUsage {
    /// The peak memory of the largest process.
    pub max_rss_kib: u64,
    /// CPU time in user mode.
    pub user_us: u64,
    /// CPU time in the kernel.
    pub system_us: u64,
    /// Page faults that had to wait for a disk.
    pub major_faults: u64,
    /// The bytes of all system calls that read. Where the kernel hides those of a process that has ended, this counts
    /// only what came from storage.
    pub read_bytes: u64,
    pub written_bytes: u64,
}

impl ResourceUsage {
    /// Raises the bytes to those in the text of `/proc/PID/io`.
    pub fn add_io_counters(&mut self, text: &str) {
        self.read_bytes = self.read_bytes.max(io_counter(text, "rchar:"));
        self.written_bytes = self.written_bytes.max(io_counter(text, "wchar:"));
    }

    /// Returns the fields in their order, separated by blanks.
    pub fn encode(&self) -> String {
        let Self { max_rss_kib, user_us, system_us, major_faults, read_bytes, written_bytes } = self;
        format!("{max_rss_kib} {user_us} {system_us} {major_faults} {read_bytes} {written_bytes}")
    }

    /// Decodes the numbers of [`ResourceUsage::encode`]. Further numbers are ignored, so that more can be added.
    pub fn from_numbers(numbers: &[u64]) -> Option<Self> {
        let &[max_rss_kib, user_us, system_us, major_faults, read_bytes, written_bytes, ..] = numbers else {
            return None;
        };
        Some(Self { max_rss_kib, user_us, system_us, major_faults, read_bytes, written_bytes })
    }
}

fn io_counter(text: &str, label: &str) -> u64 {
    text.lines().find_map(|line| line.strip_prefix(label)?.trim().parse().ok()).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cached_reads_count_if_the_kernel_shows_them() {
        let mut usage = ResourceUsage { read_bytes: 512, written_bytes: 4096, ..ResourceUsage::default() };
        usage.add_io_counters("");
        assert_eq!((usage.read_bytes, usage.written_bytes), (512, 4096));
        usage.add_io_counters("rchar: 9000\nwchar: 10\nread_bytes: 512\n");
        assert_eq!((usage.read_bytes, usage.written_bytes), (9000, 4096));
    }
}
