//! The nodes that are closed to a job because of a reservation or because of their owners' terms.

use std::{cell::RefCell, collections::BTreeMap};

use gpun_core::{
    State, TimeLimit, TimeMs,
    job::{Job, Reason},
    node::{Inventory, Node},
    reservation::{Reservation, ReservationFlag, Unusable},
};

use crate::{Verdict, request::ResourceRequest, table::NodeTable};

/// The most reservations that a plan knows, one for each bit of [`ReservationAccess::closed`]. Those that start last
/// are left to `apply`, which refuses a placement that conflicts with them.
const RESERVATIONS_MAX: usize = 128;

/// The reservations and owners' terms that restrict where jobs run.
pub(crate) struct NodeRestrictions<'a> {
    /// The reservations by start time, each with its slots in ascending order.
    all: Vec<(&'a Reservation, Vec<u32>)>,
    /// The nodes that have terms, with their slots.
    on_terms: Vec<(&'a Node, Vec<u32>)>,
    /// The lab of each slot's node.
    labs: Vec<Option<&'a str>>,
    barred: RefCell<RestrictionCache>,
}

/// The effect of the reservations on a job that starts now. Reservations are numbered in the order of their starts.
#[derive(Clone, Copy, Default)]
pub(crate) struct ReservationAccess {
    /// A bit for each reservation whose nodes are closed to the job.
    pub closed: u128,
    /// The reservation to whose nodes the job is confined.
    pub within: Option<u8>,
}

/// The properties of a job that decide which owners take it.
///
/// Jobs with equal keys share one result, which saves checking the terms of every node for every job.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct GuestKey {
    user: String,
    account: Option<String>,
    is_member: bool,
    is_confined: bool,
    time_limit: TimeLimit,
    is_savable_somewhere: bool,
    is_training: bool,
    uses_gpus: bool,
    /// The rule of earlier entry versions, which holds during an upgrade, reads these instead.
    before_upgrade: [bool; 3],
    may_spread: bool,
}

impl GuestKey {
    fn of(state: &State, job: &Job) -> Self {
        let spec = &job.spec;
        Self {
            user: job.owner.user.clone(),
            account: spec.account.clone(),
            is_member: job.association().is_some(),
            is_confined: job.confining_lab().is_some(),
            time_limit: job.time_limit,
            is_savable_somewhere: state.why_unsavable(job, &Inventory::default()).is_none(),
            is_training: job.is_training(),
            uses_gpus: spec.uses_gpus(),
            before_upgrade: [spec.nodes_min() == 1, spec.gpus_of_job() == 0, job.gpu_unsavable],
            may_spread: spec
                .nodes_max
                .map_or(spec.task_slots().unwrap_or(spec.tasks()) > 1 || !spec.gres_total.is_empty(), |most| most > 1),
        }
    }
}

/// The slots whose owners restrict a job.
#[derive(Default, PartialEq)]
struct OwnerRestrictions {
    closed: Vec<u32>,
    /// The hours of these end before the job does. It could not be saved if it had further nodes.
    only_alone: Vec<u32>,
}

/// The distinct restrictions of all jobs so far. Jobs with equal restrictions get the same index, and so can share a
/// shape.
#[derive(Default)]
struct RestrictionCache {
    sets: Vec<OwnerRestrictions>,
    of_guest: BTreeMap<GuestKey, Option<usize>>,
}

impl RestrictionCache {
    fn index_of(&mut self, restrictions: OwnerRestrictions) -> Option<usize> {
        if restrictions == OwnerRestrictions::default() {
            return None;
        }
        if let Some(index) = self.sets.iter().position(|known| *known == restrictions) {
            return Some(index);
        }
        self.sets.push(restrictions);
        Some(self.sets.len() - 1)
    }
}

impl<'a> NodeRestrictions<'a> {
    pub(crate) fn new(state: &'a State, table: &NodeTable<'a>) -> Self {
        let mut all: Vec<&Reservation> = state.reservations().collect();
        all.sort_by_key(|reservation| reservation.start);
        all.truncate(RESERVATIONS_MAX);
        let all =
            all.into_iter().map(|reservation| (reservation, table.slots_named(state, &reservation.nodes))).collect();
        let on_terms = state.nodes().filter(|node| node.inventory.terms.is_some());
        let on_terms = on_terms.map(|node| (&**node, table.slots_named(state, std::slice::from_ref(&node.name))));
        let labs = table.slots.iter().map(|slot| slot.node.inventory.lab.as_deref()).collect();
        Self { all, on_terms: on_terms.collect(), labs, barred: RefCell::default() }
    }

    /// Returns the index of the restrictions that owners place on a job that starts now, or `None` if there are none.
    pub(crate) fn barred(&self, state: &State, job: &Job, now: TimeMs) -> Option<usize> {
        if self.on_terms.is_empty() && job.confining_lab().is_none() {
            return None;
        }
        let mut cache = self.barred.borrow_mut();
        let guest = GuestKey::of(state, job);
        if let Some(&known) = cache.of_guest.get(&guest) {
            return known;
        }
        let index = cache.index_of(self.restrictions(state, job, &guest, now));
        cache.of_guest.insert(guest, index);
        index
    }

    fn restrictions(&self, state: &State, job: &Job, guest: &GuestKey, now: TimeMs) -> OwnerRestrictions {
        let end = job.time_limit.end_after(now);
        let is_unsavable_if_spread = guest.may_spread && !guest.is_training;
        let mut restrictions = OwnerRestrictions::default();
        for (node, slots) in &self.on_terms {
            let closes = node.inventory.terms.as_ref().and_then(|terms| terms.closes);
            if state.bar(&node.inventory, job, now).is_some() {
                restrictions.closed.extend(slots);
            } else if is_unsavable_if_spread && closes.is_some_and(|closes| end.is_none_or(|end| end > closes)) {
                restrictions.only_alone.extend(slots);
            }
        }
        if let Some(lab) = job.confining_lab() {
            restrictions
                .closed
                .extend((0..).zip(&self.labs).filter(|(_, own)| **own != Some(lab)).map(|(slot, _)| slot));
            restrictions.closed.sort_unstable();
            restrictions.closed.dedup();
        }
        restrictions.only_alone.sort_unstable();
        restrictions
    }

    /// Returns the slots whose owners do not accept a request.
    pub(crate) fn barred_slots(&self, request: &ResourceRequest<'_>) -> Vec<u32> {
        request.barred.map(|set| self.barred.borrow().sets[set].closed.clone()).unwrap_or_default()
    }

    /// Returns the slots whose owners take a request only if it has no other node, ascending.
    pub(crate) fn only_alone_slots(&self, request: &ResourceRequest<'_>) -> Vec<u32> {
        request.barred.map(|set| self.barred.borrow().sets[set].only_alone.clone()).unwrap_or_default()
    }

    /// Returns the effect of the reservations on a job that starts now, or a verdict if its own reservation keeps it
    /// from starting.
    pub(crate) fn access(&self, state: &State, job: &Job, now: TimeMs) -> Result<ReservationAccess, Verdict> {
        let mut access = ReservationAccess::default();
        if self.all.is_empty() && job.spec.reservation.is_none() {
            return Ok(access);
        }
        let until = state.end_if_started(job, now);
        let own = match state.own_reservation(job, now) {
            Ok(own) => own,
            Err(Unusable::Gone) => return Err(Verdict::of(Reason::ReservationDeleted)),
            Err(Unusable::NotYet(start)) => {
                return Err(Verdict { start_estimate: Some(start), ..Verdict::of(Reason::Reservation) });
            }
            Err(Unusable::TooShort) => return Err(Verdict::of(Reason::Reservation)),
        };
        for (index, (reservation, _)) in self.all.iter().enumerate() {
            if own.is_some_and(|own| own.name == reservation.name) {
                if !reservation.has(ReservationFlag::Flex) {
                    access.within = Some(index as u8);
                }
            } else if reservation.overlaps(now, until) {
                access.closed |= 1 << index;
            }
        }
        Ok(access)
    }

    /// Adds the slots that are closed to a request.
    pub(crate) fn exclude(&self, request: &ResourceRequest<'_>, slot_count: u32, excluded: &mut Vec<u32>) {
        for (at, (_, slots)) in self.all.iter().enumerate() {
            if request.closed & (1 << at) != 0 {
                excluded.extend(slots);
            }
        }
        if let Some((_, inside)) = request.within.and_then(|at| self.all.get(usize::from(at))) {
            excluded.extend((0..slot_count).filter(|slot| inside.binary_search(slot).is_err()));
        }
        excluded.extend(self.barred_slots(request));
        excluded.sort_unstable();
        excluded.dedup();
    }

    /// Returns true if neither a reservation nor its owner's terms close a slot to a job that starts at `start`.
    pub(crate) fn is_open(&self, table: &NodeTable<'_>, job: &Job, slot: u32, start: TimeMs) -> bool {
        let inventory = &table.node(slot).inventory;
        let closes = inventory.terms.as_ref().and_then(|terms| terms.closes);
        if closes.is_some_and(|closes| closes <= start) || table.state.bar(inventory, job, start).is_some() {
            return false;
        }
        let until = table.state.end_if_started(job, start);
        for (reservation, slots) in &self.all {
            let is_own = job.spec.reservation.as_ref() == Some(&reservation.name);
            if !is_own && reservation.overlaps(start, until) && slots.binary_search(&slot).is_ok() {
                return false;
            }
        }
        true
    }

    /// Returns the end of each reservation with each of its slots.
    pub(crate) fn ends(&self) -> impl Iterator<Item = (TimeMs, u32)> {
        self.all.iter().flat_map(|(reservation, slots)| slots.iter().map(|slot| (reservation.end, *slot)))
    }

    /// Returns true if one of the reservations in the bit set `closed` is for maintenance.
    pub(crate) fn has_maintenance(&self, closed: u128) -> bool {
        self.all
            .iter()
            .enumerate()
            .any(|(at, (reservation, _))| closed & (1 << at) != 0 && reservation.has(ReservationFlag::Maint))
    }
}
