//! The conditions `start=` and `end=` of `sacctmgr show`.

use gpun_core::TimeMs;

use super::{EarlyExit, words::Word};
use crate::{option::Context, text::moment};

#[derive(Debug, Clone, Copy, Default)]
pub struct Period {
    pub start: Option<TimeMs>,
    /// The last millisecond of the second that was named.
    pub end: Option<TimeMs>,
}

impl Period {
    /// Records a word, and returns false if it is another condition.
    pub(super) fn read(&mut self, word: &Word, context: &Context<'_>) -> Result<bool, EarlyExit> {
        let (bound, within_second_ms) = if word.is("start", 1) {
            (&mut self.start, 0)
        } else if word.is("end", 1) {
            (&mut self.end, 999)
        } else {
            return Ok(false);
        };
        let seconds = moment::parse_past(&word.value, context.now_s, context.zone)
            .map_err(|error| EarlyExit::err(format!("{error}\n")))?;
        *bound = Some(TimeMs(seconds.max(0).cast_unsigned().saturating_mul(1000).saturating_add(within_second_ms)));
        Ok(true)
    }

    pub(super) fn show(time: TimeMs, context: &Context<'_>) -> String {
        moment::show(time.as_s().cast_signed(), context.now_s, context.zone, &moment::Style::Standard)
    }
}
