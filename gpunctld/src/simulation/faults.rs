//! The faults of a controller's machine.

use std::time::Duration;

use turmoil::Sim;

use super::{
    network::host,
    world::{CONTROLLERS, draw, machine},
};

pub(super) const NODES_HOST: &str = "nodes";
pub(super) const LATENCY_MAX: Duration = Duration::from_millis(20);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Fault {
    Killed,
    /// The machine is off, and has lost what was not synced.
    PowerCut,
    Hangs,
    CutOff,
    NothingArrives,
    NothingLeaves,
    /// Only the link to the next controller is cut.
    LinkCut,
    Delays,
    DiskFull {
        free_mib: u64,
    },
    DiskHangs,
    WrongClock,
    /// A bug alters this member's state alone.
    Corrupts,
}

impl Fault {
    pub(super) const ALL: [Self; 13] = [
        Self::Killed,
        Self::PowerCut,
        Self::Hangs,
        Self::CutOff,
        Self::NothingArrives,
        Self::NothingLeaves,
        Self::LinkCut,
        Self::Delays,
        Self::DiskFull { free_mib: 100 },
        Self::DiskFull { free_mib: 0 },
        Self::DiskHangs,
        Self::WrongClock,
        Self::Corrupts,
    ];

    /// Returns whether the controller can still pass its own machine's users on.
    pub(super) fn spares_own_users(self) -> bool {
        matches!(self, Self::DiskFull { .. } | Self::DiskHangs | Self::WrongClock | Self::Corrupts)
    }

    pub(super) fn begin(self, sim: &mut Sim<'_>, number: u64) {
        let own = host(number);
        match self {
            Self::Killed => kill(sim, number),
            Self::PowerCut => {
                kill(sim, number);
                machine(number, |machine| machine.lose_unsynced_writes());
            }
            Self::Hangs => machine(number, |machine| machine.hangs = true),
            Self::CutOff => others(number).for_each(|other| sim.partition(&*own, other)),
            Self::NothingArrives => others(number).for_each(|other| sim.partition_oneway(other, &*own)),
            Self::NothingLeaves => others(number).for_each(|other| sim.partition_oneway(&*own, other)),
            Self::LinkCut => sim.partition(own, host(number % 3 + 1)),
            Self::Delays => {
                others(number).for_each(|other| sim.set_link_max_message_latency(&*own, other, LATENCY_MAX * 50))
            }
            Self::DiskFull { free_mib } => machine(number, |machine| machine.free_mib = Some(free_mib)),
            Self::DiskHangs => machine(number, |machine| machine.disk_hangs = true),
            Self::WrongClock => {
                let ahead_ms = draw(0, 600_000).cast_signed() - 300_000;
                machine(number, |machine| machine.clock_ahead_ms = ahead_ms);
            }
            Self::Corrupts => machine(number, |machine| (machine.corrupts, machine.was_corrupted) = (true, true)),
        }
    }
}

/// Ends all faults of a machine.
pub(super) fn heal(sim: &mut Sim<'_>, number: u64) {
    for other in others(number) {
        sim.repair(host(number), &*other);
        sim.set_link_max_message_latency(host(number), other, LATENCY_MAX);
    }
    machine(number, |machine| {
        (machine.hangs, machine.disk_hangs, machine.corrupts) = (false, false, false);
        (machine.free_mib, machine.clock_ahead_ms) = (None, 0);
    });
    if !sim.is_host_running(host(number)) {
        sim.bounce(host(number));
    }
}

pub(super) fn kill(sim: &mut Sim<'_>, number: u64) {
    drop(machine(number, |machine| machine.process.take()));
    sim.crash(host(number));
}

fn others(number: u64) -> impl Iterator<Item = String> {
    CONTROLLERS.into_iter().filter(move |other| *other != number).map(host).chain([NODES_HOST.to_owned()])
}
