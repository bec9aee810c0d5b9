//! Looks up users and hosts by running `getent`. `gpun` is linked statically, so it cannot load the modules of the
//! system's name service (LDAP, SSSD, mDNS) itself.

use std::{
    net::{IpAddr, SocketAddr},
    process::{Command, Stdio},
};

/// Returns the lines that `database` has for `key`. The text is empty if there are none or `getent` cannot be run.
pub(crate) fn entries(database: &str, key: &str) -> String {
    match Command::new("getent").args(["--", database, key]).stdin(Stdio::null()).output() {
        Ok(output) => String::from_utf8_lossy(&output.stdout).into_owned(),
        Err(_) => String::new(),
    }
}

/// Resolves `HOST:PORT`, and returns the preferred address first. The list is empty if the host is unknown.
pub(crate) fn addresses(address: &str) -> Vec<SocketAddr> {
    if let Ok(numeric) = address.parse() {
        return vec![numeric];
    }
    let Some((host, port)) = address.rsplit_once(':') else { return Vec::new() };
    let Ok(port) = port.parse() else { return Vec::new() };
    parse_ahosts(&entries("ahosts", host)).map(|ip| SocketAddr::new(ip, port)).collect()
}

/// Parses the output of `getent ahosts`, which lists each address once for each type of socket.
fn parse_ahosts(listed: &str) -> impl Iterator<Item = IpAddr> {
    listed.lines().filter_map(|line| line.split_once(" STREAM")?.0.trim_end().parse().ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_address_is_read_once() {
        let listed = "2001:db8:1:2:3:4:5:6 STREAM ctl.example\n2001:db8:1:2:3:4:5:6 DGRAM  \n10.0.0.7        STREAM \n10.0.0.7        RAW    \n";
        assert_eq!(
            parse_ahosts(listed).map(|ip| ip.to_string()).collect::<Vec<_>>(),
            ["2001:db8:1:2:3:4:5:6", "10.0.0.7"]
        );
    }

    #[test]
    fn names_and_numbers_become_addresses() {
        for numeric in ["10.0.0.7:6817", "[::1]:1"] {
            assert_eq!(addresses(numeric), [numeric.parse().unwrap()]);
        }
        let local = addresses("localhost:6817");
        assert!(!local.is_empty() && local.iter().all(|one| one.ip().is_loopback() && one.port() == 6817), "{local:?}");
        for bad in ["localhost", "localhost:x", "localhost:65536", ""] {
            assert_eq!(addresses(bad), [], "{bad}");
        }
    }
}
