//! What sealed jobs may not reach. Their connections are made by pasta under one user number, and a table of nftables refuses that
//! number this machine, its subnets and all private addresses.

use std::collections::BTreeSet;
use std::io::{self, Write};
use std::net::Ipv4Addr;
use std::os::fd::AsRawFd;
use std::path::Path;
use std::process::{Command, Stdio};

use gpun_core::lending::Opening;
use nix::sys::socket::{self, AddressFamily, MsgFlags, SockFlag, SockProtocol, SockType};

use super::{program, slot};

/// Private, shared, link-local, benchmarking, multicast and reserved addresses.
const PRIVATE: &str = "0.0.0.0/8, 10.0.0.0/8, 100.64.0.0/10, 127.0.0.0/8, 169.254.0.0/16, 172.16.0.0/12, 192.168.0.0/16, \
                       198.18.0.0/15, 224.0.0.0/3";

/// In the node's folder: the rules that were last given to the kernel.
const APPLIED: &str = "firewall.nft";

/// A network: its address, and the length of its prefix.
type Range = (Ipv4Addr, u32);

/// What the rules depend on of the machine.
#[derive(Debug, Default)]
struct Machine {
    subnets: BTreeSet<Range>,
    resolvers: BTreeSet<Ipv4Addr>,
}

impl Machine {
    fn find() -> io::Result<Self> {
        let v4 = |address: Option<socket::SockaddrStorage>| Some(address?.as_sockaddr_in()?.ip());
        let subnets = nix::ifaddrs::getifaddrs()?.filter_map(|one| {
            let (address, mask) = (v4(one.address)?, v4(one.netmask)?);
            Some((address & mask, mask.to_bits().count_ones()))
        });
        let text = std::fs::read_to_string("/etc/resolv.conf").unwrap_or_default();
        let named =
            text.lines().filter_map(|line| line.strip_prefix("nameserver")?.split_whitespace().next()?.parse().ok());
        Ok(Self { subnets: subnets.collect(), resolvers: named.collect() })
    }
}

fn table(uid: u32) -> String {
    format!("gpunion_{uid}")
}

/// A script that replaces the table in one step.
fn rules(uid: u32, machine: &Machine, reach: &Opening) -> String {
    let mut lines = vec![format!("meta skuid {uid} jump guests\n  }}\n  chain guests {{")];
    lines.extend(
        reach.ranges.iter().map(|(bits, length)| format!("ip daddr {}/{length} accept", Ipv4Addr::from(*bits))),
    );
    if !reach.no_network {
        let resolves = |at| format!("ip daddr {at} meta l4proto {{ tcp, udp }} th dport 53 accept");
        lines.extend(machine.resolvers.iter().map(resolves));
        lines
            .extend(machine.subnets.iter().map(|(address, length)| format!("ip daddr {address}/{length} goto closed")));
        lines.push(format!("ip daddr {{ {PRIVATE} }} goto closed"));
        lines.push("meta nfproto ipv4 fib daddr type unicast accept".to_owned());
    }
    let (name, lines) = (table(uid), lines.join("\n    "));
    format!(
        "table inet {name}\ndelete table inet {name}\ntable inet {name} {{\n  chain closed {{\n    \
         meta l4proto tcp reject with tcp reset\n    reject\n  }}\n  chain output {{\n    \
         type filter hook output priority -150; policy accept;\n    {lines}\n    goto closed\n  }}\n}}\n"
    )
}

/// Asks the kernel whether it has a table. `nft` would take a thousand times as long.
fn has_table(name: &str) -> io::Result<bool> {
    const GET_TABLE: u16 = (libc::NFNL_SUBSYS_NFTABLES << 8 | libc::NFT_MSG_GETTABLE) as u16;
    const NAME: u16 = 1;
    let mut body = vec![libc::NFPROTO_INET as u8, 0, 0, 0];
    body.extend([(name.len() as u16 + 5).to_ne_bytes(), NAME.to_ne_bytes()].concat().into_iter().chain(name.bytes()));
    body.resize((body.len() + 1).next_multiple_of(4), 0);
    let (length, flags) = (16 + body.len() as u32, libc::NLM_F_REQUEST as u16);
    let request = [&length.to_ne_bytes()[..], &GET_TABLE.to_ne_bytes(), &flags.to_ne_bytes(), &[0; 8], &body].concat();
    let link =
        socket::socket(AddressFamily::Netlink, SockType::Raw, SockFlag::SOCK_CLOEXEC, SockProtocol::NetlinkNetFilter)?;
    socket::send(link.as_raw_fd(), &request, MsgFlags::empty())?;
    let mut answer = [0; 1024];
    socket::recv(link.as_raw_fd(), &mut answer, MsgFlags::MSG_DONTWAIT)?;
    Ok(u16::from_ne_bytes([answer[4], answer[5]]) != libc::NLMSG_ERROR as u16)
}

fn nft(script: &str) -> io::Result<()> {
    let mut command = Command::new(program("nft").ok_or_else(|| io::Error::other("nftables is not installed"))?);
    let mut child =
        command.args(["-f", "-"]).stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::piped()).spawn()?;
    let written = child.stdin.take().map_or(Ok(()), |mut input| input.write_all(script.as_bytes()));
    let ran = child.wait_with_output()?;
    let said = String::from_utf8_lossy(&ran.stderr);
    if ran.status.success() {
        written
    } else {
        Err(io::Error::other(format!("nft says `{}`", said.lines().next().unwrap_or_default())))
    }
}

/// Makes the node's table, if the kernel has none or the machine's addresses or the owner's terms have changed. Otherwise it costs a few system calls.
///
/// # Errors
/// It is not there as it should be.
pub fn ensure(node_dir: &Path, reach: impl Fn() -> io::Result<Opening>) -> io::Result<()> {
    let (uid, file) = (slot::of_network(node_dir), node_dir.join(APPLIED));
    let wanted = || Ok::<_, io::Error>(rules(uid, &Machine::find()?, &reach()?));
    let rules = wanted()?;
    if has_table(&table(uid))? && std::fs::read(&file).is_ok_and(|applied| applied == rules.as_bytes()) {
        return Ok(());
    }
    // Each job's supervisor does this: what the file says has to be what came last.
    let turn = std::fs::File::open(node_dir)?;
    turn.lock()?;
    let rules = wanted()?;
    nft(&rules).and_then(|()| gpun_proto::file::replace_unsynced(&file, rules.as_bytes(), 0o600))
}

/// Removes the node's table.
///
/// # Errors
/// `nft` fails.
pub fn remove(node_dir: &Path) -> io::Result<()> {
    let name = table(slot::of_network(node_dir));
    if has_table(&name).unwrap_or(false) { nft(&format!("delete table inet {name}\n")) } else { Ok(()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_the_owner_opens_comes_before_what_is_closed() {
        let machine =
            Machine { subnets: [([203, 0, 113, 0].into(), 24)].into(), resolvers: [[127, 0, 0, 53].into()].into() };
        let verdicts = |reach: &Opening| {
            let rules = rules(7, &machine, reach);
            let guests =
                rules.split("chain guests {").nth(1).unwrap().lines().map(str::trim).filter(|line| line.len() > 1);
            guests.map(|line| line.replace(PRIVATE, "PRIVATE")).collect::<Vec<_>>()
        };
        let ranges = vec![(0x0a01_0000, 16)];
        let right = [
            "ip daddr 10.1.0.0/16 accept",
            "ip daddr 127.0.0.53 meta l4proto { tcp, udp } th dport 53 accept",
            "ip daddr 203.0.113.0/24 goto closed",
            "ip daddr { PRIVATE } goto closed",
            "meta nfproto ipv4 fib daddr type unicast accept",
            "goto closed",
        ];
        assert_eq!(verdicts(&Opening { ranges, ..Opening::default() }), right);
        assert_eq!(verdicts(&Opening { no_network: true, ..Opening::default() }), ["goto closed"]);
    }
}
