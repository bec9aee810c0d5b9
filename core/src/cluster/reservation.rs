//! Reservations, which keep nodes for certain users or accounts during a period.

use minicbor::{Decode, Encode};

use crate::{State, TimeMs, job::Job};

/// A flag of a reservation, as in Slurm.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
#[cbor(index_only)]
pub enum ReservationFlag {
    /// The reservation is for maintenance. Running jobs do not prevent it, and it may overlap others.
    #[n(0)]
    Maint,
    /// Running jobs do not prevent the reservation.
    #[n(1)]
    IgnoreJobs,
    /// The reservation may overlap others.
    #[n(2)]
    Overlap,
    /// Jobs of the reservation may begin before it, end after it, and use other nodes too.
    #[n(3)]
    Flex,
    /// The reservation repeats every day.
    #[n(4)]
    Daily,
    /// The reservation repeats every week.
    #[n(5)]
    Weekly,
    /// The request named the nodes.
    #[n(6)]
    SpecNodes,
    /// The reservation has all nodes of the cluster or of its partition.
    #[n(7)]
    AllNodes,
}

/// A reservation, or the request to create one.
#[derive(Debug, Clone, PartialEq, Eq, Default, Encode, Decode)]
#[cbor(map)]
pub struct Reservation {
    #[n(0)]
    pub name: String,
    #[n(1)]
    pub start: TimeMs,
    /// The first moment after the reservation.
    #[n(2)]
    pub end: TimeMs,
    /// The names of the nodes, in natural order.
    #[cbor(n(3), default)]
    pub nodes: Vec<String>,
    /// The names of the users who may use the reservation.
    #[cbor(n(4), default)]
    pub users: Vec<String>,
    /// The ids of these users.
    #[cbor(n(5), default)]
    pub uids: Vec<u32>,
    /// The accounts that may use the reservation.
    #[cbor(n(6), default)]
    pub accounts: Vec<String>,
    /// The partition from which the nodes come.
    #[n(7)]
    pub partition: Option<String>,
    #[cbor(n(8), default)]
    pub flags: Vec<ReservationFlag>,
    /// The number of nodes to choose if the request names none.
    #[n(9)]
    pub node_count: Option<u32>,
    /// When the reservation was created. The value in a request is ignored.
    #[cbor(n(10), default)]
    pub created: TimeMs,
}

/// The changes of `scontrol update reservation`. Fields mean what they mean in [`Reservation`], and `None` changes
/// nothing.
#[derive(Debug, Clone, PartialEq, Eq, Default, Encode, Decode)]
#[cbor(map)]
pub struct ReservationChange {
    #[n(0)]
    pub start: Option<TimeMs>,
    #[n(1)]
    pub end: Option<TimeMs>,
    /// The length, counted from the start.
    #[n(2)]
    pub duration_s: Option<u64>,
    #[n(3)]
    pub nodes: Option<Vec<String>>,
    /// The users' names and ids.
    #[n(4)]
    pub users: Option<Vec<(String, u32)>>,
    #[n(5)]
    pub accounts: Option<Vec<String>>,
    #[n(6)]
    pub flags: Option<Vec<ReservationFlag>>,
}

impl Reservation {
    pub fn has(&self, flag: ReservationFlag) -> bool {
        self.flags.contains(&flag)
    }

    /// Returns true if `now` is within the reservation's period.
    pub fn is_active(&self, now: TimeMs) -> bool {
        self.start <= now && now < self.end
    }

    /// Returns true if the reservation overlaps the period from `from` to `until`. An `until` of `None` means for ever.
    pub fn overlaps(&self, from: TimeMs, until: Option<TimeMs>) -> bool {
        self.end > from && until.is_none_or(|until| self.start < until)
    }

    /// Returns true if the reservation lists the user or the account.
    pub fn admits(&self, uid: u32, account: Option<&str>) -> bool {
        let by_account = account.is_some_and(|account| self.accounts.iter().any(|name| name == account));
        self.uids.contains(&uid) || by_account
    }
}

impl State {
    pub fn reservation(&self, name: &str) -> Option<&Reservation> {
        self.reservations.get(name).map(|reservation| &**reservation)
    }

    /// Returns all reservations, ordered by name.
    pub fn reservations(&self) -> impl Iterator<Item = &Reservation> {
        self.reservations.values().map(|reservation| &**reservation)
    }

    /// Returns when a waiting job would reach its time limit. A saved job has used a part of that already.
    pub fn end_if_started(&self, job: &Job, start: TimeMs) -> Option<TimeMs> {
        let used_s = if self.entry_version() >= crate::version::SOUND_REPLICAS { job.saved_run_s() } else { 0 };
        Some(start.plus_s(job.time_limit.seconds()?.saturating_sub(used_s)))
    }

    /// Returns the reservations whose nodes a job may not use if it runs from `now` to its time limit.
    pub fn closed_to<'a>(&'a self, job: &'a Job, now: TimeMs) -> impl Iterator<Item = &'a Reservation> {
        let until = self.end_if_started(job, now);
        let own = job.spec.reservation.as_deref();
        self.reservations().filter(move |other| own != Some(other.name.as_str()) && other.overlaps(now, until))
    }

    /// Returns the reservation that a job names, if any, or the reason why it cannot start in it at `now`.
    pub fn own_reservation<'a>(&'a self, job: &Job, now: TimeMs) -> Result<Option<&'a Reservation>, Unusable> {
        let Some(name) = job.spec.reservation.as_deref() else { return Ok(None) };
        let reservation = self.reservation(name).ok_or(Unusable::Gone)?;
        if reservation.has(ReservationFlag::Flex) {
            return Ok(Some(reservation));
        }
        if now < reservation.start {
            return Err(Unusable::NotYet(reservation.start));
        }
        if self.end_if_started(job, now).is_none_or(|end| end > reservation.end) {
            return Err(Unusable::TooShort);
        }
        Ok(Some(reservation))
    }

    /// Returns true if the reservations allow a job to start on the nodes with these names at `now`.
    pub(crate) fn reservations_allow(&self, job: &Job, now: TimeMs, nodes: impl Iterator<Item = String>) -> bool {
        let Ok(own) = self.own_reservation(job, now) else { return false };
        let closed: Vec<&Reservation> = self.closed_to(job, now).collect();
        for node in nodes {
            let is_outside_own = own.is_some_and(|own| !own.has(ReservationFlag::Flex) && !own.nodes.contains(&node));
            if is_outside_own || closed.iter().any(|other| other.nodes.contains(&node)) {
                return false;
            }
        }
        true
    }
}

/// The reason why a job cannot start in the reservation that it names.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Unusable {
    /// The reservation no longer exists.
    Gone,
    /// The reservation does not begin until this time.
    NotYet(TimeMs),
    /// The job's time limit reaches beyond the reservation's end.
    TooShort,
}
