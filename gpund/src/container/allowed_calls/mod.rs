//! Compiles the seccomp filter of a sealed job, which allows the listed system calls and no others (ADR 0066).
//!
//! Process 1 installs it at a start, and a restore writes it into the checkpoint. This module does no I/O.

use std::collections::BTreeSet;

use libc::{BPF_ALU, BPF_AND, BPF_JA, BPF_JGE, BPF_JGT, BPF_JMP, c_int, sock_filter};

use super::bpf::{
    ARCHITECTURE_OFFSET, AUDIT_AARCH64, AUDIT_I386, AUDIT_X86_64, CALL_NUMBER_OFFSET, jump, load_argument, load_field,
    return_action, skip_unless_equal, statement,
};
use super::image;
use crate::launch::spec::LaunchSpec;

const LIST: &str = include_str!("list.txt");

/// Kills a program of another architecture. The kernel ignores the low bits, by which [`is_ours`] knows the filter.
const LAST_ACTION: u32 = libc::SECCOMP_RET_KILL_PROCESS | 0x6770;

const NAMESPACES: c_int = libc::CLONE_NEWCGROUP
    | libc::CLONE_NEWIPC
    | libc::CLONE_NEWNET
    | libc::CLONE_NEWNS
    | libc::CLONE_NEWPID
    | libc::CLONE_NEWUSER
    | libc::CLONE_NEWUTS;

/// A mask for [`when`] that keeps the whole argument.
const WHOLE: c_int = -1;
/// The bits of a socket's type without the flags.
const SOCKET_TYPE: c_int = 0xf;
/// The personality of `linux32`.
const LINUX_32: c_int = 8;

/// A calling convention, with the number that it has for a call's name.
type Convention = (u32, fn(&str) -> Option<i32>);

const CONVENTIONS: &[Convention] = if cfg!(target_arch = "x86_64") {
    &[(AUDIT_X86_64, native_number), (AUDIT_I386, |name| name.parse().ok().map(|call: syscalls::x86::Sysno| call.id()))]
} else {
    &[(AUDIT_AARCH64, native_number)]
};

fn native_number(name: &str) -> Option<i32> {
    name.parse().ok().map(|call: syscalls::Sysno| call.id())
}

/// What a job may do besides the calls of every sealed job.
#[derive(Clone, Copy, Default)]
struct Extras {
    /// `--container-remap-root` needs one. Its capabilities open no further call.
    user_namespaces: bool,
    profiling: bool,
}

/// Returns the filter in the kernel's layout, or `None` for a plain job.
pub(crate) fn filter(spec: &LaunchSpec) -> Option<Vec<u8>> {
    spec.sealed.as_ref()?;
    let extras = Extras { user_namespaces: image::remaps_root(spec), profiling: spec.limits.may_profile };
    Some(encode(&program(extras)))
}

/// Returns true for a result of [`filter`], on whichever node.
pub(crate) fn is_ours(filter: &[u8]) -> bool {
    filter.ends_with(&encode(&[return_action(LAST_ACTION)]))
}

fn encode(program: &[sock_filter]) -> Vec<u8> {
    let encode_one =
        |step: &sock_filter| [&step.code.to_ne_bytes()[..], &[step.jt, step.jf], &step.k.to_ne_bytes()].concat();
    program.iter().flat_map(encode_one).collect()
}

fn listed_names() -> impl Iterator<Item = &'static str> {
    LIST.lines().filter(|line| !line.starts_with('#')).flat_map(str::split_whitespace)
}

fn program(extras: Extras) -> Vec<sock_filter> {
    let mut program = vec![load_field(ARCHITECTURE_OFFSET)];
    for (architecture, number_of) in CONVENTIONS {
        let mut block = vec![load_field(CALL_NUMBER_OFFSET)];
        for (name, rule) in rules_by_arguments(extras) {
            if let Some(number) = number_of(name) {
                block.extend(if_one_of(&[number], &rule));
            }
        }
        let names = listed_names().chain(extras.profiling.then_some("perf_event_open"));
        for (first, last) in ranges(&names.filter_map(number_of).collect()) {
            block.extend([jump(BPF_JGT, last, 3, 0), jump(BPF_JGE, first, 0, 1), allow(), refuse(libc::ENOSYS)]);
        }
        block.push(refuse(libc::ENOSYS));
        program.extend(if_one_of(&[architecture.cast_signed()], &block));
    }
    program.push(return_action(LAST_ACTION));
    program
}

/// Returns the first and the last of each run of consecutive numbers.
fn ranges(numbers: &BTreeSet<i32>) -> Vec<(u32, u32)> {
    let numbers: Vec<u32> = numbers.iter().map(|number| number.cast_unsigned()).collect();
    numbers.chunk_by(|one, next| one + 1 == *next).map(|run| (run[0], run[run.len() - 1])).collect()
}

/// Returns the calls that are judged by their arguments, each with the instructions that do so.
///
/// `clone3` is not among them, because a filter cannot see its flags. The C library then uses `clone`.
fn rules_by_arguments(extras: Extras) -> [(&'static str, Vec<sock_filter>); 5] {
    let only = |argument, mask, values: &[c_int], errno| {
        [when(argument, mask, values, &[allow()]), vec![refuse(errno)]].concat()
    };
    let unshared: &[c_int] = if extras.user_namespaces { &[0, libc::CLONE_NEWUSER] } else { &[0] };
    // gdb turns off the randomisation of addresses, and -1 only asks.
    let personalities = [0, LINUX_32, libc::ADDR_NO_RANDOMIZE, libc::ADDR_NO_RANDOMIZE | LINUX_32, -1];

    let protocols = [0, libc::IPPROTO_TCP, libc::IPPROTO_UDP, libc::IPPROTO_ICMP, libc::IPPROTO_ICMPV6];
    // Other types would select SCTP or DCCP even with protocol 0.
    let mut internet =
        when(1, SOCKET_TYPE, &[libc::SOCK_STREAM, libc::SOCK_DGRAM], &when(2, WHOLE, &protocols, &[allow()]));
    internet.push(refuse(libc::EPROTONOSUPPORT));
    let netlink = only(2, WHOLE, &[libc::NETLINK_ROUTE, libc::NETLINK_SOCK_DIAG], libc::EPROTONOSUPPORT);
    let unix = only(0, WHOLE, &[libc::AF_UNIX], libc::EAFNOSUPPORT);
    let socket = [
        when(0, WHOLE, &[libc::AF_INET, libc::AF_INET6], &internet),
        when(0, WHOLE, &[libc::AF_NETLINK], &netlink),
        unix.clone(),
    ];
    [
        ("clone", only(0, NAMESPACES, &[0], libc::EPERM)),
        ("unshare", only(0, NAMESPACES | libc::CLONE_NEWTIME, unshared, libc::EPERM)),
        ("personality", only(0, WHOLE, &personalities, libc::EPERM)),
        ("socket", socket.concat()),
        ("socketpair", unix),
    ]
}

/// Runs `body` if the bits `mask` of an argument have one of `values`. The kernel reads only 32 bits of these arguments.
fn when(argument: u8, mask: c_int, values: &[c_int], body: &[sock_filter]) -> Vec<sock_filter> {
    let load = [load_argument(argument), statement(BPF_ALU | BPF_AND, mask.cast_unsigned())];
    [&load[..], &if_one_of(values, body)].concat()
}

/// Runs `body` if the loaded word is one of `values`. A comparison can skip only 255 instructions, so it skips a jump.
fn if_one_of(values: &[c_int], body: &[sock_filter]) -> Vec<sock_filter> {
    let compare = |(index, value): (usize, &c_int)| sock_filter {
        jt: (values.len() - index) as u8,
        ..skip_unless_equal(value.cast_unsigned(), 0)
    };
    let skip_body = statement(BPF_JMP | BPF_JA, body.len() as u32);
    values.iter().enumerate().map(compare).chain([skip_body]).chain(body.iter().copied()).collect()
}

fn allow() -> sock_filter {
    return_action(libc::SECCOMP_RET_ALLOW)
}

fn refuse(errno: c_int) -> sock_filter {
    return_action(libc::SECCOMP_RET_ERRNO | errno.cast_unsigned())
}

#[cfg(test)]
#[cfg(target_arch = "x86_64")]
mod tests {
    use super::*;
    use crate::container::bpf::tests::verdict;

    /// Returns the error number of a call, or 0 if it is allowed.
    fn errno(extras: Extras, (architecture, number_of): Convention, name: &str, arguments: [c_int; 3]) -> c_int {
        let action = verdict(&program(extras), architecture, number_of(name).unwrap() as u32, arguments);
        if action == libc::SECCOMP_RET_ALLOW { 0 } else { (action - libc::SECCOMP_RET_ERRNO) as c_int }
    }

    #[test]
    fn exactly_the_listed_calls_are_allowed_with_any_arguments() {
        let is_known =
            |name: &&str| *name == "fstatat" || CONVENTIONS.iter().any(|(_, number_of)| number_of(name).is_some());
        assert_eq!(listed_names().find(|name| !is_known(name)), None);
        let program = program(Extras::default());
        for (architecture, number_of) in CONVENTIONS {
            let is_allowed = |number: &i32| verdict(&program, *architecture, *number as u32, [!1; 3]) == allow().k;
            let x32_numbers = 0x4000_0000..0x4000_0400;
            let allowed: BTreeSet<i32> = (-1..1024).chain(x32_numbers).filter(is_allowed).collect();
            assert_eq!(allowed, listed_names().filter_map(number_of).collect());
        }
        assert_eq!(verdict(&program, AUDIT_AARCH64, 0, [0; 3]), LAST_ACTION);
        assert!(is_ours(&encode(&program)) && !is_ours(&encode(&[allow()])));
    }

    #[test]
    fn namespaces_sockets_and_profiling_depend_on_arguments_and_extras() {
        use libc::{AF_INET, AF_NETLINK, EAFNOSUPPORT, ENOSYS, EPERM, EPROTONOSUPPORT, SOCK_DGRAM, SOCK_STREAM};
        // The call and its arguments → its error without the extras, and with them.
        let rows = [
            ("clone", [libc::CLONE_VM | libc::SIGCHLD, 0, 0], 0, 0),
            ("clone", [libc::CLONE_NEWUSER, 0, 0], EPERM, EPERM),
            ("clone3", [0; 3], ENOSYS, ENOSYS),
            ("unshare", [libc::CLONE_FS, 0, 0], 0, 0),
            ("unshare", [libc::CLONE_NEWUSER, 0, 0], EPERM, 0),
            ("unshare", [libc::CLONE_NEWUSER | libc::CLONE_NEWNET, 0, 0], EPERM, EPERM),
            ("unshare", [libc::CLONE_NEWTIME, 0, 0], EPERM, EPERM),
            ("personality", [libc::ADDR_NO_RANDOMIZE, 0, 0], 0, 0),
            ("personality", [libc::READ_IMPLIES_EXEC, 0, 0], EPERM, EPERM),
            ("perf_event_open", [0; 3], ENOSYS, 0),
            ("io_uring_setup", [0; 3], ENOSYS, ENOSYS),
            ("socket", [libc::AF_UNIX, libc::SOCK_SEQPACKET, 0], 0, 0),
            ("socket", [libc::AF_INET6, SOCK_STREAM | libc::SOCK_CLOEXEC, 0], 0, 0),
            ("socket", [AF_INET, SOCK_DGRAM, libc::IPPROTO_ICMP], 0, 0),
            ("socket", [AF_INET, SOCK_STREAM, libc::IPPROTO_SCTP], EPROTONOSUPPORT, EPROTONOSUPPORT),
            ("socket", [AF_INET, libc::SOCK_SEQPACKET, 0], EPROTONOSUPPORT, EPROTONOSUPPORT),
            ("socket", [AF_NETLINK, libc::SOCK_RAW, libc::NETLINK_ROUTE], 0, 0),
            ("socket", [AF_NETLINK, libc::SOCK_RAW, libc::NETLINK_NETFILTER], EPROTONOSUPPORT, EPROTONOSUPPORT),
            ("socket", [libc::AF_VSOCK, SOCK_STREAM, 0], EAFNOSUPPORT, EAFNOSUPPORT),
            ("socketpair", [libc::AF_TIPC, SOCK_STREAM, 0], EAFNOSUPPORT, EAFNOSUPPORT),
        ];
        let extras = [Extras::default(), Extras { user_namespaces: true, profiling: true }];
        for (name, arguments, without, with) in rows {
            for convention in CONVENTIONS {
                let found = extras.map(|extras| errno(extras, *convention, name, arguments));
                assert_eq!(found, [without, with], "{name} {arguments:?}");
            }
        }
        assert_eq!(errno(extras[1], CONVENTIONS[1], "socketcall", [1, 0, 0]), ENOSYS);
    }
}
