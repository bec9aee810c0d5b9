//! Finds the user's display and its cookie, from `DISPLAY` and the Xauthority file.
//!
//! Programs in the job use the display's first screen, whichever one `DISPLAY` names.

use std::{
    fs, io,
    net::{IpAddr, SocketAddr, TcpStream, ToSocketAddrs},
    os::{fd::OwnedFd, unix::ffi::OsStringExt, unix::net::UnixStream},
    path::PathBuf,
    time::Duration,
};

use gpun_proto::x11::{COOKIE_KIND, Cookie, FAMILY_WILD, socket_path};

/// The TCP port of display 0.
const FIRST_PORT: u16 = 6000;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

const FAMILY_IPV4: u16 = 0;
const FAMILY_IPV6: u16 = 6;
/// The address of such an entry is a host name. It is valid for that machine's Unix sockets and loopback.
const FAMILY_LOCAL: u16 = 256;

/// A machine as Xauthority files name it: an address family and an address.
type AuthorityAddress = (u16, Vec<u8>);

/// A value of `DISPLAY`.
#[derive(Debug, PartialEq, Eq)]
struct DisplayName<'a> {
    /// `None` means a Unix socket of this machine.
    host: Option<&'a str>,
    number: u16,
}

impl<'a> DisplayName<'a> {
    /// Parses `[HOST]:NUMBER[.SCREEN]`.
    fn parse(text: &'a str) -> Option<Self> {
        let (host, rest) = text.rsplit_once(':')?;
        let (number, screen) = rest.split_once('.').unwrap_or((rest, "0"));
        screen.parse::<u16>().ok()?;
        let number = number.parse().ok()?;
        if matches!(host, "" | "unix" | "unix/") || host.ends_with("/unix") {
            return Some(Self { host: None, number });
        }
        (!host.contains('/')).then(|| Self { host: Some(host.trim_matches(['[', ']'])), number })
    }

    fn tcp_addresses(&self) -> io::Result<Vec<SocketAddr>> {
        let Some(host) = self.host else { return Ok(Vec::new()) };
        let port = FIRST_PORT.checked_add(self.number).ok_or_else(|| io::Error::other("its number is too high"))?;
        Ok((host, port).to_socket_addrs()?.collect())
    }
}

/// The display on which the user sees windows.
pub(crate) struct UserDisplay {
    number: u16,
    /// Empty for a Unix socket.
    tcp_addresses: Vec<SocketAddr>,
    pub(super) cookie: Cookie,
}

impl UserDisplay {
    /// Finds the display of this process. The error is a message for the user.
    pub(crate) fn find() -> Result<Self, String> {
        let text = std::env::var("DISPLAY").unwrap_or_default();
        if text.is_empty() {
            return Err("No DISPLAY variable set, cannot setup x11 forwarding.".to_owned());
        }
        let explain = |why: String| format!("cannot forward X11 to DISPLAY={text}: {why}");
        let name = DisplayName::parse(&text).ok_or_else(|| explain("it is not [HOST]:NUMBER[.SCREEN]".to_owned()))?;
        let tcp_addresses = name.tcp_addresses().map_err(|error| explain(error.to_string()))?;

        let path = authority_path();
        let no_cookie = |why: String| {
            explain(format!("{why}; log in with `ssh -X`, or set XAUTHORITY to the file with the display's cookie"))
        };
        let file = fs::read(&path).map_err(|error| no_cookie(format!("cannot read {}: {error}", path.display())))?;
        let host_name = nix::unistd::gethostname().unwrap_or_default().into_vec();
        let cookie = find_cookie(&file, &authority_addresses(&tcp_addresses, host_name), name.number)
            .ok_or_else(|| no_cookie(format!("{} has no MIT-MAGIC-COOKIE-1 for it", path.display())))?;
        Ok(Self { number: name.number, tcp_addresses, cookie })
    }

    /// Opens a connection. A TCP socket is wrapped in this type too.
    pub(super) fn connect(&self) -> io::Result<UnixStream> {
        let mut last_error = None;
        for address in &self.tcp_addresses {
            match TcpStream::connect_timeout(address, CONNECT_TIMEOUT) {
                Ok(stream) => {
                    stream.set_nodelay(true)?;
                    return Ok(OwnedFd::from(stream).into());
                }
                Err(error) => last_error = Some(error),
            }
        }
        match last_error {
            Some(error) => Err(error),
            None => UnixStream::connect(socket_path(self.number.into())),
        }
    }
}

fn authority_path() -> PathBuf {
    match std::env::var_os("XAUTHORITY").filter(|path| !path.is_empty()) {
        Some(path) => path.into(),
        None => PathBuf::from(std::env::var_os("HOME").unwrap_or_default()).join(".Xauthority"),
    }
}

/// Returns the addresses under which the cookie of a display may be filed.
fn authority_addresses(tcp_addresses: &[SocketAddr], host_name: Vec<u8>) -> Vec<AuthorityAddress> {
    let mut addresses = Vec::new();
    if tcp_addresses.iter().all(|address| address.ip().is_loopback()) {
        addresses.push((FAMILY_LOCAL, host_name));
    }
    for address in tcp_addresses {
        addresses.push(match address.ip() {
            IpAddr::V4(ip) => (FAMILY_IPV4, ip.octets().to_vec()),
            IpAddr::V6(ip) => (FAMILY_IPV6, ip.octets().to_vec()),
        });
    }
    addresses
}

/// Returns the first cookie in an Xauthority file that is for this display at one of these addresses.
fn find_cookie(mut file: &[u8], addresses: &[AuthorityAddress], number: u16) -> Option<Cookie> {
    loop {
        let family = take_number(&mut file)?;
        let address = take_field(&mut file)?;
        let display = take_field(&mut file)?;
        let kind = take_field(&mut file)?;
        let secret = take_field(&mut file)?;
        let is_for_machine = family == FAMILY_WILD || addresses.contains(&(family, address.to_vec()));
        let is_for_display = display.is_empty() || display == number.to_string().as_bytes();
        if is_for_machine
            && is_for_display
            && kind == COOKIE_KIND
            && let Ok(cookie) = Cookie::try_from(secret)
        {
            return Some(cookie);
        }
    }
}

fn take_number(bytes: &mut &[u8]) -> Option<u16> {
    let (number, rest) = bytes.split_first_chunk::<2>()?;
    *bytes = rest;
    Some(u16::from_be_bytes(*number))
}

fn take_field<'a>(bytes: &mut &'a [u8]) -> Option<&'a [u8]> {
    let length = take_number(bytes)?;
    let (field, rest) = bytes.split_at_checked(length.into())?;
    *bytes = rest;
    Some(field)
}

#[cfg(test)]
mod tests {
    use gpun_proto::x11::authority_entry;

    use super::*;

    #[test]
    fn display_names_are_parsed() {
        let rows = [
            (":0", Some((None, 0))),
            ("unix:1.2", Some((None, 1))),
            ("unix/:58999", Some((None, 58999))),
            ("desk/unix:3", Some((None, 3))),
            ("localhost:10.0", Some((Some("localhost"), 10))),
            ("[::1]:11", Some((Some("::1"), 11))),
            ("desk", None),
            (":", None),
            (":0.x", None),
            (":70000", None),
            ("/some/path:0", None),
        ];
        for (text, expected) in rows {
            assert_eq!(DisplayName::parse(text).map(|name| (name.host, name.number)), expected, "{text}");
        }
    }

    #[test]
    fn the_cookie_is_that_of_the_machine_and_the_number() {
        let entries = [
            authority_entry(FAMILY_LOCAL, b"other", "10", &[1; 16]),
            authority_entry(FAMILY_LOCAL, b"desk", "10", &[2; 15]),
            authority_entry(FAMILY_LOCAL, b"desk", "10", &[3; 16]),
            authority_entry(FAMILY_IPV4, &[192, 0, 2, 1], "", &[4; 16]),
            authority_entry(FAMILY_WILD, b"", "1", &[5; 16]),
        ];
        let file = entries.concat();
        let rows = [
            (None, 10, Some(3)),
            (Some("127.0.0.1:6010"), 10, Some(3)),
            (Some("192.0.2.1:6010"), 10, Some(4)),
            (Some("192.0.2.2:6010"), 10, None),
            (None, 1, Some(5)),
            (None, 0, None),
        ];
        for (tcp, number, expected) in rows {
            let tcp: Vec<SocketAddr> = tcp.iter().map(|address| address.parse().unwrap()).collect();
            let found = find_cookie(&file, &authority_addresses(&tcp, b"desk".to_vec()), number);
            assert_eq!(found, expected.map(|byte| [byte; 16]), "{tcp:?} {number}");
        }
        for length in 0..file.len() {
            assert_eq!(find_cookie(&file[..length], &[], 1), None, "cut at {length}");
        }
    }
}
