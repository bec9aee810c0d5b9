//! Tells what restricts a process: SELinux or AppArmor, and the settings of a service.

use std::{fmt, fs, path::Path};

/// The domains of SELinux without "unconfined" in their names that the distributions' policies do not restrict: those
/// of a service without a policy of its own on Debian, and of a privileged container.
const UNRESTRICTED_DOMAINS: [&str; 2] = ["initrc_t", "spc_t"];

/// What restricts a process.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Confinement {
    SeLinux { domain: String },
    AppArmor { profile: String },
}

/// The lines of a process's status that the settings of a service change.
const RESTRICTING_FIELDS: [&str; 4] = ["CapBnd:", "NoNewPrivs:", "Seccomp:", "Seccomp_filters:"];

/// Returns the label of a process, which is named as in `/proc`. It is empty on a machine without a security module.
pub(super) fn label_of(process: &str) -> String {
    let label = fs::read_to_string(format!("/proc/{process}/attr/current")).unwrap_or_default();
    label.trim_end_matches(['\0', '\n']).to_owned()
}

/// Returns a line that is the same for processes that are restricted alike. It begins with the label and a tab.
pub(super) fn restrictions_of(process: &str) -> String {
    let status = fs::read_to_string(format!("/proc/{process}/status")).unwrap_or_default();
    let fields = status.lines().filter(|line| RESTRICTING_FIELDS.iter().any(|field| line.starts_with(field)));
    let mounts = fs::read_to_string(format!("/proc/{process}/mountinfo")).unwrap_or_default();
    // systemd hides a folder from a service by mounting one of these over it.
    let hidden = mounts.lines().filter(|mount| mount.contains("/systemd/inaccessible/")).count();
    format!("{}\t{} {hidden}", label_of(process), Vec::from_iter(fields).join(" "))
}

/// Returns `None` on a machine without SELinux.
pub(super) fn is_selinux_enforcing() -> Option<bool> {
    fs::read_to_string("/sys/fs/selinux/enforce").ok().map(|mode| mode.trim() != "0")
}

impl Confinement {
    /// Returns what is enforced on a process with this label.
    pub(super) fn of(label: &str) -> Option<Self> {
        if is_selinux_enforcing() == Some(false) { None } else { Self::parse(label) }
    }

    /// Parses `PROFILE (MODE)` or `USER:ROLE:DOMAIN:LEVEL`.
    pub(super) fn parse(label: &str) -> Option<Self> {
        if let Some((profile, mode)) = label.rsplit_once(" (") {
            let is_enforced = !matches!(mode, "complain)" | "unconfined)");
            return is_enforced.then(|| Self::AppArmor { profile: profile.to_owned() });
        }
        let domain = label.split(':').nth(2)?;
        let is_restricted = !domain.contains("unconfined") && !UNRESTRICTED_DOMAINS.contains(&domain);
        is_restricted.then(|| Self::SeLinux { domain: domain.to_owned() })
    }

    /// Returns what to say about a service that is confined in this way.
    pub(super) fn warning(&self) -> String {
        let risk = "the daemons may be denied what the trials do not need, such as connections to other machines";
        if self.is_systemds_own() { format!("{risk}; {}", relabel_advice()) } else { risk.to_owned() }
    }

    /// Returns whether this is systemd's domain, in which a service stays if its program has the label of a library.
    pub(super) fn is_systemds_own(&self) -> bool {
        matches!(self, Self::SeLinux { domain } if domain == "init_t")
    }
}

impl fmt::Display for Confinement {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::SeLinux { domain } => write!(formatter, "SELinux's domain {domain}"),
            Self::AppArmor { profile } => write!(formatter, "AppArmor's profile {profile}"),
        }
    }
}

/// Says how the service gets out of systemd's domain, wherever the programs are installed.
pub(super) fn relabel_advice() -> String {
    let gpun = std::env::current_exe().unwrap_or_default();
    let folder = gpun.parent().unwrap_or(Path::new("FOLDER")).display();
    format!(
        "label gpunion's programs as programs, with `semanage fcontext -a -t bin_t '{folder}(/.*)?' && restorecon -R \
         {folder}`, and restart the service"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_label_says_what_confines_a_process() {
        let rows = [
            ("", None),
            ("kernel", None),
            ("unconfined", None),
            ("runc (unconfined)", None),
            ("lab (complain)", None),
            ("lab (enforce)", Some("AppArmor's profile lab")),
            ("/opt/a:b:c (kill)", Some("AppArmor's profile /opt/a:b:c")),
            ("unconfined_u:unconfined_r:unconfined_t:s0-s0:c0.c1023", None),
            ("system_u:system_r:unconfined_service_t:s0", None),
            ("system_u:system_r:initrc_t:s0", None),
            ("system_u:system_r:init_t:s0", Some("SELinux's domain init_t")),
        ];
        for (label, expected) in rows {
            assert_eq!(Confinement::parse(label).map(|found| found.to_string()).as_deref(), expected, "{label}");
        }
    }
}
