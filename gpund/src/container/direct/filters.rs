//! The two programs that the kernel runs for a container: which system calls it may make, and which devices it may open. Pure.

use libc::{BPF_ABS, BPF_JEQ, BPF_JMP, BPF_K, BPF_LD, BPF_RET, BPF_W, sock_filter};

use super::config::Seccomp;
use crate::sys::device::USUAL;

/// The calling conventions of x86-64 machines.
const ARCHITECTURES: [&str; 3] = ["SCMP_ARCH_X86_64", "SCMP_ARCH_X86", "SCMP_ARCH_X32"];
const AUDIT_X86_64: u32 = 0xc000_003e;
const AUDIT_I386: u32 = 0x4000_0003;
/// Set in the calls of x32 programs, which are x86-64 programs otherwise.
const X32: u32 = 0x4000_0000;

/// The calls that can be refused, with their numbers in x86-64, x32 and i386.
const CALLS: [(&str, u32, u32, Option<u32>); 12] = [
    ("add_key", 248, 248, Some(286)),
    ("bpf", 321, 321, Some(357)),
    ("delete_module", 176, 176, Some(129)),
    ("finit_module", 313, 313, Some(350)),
    ("init_module", 175, 175, Some(128)),
    ("io_uring_setup", 425, 425, Some(425)),
    ("kexec_file_load", 320, 320, None),
    ("kexec_load", 246, 528, Some(283)),
    ("keyctl", 250, 250, Some(288)),
    ("open_by_handle_at", 304, 304, Some(342)),
    ("request_key", 249, 249, Some(287)),
    ("userfaultfd", 323, 323, Some(374)),
];

/// The seccomp filter.
///
/// # Errors
/// It names an architecture or a call that is not known here.
pub fn calls(seccomp: &Seccomp) -> Result<Vec<sock_filter>, String> {
    const NUMBER: u32 = 0;
    const ARCHITECTURE: u32 = 4;
    if seccomp.architectures != ARCHITECTURES {
        return Err(format!("no filter for {:?}", seccomp.architectures));
    }
    let step = |code: u32, k, jf| sock_filter { code: code as u16, jt: 0, jf, k };
    let load = |field| step(BPF_LD | BPF_W | BPF_ABS, field, 0);
    let unless = |value, skip| step(BPF_JMP | BPF_JEQ | BPF_K, value, skip);
    let answer = |action| step(BPF_RET | BPF_K, action, 0);
    let (mut wide, mut narrow) = (Vec::new(), Vec::new());
    for (name, refusal) in seccomp.syscalls.iter().flat_map(|one| one.names.iter().map(move |name| (name, one))) {
        let known = CALLS.iter().find(|(have, ..)| have == name);
        let (_, native, x32, i386) = known.ok_or_else(|| format!("no number for the call {name}"))?;
        let error = refusal.errno_ret.map_or(libc::EPERM as u32, u32::from);
        let refuse = |number| [unless(number, 1), answer(libc::SECCOMP_RET_ERRNO | error)];
        wide.extend([*native, x32 | X32].into_iter().flat_map(refuse));
        narrow.extend(i386.iter().copied().flat_map(refuse));
    }
    let mut program = vec![load(ARCHITECTURE)];
    for (architecture, refusals) in [(AUDIT_X86_64, wide), (AUDIT_I386, narrow)] {
        let length = u8::try_from(refusals.len() + 2).map_err(|_| "too many calls are refused")?;
        program.extend([unless(architecture, length), load(NUMBER)]);
        program.extend(refusals.into_iter().chain([answer(libc::SECCOMP_RET_ALLOW)]));
    }
    program.push(answer(libc::SECCOMP_RET_KILL_THREAD));
    Ok(program)
}

/// The character devices of every container, by their numbers. `None`: every minor number.
fn usual_devices() -> impl Iterator<Item = (u32, Option<u32>)> {
    let terminals = [(5, Some(2)), (136, None)];
    USUAL.into_iter().map(|(_, major, minor)| (major, Some(minor))).chain(terminals)
}

/// The lines for `devices.allow` of cgroup v1. Making a device file is allowed, as CRIU does that; opening it is not.
pub fn device_rules() -> Vec<String> {
    let rule =
        |(major, minor): (u32, Option<u32>)| format!("c {major}:{} rwm", minor.map_or("*".into(), |n| n.to_string()));
    // runc allows the last one in a step's own container, and fails unless the group above does. No container has a file for it.
    ["c *:* m", "b *:* m", "c 10:200 rwm"].map(str::to_owned).into_iter().chain(usual_devices().map(rule)).collect()
}

/// The same for cgroup v2, as an eBPF program. It reads `bpf_cgroup_dev_ctx` through register 1, and answers in register 0.
pub fn device_program() -> Vec<[u8; 8]> {
    const LOAD: u8 = 0x61;
    const COPY: u8 = 0xbf;
    const SET: u8 = 0xb7;
    const AND: u8 = 0x57;
    const SHIFT_RIGHT: u8 = 0x77;
    const SKIP_UNLESS: u8 = 0x55;
    const EXIT: u8 = 0x95;
    const MAKE: u32 = 1;
    const CHARACTER: u32 = 2;
    let (kind, access, major, minor) = (2, 3, 4, 5);
    let step = |code: u8, to: u8, from: u8, offset: usize, value: u32| {
        let ([a, b], [c, d, e, f]) = ((offset as u16).to_le_bytes(), value.to_le_bytes());
        [code, from << 4 | to, a, b, c, d, e, f]
    };
    let answer = |allowed| [step(SET, 0, 0, 0, allowed), step(EXIT, 0, 0, 0, 0)];
    let mut program = vec![
        step(LOAD, kind, 1, 0, 0),
        step(LOAD, major, 1, 4, 0),
        step(LOAD, minor, 1, 8, 0),
        step(COPY, access, kind, 0, 0),
        step(AND, kind, 0, 0, 0xffff),
        step(SHIFT_RIGHT, access, 0, 0, 16),
    ];
    let devices = usual_devices().map(|(first, second)| {
        [(kind, CHARACTER), (major, first)].into_iter().chain(second.map(|second| (minor, second))).collect()
    });
    for conditions in std::iter::once(vec![(access, MAKE)]).chain(devices) {
        let skips = (2..conditions.len() + 2).rev();
        program.extend(conditions.iter().zip(skips).map(|((of, value), skip)| step(SKIP_UNLESS, *of, 0, skip, *value)));
        program.extend(answer(1));
    }
    program.extend(answer(0));
    program
}

#[cfg(test)]
mod tests {
    use super::super::tests::config;
    use super::*;
    use crate::container::tests::spec;

    /// Interprets the filter.
    fn verdict(program: &[sock_filter], architecture: u32, number: u32) -> u32 {
        let (mut at, mut value) = (0, 0);
        loop {
            let step = program[at];
            at += 1;
            match u32::from(step.code) {
                BPF_RET => return step.k,
                code if code == BPF_LD | BPF_ABS => value = if step.k == 0 { number } else { architecture },
                _ => at += usize::from(if value == step.k { step.jt } else { step.jf }),
            }
        }
    }

    #[test]
    fn each_calling_convention_is_refused_the_named_calls_and_no_others() {
        let program = calls(&config(&spec()).linux.seccomp).unwrap();
        let refused = |architecture, bit: u32| {
            let all = (0..1024).map(|number| (number, verdict(&program, architecture, number | bit)));
            all.filter(|(_, verdict)| *verdict != libc::SECCOMP_RET_ALLOW).collect::<Vec<_>>()
        };
        let with = |numbers: &[u32]| {
            let error =
                |number| libc::SECCOMP_RET_ERRNO | if number == 425 { libc::ENOSYS } else { libc::EPERM } as u32;
            numbers.iter().map(|number| (*number, error(*number))).collect::<Vec<_>>()
        };
        assert_eq!(refused(AUDIT_X86_64, 0), with(&[175, 176, 246, 248, 249, 250, 304, 313, 320, 321, 323, 425]));
        assert_eq!(refused(AUDIT_X86_64, X32), with(&[175, 176, 248, 249, 250, 304, 313, 320, 321, 323, 425, 528]));
        assert_eq!(refused(AUDIT_I386, 0), with(&[128, 129, 283, 286, 287, 288, 342, 350, 357, 374, 425]));
        assert_eq!(verdict(&program, 0xc000_00b7, 0), libc::SECCOMP_RET_KILL_THREAD);
    }

    #[test]
    fn a_call_without_a_number_is_not_left_out() {
        let mut seccomp = config(&spec()).linux.seccomp;
        seccomp.syscalls[0].names.push("ptrace".into());
        assert_eq!(calls(&seccomp).err().as_deref(), Some("no number for the call ptrace"));
    }
}
