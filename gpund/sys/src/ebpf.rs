//! Encodes the instructions of the small eBPF programs that are attached to a job's control group.

pub type Instruction = [u8; 8];

pub mod opcode {
    pub const LOAD: u8 = 0x61;
    pub const STORE: u8 = 0x63;
    pub const STORE_HALF: u8 = 0x6b;
    pub const STORE_CONSTANT: u8 = 0x62;
    pub const COPY: u8 = 0xbf;
    pub const SET: u8 = 0xb7;
    pub const ADD: u8 = 0x07;
    pub const AND: u8 = 0x57;
    pub const SHIFT_RIGHT: u8 = 0x77;
    /// Compares the lower 32 bits.
    pub const SKIP_UNLESS_EQUAL: u8 = 0x56;
    pub const SKIP_IF_EQUAL: u8 = 0x15;
    pub const CALL: u8 = 0x85;
    pub(crate) const EXIT: u8 = 0x95;
}

/// The register with the result of the program, or of a function that it called.
pub const RESULT: u8 = 0;
/// The register that points to what the kernel passes to the program.
pub const CONTEXT: u8 = 1;
/// The register that points to the end of the program's stack.
pub const STACK: u8 = 10;

/// The kernel's numbers for the operation that a program is run for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Hook {
    Device = 6,
    Bind4 = 8,
    Bind6 = 9,
    Connect4 = 10,
    Connect6 = 11,
}

pub fn exit_with(result: u32) -> [Instruction; 2] {
    [instruction(opcode::SET, RESULT, 0, 0, result), instruction(opcode::EXIT, 0, 0, 0, 0)]
}

pub fn instruction(opcode: u8, destination: u8, source: u8, offset: u16, value: u32) -> Instruction {
    let mut bytes = [opcode, source << 4 | destination, 0, 0, 0, 0, 0, 0];
    bytes[2..4].copy_from_slice(&offset.to_le_bytes());
    bytes[4..].copy_from_slice(&value.to_le_bytes());
    bytes
}
