//! How a step is laid over the nodes of its job.

use minicbor::{Decode, Encode};

use super::{StepAlloc, StepSpec};
use crate::{
    IndexSet, MemoryMib, State,
    job::{GresAlloc, Job, NodeAlloc},
    layout::GPU,
    spec::{GresRequest, MemoryRequest},
    version,
};

/// Why a step can't be made.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NoStep {
    /// Not while other steps run.
    Busy,
    /// The job has too few CPUs for it.
    TooManyCpus,
    /// The job has too few nodes for it.
    TooManyNodes,
    /// It names nodes that the job does not have.
    OtherNodes,
    /// Steps on several nodes came later.
    SeveralNodes,
    /// The job has too few generic resources for it.
    Gres,
    /// The job has too little memory for it.
    Memory,
}

/// How ranks are given to nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Encode, Decode)]
pub enum Distribution {
    /// The first ranks on the first node.
    #[n(0)]
    #[default]
    Block,
    /// One after the other, node by node.
    #[n(1)]
    Cyclic,
    /// As cyclic, in groups of this size.
    #[n(2)]
    Plane(#[n(0)] u32),
}

/// The ranks on each node, where these numbers of tasks run.
pub fn ranks(counts: &[u32], how: Distribution) -> Vec<Vec<u32>> {
    let mut ranks: Vec<Vec<u32>> = counts.iter().map(|_| Vec::new()).collect();
    let group = match how {
        Distribution::Block => u32::MAX,
        Distribution::Cyclic => 1,
        Distribution::Plane(size) => size.max(1),
    };
    let all: u32 = counts.iter().fold(0, |sum, count| sum.saturating_add(*count));
    let mut next = 0;
    while next < all {
        for (mine, count) in ranks.iter_mut().zip(counts) {
            let here = group.min(*count - mine.len() as u32);
            mine.extend(next..next + here);
            next += here;
        }
    }
    ranks
}

/// How many tasks each node gets: as many as its neighbours, as long as it has room. None: they do not fit.
fn spread(rooms: &[u32], tasks: u32) -> Option<Vec<u32>> {
    let mut counts = vec![0; rooms.len()];
    let mut left = tasks;
    while left > 0 {
        let open: Vec<usize> = (0..rooms.len()).filter(|at| counts[*at] < rooms[*at]).collect();
        let each = left.checked_div(open.len() as u32)?;
        if each == 0 {
            open.iter().take(left as usize).for_each(|at| counts[*at] += 1);
            break;
        }
        for at in open {
            let more = each.min(rooms[at] - counts[at]);
            counts[at] += more;
            left -= more;
        }
    }
    Some(counts)
}

/// Takes what is asked for out of what there is. `None`: there is too little.
fn take(have: &[GresAlloc], wanted: &[GresRequest]) -> Option<Vec<GresAlloc>> {
    let mut left = have.to_vec();
    let mut taken = Vec::new();
    for one in wanted {
        let mut count = u64::from(one.count);
        let fits = |lot: &&mut GresAlloc| lot.name == one.name && (one.kind.is_none() || one.kind == lot.kind);
        for lot in left.iter_mut().filter(fits) {
            let indexes = lot.indexes.take_first(count);
            count -= indexes.len();
            if !indexes.is_empty() {
                taken.push(GresAlloc { indexes, ..lot.clone() });
            }
        }
        if count > 0 {
            return None;
        }
    }
    Some(taken)
}

/// Asks for as much as these lots have.
fn all_of<'a>(lots: impl IntoIterator<Item = &'a GresAlloc>) -> Vec<GresRequest> {
    let whole = |lot: &GresAlloc| {
        let count = u32::try_from(lot.indexes.len()).unwrap_or(u32::MAX);
        GresRequest { name: lot.name.clone(), kind: lot.kind.clone(), count, bare: false }
    };
    lots.into_iter().map(whole).collect()
}

/// Takes as much out of `free` as a step had on another node, of any type. `None`: there is too little.
pub(crate) fn take_like(free: &mut [GresAlloc], had: &[GresAlloc]) -> Option<Vec<GresAlloc>> {
    let wanted: Vec<GresRequest> = all_of(had).into_iter().map(|one| GresRequest { kind: None, ..one }).collect();
    take(free, &wanted).inspect(|taken| remove(free, taken))
}

fn remove(free: &mut [GresAlloc], taken: &[GresAlloc]) {
    for one in taken {
        free.iter_mut().filter(|lot| lot.name == one.name).for_each(|lot| lot.indexes.remove_all(&one.indexes));
    }
}

/// What a step that names no generic resources holds on a node: its tasks' share of those that the job has for each task, and all
/// of the others.
fn inherited(job: &Job, alloc: &NodeAlloc, tasks: u32) -> Vec<GresRequest> {
    let per_task = &job.spec.gres_per_task;
    let mut wanted = all_of(alloc.gres.iter().filter(|lot| per_task.iter().all(|one| one.name != lot.name)));
    wanted.extend(per_task.iter().map(|one| GresRequest { count: one.count.saturating_mul(tasks), ..one.clone() }));
    if take(&alloc.gres, &wanted).is_some() { wanted } else { all_of(&alloc.gres) }
}

impl StepSpec {
    /// What it wants for itself of the `at`th of its nodes, where it has so many tasks. `None`: what the job has.
    fn gres_on(&self, at: u32, nodes: u32, tasks: u32, version: u16) -> Option<Vec<GresRequest>> {
        let times = |list: &[GresRequest], count: &dyn Fn(u32) -> u32| {
            list.iter().map(|one| GresRequest { count: count(one.count), ..one.clone() }).collect::<Vec<_>>()
        };
        let of_total = |total: u32| total / nodes.max(1) + u32::from(at < total % nodes.max(1));
        let all = [
            self.gres.clone(),
            times(&self.gres_total, &of_total),
            times(&self.gres_per_task, &|each| each.saturating_mul(tasks)),
        ];
        // They hold at once, as when srun has `--gpus` from its job and says `--gpus-per-task`: the one that needs most counts.
        // Entries before version 15 add them up.
        let all = all.into_iter().fold(Vec::<GresRequest>::new(), |mut all, option| {
            let earlier = if version < version::GPUS { 0 } else { all.len() };
            for one in option {
                match all[..earlier].iter_mut().find(|have| (&have.name, &have.kind) == (&one.name, &one.kind)) {
                    Some(have) => have.count = have.count.max(one.count),
                    None => all.push(one),
                }
            }
            all
        });
        (self.no_gres || !all.is_empty()).then_some(all)
    }

    /// The memory that it wants for itself of a node where it has these CPUs and GPUs.
    fn memory_on(&self, cpus: u64, gpus: u64) -> Option<u64> {
        match self.memory {
            MemoryRequest::Default | MemoryRequest::PerNode(MemoryMib(0)) | MemoryRequest::PerCpu(MemoryMib(0)) => None,
            MemoryRequest::PerNode(MemoryMib(mib)) => Some(mib),
            MemoryRequest::PerCpu(MemoryMib(mib)) => Some(mib.saturating_mul(cpus)),
            MemoryRequest::PerGpu(MemoryMib(mib)) => Some(mib.saturating_mul(gpus)),
        }
    }
}

fn gpus(gres: &[GresAlloc]) -> u64 {
    gres.iter().filter(|one| one.name == GPU).map(|one| one.indexes.len()).sum()
}

/// A node that a step may use, with what no other step has of it.
struct Place<'a> {
    alloc: &'a NodeAlloc,
    free: IndexSet,
    gres: Vec<GresAlloc>,
    /// `None` where memory is not counted.
    memory: Option<u64>,
    /// The step names this node.
    is_named: bool,
}

/// What a step gets on a node besides its CPUs; `None` where it has the job's.
type Given = (Option<Vec<GresAlloc>>, Option<MemoryMib>);

impl Place<'_> {
    fn give(&self, wanted: Option<&[GresRequest]>, spec: &StepSpec, cpus: u64) -> Result<Given, NoStep> {
        let gres = match wanted {
            None => None,
            Some(wanted) => match take(&self.gres, wanted) {
                Some(taken) => Some(taken),
                None if take(&self.alloc.gres, wanted).is_some() => return Err(NoStep::Busy),
                None => return Err(NoStep::Gres),
            },
        };
        let memory = spec.memory_on(cpus, gpus(gres.as_ref().unwrap_or(&self.alloc.gres)));
        match memory.zip(self.memory) {
            Some((mib, _)) if mib > self.alloc.memory.0 => Err(NoStep::Memory),
            Some((mib, free)) if mib > free => Err(NoStep::Busy),
            _ => Ok((gres, memory.map(MemoryMib))),
        }
    }
}

impl State {
    /// What a step would get of the job's nodes. Before version 11 a step has one node.
    pub(crate) fn share_out(&self, job: &Job, spec: &StepSpec, version: u16) -> Result<Vec<StepAlloc>, NoStep> {
        let first_only = version < version::ALLOCATIONS;
        let has = job.run.as_ref().map_or(0, |run| run.allocs.len());
        if first_only {
            match spec.nodes.unwrap_or(has as u32) {
                wanted if wanted as usize > has => return Err(NoStep::TooManyNodes),
                wanted if wanted > 1 => return Err(NoStep::SeveralNodes),
                _ => {}
            }
        }
        let mut places = self.places(job, spec)?;
        if first_only {
            places.truncate(1);
        }
        let all = places.len() as u32;
        if spec.nodes.is_some_and(|wanted| wanted > all) || all == 0 {
            return Err(NoStep::TooManyNodes);
        }
        let is_new = version >= version::SHRINKING;
        let nodes = spec.nodes.max(spec.nodes_max).unwrap_or(all).min(all).min(spec.ntasks.unwrap_or(u32::MAX)).max(1);
        let by_default = nodes.saturating_mul(spec.ntasks_per_node.unwrap_or(1));
        let tasks = spec.ntasks.unwrap_or(by_default).max(1);
        let each = u64::from(spec.cpus_per_task.unwrap_or(1).max(1));
        let room_up_to = |most: u32, cpus: u64| {
            let room = if spec.overcommit { u32::MAX } else { u32::try_from(cpus / each).unwrap_or(u32::MAX) };
            room.min(most)
        };
        // What would do if nothing else ran.
        let fits = |most: &u32| {
            let mut whole: Vec<u32> = places.iter().map(|place| room_up_to(*most, place.alloc.cpus.len())).collect();
            whole.sort_unstable_by(|a, b| b.cmp(a));
            whole.truncate(nodes as usize);
            spread(&whole, tasks).is_some()
        };
        // A number of tasks goes before a number for each node.
        let caps = [spec.ntasks_per_node.filter(|most| *most > 0).unwrap_or(u32::MAX)].into_iter();
        let mut caps = caps.chain((is_new && spec.ntasks.is_some()).then_some(u32::MAX));
        let most = caps.find(fits).ok_or(NoStep::TooManyCpus)?;
        let room = |cpus: u64| room_up_to(most, cpus);
        let gres_on = |at: u32, place: &Place<'_>, tasks: u32| {
            let inherits = is_new && !spec.overlap && !place.alloc.gres.is_empty();
            spec.gres_on(at, nodes, tasks, version).or_else(|| inherits.then(|| inherited(job, place.alloc, tasks)))
        };
        if nodes < all {
            // The nodes that it names, then the first with room for a full share, then whatever is left in the job's order.
            let share = tasks.div_ceil(nodes);
            places.sort_by_key(|place| {
                let too_few = place.free.is_empty() || room(place.free.len()) < share;
                let given = || place.give(gres_on(0, place, share).as_deref(), spec, u64::from(share) * each);
                (is_new && !place.is_named, too_few || given().is_err())
            });
            places.truncate(nodes as usize);
            places.sort_by_key(|place| {
                job.run.iter().flat_map(|run| &run.allocs).position(|a| a.node == place.alloc.node)
            });
        }
        let rooms: Vec<u32> =
            places.iter().map(|place| if place.free.is_empty() { 0 } else { room(place.free.len()) }).collect();
        if rooms.contains(&0) {
            return Err(NoStep::Busy);
        }
        let counts = spread(&rooms, tasks).ok_or(NoStep::Busy)?;
        let share = |(at, (mut place, tasks)): (u32, (Place<'_>, u32))| {
            let wanted = (u64::from(tasks) * each).clamp(1, place.alloc.cpus.len().max(1));
            let cpus = if spec.exact { place.free.take_first(wanted) } else { std::mem::take(&mut place.free) };
            let (gres, memory) = place.give(gres_on(at, &place, tasks).as_deref(), spec, cpus.len())?;
            Ok(StepAlloc { node: place.alloc.node, cpus, tasks, end: None, gres, memory })
        };
        (0..).zip(places.into_iter().zip(counts).filter(|(_, tasks)| *tasks > 0)).map(share).collect()
    }

    /// The nodes that a step may use, in the job's order, with the CPUs that no other step has.
    fn places<'a>(&self, job: &'a Job, spec: &StepSpec) -> Result<Vec<Place<'a>>, NoStep> {
        let allocs = job.run.iter().flat_map(|run| &run.allocs);
        let named: Vec<(&NodeAlloc, &str)> =
            allocs.filter_map(|alloc| Some((alloc, self.node(alloc.node)?.name.as_str()))).collect();
        if spec.node_list.iter().any(|wanted| !named.iter().any(|(_, name)| name == wanted)) {
            return Err(NoStep::OtherNodes);
        }
        let skip = spec.relative.unwrap_or(0) as usize;
        let only = !spec.node_list.is_empty() && spec.nodes.is_none_or(|nodes| nodes as usize <= spec.node_list.len());
        let may = |name: &str| {
            !spec.exclude.iter().any(|one| one == name) && (!only || spec.node_list.iter().any(|one| one == name))
        };
        let mut places: Vec<Place<'a>> = Vec::new();
        for (alloc, name) in named.into_iter().skip(skip).filter(|(_, name)| may(name)) {
            let mut place = Place {
                alloc,
                free: alloc.cpus.clone(),
                gres: alloc.gres.clone(),
                memory: (alloc.memory.0 > 0 || !self.settings().memory_uncounted).then_some(alloc.memory.0),
                is_named: spec.node_list.iter().any(|one| one == name),
            };
            if !spec.overlap {
                let others = self.steps_of(job.id).filter(|step| step.is_live() && !step.overlap);
                let here = others.flat_map(|step| &step.allocs).filter(|other| other.node == alloc.node);
                here.filter(|other| other.end.is_none()).for_each(|other| {
                    place.free.remove_all(&other.cpus);
                    place.memory = place.memory.map(|free| free.saturating_sub(other.memory.unwrap_or_default().0));
                    remove(&mut place.gres, other.gres.as_deref().unwrap_or_default());
                });
            }
            places.push(place);
        }
        Ok(places)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nodes_get_as_many_tasks_as_their_neighbours_while_they_have_room() {
        for (rooms, tasks, right) in [
            (&[4, 4][..], 3, Some(vec![2, 1])),
            (&[4, 1], 5, Some(vec![4, 1])),
            (&[1, 8, 8], 9, Some(vec![1, 4, 4])),
            (&[1, 8, 8], 10, Some(vec![1, 5, 4])),
            (&[2, 2], 5, None),
            (&[u32::MAX, u32::MAX], u32::MAX, Some(vec![2_147_483_648, 2_147_483_647])),
            (&[], 1, None),
        ] {
            assert_eq!(spread(rooms, tasks), right, "{rooms:?} {tasks}");
        }
    }

    #[test]
    fn ranks_stand_in_order_on_each_node() {
        use Distribution::{Block, Cyclic, Plane};
        for (counts, how, right) in [
            (&[2, 1][..], Block, vec![vec![0, 1], vec![2]]),
            (&[2, 2], Cyclic, vec![vec![0, 2], vec![1, 3]]),
            (&[3, 1], Cyclic, vec![vec![0, 2, 3], vec![1]]),
            (&[4, 2], Plane(2), vec![vec![0, 1, 4, 5], vec![2, 3]]),
            (&[0, 2], Plane(0), vec![vec![], vec![0, 1]]),
        ] {
            assert_eq!(ranks(counts, how), right, "{counts:?} {how:?}");
        }
    }
}
