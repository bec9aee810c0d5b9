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
use serde::{Deserialize, Serialize};

use super::{program, slot};

/// Private, shared, link-local, benchmarking, multicast and reserved addresses.
const PRIVATE: &str = "0.0.0.0/8, 10.0.0.0/8, 100.64.0.0/10, 127.0.0.0/8, 169.254.0.0/16, 172.16.0.0/12, 192.168.0.0/16, \
                       198.18.0.0/15, 224.0.0.0/3";

/// In the node's folder: the [`AppliedRules`].
const APPLIED: &str = "firewall.json";

/// The rules that were last given to the kernel.
#[derive(Default, Serialize, Deserialize)]
struct AppliedRules {
    script: String,
    /// The table as `nft` listed it then.
    listing: String,
    /// The [`generation`] in which the table was last found to be so.
    generation: u32,
}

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
    for (bits, length) in &reach.ranges {
        let address = Ipv4Addr::from(*bits);
        // A range leaves out the machine's own addresses and broadcasts. An owner who names a single address means that one.
        lines.push(match length {
            32 => format!("ip daddr {address} accept"),
            _ => format!("ip daddr {address}/{length} fib daddr type unicast accept"),
        });
    }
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

/// Asks the kernel's nftables, and returns the attributes of the answer, or `None` if it refuses. `nft` would take a thousand times
/// as long.
fn ask_kernel(question: i32, attributes: &[u8]) -> io::Result<Option<Vec<u8>>> {
    const HEADERS_BYTES: usize = 20;
    let length = (HEADERS_BYTES + attributes.len()) as u32;
    let kind = (libc::NFNL_SUBSYS_NFTABLES << 8 | question) as u16;
    let flags = libc::NLM_F_REQUEST as u16;
    let family = [libc::NFPROTO_INET as u8, 0, 0, 0];
    let request =
        [&length.to_ne_bytes()[..], &kind.to_ne_bytes(), &flags.to_ne_bytes(), &[0; 8], &family, attributes].concat();
    let link =
        socket::socket(AddressFamily::Netlink, SockType::Raw, SockFlag::SOCK_CLOEXEC, SockProtocol::NetlinkNetFilter)?;
    socket::send(link.as_raw_fd(), &request, MsgFlags::empty())?;
    let mut answer = [0; 1024];
    socket::recv(link.as_raw_fd(), &mut answer, MsgFlags::MSG_DONTWAIT)?;
    let is_answered = u16::from_ne_bytes([answer[4], answer[5]]) != libc::NLMSG_ERROR as u16;
    Ok(is_answered.then(|| answer[HEADERS_BYTES..].to_vec()))
}

fn has_table(name: &str) -> io::Result<bool> {
    const TABLE_NAME: u16 = 1;
    let mut attribute = [&(name.len() as u16 + 5).to_ne_bytes(), &TABLE_NAME.to_ne_bytes(), name.as_bytes()].concat();
    attribute.resize((attribute.len() + 1).next_multiple_of(4), 0);
    Ok(ask_kernel(libc::NFT_MSG_GETTABLE, &attribute)?.is_some())
}

/// Returns the number that the kernel raises with each change to any table.
fn generation() -> io::Result<u32> {
    let attributes = ask_kernel(libc::NFT_MSG_GETGEN, &[])?.ok_or(io::ErrorKind::Unsupported)?;
    Ok(u32::from_be_bytes([attributes[4], attributes[5], attributes[6], attributes[7]]))
}

fn nft(script: &str) -> io::Result<String> {
    let mut command = Command::new(program("nft").ok_or_else(|| io::Error::other("nftables is not installed"))?);
    let mut child =
        command.args(["-f", "-"]).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?;
    let written = child.stdin.take().map_or(Ok(()), |mut input| input.write_all(script.as_bytes()));
    let ran = child.wait_with_output()?;
    let said = String::from_utf8_lossy(&ran.stderr);
    if ran.status.success() {
        written.map(|()| String::from_utf8_lossy(&ran.stdout).into_owned())
    } else {
        Err(io::Error::other(format!("nft says `{}`", said.lines().next().unwrap_or_default())))
    }
}

/// Makes the node's table anew if somebody has changed or removed it, or the machine's addresses or the owner's terms have changed.
/// While the machine's firewall is unchanged, this costs a few system calls.
pub fn ensure(node_dir: &Path, reach: impl Fn() -> io::Result<Opening>) -> io::Result<()> {
    let uid = slot::of_network(node_dir);
    let name = table(uid);
    let file = node_dir.join(APPLIED);
    // Each job's supervisor does this: what the file says has to be what came last.
    let turn = std::fs::File::open(node_dir)?;
    turn.lock()?;
    let script = rules(uid, &Machine::find()?, &reach()?);
    let mut applied: AppliedRules =
        serde_json::from_slice(&std::fs::read(&file).unwrap_or_default()).unwrap_or_default();
    let before = generation()?;
    let is_current = applied.script == script && has_table(&name)?;
    if is_current && applied.generation == before {
        return Ok(());
    }
    let list = format!("list table inet {name}\n");
    if is_current && nft(&list).is_ok_and(|listing| listing == applied.listing) {
        applied.generation = before;
    } else {
        nft(&script)?;
        applied = AppliedRules { script, listing: nft(&list).unwrap_or_default(), generation: generation()? };
        // After another change meanwhile, the listing may not be that of the script.
        if applied.generation != before.wrapping_add(1) {
            applied = AppliedRules::default();
        }
    }
    gpun_proto::file::replace_unsynced(&file, &serde_json::to_vec(&applied)?, 0o600)
}

/// Removes the node's table.
///
/// # Errors
/// `nft` fails.
pub fn remove(node_dir: &Path) -> io::Result<()> {
    let name = table(slot::of_network(node_dir));
    if has_table(&name).unwrap_or(false) { nft(&format!("delete table inet {name}\n")).map(drop) } else { Ok(()) }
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
        let ranges = vec![(0x0a01_0000, 16), (0x0a02_0001, 32)];
        let right = [
            "ip daddr 10.1.0.0/16 fib daddr type unicast accept",
            "ip daddr 10.2.0.1 accept",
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
