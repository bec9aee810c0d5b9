//! The settings of the campus login, in which a site's proxy names the person behind a browser.

use std::path::PathBuf;

use anyhow::ensure;
use axum::http::{HeaderName, uri::Authority};
use serde::Deserialize;

/// The table `[login]`.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct LoginSettings {
    /// `None` means that the proxy is on another controller's machine.
    pub socket: Option<PathBuf>,
    /// The name of the user who may open the socket.
    #[serde(default)]
    pub proxy_user: String,
    /// The request header in which the proxy names the person.
    #[serde(default)]
    pub header: String,
    /// `None` means that the header holds a bare user name, and not `NAME@DOMAIN`.
    pub domain: Option<String>,
    /// The program that creates the account of a person whom this machine does not know.
    pub create: Option<PathBuf>,
    /// The first and the last uid of each range that belongs to people.
    #[serde(default = "uids_of_people")]
    pub uids: Vec<(u32, u32)>,
    /// The address at which a browser ends its session at the proxy.
    pub logout_url: Option<String>,
    /// `HOST` or `HOST:PORT` of the sshd that takes people's keys. `None` means the dashboard's host.
    pub ssh_address: Option<String>,
}

/// Returns all uids except those that distributions and systemd keep for services, such as Debian's 64030 for `slurm`.
fn uids_of_people() -> Vec<(u32, u32)> {
    vec![(1000, 60_000), (65_536, u32::MAX - 2)]
}

impl LoginSettings {
    /// Returns `None` if the table has only the keys of this machine.
    pub(super) fn checked(self) -> anyhow::Result<Option<Self>> {
        for path in self.socket.iter().chain(&self.create) {
            ensure!(path.is_absolute(), "{} in [login] is not an absolute path", path.display());
        }
        let has_options = self.domain.is_some()
            || self.logout_url.is_some()
            || self.ssh_address.is_some()
            || self.uids != uids_of_people();
        if self.proxy_user.is_empty() && self.header.is_empty() && !has_options {
            return Ok(None);
        }
        ensure!(!self.proxy_user.is_empty(), "[login] lacks proxy_user, the user that the proxy runs as");
        ensure!(
            HeaderName::from_bytes(self.header.as_bytes()).is_ok(),
            "login.header {:?} is not the name of a header, such as X-Forwarded-Email",
            self.header
        );
        if let Some(domain) = &self.domain {
            ensure!(
                !domain.is_empty() && !domain.contains(['@', '*']),
                "login.domain {domain:?} is not one domain, such as example.edu"
            );
        }
        for (first, last) in &self.uids {
            ensure!(first <= last, "login.uids has the empty range [{first}, {last}]: write the lower number first");
        }
        if let Some(url) = &self.logout_url {
            ensure!(
                ["/", "https://", "http://"].iter().any(|start| url.starts_with(start)),
                "login.logout_url {url:?} is neither a path such as /oauth2/sign_out nor an HTTP address"
            );
        }
        if let Some(text) = &self.ssh_address {
            let is_valid = |address: Authority| address.port().is_some() || address.host() == text;
            ensure!(
                !text.contains('@') && text.parse().is_ok_and(is_valid),
                "login.ssh_address {text:?} is neither HOST nor HOST:PORT"
            );
        }
        Ok(Some(self))
    }
}

#[cfg(test)]
mod tests {
    use crate::config::Config;

    #[test]
    fn the_login_is_off_unless_its_table_is_complete_and_valid() {
        const NEEDED: &str = "socket = '/run/login.sock'\nproxy_user = 'proxy'\nheader = 'X-Forwarded-Email'\n";
        assert!(Config::parse("").unwrap().rest.login.is_none());
        assert!(Config::parse(&format!("[login]\n{NEEDED}")).unwrap().rest.login.is_some());
        let rows = [
            (NEEDED.replace("proxy_user", "#"), "proxy_user"),
            (NEEDED.replace("/run/", ""), "absolute"),
            (NEEDED.replace("Email", "Email:"), "login.header"),
            (format!("{NEEDED}create = 'useradd'"), "absolute"),
            (format!("{NEEDED}domain = '@example.edu'"), "login.domain"),
            (format!("{NEEDED}ssh_address = 'ssh://login'"), "login.ssh_address"),
            (format!("{NEEDED}ssh_address = 'login:ssh'"), "login.ssh_address"),
            (format!("{NEEDED}uids = [[2000, 1000]]"), "login.uids"),
            (format!("{NEEDED}logout_url = 'javascript:void(0)'"), "login.logout_url"),
        ];
        for (text, words) in rows {
            let error = Config::parse(&format!("[login]\n{text}")).unwrap_err().to_string();
            assert!(error.contains(words), "{text}: {error}");
        }
    }
}
