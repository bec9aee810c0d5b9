//! Parses the kernel's table of mounts, as proc_pid_mountinfo(5) describes it. The caller reads the file.

use std::path::PathBuf;

/// The path of this process's table.
pub const PATH: &str = "/proc/self/mountinfo";

/// A line of the mount table.
#[derive(Clone, Copy, Debug)]
pub struct Mount<'a> {
    /// The number that `mnt_id` has in /proc/PID/fdinfo.
    pub id: &'a str,
    /// The file system's device, as `MAJOR:MINOR`.
    pub device: &'a str,
    /// The type of the file system, such as `ext4`. Empty if the line ends before it.
    pub file_system: &'a str,
    /// The options that all mounts of the file system share, separated by commas. Empty if the line ends before them.
    pub superblock_options: &'a str,
    escaped_source: &'a str,
    escaped_root: &'a str,
    escaped_point: &'a str,
    options: &'a str,
}

impl Mount<'_> {
    /// Returns false if this mount is read-only, whatever its file system is.
    pub fn is_writable(&self) -> bool {
        self.options.split(',').any(|option| option == "rw")
    }

    /// Returns what is mounted, such as `/dev/sda1` or `server:/export`.
    pub fn source(&self) -> String {
        unescape(self.escaped_source)
    }

    /// Returns the mount point, with its escapes decoded.
    pub fn point(&self) -> PathBuf {
        unescape(self.escaped_point).into()
    }

    /// Returns the folder of the file system that appears at the mount point. It is `/` unless the mount is a bind.
    pub fn root(&self) -> PathBuf {
        unescape(self.escaped_root).into()
    }
}

/// Returns the mounts in the order of the table. Skips a line that has no mount point.
pub fn parse(table: &str) -> impl Iterator<Item = Mount<'_>> {
    table.lines().filter_map(parse_line)
}

fn parse_line(line: &str) -> Option<Mount<'_>> {
    let (mount_fields, file_system_fields) = line.split_once(" - ").unwrap_or((line, ""));
    // These fields begin with the mount's id, its parent's id, the device, the root and the mount point.
    let mut fields = mount_fields.split(' ');
    let id = fields.next()?;
    let device = fields.nth(1)?;
    let escaped_root = fields.next()?;
    let escaped_point = fields.next()?;
    let options = fields.next().unwrap_or_default();
    // These fields are the type, the source and the options.
    let mut fields = file_system_fields.splitn(3, ' ');
    let file_system = fields.next().unwrap_or_default();
    let escaped_source = fields.next().unwrap_or_default();
    let superblock_options = fields.next().unwrap_or_default();
    Some(Mount { id, escaped_source, device, file_system, superblock_options, escaped_root, escaped_point, options })
}

/// Decodes the octal escapes in a path from mountinfo, such as `\040` for a blank.
pub fn unescape(text: &str) -> String {
    let mut decoded = Vec::new();
    let mut rest = text.as_bytes();
    while let Some((&first, after_first)) = rest.split_first() {
        if first == b'\\'
            && let Some((digits, after_escape)) = after_first.split_at_checked(3)
            && let Some(byte) = parse_octal(digits)
        {
            decoded.push(byte);
            rest = after_escape;
        } else {
            decoded.push(first);
            rest = after_first;
        }
    }
    String::from_utf8_lossy(&decoded).into_owned()
}

fn parse_octal(digits: &[u8]) -> Option<u8> {
    u8::from_str_radix(std::str::from_utf8(digits).ok()?, 8).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fields_are_found_and_odd_lines_are_tolerated() {
        let table = "30 25 8:1 / /a\\040b rw shared:4 master:1 - ext4  ro,x=1\nrubbish - \n\n31 30 0:9 / /c\\9\n";
        let found: Vec<_> = parse(table)
            .map(|mount| (mount.device, mount.point(), mount.file_system, mount.superblock_options))
            .collect();
        assert_eq!(found, [("8:1", PathBuf::from("/a b"), "ext4", "ro,x=1"), ("0:9", PathBuf::from("/c\\9"), "", "")]);
    }
}
