//! Names that released versions had, so that programs written against them still compile. New code does not use them.

use crate::agent::{AgentAction, Held};

impl Held {
    #[doc(hidden)]
    pub fn done(&mut self, act: &AgentAction, now_ms: u64) {
        self.record(act, now_ms);
    }
}

pub mod training {
    pub use crate::training::ControlDir as Door;
}
