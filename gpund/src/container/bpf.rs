//! The instructions of classic BPF, of which seccomp filters consist.

use libc::{BPF_ABS, BPF_JEQ, BPF_JMP, BPF_LD, BPF_RET, BPF_W, sock_filter};

/// The kernel's names for calling conventions.
pub(super) const AUDIT_X86_64: u32 = 0xc000_003e;
pub(super) const AUDIT_I386: u32 = 0x4000_0003;
pub(super) const AUDIT_AARCH64: u32 = 0xc000_00b7;

/// Offsets in the kernel's `seccomp_data`.
pub(super) const CALL_NUMBER_OFFSET: u32 = 0;
pub(super) const ARCHITECTURE_OFFSET: u32 = 4;
const ARGUMENTS_OFFSET: u32 = 16;

pub(super) fn statement(code: u32, operand: u32) -> sock_filter {
    sock_filter { code: code as u16, jt: 0, jf: 0, k: operand }
}

/// Compares the loaded word with `value`, and skips `if_true` or `if_false` instructions.
pub(super) fn jump(comparison: u32, value: u32, if_true: u8, if_false: u8) -> sock_filter {
    sock_filter { jt: if_true, jf: if_false, ..statement(BPF_JMP | comparison, value) }
}

pub(super) fn load_field(offset: u32) -> sock_filter {
    statement(BPF_LD | BPF_W | BPF_ABS, offset)
}

/// Loads the low half of an argument.
pub(super) fn load_argument(index: u8) -> sock_filter {
    load_field(ARGUMENTS_OFFSET + 8 * u32::from(index))
}

pub(super) fn skip_unless_equal(value: u32, instructions: u8) -> sock_filter {
    jump(BPF_JEQ, value, 0, instructions)
}

pub(super) fn return_action(action: u32) -> sock_filter {
    statement(BPF_RET, action)
}

#[cfg(test)]
pub(super) mod tests {
    use libc::{BPF_ALU, BPF_AND, BPF_JA, BPF_JGE, BPF_JGT};

    use super::*;

    /// Runs a filter as the kernel would, and returns its action.
    pub(crate) fn verdict(program: &[sock_filter], architecture: u32, number: u32, arguments: [i32; 3]) -> u32 {
        let [first, second, third] = arguments.map(i32::cast_unsigned);
        let data = [number, architecture, 0, 0, first, 0, second, 0, third];
        let mut at = 0;
        let mut value = 0;
        loop {
            let step = program[at];
            at += 1;
            let skipped = |is_true| usize::from(if is_true { step.jt } else { step.jf });
            match u32::from(step.code) {
                BPF_RET => return step.k,
                code if code == BPF_LD | BPF_ABS => value = data[step.k as usize / 4],
                code if code == BPF_ALU | BPF_AND => value &= step.k,
                code if code == BPF_JMP | BPF_JA => at += step.k as usize,
                code if code == BPF_JMP | BPF_JEQ => at += skipped(value == step.k),
                code if code == BPF_JMP | BPF_JGE => at += skipped(value >= step.k),
                code if code == BPF_JMP | BPF_JGT => at += skipped(value > step.k),
                code => panic!("unknown instruction {code:#x}"),
            }
        }
    }
}
