//! Lets programs that expect several users run where root is the only one, under `--container-remap-root`.
//!
//! dpkg, tar and sshd give files to other users or change their groups, and stop if the kernel refuses. A seccomp
//! filter skips those calls and reports success. It grants nothing, because a skipped call has no effect.

use std::io;
use std::mem::offset_of;

use libc::{BPF_ABS, BPF_JEQ, BPF_JMP, BPF_LD, BPF_RET, BPF_W, seccomp_data, sock_filter};

/// The kernel's `AUDIT_ARCH_*` of this machine. Programs of another architecture number their calls differently.
const ARCHITECTURE: u32 = if cfg!(target_arch = "x86_64") { 0xc000_003e } else { 0xc000_00b7 };

const SKIPPED_CALLS: &[libc::c_long] = &[
    #[cfg(target_arch = "x86_64")]
    libc::SYS_chown,
    #[cfg(target_arch = "x86_64")]
    libc::SYS_lchown,
    libc::SYS_fchown,
    libc::SYS_fchownat,
    libc::SYS_setuid,
    libc::SYS_setgid,
    libc::SYS_setreuid,
    libc::SYS_setregid,
    libc::SYS_setresuid,
    libc::SYS_setresgid,
    libc::SYS_setgroups,
];

pub(crate) fn ignore_changes_of_ids() -> io::Result<()> {
    let allow = statement(BPF_RET, libc::SECCOMP_RET_ALLOW);
    // The error number is 0.
    let succeed = statement(BPF_RET, libc::SECCOMP_RET_ERRNO);
    let mut program = vec![
        load(offset_of!(seccomp_data, arch)),
        sock_filter { jt: 1, ..statement(BPF_JMP | BPF_JEQ, ARCHITECTURE) },
        allow,
        load(offset_of!(seccomp_data, nr)),
    ];
    for call in SKIPPED_CALLS {
        program.extend([sock_filter { jf: 1, ..statement(BPF_JMP | BPF_JEQ, *call as u32) }, succeed]);
    }
    program.push(allow);
    crate::raw::add_seccomp_filter(&program)
}

fn load(offset: usize) -> sock_filter {
    statement(BPF_LD | BPF_W | BPF_ABS, offset as u32)
}

fn statement(code: u32, operand: u32) -> sock_filter {
    sock_filter { code: code as u16, jt: 0, jf: 0, k: operand }
}
