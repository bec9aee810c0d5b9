//! Keeps the long parts of a request, such as the script's arguments, out of the controller's memory.
//!
//! Only the job itself and a detailed listing need these parts. If they are long, they become a blob in the store, and
//! the state has its digest in [`JobSpec::long`].

use std::collections::BTreeSet;

use minicbor::{Decode, Encode};

use crate::{job::Job, spec::JobSpec};

/// Parts that together take fewer bytes stay in the request, because a blob would cost more memory than it saves.
const BLOB_BYTES_MIN: usize = 1024;

/// The fields of a [`JobSpec`] that may be moved into a blob.
#[derive(Debug, Clone, PartialEq, Eq, Default, Encode, Decode)]
#[cbor(map)]
pub struct LongParts {
    #[cbor(n(0), default, skip_if = "Vec::is_empty")]
    pub args: Vec<String>,
    #[n(1)]
    pub submit_line: Option<String>,
    #[cbor(n(2), default, skip_if = "Vec::is_empty")]
    pub container_mounts: Vec<String>,
}

impl JobSpec {
    /// Removes and returns the long parts if they are worth a blob. The caller must store them and set
    /// [`JobSpec::long`].
    ///
    /// In any case, repeated names are removed from `node_list` and `exclude`. So neither stays longer than the number
    /// of nodes.
    pub fn take_long_parts(&mut self) -> Option<LongParts> {
        remove_duplicates(&mut self.node_list);
        remove_duplicates(&mut self.exclude);
        let texts = self.args.iter().chain(&self.container_mounts).chain(&self.submit_line);
        // Every string takes some memory besides its bytes.
        let bytes: usize = texts.map(|text| text.len() + size_of::<String>()).sum();
        if bytes < BLOB_BYTES_MIN {
            return None;
        }
        Some(LongParts {
            args: std::mem::take(&mut self.args),
            submit_line: self.submit_line.take(),
            container_mounts: std::mem::take(&mut self.container_mounts),
        })
    }
}

/// Keeps only the first occurrence of each name, in the original order.
fn remove_duplicates(names: &mut Vec<String>) {
    let mut seen = BTreeSet::new();
    let is_first: Vec<bool> = names.iter().map(|name| seen.insert(name.as_str())).collect();
    let mut is_first = is_first.into_iter();
    names.retain(|_| is_first.next() == Some(true));
}

impl Job {
    /// Puts the long parts back into this copy of the job, so that the whole request can be shown.
    pub fn put_back(&mut self, long: LongParts) {
        let spec = self.spec.make_mut();
        spec.args = long.args;
        spec.submit_line = long.submit_line;
        spec.container_mounts = long.container_mounts;
        spec.long = None;
    }
}
