//! What the shim asks of a running process 1.
//!
//! An order rides as the value of a queued real-time signal. So process 1 needs no descriptor that leads out of the
//! container (a checkpoint would choke on it), and an idle container wakes for nothing.

/// One order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Order {
    /// Signal the script's process.
    Script(u8),
    /// Signal the script's process group.
    Group(u8),
    /// Signal every process but process 1.
    All(u8),
    /// Copy `/.gpun/notice` to the script's standard error.
    Notice,
    /// Let others look into this process, or nobody but root: the kernel wants the first when a job that was restored is saved again.
    Open(bool),
    /// When the script ends, wait for all other processes too: they may be saving their work.
    AwaitAll,
    /// Signal the tasks of all steps.
    Steps(u8),
    /// Signal the tasks of one step, by its number modulo [`STEPS`]. See also [`Order::TERMINATE`].
    Step(u32, u8),
    /// Start the task of a step whose file is `/.gpun/steps/N`. N is below [`Order::START_MAX`].
    Start(u32),
}

/// Most tasks of a step on one node. Task I of step S has the number `(S % STEPS) * STEP_TASKS + I`.
pub const STEP_TASKS: u32 = 4096;

/// After so many steps, numbers of tasks come again.
pub const STEPS: u32 = Order::START_MAX / STEP_TASKS;

impl Order {
    /// Offset from `SIGRTMIN` of the signal that carries orders.
    pub const RT_OFFSET: i32 = 2;

    /// In place of a signal for a step: SIGCONT and SIGTERM, to those of its tasks that have not been told to end yet.
    pub const TERMINATE: u8 = 0;

    /// Numbers of tasks to start are below this.
    pub const START_MAX: u32 = 1 << 30;
    const START: i32 = 1 << 30;
    const STEP: i32 = 1 << 29;

    /// The signal's value.
    pub fn encode(self) -> i32 {
        match self {
            Self::Script(n) => 0x100 | i32::from(n),
            Self::Group(n) => 0x200 | i32::from(n),
            Self::All(n) => 0x300 | i32::from(n),
            Self::Notice => 0x400,
            Self::Steps(n) => 0x500 | i32::from(n),
            Self::Open(open) => 0x600 | i32::from(open),
            Self::AwaitAll => 0x700,
            Self::Step(step, n) => Self::STEP | ((step % STEPS) << 8) as i32 | i32::from(n),
            Self::Start(n) => Self::START | (n % Self::START_MAX) as i32,
        }
    }

    /// Reads a signal's value.
    pub fn decode(value: i32) -> Option<Self> {
        if value >= Self::START {
            return Some(Self::Start((value & !Self::START) as u32));
        }
        let number = (value & 0xff) as u8;
        if value >= Self::STEP {
            return Some(Self::Step(((value & !Self::STEP) >> 8) as u32, number))
                .filter(|_| value & !Self::STEP < 1 << 26);
        }
        match value & !0xff {
            0x100 => Some(Self::Script(number)),
            0x200 => Some(Self::Group(number)),
            0x300 => Some(Self::All(number)),
            0x400 => Some(Self::Notice),
            0x500 => Some(Self::Steps(number)),
            0x600 => Some(Self::Open(number > 0)),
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
