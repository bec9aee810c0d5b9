//! Restricts the addresses that sealed jobs can reach.
//!
//! pasta makes all connections of a node's sealed jobs under one uid. A table of nftables refuses that uid this
//! machine, its subnets and all private addresses, except for the name servers and the ranges that the owner opens.
//!
//! Other programs may change or flush the machine's firewall, so [`ensure`] checks the table. It avoids running `nft`
//! by remembering the kernel's generation number, which changes with any change to any table.

use std::collections::BTreeSet;
use std::io::{self, Write};
use std::net::Ipv4Addr;
use std::os::fd::AsRawFd;
use std::path::Path;
use std::process::{Command, Stdio};

use gpun_core::lending::SealedAccess;
use nix::sys::socket::{self, AddressFamily, MsgFlags, SockFlag, SockProtocol, SockType};
use serde::{Deserialize, Serialize};

use super::{find_program, slot};

/// Private, shared, link-local, benchmarking, multicast and reserved addresses.
const PRIVATE_RANGES: &str = "0.0.0.0/8, 10.0.0.0/8, 100.64.0.0/10, 127.0.0.0/8, 169.254.0.0/16, 172.16.0.0/12, 192.168.0.0/16, \
                       198.18.0.0/15, 224.0.0.0/3";

/// The file in the node's folder that holds the [`AppliedRules`].
const APPLIED_RULES_FILE: &str = "firewall.json";

/// The rules that were last given to the kernel.
#[derive(Default, Serialize, Deserialize)]
struct AppliedRules {
    script: String,
    /// The table as `nft` listed it then.
    listing: String,
    /// The last [`generation`] in which the table was known to match `listing`.
    generation: u32,
}

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Subnet {
    address: Ipv4Addr,
    prefix_length: u32,
}

/// The parts of the machine's network configuration on which the rules depend.
#[derive(Debug, Default)]
struct MachineNetwork {
    subnets: BTreeSet<Subnet>,
    resolvers: BTreeSet<Ipv4Addr>,
}

impl MachineNetwork {
    fn find() -> io::Result<Self> {
        let mut network = Self::default();
        for interface in nix::ifaddrs::getifaddrs()? {
            if let Some(address) = to_ipv4(interface.address)
                && let Some(mask) = to_ipv4(interface.netmask)
            {
                network.subnets.insert(Subnet { address: address & mask, prefix_length: mask.to_bits().count_ones() });
            }
        }
        let resolv_conf = std::fs::read_to_string("/etc/resolv.conf").unwrap_or_default();
        network.resolvers = resolv_conf.lines().filter_map(parse_name_server).collect();
        Ok(network)
    }
}

fn to_ipv4(address: Option<socket::SockaddrStorage>) -> Option<Ipv4Addr> {
    Some(address?.as_sockaddr_in()?.ip())
}

fn parse_name_server(line: &str) -> Option<Ipv4Addr> {
    line.strip_prefix("nameserver")?.split_whitespace().next()?.parse().ok()
}

fn table_name(uid: u32) -> String {
    format!("gpunion_{uid}")
}

/// Returns a script for `nft` that replaces the table in one step.
fn rules(uid: u32, machine: &MachineNetwork, opening: &SealedAccess) -> String {
    let name = table_name(uid);
    let guest_rules: String = guest_rules(machine, opening).iter().map(|rule| format!("    {rule}\n")).collect();
    // The first line makes the table if it is missing, so that deleting it cannot fail.
    format!(
        "table inet {name}
delete table inet {name}
table inet {name} {{
  chain closed {{
    meta l4proto tcp reject with tcp reset
    reject
  }}
  chain output {{
    type filter hook output priority -150; policy accept;
    meta skuid {uid} jump guests
  }}
  chain guests {{
{guest_rules}    goto closed
  }}
}}
"
    )
}

/// Returns the rules for the guests' packets. The first that matches decides, and a packet that matches none is
/// refused.
fn guest_rules(machine: &MachineNetwork, opening: &SealedAccess) -> Vec<String> {
    let mut rules = Vec::new();
    for (bits, prefix_length) in &opening.ranges {
        let address = Ipv4Addr::from(*bits);
        // A range leaves out the machine's own addresses and broadcasts. An owner who names a single address means it.
        rules.push(match prefix_length {
            32 => format!("ip daddr {address} accept"),
            _ => format!("ip daddr {address}/{prefix_length} fib daddr type unicast accept"),
        });
    }
    if opening.no_network {
        return rules;
    }
    for resolver in &machine.resolvers {
        rules.push(format!("ip daddr {resolver} meta l4proto {{ tcp, udp }} th dport 53 accept"));
    }
    for Subnet { address, prefix_length } in &machine.subnets {
        rules.push(format!("ip daddr {address}/{prefix_length} goto closed"));
    }
    rules.push(format!("ip daddr {{ {PRIVATE_RANGES} }} goto closed"));
    rules.push("meta nfproto ipv4 fib daddr type unicast accept".to_owned());
    rules
}

/// Sends a netlink request to nftables and returns the attributes of the answer, or `None` if the kernel refuses.
/// Running `nft` would take a thousand times as long.
fn ask_kernel(message_type: i32, attributes: &[u8]) -> io::Result<Option<Vec<u8>>> {
    /// The size of `nlmsghdr` and `nfgenmsg` together.
    const HEADERS_BYTES: usize = 20;
    let length = (HEADERS_BYTES + attributes.len()) as u32;
    let kind = (libc::NFNL_SUBSYS_NFTABLES << 8 | message_type) as u16;
    let flags = libc::NLM_F_REQUEST as u16;
    let sequence_and_port = [0; 8];
    let family = [libc::NFPROTO_INET as u8, 0, 0, 0];
    let request =
        [&length.to_ne_bytes()[..], &kind.to_ne_bytes(), &flags.to_ne_bytes(), &sequence_and_port, &family, attributes]
            .concat();
    let netlink =
        socket::socket(AddressFamily::Netlink, SockType::Raw, SockFlag::SOCK_CLOEXEC, SockProtocol::NetlinkNetFilter)?;
    socket::send(netlink.as_raw_fd(), &request, MsgFlags::empty())?;
    let mut answer = [0; 1024];
    socket::recv(netlink.as_raw_fd(), &mut answer, MsgFlags::MSG_DONTWAIT)?;
    let answer_kind = u16::from_ne_bytes([answer[4], answer[5]]);
    if answer_kind == libc::NLMSG_ERROR as u16 {
        return Ok(None);
    }
    Ok(Some(answer[HEADERS_BYTES..].to_vec()))
}

fn has_table(name: &str) -> io::Result<bool> {
    const NFTA_TABLE_NAME: u16 = 1;
    // The length counts the attribute's header of 4 bytes and the name's NUL. The padding to 4 bytes does not count.
    let length = name.len() as u16 + 5;
    let mut attribute = [&length.to_ne_bytes(), &NFTA_TABLE_NAME.to_ne_bytes(), name.as_bytes()].concat();
    attribute.resize((attribute.len() + 1).next_multiple_of(4), 0);
    Ok(ask_kernel(libc::NFT_MSG_GETTABLE, &attribute)?.is_some())
}

/// Returns the number that the kernel raises with each change to any table.
fn generation() -> io::Result<u32> {
    let attributes = ask_kernel(libc::NFT_MSG_GETGEN, &[])?.ok_or(io::ErrorKind::Unsupported)?;
    Ok(u32::from_be_bytes([attributes[4], attributes[5], attributes[6], attributes[7]]))
}

/// Runs a script with `nft` and returns its output.
fn run_nft(script: &str) -> io::Result<String> {
    let mut command = Command::new(find_program("nft").ok_or_else(|| io::Error::other("nftables is not installed"))?);
    let mut child =
        command.args(["-f", "-"]).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?;
    let written = child.stdin.take().map_or(Ok(()), |mut input| input.write_all(script.as_bytes()));
    let output = child.wait_with_output()?;
    // If `nft` has failed, its own message says more than a broken pipe.
    if !output.status.success() {
        let errors = String::from_utf8_lossy(&output.stderr);
        return Err(io::Error::other(format!("nft failed: {}", errors.lines().next().unwrap_or_default())));
    }
    written?;
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// Replaces the node's table if somebody has changed or removed it, or if the machine's addresses or the owner's terms
/// have changed. While the machine's firewall is unchanged, this costs only a few system calls.
///
/// `read_opening` returns what the owner has opened. It is called while the node's folder is locked.
pub fn ensure(node_dir: &Path, read_opening: impl Fn() -> io::Result<SealedAccess>) -> io::Result<()> {
    let uid = slot::of_network(node_dir);
    let name = table_name(uid);
    let record_path = node_dir.join(APPLIED_RULES_FILE);
    // Every job's supervisor calls this. The lock ensures that the record describes the rules that were applied last.
    let lock = std::fs::File::open(node_dir)?;
    lock.lock()?;
    let script = rules(uid, &MachineNetwork::find()?, &read_opening()?);
    let mut applied: AppliedRules =
        serde_json::from_slice(&std::fs::read(&record_path).unwrap_or_default()).unwrap_or_default();
    let generation_before = generation()?;
    let was_applied = applied.script == script && has_table(&name)?;
    if was_applied && applied.generation == generation_before {
        return Ok(());
    }
    let list_command = format!("list table inet {name}\n");
    if was_applied && run_nft(&list_command).is_ok_and(|listing| listing == applied.listing) {
        // Only other tables have changed.
        applied.generation = generation_before;
    } else {
        run_nft(&script)?;
        let listing = run_nft(&list_command).unwrap_or_default();
        applied = AppliedRules { script, listing, generation: generation()? };
        // If somebody else has changed a table meanwhile, the listing may not be that of the script.
        if applied.generation != generation_before.wrapping_add(1) {
            applied = AppliedRules::default();
        }
    }
    gpun_host::file::replace_unsynced(&record_path, &serde_json::to_vec(&applied)?, 0o600)
}

/// Removes the node's table if it exists.
pub fn remove(node_dir: &Path) -> io::Result<()> {
    let name = table_name(slot::of_network(node_dir));
    if has_table(&name).unwrap_or(false) {
        run_nft(&format!("delete table inet {name}\n"))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_the_owner_opens_comes_before_what_is_closed() {
        let machine = MachineNetwork {
            subnets: [Subnet { address: [203, 0, 113, 0].into(), prefix_length: 24 }].into(),
            resolvers: [[127, 0, 0, 53].into()].into(),
        };
        let verdicts = |reach: &SealedAccess| {
            let rules = rules(7, &machine, reach);
            let guests =
                rules.split("chain guests {").nth(1).unwrap().lines().map(str::trim).filter(|line| line.len() > 1);
            guests.map(|line| line.replace(PRIVATE_RANGES, "PRIVATE_RANGES")).collect::<Vec<_>>()
        };
        let ranges = vec![(0x0a01_0000, 16), (0x0a02_0001, 32)];
        let right = [
            "ip daddr 10.1.0.0/16 fib daddr type unicast accept",
            "ip daddr 10.2.0.1 accept",
            "ip daddr 127.0.0.53 meta l4proto { tcp, udp } th dport 53 accept",
            "ip daddr 203.0.113.0/24 goto closed",
            "ip daddr { PRIVATE_RANGES } goto closed",
            "meta nfproto ipv4 fib daddr type unicast accept",
            "goto closed",
        ];
        assert_eq!(verdicts(&SealedAccess { ranges, ..SealedAccess::default() }), right);
        assert_eq!(verdicts(&SealedAccess { no_network: true, ..SealedAccess::default() }), ["goto closed"]);
    }
}
