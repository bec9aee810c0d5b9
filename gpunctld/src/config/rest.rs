//! The settings of the REST interface and the dashboard.

use std::{
    net::SocketAddr,
    path::{Path, PathBuf},
};

use anyhow::{bail, ensure};

/// The `rest_` keys of `[controller]`.
#[derive(Debug, Clone, Default)]
pub struct Rest {
    /// Where HTTP is served.
    pub address: Option<SocketAddr>,
    /// The files of the certificate and of its key.
    pub tls: Option<(PathBuf, PathBuf)>,
    /// What browsers open, if that is not the address.
    pub url: Option<String>,
    /// The file of the key that signs tokens.
    pub jwt_key: Option<PathBuf>,
    /// The name whose tokens count as root's, as those of `SlurmUser` do in Slurm.
    pub slurm_user: Option<String>,
    /// The longest lifespan of a token. `None` means unlimited.
    pub token_max_s: Option<u64>,
}

impl Rest {
    pub(super) fn of(file: &super::Controller) -> anyhow::Result<Self> {
        let tls = match (file.rest_certificate.clone(), file.rest_certificate_key.clone()) {
            (Some(certificate), Some(key)) => Some((certificate, key)),
            (None, None) => None,
            _ => bail!("controller.rest_certificate and controller.rest_certificate_key go together: set both"),
        };
        if let Some(address) = file.rest_address.filter(|address| !address.ip().is_loopback() && tls.is_none()) {
            bail!(
                "controller.rest_address {address} would carry tokens over the network in clear text: set rest_certificate and \
                 rest_certificate_key, or use 127.0.0.1"
            );
        }
        let files = [&file.rest_certificate, &file.rest_certificate_key, &file.rest_jwt_key];
        if let Some(path) = files.into_iter().flatten().find(|path| !Path::is_absolute(path)) {
            bail!("{} in [controller] is not an absolute path", path.display());
        }
        let url = file.rest_url.as_deref().map(|url| url.trim_end_matches('/').to_owned());
        let host =
            |url: &str| url.strip_prefix("https://").or(url.strip_prefix("http://")).map(|host| host.contains('/'));
        ensure!(
            url.as_deref().is_none_or(|url| host(url) == Some(false)),
            "controller.rest_url is an address without a path, such as https://gpunion.example.edu"
        );
        let token_max_s = file.rest_token_max_s.filter(|seconds| *seconds > 0);
        let slurm_user = file.rest_slurm_user.clone().filter(|name| !name.is_empty());
        Ok(Self { address: file.rest_address, tls, url, jwt_key: file.rest_jwt_key.clone(), slurm_user, token_max_s })
    }

    /// What browsers open; `host` is this machine's name. None: nothing is served.
    pub fn origin(&self, host: &str) -> Option<String> {
        let scheme = if self.tls.is_some() { "https" } else { "http" };
        self.url.clone().or(self.address.map(|address| match address.ip().is_unspecified() {
            true => format!("{scheme}://{host}:{}", address.port()),
            false => format!("{scheme}://{address}"),
        }))
    }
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
            ("rest_certificate = '/c'".to_owned(), Err("set both")),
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
