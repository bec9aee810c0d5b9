//! Requests from the shim to a running process 1.
//!
//! An order is sent as the value of a queued real-time signal. So process 1 needs no descriptor that leads out of the
//! container, which could not be checkpointed, and an idle container never wakes up.

/// A request to process 1. Each `u8` is a signal's number.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Order {
    /// Signal the script's process.
    Script(u8),
    /// Signal the script's process group.
    Group(u8),
    /// Signal every process except process 1.
    All(u8),
    /// Copy `/.gpun/notice` to the script's standard error.
    Notice,
    /// Set whether process 1 is dumpable, which lets others than root inspect it. The kernel requires that when a
    /// restored job is saved again.
    Open(bool),
    /// When the script ends, wait for all other processes too, because they may be saving their work.
    AwaitAll,
    /// Signal the tasks of all steps.
    Steps(u8),
    /// Signal the tasks of one step, given by its number modulo [`STEPS`]. See also [`Order::TERMINATE`].
    Step(u32, u8),
    /// Start the step's task that the file `/.gpun/steps/N` describes. N is below [`Order::START_MAX`].
    Start(u32),
}

/// A step has at most this many tasks on one node. Task I of step S has the number `(S % STEPS) * STEP_TASKS + I`.
pub const STEP_TASKS: u32 = 4096;

/// The number of steps after which the numbers of tasks repeat.
pub const STEPS: u32 = Order::START_MAX / STEP_TASKS;

impl Order {
    /// The signal that carries orders is `SIGRTMIN + RT_OFFSET`.
    pub const RT_OFFSET: i32 = 2;

    /// Used in place of a signal for steps. Sends SIGCONT and SIGTERM to those tasks that have not been told to end
    /// yet.
    pub const TERMINATE: u8 = 0;

    /// Used in place of a signal for steps. The step's next signal goes to each task's whole process group.
    ///
    /// It is an order of its own because a restored job may have an earlier process 1. That one ignores it, and signals
    /// the groups anyway.
    pub const NEXT_TO_GROUP: u8 = u8::MAX;

    /// All numbers of tasks are below this.
    pub(crate) const START_MAX: u32 = 1 << 30;

    /// Marks [`Order::Start`]. The lower bits hold the task's number.
    const START_BIT: i32 = 1 << 30;
    /// Marks [`Order::Step`]. Bits 8 to 25 hold the step, and bits 0 to 7 the signal.
    const STEP_BIT: i32 = 1 << 29;

    /// Returns the value to queue with the signal.
    pub fn encode(self) -> i32 {
        match self {
            Self::Script(signal) => 0x100 | i32::from(signal),
            Self::Group(signal) => 0x200 | i32::from(signal),
            Self::All(signal) => 0x300 | i32::from(signal),
            Self::Notice => 0x400,
            Self::Steps(signal) => 0x500 | i32::from(signal),
            Self::Open(open) => 0x600 | i32::from(open),
            Self::AwaitAll => 0x700,
            Self::Step(step, signal) => Self::STEP_BIT | ((step % STEPS) << 8) as i32 | i32::from(signal),
            Self::Start(task) => Self::START_BIT | (task % Self::START_MAX) as i32,
        }
    }

    /// Decodes a signal's value. Returns `None` for an unknown order.
    pub fn decode(value: i32) -> Option<Self> {
        if value >= Self::START_BIT {
            return Some(Self::Start((value & !Self::START_BIT) as u32));
        }
        let low_byte = (value & 0xff) as u8;
        if value >= Self::STEP_BIT {
            let step = ((value & !Self::STEP_BIT) >> 8) as u32;
            return (step < STEPS).then_some(Self::Step(step, low_byte));
        }
        match value & !0xff {
            0x100 => Some(Self::Script(low_byte)),
            0x200 => Some(Self::Group(low_byte)),
            0x300 => Some(Self::All(low_byte)),
            0x400 => Some(Self::Notice),
            0x500 => Some(Self::Steps(low_byte)),
            0x600 => Some(Self::Open(low_byte > 0)),
            0x700 => Some(Self::AwaitAll),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_order_survives_the_way() {
        for order in [
            Order::Script(10),
            Order::Group(15),
            Order::All(64),
            Order::Notice,
            Order::AwaitAll,
            Order::Steps(12),
            Order::Open(true),
            Order::Open(false),
            Order::Step(0, 64),
            Order::Step(7, Order::NEXT_TO_GROUP),
            Order::Step(STEPS - 1, 1),
            Order::Start(0),
            Order::Start(Order::START_MAX - 1),
        ] {
            assert_eq!(Order::decode(order.encode()), Some(order));
        }
        assert_eq!(Order::decode(Order::Step(STEPS + 3, 9).encode()), Some(Order::Step(3, 9)));
        for bad in [0, 0x800, -1, 0x1100, i32::MIN, 1 << 29 | 1 << 26] {
            assert_eq!(Order::decode(bad), None, "{bad}");
        }
    }
}
