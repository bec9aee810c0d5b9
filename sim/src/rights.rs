//! Makes some worlds test rights and limits: the first node is a lab's, the others' users have a limit on GPUs, and an
//! operator bars them and suspends jobs.

use gpun_core::{
    JobId, TimeLimit,
    accounting::{AssociationChange, Change, Limit, Rule, Tres, change::AssociationKey, limit::LimitEdit},
    command::{Act, JobRef, Submit},
    gpu::SHARD,
    layout::GPU,
    node::{GresInventory, Inventory},
    spec::{GresRequest, JobSpec, MemoryRequest},
};

use crate::{dice::Dice, load};

/// The account that owns the first node, and its only user.
pub(crate) const OWNERS: (&str, u32) = ("owners", 1000);
/// The account of the other users.
pub(crate) const GUESTS: (&str, [u32; 2]) = ("guests", [1001, 1002]);

/// The limit of [`GUESTS`].
pub(crate) const GPUS_MAX: u64 = 1;
pub(crate) const SHARDS_PER_GPU: u32 = 2;

pub(crate) fn are_tested(seed: u64) -> bool {
    seed % 8 == 6 && !load::has_budget(seed)
}

/// Offers a node's GPUs in shards too. `at` is its index.
pub(crate) fn equip(inventory: &mut Inventory, at: usize) {
    inventory.lab = (at == 0).then(|| OWNERS.0.to_owned());
    let count = inventory.gres.iter().map(|gpus| gpus.count * SHARDS_PER_GPU).sum();
    if count > 0 {
        inventory.gres.push(GresInventory { name: SHARD.into(), kind: None, count, files: Vec::new() });
    }
}

pub(crate) fn create_accounts() -> Act {
    let mut changes = vec![Change::Found];
    changes.extend(load::add_account(OWNERS.0, &[OWNERS.1]));
    changes.extend(load::add_account(GUESTS.0, &GUESTS.1));
    changes.push(set_limit(Some(GPUS_MAX)));
    Act::Account(changes)
}

pub(crate) fn set_limit(gpus: Option<u64>) -> Change {
    let limit = Limit { rule: Rule::GrpTres, tres: Some(Tres::Gres { name: GPU.into(), kind: None }) };
    Change::ChangeAssociation {
        place: AssociationKey { account: GUESTS.0.into(), user: None, partition: None },
        change: Box::new(AssociationChange {
            limits: vec![LimitEdit { limit, value: gpus }],
            ..AssociationChange::default()
        }),
    }
}

/// Lets some of the guests' jobs ask for shards, and gives some jobs a second component.
pub(crate) fn vary(submit: &mut Submit, dice: &mut Dice) {
    let spec = &mut submit.spec;
    if submit.owner.uid == OWNERS.1 {
        // Such a job finds no room elsewhere, nor beside a guest.
        if spec.nodes_min.is_none() && dice.percent(50) {
            (spec.node_list, spec.exclusive) = (vec![load::node_name(0)], true);
        }
    } else {
        spec.time_limit = Some(TimeLimit::Seconds(400));
        if dice.percent(30) {
            let count = dice.range(1, SHARDS_PER_GPU.into()) as u32;
            spec.gres = vec![GresRequest { name: SHARD.into(), kind: None, count, bare: false }];
        }
    }
    let is_simple = spec.array.is_none() && spec.client.is_none() && spec.workspace.is_none() && !spec.hold;
    // Two such components fit on the smallest node.
    let is_small = spec.ntasks == Some(1) && spec.memory == MemoryRequest::Default && !spec.exclusive;
    if is_simple && is_small && spec.reservation.is_none() && dice.percent(70) {
        let node_list = if submit.owner.uid == OWNERS.1 { vec![load::node_name(0)] } else { Vec::new() };
        submit.components.push(JobSpec {
            ntasks: Some(1),
            time_limit: spec.time_limit,
            node_list,
            ..JobSpec::default()
        });
    }
}

/// Returns an operator's request. The job ids go up to `newest`.
pub(crate) fn operator_request(newest: u32, dice: &mut Dice) -> Act {
    let uid = dice.choose(&GUESTS.1).unwrap_or_default();
    let job = JobRef { job: JobId(dice.range(1, newest.into()) as u32), tasks: None, component: None };
    match dice.range(0, 9) {
        0 => Act::Bar { name: format!("u{uid}"), uid: Some(uid) },
        1 => Act::LiftBar { name: format!("u{uid}") },
        2..=6 => Act::Suspend(job),
        _ => Act::Resume(job),
    }
}
