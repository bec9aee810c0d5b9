//! Tells the owner during a drain which GPUs are free already, and how far the jobs' dumps are.

use std::{
    collections::{BTreeMap, BTreeSet},
    io::{self, IsTerminal},
    time::{Duration, Instant},
};

use gpun_compat::text::array;
use gpun_proto::pb::{Guest, OwnerAnswer};

use super::{NodeSocket, poll_drained_node};
use crate::out::Out;

/// The time between two lines of progress.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);

/// Keeps updating `state` from a node that was drained at `started`, until no job is in the owner's way.
pub(crate) fn wait_with_progress(
    node: &mut NodeSocket,
    state: &mut OwnerAnswer,
    started: Instant,
    out: &mut Out,
) -> anyhow::Result<()> {
    let mut announced = BTreeSet::new();
    let mut last_line = started;
    let mut progress = DrainProgress::default();
    while state.guests.iter().any(is_leaving) {
        progress.update(state);
        let released: Vec<u32> = released_gpus(state).difference(&announced).copied().collect();
        // Scripts read the first line for the time of the drain, so only a person gets progress before it.
        let shows_progress = !announced.is_empty() || io::stdout().is_terminal();
        let line = if !released.is_empty() {
            Some(release_line(&state.node, &released, started.elapsed()))
        } else if shows_progress && last_line.elapsed() >= PROGRESS_INTERVAL {
            progress.line()
        } else {
            None
        };
        if let Some(line) = line {
            out.line(&line);
            out.flush();
            last_line = Instant::now();
        }
        announced.extend(released);
        *state = poll_drained_node(node)?;
    }
    Ok(())
}

/// Names some GPUs of a node, such as `GPUs 0,2 of n1`. Without any, it names the node.
pub(crate) fn describe_gpus(node: &str, gpus: &[u32]) -> String {
    let list = array::show(&gpus.iter().copied().collect());
    match gpus.len() {
        0 => node.to_owned(),
        1 => format!("GPU {list} of {node}"),
        _ => format!("GPUs {list} of {node}"),
    }
}

fn is_leaving(guest: &Guest) -> bool {
    guest.in_the_way && !guest.gone
}

/// Returns the drained GPUs that a job has released, and that no other job shares.
fn released_gpus(state: &OwnerAnswer) -> BTreeSet<u32> {
    let released = state.guests.iter().filter(|guest| guest.has_released_gpus).flat_map(|guest| &guest.gpus);
    released.copied().filter(|&gpu| is_drained(state, gpu) && !is_occupied(state, gpu)).collect()
}

fn is_drained(state: &OwnerAnswer, gpu: u32) -> bool {
    state.gpus.is_empty() || state.gpus.contains(&gpu)
}

fn is_occupied(state: &OwnerAnswer, gpu: u32) -> bool {
    state.guests.iter().any(|guest| guest.gpus.contains(&gpu) && !guest.gone && !guest.has_released_gpus)
}

fn release_line(node: &str, gpus: &[u32], elapsed: Duration) -> String {
    let verb = if gpus.len() > 1 { "are" } else { "is" };
    let seconds = elapsed.as_secs_f32();
    format!("{} {verb} yours after {seconds:.1} s; jobs are still being saved.", describe_gpus(node, gpus))
}

/// The largest figures, in bytes, that the node has given for one job's dump.
#[derive(Default)]
struct DumpProgress {
    done: u64,
    total: u64,
    has_left: bool,
}

/// The dumps of a drain, by job and attempt. A job that has left stays in the sums, so neither of them falls.
#[derive(Default)]
struct DrainProgress {
    dumps: BTreeMap<(u32, u32), DumpProgress>,
}

impl DrainProgress {
    fn update(&mut self, state: &OwnerAnswer) {
        for dump in self.dumps.values_mut() {
            dump.has_left = true;
        }
        for guest in state.guests.iter().filter(|guest| is_leaving(guest)) {
            let dump = self.dumps.entry((guest.job_id, guest.attempt)).or_default();
            dump.done = dump.done.max(guest.dumped_bytes);
            dump.total = dump.total.max(guest.save_bytes).max(dump.done);
            dump.has_left = false;
        }
        for dump in self.dumps.values_mut().filter(|dump| dump.has_left) {
            dump.done = dump.total;
        }
    }

    /// Says how much of the jobs' memory is done. Returns `None` if no job is being dumped.
    fn line(&self) -> Option<String> {
        if self.dumps.values().all(|dump| dump.has_left || dump.total == 0) {
            return None;
        }
        let done = gpun_depot::size(self.dumps.values().map(|dump| dump.done).sum());
        let total = gpun_depot::size(self.dumps.values().map(|dump| dump.total).sum());
        // The total is an estimate, so reaching it does not mean that the dumps are complete.
        if done == total {
            return Some(format!("Saving: {done} so far, not finished yet."));
        }
        Some(format!("Saving: {done} of about {total}."))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn guest(gpus: &[u32], has_released_gpus: bool) -> Guest {
        Guest { gpus: gpus.to_vec(), has_released_gpus, in_the_way: true, ..Guest::default() }
    }

    fn dumping(job_id: u32, dumped_gib: u64, gib: u64) -> Guest {
        Guest { job_id, dumped_bytes: dumped_gib << 30, save_bytes: gib << 30, ..guest(&[], false) }
    }

    #[test]
    fn a_gpu_is_the_owners_once_it_is_drained_and_every_job_has_released_it() {
        let rows: [(Vec<Guest>, &[u32], &[u32]); 5] = [
            (vec![guest(&[0, 1], true), guest(&[2], false)], &[], &[0, 1]),
            (vec![guest(&[0, 1], true)], &[1], &[1]),
            (vec![guest(&[0], true), guest(&[0], false)], &[], &[]),
            (vec![guest(&[0], true), Guest { gone: true, ..guest(&[0], false) }], &[], &[0]),
            (vec![guest(&[0], false)], &[], &[]),
        ];
        for (guests, drained, expected) in rows {
            let state = OwnerAnswer { guests, gpus: drained.to_vec(), ..OwnerAnswer::default() };
            assert_eq!(Vec::from_iter(released_gpus(&state)), expected, "{state:?}");
        }
    }

    #[test]
    fn progress_never_falls_and_is_not_complete_while_a_job_is_saved() {
        let staying = Guest { in_the_way: false, ..dumping(3, 0, 9) };
        // Each row has the guests of the next answer, and the line after it.
        let rows = [
            (vec![], None),
            (vec![dumping(1, 1, 4), dumping(2, 1, 2), staying], Some("Saving: 2.0 GiB of about 6.0 GiB.")),
            (vec![dumping(1, 0, 3), dumping(2, 1, 0)], Some("Saving: 2.0 GiB of about 6.0 GiB.")),
            (vec![dumping(1, 2, 4)], Some("Saving: 4.0 GiB of about 6.0 GiB.")),
            (vec![dumping(1, 4, 4)], Some("Saving: 6.0 GiB so far, not finished yet.")),
            (vec![dumping(1, 5, 4)], Some("Saving: 7.0 GiB so far, not finished yet.")),
            (vec![dumping(4, 0, 0)], None),
        ];
        let mut progress = DrainProgress::default();
        for (nth, (guests, expected)) in rows.into_iter().enumerate() {
            progress.update(&OwnerAnswer { guests, ..OwnerAnswer::default() });
            assert_eq!(progress.line().as_deref(), expected, "row {nth}");
        }
    }
}
