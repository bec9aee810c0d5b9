//! Words the advice to install something for the Linux distribution of this machine.

use std::fs;

/// A family of distributions that share a package manager and the names of packages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Distribution {
    Debian,
    /// It has Debian's packages, but kernels of its own.
    Ubuntu,
    /// RHEL, its clones, and Fedora.
    RedHat,
    Other,
}

/// Software that gpunion uses, and that the distribution provides.
#[derive(Clone, Copy, Debug)]
pub struct Package {
    project: &'static str,
    debian: &'static str,
    red_hat: &'static str,
}

impl Package {
    pub const E2FSPROGS: Self = Self::named("e2fsprogs");
    pub const NFTABLES: Self = Self::named("nftables");
    pub const PASST: Self = Self::named("passt");
    pub const PMIX: Self = Self { project: "PMIx", debian: "libpmix2", red_hat: "pmix" };
    pub const RUNC: Self = Self::named("runc");
    pub const SSH_CLIENT: Self =
        Self { project: "OpenSSH's client", debian: "openssh-client", red_hat: "openssh-clients" };

    const fn named(name: &'static str) -> Self {
        Self { project: name, debian: name, red_hat: name }
    }
}

impl Distribution {
    /// Returns this machine's distribution.
    pub fn current() -> Self {
        match fs::read_to_string("/etc/os-release").or_else(|_| fs::read_to_string("/usr/lib/os-release")) {
            Ok(text) => Self::parse(&text),
            Err(error) => {
                tracing::debug!(%error, "cannot read os-release");
                Self::Other
            }
        }
    }

    /// Returns the first known family in `ID`, and then in `ID_LIKE`, which lists the closest relative first.
    fn parse(os_release: &str) -> Self {
        let values = ["ID=", "ID_LIKE="].map(|key| os_release.lines().find_map(|line| line.strip_prefix(key)));
        for id in values.into_iter().flatten().flat_map(str::split_whitespace) {
            match id.trim_matches(['"', '\'']) {
                "debian" => return Self::Debian,
                "ubuntu" => return Self::Ubuntu,
                "rhel" | "centos" | "fedora" => return Self::RedHat,
                _ => {}
            }
        }
        Self::Other
    }

    /// Returns a clause such as "run `dnf install runc`".
    pub fn install_advice(self, packages: &[Package]) -> String {
        let names = |name: fn(&Package) -> &'static str| packages.iter().map(name).collect::<Vec<_>>();
        match self {
            Self::Debian | Self::Ubuntu => {
                format!("run `apt-get install {}`", names(|package| package.debian).join(" "))
            }
            Self::RedHat => format!("run `dnf install {}`", names(|package| package.red_hat).join(" ")),
            Self::Other => {
                format!("install {} with the system's package manager", names(|package| package.project).join(" and "))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_distribution_is_known_by_its_id_or_by_its_closest_relative() {
        let rows = [
            ("VERSION_ID=\"13\"\nID=debian\n", Distribution::Debian),
            ("ID_LIKE=debian\nID=ubuntu\n", Distribution::Ubuntu),
            ("ID=pop\nID_LIKE=\"ubuntu debian\"\n", Distribution::Ubuntu),
            ("ID=\"rocky\"\nID_LIKE=\"rhel centos fedora\"\n", Distribution::RedHat),
            ("ID='ol'\nID_LIKE='fedora'\n", Distribution::RedHat),
            ("ID=fedora\n", Distribution::RedHat),
            ("ID=\"opensuse-leap\"\nID_LIKE=\"suse opensuse\"\n#ID=debian\n", Distribution::Other),
            ("", Distribution::Other),
        ];
        for (os_release, expected) in rows {
            assert_eq!(Distribution::parse(os_release), expected, "{os_release}");
        }
    }

    #[test]
    fn advice_names_the_distributions_own_manager_and_packages() {
        let rows = [
            (Distribution::Debian, "run `apt-get install runc libpmix2`"),
            (Distribution::Ubuntu, "run `apt-get install runc libpmix2`"),
            (Distribution::RedHat, "run `dnf install runc pmix`"),
            (Distribution::Other, "install runc and PMIx with the system's package manager"),
        ];
        for (distribution, expected) in rows {
            assert_eq!(distribution.install_advice(&[Package::RUNC, Package::PMIX]), expected);
        }
    }
}
