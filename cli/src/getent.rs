//! The system's name service. A static program cannot load its modules (LDAP, SSSD, mDNS), so `getent` is asked.

use std::{
    net::{IpAddr, SocketAddr},
    process::{Command, Stdio},
};

/// What a database has under a key; empty if nothing.
pub fn entries(database: &str, key: &str) -> String {
    let asked = Command::new("getent").args(["--", database, key]).stdin(Stdio::null()).output();
    asked.map(|asked| String::from_utf8_lossy(&asked.stdout).into_owned()).unwrap_or_default()
}

/// The addresses of `HOST:PORT`, the preferred one first; empty if the host is unknown.
pub fn addresses(address: &str) -> Vec<SocketAddr> {
    if let Ok(numeric) = address.parse() {
        return vec![numeric];
    }
    let named = address.rsplit_once(':').and_then(|(host, port)| Some((host, port.parse().ok()?)));
    let Some((host, port)) = named else { return Vec::new() };
    streams(&entries("ahosts", host)).map(|ip| SocketAddr::new(ip, port)).collect()
}

/// `getent ahosts` lists each address once for each type of socket.
fn streams(listed: &str) -> impl Iterator<Item = IpAddr> {
    listed.lines().filter_map(|line| line.split_once(" STREAM")?.0.trim_end().parse().ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_address_is_read_once() {
        let listed = "2001:db8:1:2:3:4:5:6 STREAM ctl.example\n2001:db8:1:2:3:4:5:6 DGRAM  \n10.0.0.7        STREAM \n10.0.0.7        RAW    \n";
        assert_eq!(streams(listed).map(|ip| ip.to_string()).collect::<Vec<_>>(), ["2001:db8:1:2:3:4:5:6", "10.0.0.7"]);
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
