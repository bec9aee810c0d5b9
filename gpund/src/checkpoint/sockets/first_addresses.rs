//! Makes the IP addresses of a moved job's first node lead to its current node (ADR 0011).
//!
//! Programs such as Ray remember their node's address, and later listen on it and connect to it. eBPF programs on the
//! job's control group replace that address in `bind` and `connect`. A sealed job has the same address everywhere.
//!
//! The addresses of later nodes are not kept, and UDP still reaches the first machine.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::{fs, io};

use serde::{Deserialize, Serialize};

use super::ports::{self, state};
use crate::checkpoint::images::{FILES_IMAGE, Image, file};
use crate::launch::entry::JobEntry;
use crate::launch::folder::{JobDir, write_json};
use crate::launch::spec::LaunchSpec;
use crate::sys::cgroup::Cgroups;
use crate::sys::ebpf::{CONTEXT, Hook, Instruction, RESULT, STACK, exit_with, instruction, opcode};
use crate::sys::{Linux, confine};

/// A job can use any number of addresses and ports, and the kernel limits the length of a program.
const ADDRESSES_MAX: usize = 16;
const PORTS_MAX: usize = 1024;

/// The offsets of fields in the kernel's `bpf_sock_addr`.
mod field {
    pub(crate) const IPV4: u16 = 4;
    pub(crate) const IPV6: u16 = 8;
    pub(crate) const PORT: u16 = 24;
    pub(crate) const SOCKET_TYPE: u16 = 32;
}

/// The result with which a program lets the call go on.
const ALLOW: u32 = 1;

/// The numbers of the kernel's functions `bpf_sk_lookup_tcp` and `bpf_sk_release`.
const FIND_SOCKET: u32 = 84;
const RELEASE_SOCKET: u32 = 86;

/// The register through which the fields pass.
const VALUE: u8 = 2;
/// A register that a call does not change.
const SAVED_CONTEXT: u8 = 6;

#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct FirstAddresses {
    addresses: BTreeSet<IpAddr>,
    /// The ports on which other programs of that machine listened. Connections to these still go there, unless the
    /// job listens on one now. The kernel may give it any port that is free here.
    other_ports: BTreeSet<u16>,
}

/// Returns the addresses for the notes of a dump: those from the job's checkpoint, or else this node's.
pub(crate) fn record(dir: &JobDir, spec: &LaunchSpec) -> io::Result<Option<FirstAddresses>> {
    if spec.sealed.is_some() {
        return Ok(None);
    }
    match fs::read(dir.entry(JobEntry::FirstAddresses)) {
        Ok(bytes) => return Ok(Some(serde_json::from_slice(&bytes)?)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        Err(error) => return Err(error),
    }
    let files = Image::read(&dir.images().join(FILES_IMAGE))?;
    let own: Vec<_> = files.parts(file::INET).filter_map(|socket| ports::bound_address(&socket)).collect();
    let own_ports: BTreeSet<u16> = own.iter().filter(|socket| socket.is_listener).map(|socket| socket.port).collect();
    // A machine with several networks has more addresses than the one by which other nodes reach it.
    let used = own.iter().map(|socket| socket.address.to_canonical()).chain(spec.own_address());
    let addresses: BTreeSet<IpAddr> =
        used.filter(|address| !address.is_loopback() && !address.is_unspecified()).collect();
    Ok(Some(FirstAddresses {
        addresses: addresses.into_iter().filter(|address| !ports::is_foreign(*address)).take(ADDRESSES_MAX).collect(),
        other_ports: open_ports().difference(&own_ports).copied().take(PORTS_MAX).collect(),
    }))
}

/// Returns the ports on which this machine listens to others.
fn open_ports() -> BTreeSet<u16> {
    let listeners = ports::read_tcp_table().into_iter().filter(|entry| entry.state == state::LISTEN);
    listeners.filter(|entry| !entry.local.ip().is_loopback()).map(|entry| entry.local.port()).collect()
}

/// Redirects those of the addresses that this machine does not have. Returns a notice for the user if it cannot.
pub(crate) fn redirect(first: &FirstAddresses, dir: &JobDir, spec: &LaunchSpec) -> io::Result<Option<String>> {
    // A sealed job's notes come from another lab.
    if spec.sealed.is_some() {
        return Ok(None);
    }
    write_json(&dir.entry(JobEntry::FirstAddresses), first, false)?;
    let foreign: Vec<IpAddr> = first.addresses.iter().copied().filter(|address| ports::is_foreign(*address)).collect();
    let Some(example) = foreign.first() else { return Ok(None) };
    let failure = attach_programs(&foreign, &first.other_ports, spec).err();
    Ok(failure.map(|error| format!("the job's first address {example} does not lead to this node: {error}")))
}

fn attach_programs(foreign: &[IpAddr], other_ports: &BTreeSet<u16>, spec: &LaunchSpec) -> io::Result<()> {
    let group = Cgroups::detect(&Linux)?.v2_folder(&spec.cgroup());
    let group = group.ok_or_else(|| io::Error::other("cgroup v2 is not mounted"))?;
    // The runtime uses a group that exists, so the programs are in place before the job runs.
    fs::create_dir_all(&group)?;
    let own = spec.own_address();
    let taken_here = open_ports();
    for hook in [Hook::Bind4, Hook::Bind6, Hook::Connect4, Hook::Connect6] {
        let mut program = Vec::new();
        if matches!(hook, Hook::Connect4 | Hook::Connect6) {
            // The first machine may be a name server, and nothing tells its UDP ports from the job's.
            program.extend(if_equal(field::SOCKET_TYPE, &[libc::SOCK_DGRAM as u32], &exit_with(ALLOW)));
            // What listened here before the job came is not the job.
            program.extend(allow_ports(other_ports.intersection(&taken_here)));
            program.extend(replace_addresses(hook, foreign, own, if_listening));
            program.extend(allow_ports(other_ports.difference(&taken_here)));
        }
        program.extend(replace_addresses(hook, foreign, own, |_, always| always.to_vec()));
        program.extend(exit_with(ALLOW));
        confine::attach_program(&group, hook, &program)?;
    }
    Ok(())
}

/// Returns instructions that leave a call for one of these ports as it is.
fn allow_ports<'a>(ports: impl Iterator<Item = &'a u16>) -> impl Iterator<Item = Instruction> {
    ports.flat_map(|port| if_equal(field::PORT, &[port.to_be().into()], &exit_with(ALLOW)))
}

/// Returns instructions that replace each `foreign` address by the one that the job's listeners have got for it.
/// `condition` gets that address and the instructions that set it.
fn replace_addresses(
    hook: Hook,
    foreign: &[IpAddr],
    own: Option<IpAddr>,
    condition: fn(IpAddr, &[Instruction]) -> Vec<Instruction>,
) -> Vec<Instruction> {
    let mut block = Vec::new();
    for address in foreign {
        let (offset, old) = match (hook, *address) {
            (Hook::Bind4 | Hook::Connect4, IpAddr::V4(_)) => (field::IPV4, *address),
            (Hook::Bind4 | Hook::Connect4, IpAddr::V6(_)) => continue,
            // gRPC and Java reach IPv4 addresses through IPv6 sockets.
            (_, IpAddr::V4(address)) => (field::IPV6, address.to_ipv6_mapped().into()),
            (_, IpAddr::V6(_)) => (field::IPV6, *address),
        };
        let new = ports::listening_address(old, own);
        let mut replace = Vec::new();
        for (offset, word) in (offset..).step_by(4).zip(ports::address_words(new)) {
            replace.push(instruction(opcode::SET, VALUE, 0, 0, word));
            replace.push(instruction(opcode::STORE, CONTEXT, VALUE, offset, 0));
        }
        replace.extend(exit_with(ALLOW));
        block.extend(if_equal(offset, &ports::address_words(old), &condition(new, &replace)));
    }
    block
}

/// Returns instructions that run `then` if a TCP socket listens on `address` and the call's port. `then` must exit.
fn if_listening(address: IpAddr, then: &[Instruction]) -> Vec<Instruction> {
    // The kernel's `bpf_sock_tuple` has the addresses of source and destination, and then their ports in one word.
    let destination = ports::address_words(address.to_canonical());
    let tuple = [vec![0; destination.len()], destination, vec![0]].concat();
    let size = 4 * tuple.len() as i16;
    let fields = (-size..).step_by(4).zip(tuple);
    let mut block: Vec<_> =
        fields.map(|(offset, word)| instruction(opcode::STORE_CONSTANT, STACK, 0, offset as u16, word)).collect();
    let restore_context = instruction(opcode::COPY, CONTEXT, SAVED_CONTEXT, 0, 0);
    let release = [
        instruction(opcode::COPY, 1, RESULT, 0, 0),
        instruction(opcode::CALL, 0, 0, 0, RELEASE_SOCKET),
        restore_context,
    ];
    block.extend([
        instruction(opcode::LOAD, VALUE, CONTEXT, field::PORT, 0),
        instruction(opcode::STORE_HALF, STACK, VALUE, -2_i16 as u16, 0),
        instruction(opcode::COPY, SAVED_CONTEXT, CONTEXT, 0, 0),
        // Registers 1 to 5 hold the arguments: the context, the tuple, its size, the current network, and no flags.
        instruction(opcode::COPY, 2, STACK, 0, 0),
        instruction(opcode::ADD, 2, 0, 0, -size as u32),
        instruction(opcode::SET, 3, 0, 0, size as u32),
        instruction(opcode::SET, 4, 0, 0, u32::MAX),
        instruction(opcode::SET, 5, 0, 0, 0),
        instruction(opcode::CALL, 0, 0, 0, FIND_SOCKET),
        restore_context,
        instruction(opcode::SKIP_IF_EQUAL, RESULT, 0, (release.len() + then.len()) as u16, 0),
    ]);
    block.extend(release);
    block.extend(then);
    block
}

/// Returns instructions that run `then` if the context has these words at `offset`, and otherwise skip it.
fn if_equal(offset: u16, words: &[u32], then: &[Instruction]) -> Vec<Instruction> {
    let mut block = Vec::new();
    for (offset, word) in (offset..).step_by(4).zip(words) {
        let remaining = 2 * words.len() + then.len() - block.len() - 2;
        block.push(instruction(opcode::LOAD, VALUE, CONTEXT, offset, 0));
        block.push(instruction(opcode::SKIP_UNLESS_EQUAL, VALUE, 0, remaining as u16, *word));
    }
    block.extend(then);
    block
}
