//! Reservations as the planner sees them: which slots each has, and to which jobs it is closed. Likewise their owners' terms.

use std::{cell::RefCell, collections::BTreeMap};

use gpun_core::{
    State, TimeLimit, TimeMs,
    job::{Job, Reason},
    node::{Inventory, Node},
    reservation::{Flag, Reservation, Unusable},
};

use crate::{Verdict, request::Request, table::Table};

/// More than so many reservations are not planned with: those that start last are left to `apply`, which refuses.
const MOST: usize = 128;

/// All reservations, those that start first before others.
pub(crate) struct Reserved<'a> {
    all: Vec<(&'a Reservation, Vec<u32>)>,
    /// The nodes that have terms, with their slots.
    on_terms: Vec<(&'a Node, Vec<u32>)>,
    barred: RefCell<Barred>,
}

/// The properties of a job that decide which owners take it.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Guest {
    user: String,
    account: Option<String>,
    time_limit: TimeLimit,
    is_savable_somewhere: bool,
    uses_gpus: bool,
    /// The rule of earlier entry versions, which holds during an upgrade, reads these instead.
    before_upgrade: [bool; 3],
    may_spread: bool,
}

impl Guest {
    fn of(state: &State, job: &Job) -> Self {
        let spec = &job.spec;
        Self {
            user: job.owner.user.clone(),
            account: spec.account.clone(),
            time_limit: job.time_limit,
            is_savable_somewhere: state.why_unsavable(job, &Inventory::default()).is_none(),
            uses_gpus: spec.uses_gpus(),
            before_upgrade: [spec.nodes_min() == 1, spec.gpus_of_job() == 0, job.gpu_unsavable],
            may_spread: spec.nodes_max.map_or(spec.tasks() > 1 || !spec.gres_total.is_empty(), |most| most > 1),
        }
    }
}

/// The slots whose owners restrict a job.
#[derive(Default, PartialEq)]
struct Restrictions {
    closed: Vec<u32>,
    /// The hours of these end before the job does. It could not be saved if it had further nodes.
    only_alone: Vec<u32>,
}

/// The sets of slots that are closed to some job, each once: jobs with the same one share their shapes.
#[derive(Default)]
struct Barred {
    sets: Vec<Restrictions>,
    of_guest: BTreeMap<Guest, Option<usize>>,
}

impl<'a> Reserved<'a> {
    pub fn new(state: &'a State, table: &Table<'_>) -> Self {
        let mut all: Vec<&Reservation> = state.reservations().collect();
        all.sort_by_key(|one| one.start);
        all.truncate(MOST);
        let all = all.into_iter().map(|one| (one, table.slots_named(state, &one.nodes))).collect();
        let on_terms = state.nodes().filter(|node| node.inventory.terms.is_some());
        let on_terms = on_terms.map(|node| (&**node, table.slots_named(state, std::slice::from_ref(&node.name))));
        Self { all, on_terms: on_terms.collect(), barred: RefCell::default() }
    }

    /// The number of the set of slots whose owners do not take a job that starts now; none: all take it.
    pub fn barred(&self, state: &State, job: &Job, now: TimeMs) -> Option<usize> {
        self.on_terms.first()?;
        let Barred { sets, of_guest } = &mut *self.barred.borrow_mut();
        *of_guest.entry(Guest::of(state, job)).or_insert_with_key(|guest| {
            let restrictions = self.restrictions(state, job, guest, now);
            if restrictions == Restrictions::default() {
                return None;
            }
            sets.iter().position(|set| *set == restrictions).or_else(|| {
                sets.push(restrictions);
                Some(sets.len() - 1)
            })
        })
    }

    fn restrictions(&self, state: &State, job: &Job, guest: &Guest, now: TimeMs) -> Restrictions {
        let end = job.time_limit.end_after(now);
        let mut restrictions = Restrictions::default();
        for (node, slots) in &self.on_terms {
            let closes = node.inventory.terms.as_ref().and_then(|terms| terms.closes);
            if state.bar(&node.inventory, job, now).is_some() {
                restrictions.closed.extend(slots);
            } else if guest.may_spread && closes.is_some_and(|closes| end.is_none_or(|end| end > closes)) {
                restrictions.only_alone.extend(slots);
            }
        }
        restrictions.only_alone.sort_unstable();
        restrictions
    }

    /// The slots whose owners do not take a request.
    pub fn barred_slots(&self, request: &Request<'_>) -> Vec<u32> {
        request.barred.map(|set| self.barred.borrow().sets[set].closed.clone()).unwrap_or_default()
    }

    /// Returns the slots whose owners take a request only if it has no other node, ascending.
    pub fn only_alone_slots(&self, request: &Request<'_>) -> Vec<u32> {
        request.barred.map(|set| self.barred.borrow().sets[set].only_alone.clone()).unwrap_or_default()
    }

    /// What reservations mean for a job that starts now: bits of those that are closed to it, and the one that it runs in.
    /// `Err` if it can't start now whatever is free.
    pub fn of(&self, state: &State, job: &Job, now: TimeMs) -> Result<(u128, Option<u8>), Verdict> {
        if self.all.is_empty() && job.spec.reservation.is_none() {
            return Ok((0, None));
        }
        let until = job.time_limit.end_after(now);
        let own = match state.own_reservation(job, now) {
            Ok(own) => own,
            Err(Unusable::Gone) => return Err(Verdict::of(Reason::ReservationDeleted)),
            Err(Unusable::NotYet(start)) => {
                return Err(Verdict { start_estimate: Some(start), ..Verdict::of(Reason::Reservation) });
            }
            Err(Unusable::TooShort) => return Err(Verdict::of(Reason::Reservation)),
        };
        let (mut closed, mut within) = (0, None);
        for (at, (one, _)) in self.all.iter().enumerate() {
            if own.is_some_and(|own| own.name == one.name) {
                within = (!one.has(Flag::Flex)).then_some(at as u8);
            } else if one.overlaps(now, until) {
                closed |= 1 << at;
            }
        }
        Ok((closed, within))
    }

    /// Adds the slots that are closed to a request.
    pub fn exclude(&self, request: &Request<'_>, slots: u32, excluded: &mut Vec<u32>) {
        for (at, (_, slots)) in self.all.iter().enumerate() {
            if request.closed & (1 << at) != 0 {
                excluded.extend(slots);
            }
        }
        if let Some((_, inside)) = request.within.and_then(|at| self.all.get(usize::from(at))) {
            excluded.extend((0..slots).filter(|slot| inside.binary_search(slot).is_err()));
        }
        excluded.extend(self.barred_slots(request));
        excluded.sort_unstable();
        excluded.dedup();
    }

    /// True if neither a reservation nor the end of its owner's hours closes a slot to a job that starts at a later time.
    pub fn is_open(&self, table: &Table<'_>, job: &Job, slot: u32, start: TimeMs) -> bool {
        let (until, inventory) = (job.time_limit.end_after(start), &table.slots[slot as usize].node.inventory);
        let is_closed = |(one, slots): &(&Reservation, Vec<u32>)| {
            let is_own = job.spec.reservation.as_ref() == Some(&one.name);
            !is_own && one.overlaps(start, until) && slots.binary_search(&slot).is_ok()
        };
        let is_over = inventory.terms.as_ref().is_some_and(|terms| terms.closes.is_some_and(|closes| closes <= start));
        !is_over && table.state.bar(inventory, job, start).is_none() && !self.all.iter().any(is_closed)
    }

    /// When the slots of reservations are free again.
    pub fn ends(&self) -> impl Iterator<Item = (TimeMs, u32)> {
        self.all.iter().flat_map(|(one, slots)| slots.iter().map(|slot| (one.end, *slot)))
    }

    /// True if one of these reservations is for maintenance.
    pub fn has_maintenance(&self, closed: u128) -> bool {
        self.all.iter().enumerate().any(|(at, (one, _))| closed & (1 << at) != 0 && one.has(Flag::Maint))
    }
}
