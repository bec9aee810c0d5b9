//! Stores the operators' message to all users.

use super::Applier;
use crate::{
    Refusal,
    bounds::{NAME_MAX, check_texts},
};

impl Applier<'_> {
    pub(super) fn announce(&mut self, text: &str) -> Result<u32, Refusal> {
        let text = text.to_owned();
        check_texts(NAME_MAX, &[("the message", Some(&text))])?;
        if text.contains(char::is_control) {
            return Err(Refusal::Invalid { what: "a message with control characters".to_owned() });
        }
        self.state.machines.make_mut().announcement = Some(text).filter(|text| !text.is_empty());
        self.dirty.machines = true;
        Ok(1)
    }
}
