//! The names of node states (`idle`, `mix`, `drng`, `down*`, `IDLE+DRAIN`), and the filter of `sinfo --states`.

use gpun_core::node::{Liveness, NodeMark};
use gpun_core::reboot::NextState;
use gpun_core::view::NodeView;

/// A node's state without its flags.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Base {
    /// Configured and never seen.
    Unknown,
    /// Out of service.
    Down,
    /// No CPU in use.
    Idle,
    /// Every CPU in use.
    Allocated,
    /// Some CPUs in use.
    Mixed,
}

/// A node's base state and its flags.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct State {
    pub base: Base,
    /// The node takes no new jobs.
    pub drain: bool,
    /// The node is drained because it is about to fail.
    pub fail: bool,
    /// Jobs are being cleaned up.
    pub completing: bool,
    /// The node does not answer.
    pub not_responding: bool,
    /// The scheduler is keeping the node free for a waiting job.
    pub planned: bool,
    /// The node is in an active reservation.
    pub reserved: bool,
    /// The node is in an active reservation for maintenance.
    pub maint: bool,
    /// The node reboots once it has no job.
    pub reboot_requested: bool,
    /// The node has been told to reboot, and has not come back.
    pub reboot_issued: bool,
}

/// Returns a node's state. `planned` says whether the scheduler is keeping it free for a waiting job.
pub fn of(view: &NodeView, planned: bool) -> State {
    let node = &view.node;
    let base = match node.liveness {
        Liveness::Unknown => Base::Unknown,
        Liveness::Up if is_rebooting(view) => Base::Down,
        Liveness::Down => Base::Down,
        Liveness::Up if view.cpus_taken == 0 => Base::Idle,
        Liveness::Up if view.cpus_taken >= node.inventory.cpus => Base::Allocated,
        Liveness::Up => Base::Mixed,
    };
    // A node set down by hand may still answer.
    let silent = node.liveness == Liveness::Down && (node.silent || view.last_contact.is_none());
    State {
        base,
        drain: node.is_drained(),
        fail: node.drain.is_some() && node.failing,
        completing: view.completing > 0,
        not_responding: silent || node.liveness == Liveness::Unknown,
        planned: planned && node.liveness == Liveness::Up,
        reserved: view.reservation.is_some(),
        maint: view.reservation.is_some() && view.maint,
        reboot_requested: node.reboot.is_some() && !is_rebooting(view),
        reboot_issued: is_rebooting(view),
    }
}

/// Returns true if the node has been told to reboot. A view that was decoded knows only the number of its jobs.
fn is_rebooting(view: &NodeView) -> bool {
    view.node.is_rebooting() && view.jobs == 0
}

/// Returns the state that a node gets after its reboot, if one was named.
pub(crate) fn after_reboot(view: &NodeView) -> Option<&'static str> {
    Some(match view.node.reboot.as_ref()?.next_state? {
        NextState::Down => "DOWN",
        NextState::Resume => "RESUME",
        NextState::Undrain => "UNDRAIN",
    })
}

impl State {
    /// Returns the long and the compact name, without a suffix.
    fn words(self) -> (&'static str, &'static str) {
        let busy = matches!(self.base, Base::Allocated | Base::Mixed);
        match self.base {
            _ if self.reboot_issued => ("reboot", "boot"),
            Base::Down if self.drain => ("drained", "drain"),
            Base::Down => ("down", "down"),
            Base::Unknown if self.drain => ("drained", "drain"),
            Base::Unknown => ("unknown", "unk"),
            _ if self.fail && (busy || self.completing) => ("failing", "failg"),
            _ if self.fail => ("fail", "fail"),
            _ if self.drain && (busy || self.completing) => ("draining", "drng"),
            _ if self.drain => ("drained", "drain"),
            Base::Idle if self.completing => ("completing", "comp"),
            Base::Idle if self.maint => ("maint", "maint"),
            Base::Idle if self.reserved => ("reserved", "resv"),
            Base::Idle if self.planned => ("planned", "plnd"),
            Base::Idle => ("idle", "idle"),
            Base::Allocated if self.completing => ("allocated+", "alloc+"),
            Base::Allocated => ("allocated", "alloc"),
            Base::Mixed => ("mixed", "mix"),
        }
    }

    /// Returns the suffix of the name: `$` for a node in maintenance whose name does not say so, `*` for one that does
    /// not answer, and `-` for one that is partly in use and planned for a waiting job. `@` and `^` mark a reboot
    /// that is requested and one that is issued.
    fn suffix(self) -> &'static str {
        match self {
            Self { reboot_issued: true, .. } => "^",
            Self { reboot_requested: true, .. } => "@",
            Self { maint: true, drain: false, completing: false, base: Base::Idle, .. } => "",
            Self { maint: true, .. } => "$",
            Self { not_responding: true, .. } => "*",
            Self { planned: true, drain: false, base: Base::Mixed, .. } => "-",
            _ => "",
        }
    }

    /// Formats the state as `sinfo -o %T` does: `drained`, `mixed-`, `down*`.
    pub fn long(self) -> String {
        let (long, _) = self.words();
        format!("{long}{}", self.suffix())
    }

    /// Formats the state as `sinfo -o %t` does: `drain`, `mix-`, `down*`.
    pub fn compact(self) -> String {
        let (_, compact) = self.words();
        format!("{compact}{}", self.suffix())
    }

    /// Formats the state as `scontrol show node` does: `IDLE+DRAIN`.
    pub fn flags(self) -> String {
        let mut out = match self.base {
            Base::Unknown => "UNKNOWN",
            Base::Down => "DOWN",
            Base::Idle => "IDLE",
            Base::Allocated => "ALLOCATED",
            Base::Mixed => "MIXED",
        }
        .to_owned();
        let flags = [
            (self.drain && !self.fail, "+DRAIN"),
            (self.fail, "+FAIL"),
            (self.completing, "+COMPLETING"),
            (self.maint, "+MAINTENANCE"),
            (self.reboot_requested, "+REBOOT_REQUESTED"),
            (self.reboot_issued, "+REBOOT_ISSUED"),
            (self.reserved, "+RESERVED"),
            (self.not_responding, "+NOT_RESPONDING"),
            (self.planned, "+PLANNED"),
        ];
        for (is_set, text) in flags {
            if is_set {
                out.push_str(text);
            }
        }
        out
    }

    /// Formats the state as `sinfo -O statecomplete` does: `idle+drain+planned`.
    pub fn complete(self) -> String {
        self.flags().to_ascii_lowercase()
    }

    /// Returns true if `sinfo` counts the node's CPUs as "other", that is, neither allocated nor idle.
    pub(crate) fn is_other(self) -> bool {
        matches!(self.base, Base::Down | Base::Unknown) || self.drain
    }

    /// Returns true if jobs are running or completing on the node.
    pub fn is_busy(self) -> bool {
        matches!(self.base, Base::Allocated | Base::Mixed) || self.completing
    }

    /// Returns the key by which `sinfo` sorts states. The flags are its high bits, so they outweigh the base state.
    pub fn rank(self) -> u32 {
        // These are Slurm's numbers for the states. It has an obsolete one at 4.
        let base = match self.base {
            Base::Unknown => 0,
            Base::Down => 1,
            Base::Idle => 2,
            Base::Allocated => 3,
            Base::Mixed => 5,
        };
        let flags = [self.drain, self.completing, self.not_responding, self.planned, self.reserved, self.maint];
        let flag_bits: u32 =
            flags.into_iter().zip(4..).map(|(is_set, bit): (bool, u32)| u32::from(is_set) << bit).sum();
        base + flag_bits
    }
}

/// Returns the reason why a node is drained, down or to be rebooted. If nobody gave one for a node that is down, it is
/// `Not responding`.
pub fn mark(view: &NodeView) -> Option<NodeMark> {
    let node = &view.node;
    if let Some(reboot) = &node.reboot {
        let mut mark = reboot.mark.clone();
        if is_rebooting(view) {
            mark.reason.push_str(" : reboot issued");
        }
        return Some(mark);
    }
    let given = node.drain_mark().or_else(|| node.down.clone());
    if given.is_none() && node.liveness == Liveness::Down {
        return Some(NodeMark { reason: "Not responding".to_owned(), uid: 0, since: node.since });
    }
    given
}

/// The names that `sinfo --states` accepts. Those of states that gpunion does not have match no node. `?` stands for
/// the aliases `npc` and `err`.
const NAMES: &[&str] = &[
    "unknown",
    "down",
    "idle",
    "allocated",
    "?",
    "mixed",
    "future",
    "drain",
    "drained",
    "draining",
    "no_respond",
    "reserved",
    "planned",
    "blocked",
    "cloud",
    "completing",
    "powering_down",
    "powered_down",
    "power_down",
    "powering_up",
    "fail",
    "maint",
    "reboot",
    "reboot^",
];

/// Other spellings, each with its entry in [`NAMES`].
const ALIASES: &[(&str, &str)] = &[
    ("alloc", "allocated"),
    ("mix", "mixed"),
    ("drng", "draining"),
    ("comp", "completing"),
    ("unk", "unknown"),
    ("plnd", "planned"),
    ("resv", "reserved"),
    ("futr", "future"),
    ("noresp", "no_respond"),
    ("no_respond", "no_respond"),
    ("npc", "?"),
    ("err", "?"),
];

/// A word that is not the name of a node state.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("Bad state string: \"{0}\"")]
pub struct UnknownState(pub String);

/// The filter of `sinfo --states`. A node must match any of its names, or all if they were joined by `&`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Filter {
    names: Vec<&'static str>,
    all: bool,
}

impl Filter {
    /// Parses a list such as `idle,mix` or `drain&idle`. `all` matches every node.
    pub fn parse(text: &str) -> Result<Self, UnknownState> {
        let all = text.contains('&');
        let mut names = Vec::new();
        for part in text.split([',', '&']).filter(|part| !part.is_empty()) {
            if part.eq_ignore_ascii_case("all") {
                return Ok(Self::default());
            }
            names.push(find(part)?);
        }
        Ok(Self { names, all })
    }

    /// Returns true if a node in this state is shown.
    pub fn matches(&self, state: State) -> bool {
        if self.all {
            self.names.iter().all(|name| matches_name(state, name))
        } else {
            self.names.is_empty() || self.names.iter().any(|name| matches_name(state, name))
        }
    }
}

/// Returns the entry of [`NAMES`] that `text` means, in any case.
fn find(text: &str) -> Result<&'static str, UnknownState> {
    let wanted = text.to_ascii_lowercase();
    if let Some((_, name)) = ALIASES.iter().find(|(alias, _)| *alias == wanted) {
        return Ok(name);
    }
    if let Some(name) = NAMES.iter().find(|name| **name == wanted) {
        return Ok(name);
    }
    // A prefix of at least three letters is enough, as in `dra` and `allo`.
    if wanted.len() >= 3
        && let Some(name) = NAMES.iter().find(|name| name.starts_with(&wanted))
    {
        return Ok(name);
    }
    Err(UnknownState(text.to_owned()))
}

/// Returns the accepted names, separated by commas, for messages.
pub fn list() -> String {
    NAMES.join(",")
}

fn matches_name(state: State, name: &str) -> bool {
    match name {
        "unknown" => state.base == Base::Unknown,
        "down" => state.base == Base::Down,
        "idle" => state.base == Base::Idle,
        // Slurm counts nodes with some CPUs in use among the allocated ones.
        "allocated" => matches!(state.base, Base::Allocated | Base::Mixed),
        "mixed" => state.base == Base::Mixed,
        "drain" => state.drain,
        "drained" => state.drain && !state.is_busy(),
        "draining" => state.drain && state.is_busy(),
        "fail" => state.fail,
        "no_respond" => state.not_responding,
        "planned" => state.planned,
        "reserved" => state.reserved,
        "maint" => state.maint,
        "reboot" => state.reboot_requested,
        "reboot^" => state.reboot_issued,
        "completing" => state.completing,
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const IDLE: State = State {
        base: Base::Idle,
        drain: false,
        fail: false,
        completing: false,
        not_responding: false,
        planned: false,
        reserved: false,
        maint: false,
        reboot_requested: false,
        reboot_issued: false,
    };

    const RESERVED: State = State { reserved: true, ..IDLE };
    const MAINT: State = State { maint: true, ..RESERVED };

    #[test]
    fn states_are_named_as_slurm_names_them() {
        for (state, compact, long, flags) in [
            (IDLE, "idle", "idle", "IDLE"),
            (State { drain: true, ..IDLE }, "drain", "drained", "IDLE+DRAIN"),
            (State { not_responding: true, ..IDLE }, "idle*", "idle*", "IDLE+NOT_RESPONDING"),
            (State { base: Base::Mixed, ..IDLE }, "mix", "mixed", "MIXED"),
            (State { base: Base::Mixed, drain: true, ..IDLE }, "drng", "draining", "MIXED+DRAIN"),
            (State { base: Base::Allocated, ..IDLE }, "alloc", "allocated", "ALLOCATED"),
            (State { base: Base::Allocated, drain: true, ..IDLE }, "drng", "draining", "ALLOCATED+DRAIN"),
            (State { base: Base::Down, not_responding: true, ..IDLE }, "down*", "down*", "DOWN+NOT_RESPONDING"),
            (State { planned: true, ..IDLE }, "plnd", "planned", "IDLE+PLANNED"),
            (State { planned: true, base: Base::Mixed, ..IDLE }, "mix-", "mixed-", "MIXED+PLANNED"),
            (State { planned: true, base: Base::Allocated, ..IDLE }, "alloc", "allocated", "ALLOCATED+PLANNED"),
            (State { planned: true, drain: true, ..IDLE }, "drain", "drained", "IDLE+DRAIN+PLANNED"),
            (State { completing: true, ..IDLE }, "comp", "completing", "IDLE+COMPLETING"),
            (State { base: Base::Mixed, reboot_requested: true, ..IDLE }, "mix@", "mixed@", "MIXED+REBOOT_REQUESTED"),
            (State { base: Base::Down, reboot_issued: true, ..IDLE }, "boot^", "reboot^", "DOWN+REBOOT_ISSUED"),
            (RESERVED, "resv", "reserved", "IDLE+RESERVED"),
            (State { base: Base::Allocated, ..RESERVED }, "alloc", "allocated", "ALLOCATED+RESERVED"),
            (State { drain: true, ..RESERVED }, "drain", "drained", "IDLE+DRAIN+RESERVED"),
            (MAINT, "maint", "maint", "IDLE+MAINTENANCE+RESERVED"),
            (State { base: Base::Allocated, ..MAINT }, "alloc$", "allocated$", "ALLOCATED+MAINTENANCE+RESERVED"),
            (State { drain: true, ..MAINT }, "drain$", "drained$", "IDLE+DRAIN+MAINTENANCE+RESERVED"),
            (
                State { base: Base::Down, not_responding: true, ..MAINT },
                "down$",
                "down$",
                "DOWN+MAINTENANCE+RESERVED+NOT_RESPONDING",
            ),
        ] {
            assert_eq!(
                (state.compact().as_str(), state.long().as_str(), state.flags().as_str()),
                (compact, long, flags)
            );
        }
    }

    #[test]
    fn filters() {
        let drained = State { drain: true, ..IDLE };
        for (text, state, want) in [
            ("idle", IDLE, true),
            ("idle,mix", IDLE, true),
            ("mix", IDLE, false),
            ("drain&idle", drained, true),
            ("drain&idle", IDLE, false),
            ("all", IDLE, true),
            ("DRAIN", drained, true),
            ("drng", drained, false),
            ("fail", State { fail: true, ..drained }, true),
            ("fail", drained, false),
            ("down", State { base: Base::Down, ..IDLE }, true),
            ("reserved", IDLE, false),
            ("resv", RESERVED, true),
            ("idle", RESERVED, true),
            ("maint", RESERVED, false),
            ("maint", MAINT, true),
            ("reserved", MAINT, true),
            ("idle&maint", MAINT, true),
        ] {
            assert_eq!(Filter::parse(text).map(|f| f.matches(state)), Ok(want), "{text}");
        }
        assert_eq!(Filter::parse("idle,foo").map_err(|e| e.to_string()), Err("Bad state string: \"foo\"".to_owned()));
    }
}
