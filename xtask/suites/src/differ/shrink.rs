//! Reduces a request to the smallest one that still shows a difference.

use anyhow::Result;

use super::request::{Item, Kind, Request, Role, Submitter};
use super::{grammar, vocabulary};

/// Returns a request for which `still_differs` holds, and holds for none of its simplifications.
pub(super) fn shrink(request: &Request, mut still_differs: impl FnMut(&Request) -> Result<bool>) -> Result<Request> {
    let mut smallest = request.clone();
    // Most differences need one item or none. Such requests recur, so their answers are usually known already.
    for candidate in with_at_most_one_item(request) {
        if still_differs(&candidate)? {
            smallest = candidate;
            break;
        }
    }
    loop {
        let before = smallest.clone();
        for index in (0..smallest.items.len()).rev() {
            for candidate in with_simpler_item(&smallest, index) {
                if still_differs(&candidate)? {
                    smallest = candidate;
                    break;
                }
            }
        }
        for candidate in with_simpler_frame(&smallest) {
            if still_differs(&candidate)? {
                smallest = candidate;
                break;
            }
        }
        if smallest == before {
            return Ok(smallest);
        }
    }
}

/// Returns whether the item must stay: without it, `sacctmgr` would ask a question and `scancel` would cancel.
fn is_required(item: &Item) -> bool {
    matches!((item.role, item.name), (Role::Flag, "immediate") | (Role::Scancel, "signal"))
}

fn plainly(item: &Item) -> Item {
    Item::plain(item.role, item.name, &item.value)
}

fn with_at_most_one_item(request: &Request) -> Vec<Request> {
    let keeping = |kept: Option<&Item>| {
        let items = request.items.iter().filter(|item| is_required(item) || Some(*item) == kept);
        Request { kind: request.kind, items: items.map(plainly).collect(), exit_code: 0 }
    };
    std::iter::once(None).chain(request.items.iter().map(Some)).map(keeping).collect()
}

/// Returns the request without the item at `index`, with its plain spelling, and with each of its simplest values.
fn with_simpler_item(request: &Request, index: usize) -> Vec<Request> {
    let item = &request.items[index];
    let replaced = |replacement: Option<Item>| {
        let mut simpler = request.clone();
        simpler.items.splice(index..=index, replacement);
        simpler
    };
    let mut candidates = Vec::new();
    if !is_required(item) {
        candidates.push(replaced(None));
    }
    if plainly(item) != *item {
        candidates.push(replaced(Some(plainly(item))));
    }
    let values = vocabulary::find(item.role, item.name).map(|term| term.values()).unwrap_or_default();
    for value in values.into_iter().take(2).take_while(|value| *value != item.value) {
        if !value.contains(['{', '$']) {
            candidates.push(replaced(Some(Item { value: value.to_owned(), ..item.clone() })));
        }
    }
    candidates
}

/// Returns the request with a program that succeeds, as each simpler kind, and with its items in order.
fn with_simpler_frame(request: &Request) -> Vec<Request> {
    let kinds = match request.kind {
        Kind::Update | Kind::Run(Submitter::Sbatch) => vec![Kind::Hold],
        Kind::Run(_) => vec![Kind::Hold, Kind::Run(Submitter::Sbatch)],
        Kind::Step(Submitter::Sbatch) | Kind::Depend(_) => vec![Kind::Run(Submitter::Sbatch)],
        Kind::Step(submitter) => vec![Kind::Run(submitter), Kind::Step(Submitter::Sbatch)],
        Kind::Hold | Kind::Signal | Kind::Sacctmgr(..) => Vec::new(),
    };
    let mut candidates = vec![Request { exit_code: 0, ..request.clone() }];
    for kind in kinds {
        if request.items.iter().all(|item| fits(item, kind)) {
            candidates.push(Request { kind, ..request.clone() });
        }
    }
    let mut sorted = request.clone();
    sorted.items.sort_by_key(|item| (item.role, item.name));
    candidates.push(sorted);
    candidates.retain(|candidate| candidate != request);
    candidates
}

fn fits(item: &Item, kind: Kind) -> bool {
    match item.role {
        Role::Job => vocabulary::find(item.role, item.name)
            .is_some_and(|term| grammar::offers(term, item.role, kind.submitter())),
        Role::Step => matches!(kind, Kind::Step(_)),
        _ => false,
    }
}
