//! Finds what SELinux or AppArmor has denied gpunion's processes during the trials.
//!
//! It listens to the kernel's audit records itself. The logs would not do: without auditd, the kernel's own log drops
//! all but ten records in five seconds. Any job can choose the names in a record, so they are cut and escaped, and
//! never become a part of the advice.

use std::{
    fmt,
    os::fd::{AsRawFd, OwnedFd},
};

use gpun_compat::text::printable::printable;
use nix::{
    errno::Errno,
    sys::socket::{
        AddressFamily, MsgFlags, NetlinkAddr, SockFlag, SockProtocol, SockType, bind, recv, setsockopt, socket, sockopt,
    },
};

use super::confinement::{Confinement, relabel_advice};

/// The netlink group `AUDIT_NLGRP_READLOG`, which gets a copy of each record whether auditd runs or not.
const READ_LOG_GROUP: u32 = 1;
const NETLINK_HEADER_BYTES: usize = 16;

/// The beginnings of the names of the programs that a trial runs.
const OWN_PROGRAMS: [&str; 8] = ["gpun", "runc", "criu", "pasta", "passt", "nft", "iptables", "mke2fs"];

/// The records wait in the socket until the trials have ended. A site may audit each start of a program.
const QUEUE_BYTES: usize = 64 << 20;
const RECORDS_MAX: usize = 200_000;
const FIELD_CHARS_MAX: usize = 120;
const DENIALS_MAX: usize = 4;

/// One refused access. Its texts are safe to print.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Denial {
    by: Confinement,
    program: String,
    access: String,
    object: String,
}

/// Collects the audit records during the trials.
pub(super) struct DenialWatch {
    /// `None` for an ordinary user, in a container, under a kernel without auditing, and under Debian's policy of SELinux.
    socket: Option<OwnedFd>,
}

impl DenialWatch {
    pub(super) fn begin() -> Self {
        Self { socket: subscribe().ok() }
    }

    pub(super) fn is_listening(&self) -> bool {
        self.socket.is_some()
    }

    /// Returns the first denials since the beginning. `confinement` is that of the trials.
    pub(super) fn finish(self, confinement: Option<&Confinement>) -> Vec<Denial> {
        let Some(socket) = self.socket else { return Vec::new() };
        find(std::iter::from_fn(|| next_record(&socket)).take(RECORDS_MAX), confinement)
    }
}

fn subscribe() -> nix::Result<OwnedFd> {
    let socket = socket(AddressFamily::Netlink, SockType::Raw, SockFlag::SOCK_CLOEXEC, SockProtocol::NetlinkAudit)?;
    setsockopt(&socket, sockopt::RcvBufForce, &QUEUE_BYTES)?;
    bind(socket.as_raw_fd(), &NetlinkAddr::new(0, READ_LOG_GROUP))?;
    Ok(socket)
}

fn next_record(socket: &OwnedFd) -> Option<String> {
    let mut buffer = [0; 16 << 10];
    match recv(socket.as_raw_fd(), &mut buffer, MsgFlags::MSG_DONTWAIT) {
        Ok(length) => Some(String::from_utf8_lossy(buffer.get(NETLINK_HEADER_BYTES..length)?).into_owned()),
        // The queue has overflowed, and still has the earlier records.
        Err(Errno::ENOBUFS) => Some(String::new()),
        Err(_) => None,
    }
}

/// Returns the first distinct denials of gpunion's programs, or of any process under the trials' `confinement`.
pub(super) fn find(records: impl Iterator<Item = String>, confinement: Option<&Confinement>) -> Vec<Denial> {
    let mut denials = Vec::new();
    for denial in records.filter_map(|record| Denial::parse(&record)) {
        // systemd puts the name in parentheses until it has executed the program.
        let program = denial.program.trim_start_matches('(');
        let is_own = OWN_PROGRAMS.iter().any(|own| program.starts_with(own)) || confinement == Some(&denial.by);
        if is_own && denials.len() < DENIALS_MAX && !denials.contains(&denial) {
            denials.push(denial);
        }
    }
    denials
}

impl Denial {
    /// Parses a record of an access that was refused, and not only logged.
    fn parse(line: &str) -> Option<Self> {
        let first_of = |keys: &[&str]| keys.iter().find_map(|key| field(line, key));
        let program = field(line, "comm")?;
        if field(line, "apparmor").is_some_and(|verdict| verdict == "DENIED") {
            let mut access = field(line, "operation")?;
            if let Some(mask) = field(line, "denied_mask") {
                access += &format!(" ({mask})");
            }
            let by = Confinement::AppArmor { profile: first_of(&["profile", "label"])? };
            let object = first_of(&["name", "capname", "family", "peer", "class"]).unwrap_or_default();
            return Some(Self { by, program, access, object });
        }
        let (_, verdict) = line.split_once("avc:  denied  { ")?;
        if field(line, "permissive").is_some_and(|flag| flag == "1") {
            return None;
        }
        let type_in = |key| Some(field(line, key)?.split(':').nth(2)?.to_owned());
        let mut object = format!("{} {}", type_in("tcontext")?, field(line, "tclass")?);
        if let Some(name) = first_of(&["path", "name"]) {
            object += &format!(" {name}");
        }
        let access = bounded(verdict.split_once(" }")?.0);
        Some(Self { by: Confinement::SeLinux { domain: type_in("scontext")? }, program, access, object })
    }

    pub(super) fn remedy(&self) -> String {
        match self.by {
            Confinement::SeLinux { .. } if self.by.is_systemds_own() => relabel_advice(),
            Confinement::SeLinux { .. } => {
                "allow that in SELinux's policy; `ausearch -m avc -ts recent | audit2allow` \
                                            proposes rules, and `restorecon` corrects a file's label"
                    .to_owned()
            }
            Confinement::AppArmor { .. } => "allow that in a profile in /etc/apparmor.d, and load it with \
                                             `apparmor_parser --replace FILE`"
                .to_owned(),
        }
    }
}

impl fmt::Display for Denial {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { by, program, access, object } = self;
        write!(formatter, "{by} denied {program}: {}", format!("{access} {object}").trim_end())
    }
}

/// Returns the value of `key=VALUE` in a record.
///
/// The kernel quotes a name, or writes it in hexadecimal if it has a space, a quote or a control character. So a name
/// cannot pass for another field.
fn field(line: &str, key: &str) -> Option<String> {
    let value = line.split_whitespace().find_map(|word| word.strip_prefix(key)?.strip_prefix('='))?;
    Some(match hex::decode(value) {
        // The class `fd` is a word.
        Ok(bytes) if value == value.to_uppercase() => bounded(&String::from_utf8_lossy(&bytes)),
        _ => bounded(value.trim_matches('"')),
    })
}

fn bounded(text: &str) -> String {
    printable(text).chars().take(FIELD_CHARS_MAX).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const APPARMOR: &str = "audit(1799420000.1:31): apparmor=\"DENIED\" operation=\"exec\" \
        class=\"file\" profile=\"lab\" name=\"/usr/sbin/nft\" pid=7 comm=\"gpund-shim\" requested_mask=\"x\" \
        denied_mask=\"x\" fsuid=0 ouid=0";
    const SELINUX: &str = "audit(1799420000.1:31): avc:  denied  { read write } for  pid=7 comm=\"runc\" \
        name=\"tun\" dev=\"devtmpfs\" ino=9 scontext=system_u:system_r:init_t:s0 \
        tcontext=system_u:object_r:tun_tap_device_t:s0 tclass=chr_file permissive=0";

    fn sentences(log: &str, label: &str) -> Vec<String> {
        find(log.lines().map(str::to_owned), Confinement::parse(label).as_ref()).iter().map(Denial::to_string).collect()
    }

    #[test]
    fn a_denial_counts_if_it_was_enforced_on_one_of_our_processes() {
        let of_apparmor = "AppArmor's profile lab denied gpund-shim: exec (x) /usr/sbin/nft";
        let of_selinux = "SELinux's domain init_t denied runc: read write tun_tap_device_t chr_file tun";
        let rows = [
            (APPARMOR.to_owned(), "", Some(of_apparmor.to_owned())),
            (format!("{APPARMOR}\n{APPARMOR}"), "", Some(of_apparmor.to_owned())),
            (APPARMOR.replace("DENIED", "ALLOWED"), "", None),
            (APPARMOR.replace("gpund-shim", "sh"), "other (enforce)", None),
            (APPARMOR.replace("gpund-shim", "sh"), "lab (enforce)", Some(of_apparmor.replace("gpund-shim", "sh"))),
            (SELINUX.to_owned(), "", Some(of_selinux.to_owned())),
            (SELINUX.replace("runc", "(gpun)"), "", Some(of_selinux.replace("runc", "(gpun)"))),
            (SELINUX.replace("chr_file", "fd"), "", Some(of_selinux.replace("chr_file", "fd"))),
            (SELINUX.replace("runc", "httpd"), "", None),
            (SELINUX.replace("permissive=0", "permissive=1"), "", None),
            (
                SELINUX.replace("\"tun\"", "\"permissive=1\""),
                "",
                Some(of_selinux.replace(" chr_file tun", " chr_file permissive=1")),
            ),
            (SELINUX[..100].to_owned(), "", None),
        ];
        for (log, label, expected) in rows {
            assert_eq!(sentences(&log, label), Vec::from_iter(expected), "{log}");
        }
    }

    #[test]
    fn what_a_job_has_named_stays_short_text() {
        let name = hex::encode_upper(format!("/a b\n\x1b[2J{}", "x".repeat(4000)));
        let found = sentences(&APPARMOR.replace("\"/usr/sbin/nft\"", &name), "");
        assert!(found[0].contains("exec (x) /a b\\n\\u001b[2Jxx") && found[0].len() < 200, "{found:?}");

        let flood: Vec<String> = (0..100).map(|number| APPARMOR.replace("nft", &number.to_string())).collect();
        assert_eq!(sentences(&flood.join("\n"), "").len(), DENIALS_MAX);
    }

    #[test]
    fn the_remedy_fits_the_security_module_and_the_domain() {
        let rows =
            [(APPARMOR, "apparmor_parser"), (SELINUX, "bin_t"), (&SELINUX.replace("init_t", "a_t"), "audit2allow")];
        for (line, words) in rows {
            assert!(Denial::parse(line).unwrap().remedy().contains(words), "{line}");
        }
    }
}
