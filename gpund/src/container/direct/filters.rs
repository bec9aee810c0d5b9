//! Builds the two programs that the kernel runs for a container. The seccomp filter decides which system calls it may
//! make, and the device program decides which devices it may open. This module does no I/O.

use libc::sock_filter;

use super::config::{AllowedDevice, Argument, DeviceKind, Seccomp};
use crate::container::bpf::{
    ARCHITECTURE_OFFSET, AUDIT_I386, AUDIT_X86_64, CALL_NUMBER_OFFSET, load_argument, load_field, return_action,
    skip_unless_equal,
};
use crate::sys::device::USUAL;
use crate::sys::ebpf::{CONTEXT, Instruction, exit_with, instruction, opcode};

/// The calling conventions of x86-64 machines.
const ARCHITECTURES: [&str; 3] = ["SCMP_ARCH_X86_64", "SCMP_ARCH_X86", "SCMP_ARCH_X32"];
/// This bit is set in the call numbers of x32 programs, which report the architecture of x86-64.
const X32: u32 = 0x4000_0000;

/// A system call, with its number in each calling convention.
struct SystemCall {
    name: &'static str,
    x86_64: u32,
    x32: u32,
    i386: Option<u32>,
}

/// The calls that a filter can refuse.
const KNOWN_CALLS: [SystemCall; 14] = [
    SystemCall { name: "add_key", x86_64: 248, x32: 248, i386: Some(286) },
    SystemCall { name: "arch_prctl", x86_64: 158, x32: 158, i386: Some(384) },
    SystemCall { name: "bpf", x86_64: 321, x32: 321, i386: Some(357) },
    SystemCall { name: "delete_module", x86_64: 176, x32: 176, i386: Some(129) },
    SystemCall { name: "finit_module", x86_64: 313, x32: 313, i386: Some(350) },
    SystemCall { name: "init_module", x86_64: 175, x32: 175, i386: Some(128) },
    SystemCall { name: "io_uring_setup", x86_64: 425, x32: 425, i386: Some(425) },
    SystemCall { name: "kexec_file_load", x86_64: 320, x32: 320, i386: None },
    SystemCall { name: "kexec_load", x86_64: 246, x32: 528, i386: Some(283) },
    SystemCall { name: "keyctl", x86_64: 250, x32: 250, i386: Some(288) },
    SystemCall { name: "open_by_handle_at", x86_64: 304, x32: 304, i386: Some(342) },
    SystemCall { name: "request_key", x86_64: 249, x32: 249, i386: Some(287) },
    SystemCall { name: "socket", x86_64: 41, x32: 41, i386: Some(359) },
    SystemCall { name: "userfaultfd", x86_64: 323, x32: 323, i386: Some(374) },
];

/// Compiles the seccomp filter. Fails if it names an architecture or a call that is not known here.
///
/// The program has one block for x86-64 and x32, and one for i386. A block compares the call's number with each refused
/// one, and allows the call if none matches. A call of any other architecture kills the thread.
pub(crate) fn seccomp_program(seccomp: &Seccomp) -> Result<Vec<sock_filter>, String> {
    if seccomp.architectures != ARCHITECTURES {
        return Err(format!("no filter for {:?}", seccomp.architectures));
    }
    let mut x86_64_block = Vec::new();
    let mut i386_block = Vec::new();
    for refusal in &seccomp.syscalls {
        let errno = refusal.errno_ret.map_or(libc::EPERM as u32, u32::from);
        let argument = refusal.args.as_ref().map(|[argument]| argument);
        for name in &refusal.names {
            let Some(call) = KNOWN_CALLS.iter().find(|call| call.name == name) else {
                return Err(format!("no number for the call {name}"));
            };
            x86_64_block.extend(refuse_call(call.x86_64, argument, errno));
            x86_64_block.extend(refuse_call(call.x32 | X32, argument, errno));
            if let Some(number) = call.i386 {
                i386_block.extend(refuse_call(number, argument, errno));
            }
        }
    }
    let mut program = vec![load_field(ARCHITECTURE_OFFSET)];
    for (architecture, block) in [(AUDIT_X86_64, x86_64_block), (AUDIT_I386, i386_block)] {
        // The jump also skips the load before the block and the return after it.
        let length = u8::try_from(block.len() + 2).map_err(|_| "too many calls are refused")?;
        program.push(skip_unless_equal(architecture, length));
        program.push(load_field(CALL_NUMBER_OFFSET));
        program.extend(block);
        program.push(return_action(libc::SECCOMP_RET_ALLOW));
    }
    program.push(return_action(libc::SECCOMP_RET_KILL_THREAD));
    Ok(program)
}

fn refuse_call(number: u32, argument: Option<&Argument>, errno: u32) -> Vec<sock_filter> {
    let refuse = return_action(libc::SECCOMP_RET_ERRNO | errno);
    let Some(argument) = argument else { return vec![skip_unless_equal(number, 1), refuse] };
    vec![
        skip_unless_equal(number, 4),
        load_argument(argument.index),
        skip_unless_equal(argument.value, 1),
        refuse,
        load_field(CALL_NUMBER_OFFSET),
    ]
}

/// Returns the major and minor numbers of the character devices that every container may open. A minor number of
/// `None` matches all.
fn usual_devices() -> impl Iterator<Item = (u32, Option<u32>)> {
    // `/dev/ptmx`, and all of `/dev/pts`.
    let terminals = [(5, Some(2)), (136, None)];
    USUAL.into_iter().map(|(_, major, minor)| (major, Some(minor))).chain(terminals)
}

/// Returns the lines for `devices.allow` of cgroup v1. Any device file may be created, because CRIU needs that, but
/// only the usual and the `allowed` ones may be opened.
pub(crate) fn device_rules(allowed: &[AllowedDevice]) -> Vec<String> {
    // runc allows 10:200 (`/dev/net/tun`) in a step's own container, and fails unless the parent group allows it too.
    // A container has a file for it only if it is among the allowed ones.
    let mut rules = ["c *:* m", "b *:* m", "c 10:200 rwm"].map(str::to_owned).to_vec();
    for (major, minor) in usual_devices() {
        rules.push(match minor {
            Some(minor) => format!("c {major}:{minor} rwm"),
            None => format!("c {major}:* rwm"),
        });
    }
    for AllowedDevice { kind, major, minor, .. } in allowed {
        rules.push(match kind {
            DeviceKind::Block => format!("b {major}:{minor} rw"),
            DeviceKind::Character => format!("c {major}:{minor} rw"),
        });
    }
    rules
}

/// The registers of the device program, named for their contents.
mod register {
    pub(crate) const KIND: u8 = 2;
    pub(crate) const ACCESS: u8 = 3;
    pub(crate) const MAJOR: u8 = 4;
    pub(crate) const MINOR: u8 = 5;
}

/// Returns the eBPF program for cgroup v2. It has the rules of [`device_rules`], except the one for 10:200.
pub(crate) fn device_program(allowed: &[AllowedDevice]) -> Vec<Instruction> {
    const ACCESS_MKNOD: u32 = 1;
    const KIND_BLOCK: u32 = 1;
    const KIND_CHARACTER: u32 = 2;
    // The first field of `bpf_cgroup_dev_ctx` has the device's kind in its low half, and the access in its high half.
    let mut program = vec![
        instruction(opcode::LOAD, register::KIND, CONTEXT, 0, 0),
        instruction(opcode::LOAD, register::MAJOR, CONTEXT, 4, 0),
        instruction(opcode::LOAD, register::MINOR, CONTEXT, 8, 0),
        instruction(opcode::COPY, register::ACCESS, register::KIND, 0, 0),
        instruction(opcode::AND, register::KIND, 0, 0, 0xffff),
        instruction(opcode::SHIFT_RIGHT, register::ACCESS, 0, 0, 16),
    ];
    allow_if_equal(&mut program, &[(register::ACCESS, ACCESS_MKNOD)]);
    for (major, minor) in usual_devices() {
        let mut conditions = vec![(register::KIND, KIND_CHARACTER), (register::MAJOR, major)];
        if let Some(minor) = minor {
            conditions.push((register::MINOR, minor));
        }
        allow_if_equal(&mut program, &conditions);
    }
    for device in allowed {
        let kind = match device.kind {
            DeviceKind::Block => KIND_BLOCK,
            DeviceKind::Character => KIND_CHARACTER,
        };
        let conditions = [(register::KIND, kind), (register::MAJOR, device.major), (register::MINOR, device.minor)];
        allow_if_equal(&mut program, &conditions);
    }
    program.extend(exit_with(0));
    program
}

/// Appends instructions that allow the access if each register has its value, and otherwise continue after them.
fn allow_if_equal(program: &mut Vec<Instruction>, conditions: &[(u8, u32)]) {
    let allow = exit_with(1);
    for (index, (register, value)) in conditions.iter().enumerate() {
        let remaining = conditions.len() - index - 1 + allow.len();
        program.push(instruction(opcode::SKIP_UNLESS_EQUAL, *register, 0, remaining as u16, *value));
    }
    program.extend(allow);
}

#[cfg(test)]
mod tests {
    use super::super::tests::config;
    use super::*;
    use crate::container::bpf::tests::verdict;
    use crate::container::tests::spec;

    #[test]
    fn each_calling_convention_is_refused_the_named_calls_and_no_others() {
        let program = seccomp_program(&config(&spec()).linux.seccomp).unwrap();
        let refused = |architecture, bit: u32| {
            let all = (0..1024).map(|number| (number, verdict(&program, architecture, number | bit, [0; 3])));
            all.filter(|(_, verdict)| *verdict != libc::SECCOMP_RET_ALLOW).collect::<Vec<_>>()
        };
        let with = |forbidden: &[u32], absent: &[u32]| {
            let mut verdicts = Vec::new();
            for (numbers, errno) in [(forbidden, libc::EPERM), (absent, libc::ENOSYS)] {
                verdicts.extend(numbers.iter().map(|number| (*number, libc::SECCOMP_RET_ERRNO | errno as u32)));
            }
            verdicts.sort_unstable();
            verdicts
        };
        let absent = [248, 249, 250, 425];
        assert_eq!(refused(AUDIT_X86_64, 0), with(&[175, 176, 246, 304, 313, 320, 321, 323], &absent));
        assert_eq!(refused(AUDIT_X86_64, X32), with(&[175, 176, 304, 313, 320, 321, 323, 528], &absent));
        assert_eq!(refused(AUDIT_I386, 0), with(&[128, 129, 283, 342, 350, 357, 374], &[286, 287, 288, 425]));
        assert_eq!(verdict(&program, 0xc000_00b7, 0, [0; 3]), libc::SECCOMP_RET_KILL_THREAD);
        let multipath_socket = verdict(&program, AUDIT_X86_64, 41, [2, 1, 262]);
        assert_eq!(multipath_socket, libc::SECCOMP_RET_ERRNO | libc::EPROTONOSUPPORT as u32);
    }

    #[test]
    fn a_call_without_a_number_is_not_left_out() {
        let mut seccomp = config(&spec()).linux.seccomp;
        seccomp.syscalls[0].names.push("ptrace".into());
        assert_eq!(seccomp_program(&seccomp).err().as_deref(), Some("no number for the call ptrace"));
    }
}
