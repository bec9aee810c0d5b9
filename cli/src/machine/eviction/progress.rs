//! Tells the owner during a drain which GPUs are free already, and how far the jobs' dumps are.

use std::{
    collections::BTreeSet,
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
    while state.guests.iter().any(is_leaving) {
        let released: Vec<u32> = released_gpus(state).difference(&announced).copied().collect();
        // Scripts read the first line for the time of the drain, so only a person gets progress before it.
        let shows_progress = !announced.is_empty() || io::stdout().is_terminal();
        let line = if !released.is_empty() {
            Some(release_line(&state.node, &released, started.elapsed()))
        } else if shows_progress && last_line.elapsed() >= PROGRESS_INTERVAL {
            progress_line(state)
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

/// Says how much of the leaving jobs' memory is written. Returns `None` if none of them is being dumped.
fn progress_line(state: &OwnerAnswer) -> Option<String> {
    let mut written = 0;
    let mut total = 0;
    for guest in state.guests.iter().filter(|guest| is_leaving(guest)) {
        written += guest.dumped_bytes.min(guest.save_bytes);
        total += guest.save_bytes;
    }
    (total > 0).then(|| format!("Saving: {} of {} written.", gpun_depot::size(written), gpun_depot::size(total)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn guest(gpus: &[u32], has_released_gpus: bool) -> Guest {
        Guest { gpus: gpus.to_vec(), has_released_gpus, in_the_way: true, ..Guest::default() }
    }

    fn dumping(dumped_gib: u64, gib: u64) -> Guest {
        Guest { dumped_bytes: dumped_gib << 30, save_bytes: gib << 30, ..guest(&[], false) }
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
    fn progress_counts_the_leaving_jobs_and_never_exceeds_their_size() {
        let guests = vec![dumping(1, 4), dumping(3, 2), Guest { in_the_way: false, ..dumping(0, 9) }];
        let line = progress_line(&OwnerAnswer { guests, ..OwnerAnswer::default() });
        assert_eq!(line.as_deref(), Some("Saving: 3.0 GiB of 6.0 GiB written."));
        assert_eq!(progress_line(&OwnerAnswer::default()), None);
    }
}
