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
    /// The blocks of 512 bytes that were read from storage, which excludes the page cache.
    pub read_blocks: u64,
    pub written_blocks: u64,
}

impl ResourceUsage {
    /// Returns the fields in their order, separated by blanks.
    pub fn encode(&self) -> String {
        let Self { max_rss_kib, user_us, system_us, major_faults, read_blocks, written_blocks } = self;
        format!("{max_rss_kib} {user_us} {system_us} {major_faults} {read_blocks} {written_blocks}")
    }

    /// Decodes the numbers of [`ResourceUsage::encode`]. Further numbers are ignored, so that more can be added.
    pub fn from_numbers(numbers: &[u64]) -> Option<Self> {
        let &[max_rss_kib, user_us, system_us, major_faults, read_blocks, written_blocks, ..] = numbers else {
            return None;
        };
        Some(Self { max_rss_kib, user_us, system_us, major_faults, read_blocks, written_blocks })
    }
}
