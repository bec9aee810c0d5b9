//! The settings of the REST interface and the dashboard.

use std::{net::SocketAddr, path::PathBuf};

use anyhow::bail;

use super::{ControllerTable, login::LoginSettings};

/// The `rest_` keys of `[controller]`, and the table `[login]`.
#[derive(Debug, Clone, Default)]
pub(crate) struct RestSettings {
    /// The address at which HTTP is served. `None` means that only the Unix socket is.
    pub address: Option<SocketAddr>,
    /// The files of the certificate and of its key, in that order.
    pub tls: Option<(PathBuf, PathBuf)>,
    /// The URL that browsers open, if it differs from the address. It has no slash at its end.
    pub url: Option<String>,
    /// The file of the key that signs tokens.
    pub jwt_key: Option<PathBuf>,
    /// The user whose tokens count as root's, as those of `SlurmUser` do in Slurm.
    pub slurm_user: Option<String>,
    /// The longest lifespan of a token. `None` means unlimited.
    pub token_max_s: Option<u64>,
    /// `None` means that there is no campus login.
    pub login: Option<LoginSettings>,
}

impl RestSettings {
    pub(super) fn from_table(table: &ControllerTable, login: Option<LoginSettings>) -> anyhow::Result<Self> {
        let login = login.map(LoginSettings::checked).transpose()?.flatten();
        let tls = match (&table.rest_certificate, &table.rest_certificate_key) {
            (Some(certificate), Some(key)) => Some((certificate.clone(), key.clone())),
            (None, None) => None,
            _ => bail!("controller.rest_certificate and controller.rest_certificate_key must be set together"),
        };
        if let Some(address) = table.rest_address
            && !address.ip().is_loopback()
            && tls.is_none()
        {
            bail!(
                "controller.rest_address {address} would carry tokens over the network in clear text: set \
                 rest_certificate and rest_certificate_key, or use 127.0.0.1"
            );
        }
        for path in [&table.rest_certificate, &table.rest_certificate_key, &table.rest_jwt_key].into_iter().flatten() {
            if !path.is_absolute() {
                bail!("{} in [controller] is not an absolute path", path.display());
            }
        }
        let url = table.rest_url.as_deref().map(|url| url.trim_end_matches('/'));
        if url.is_some_and(|url| !is_origin(url)) {
            bail!("controller.rest_url must be an address without a path, such as https://gpunion.example.edu");
        }
        Ok(Self {
            address: table.rest_address,
            tls,
            url: url.map(str::to_owned),
            jwt_key: table.rest_jwt_key.clone(),
            slurm_user: table.rest_slurm_user.clone().filter(|name| !name.is_empty()),
            token_max_s: table.rest_token_max_s.filter(|seconds| *seconds > 0),
            login,
        })
    }

    /// Returns the URL that browsers open, or `None` if nothing is served. `host` is this machine's name, which
    /// replaces an address such as `0.0.0.0`.
    pub(crate) fn origin(&self, host: &str) -> Option<String> {
        if let Some(url) = &self.url {
            return Some(url.clone());
        }
        let address = self.address?;
        let scheme = if self.tls.is_some() { "https" } else { "http" };
        if address.ip().is_unspecified() {
            Some(format!("{scheme}://{host}:{}", address.port()))
        } else {
            Some(format!("{scheme}://{address}"))
        }
    }
}

/// Returns true for an HTTP or HTTPS URL without a path.
fn is_origin(url: &str) -> bool {
    let authority = url.strip_prefix("https://").or(url.strip_prefix("http://"));
    authority.is_some_and(|authority| !authority.contains('/'))
}

#[cfg(test)]
mod tests {
    use crate::config::Config;

    #[test]
    fn only_loopback_is_served_in_clear_text() {
        const TLS: &str = "rest_certificate = '/c'\nrest_certificate_key = '/k'";
        let rows = [
            ("rest_address = '127.0.0.1:6820'".to_owned(), Ok("http://127.0.0.1:6820")),
            (format!("rest_address = '0.0.0.0:6820'\n{TLS}"), Ok("https://ctl:6820")),
            ("rest_address = '[::1]:1'\nrest_url = 'https://a.edu/'".to_owned(), Ok("https://a.edu")),
            ("rest_address = '0.0.0.0:6820'".to_owned(), Err("clear text")),
            ("rest_certificate = '/c'".to_owned(), Err("must be set together")),
            ("rest_jwt_key = 'key'".to_owned(), Err("absolute")),
            ("rest_url = 'https://a.edu/gpunion'".to_owned(), Err("without a path")),
        ];
        for (text, wanted) in rows {
            match (Config::parse(&format!("[controller]\n{text}")), wanted) {
                (Ok(config), Ok(origin)) => assert_eq!(config.rest.origin("ctl").unwrap(), origin),
                (Err(error), Err(words)) => assert!(error.to_string().contains(words), "{error}"),
                (got, _) => panic!("{text}: {got:?}"),
            }
        }
    }
}
