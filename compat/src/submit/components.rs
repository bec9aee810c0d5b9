//! Options that apply to all components of a heterogeneous job.

use gpun_core::spec::{JobSpec, MemoryRequest};

/// Fills in each component's unset options from the one before it, for the options that Slurm's commands carry over.
/// The first component takes them from the last, as it does for components that `:` separates on a command line.
pub fn carry_over(mut components: Vec<&mut JobSpec>) {
    carry_forward(&mut components);
    if let [first, .., last] = components.as_mut_slice() {
        fill_open_options(first, last);
    }
    carry_forward(&mut components);
}

/// Works like [`carry_over`], but no component takes an option from a later one. That is the rule for the components
/// of a script.
pub fn carry_forward(components: &mut [&mut JobSpec]) {
    for index in 1..components.len() {
        if let Ok([earlier, later]) = components.get_disjoint_mut([index - 1, index]) {
            fill_open_options(later, earlier);
        }
    }
}

fn fill_open_options(spec: &mut JobSpec, from: &JobSpec) {
    spec.time_limit = spec.time_limit.or(from.time_limit);
    spec.time_min = spec.time_min.or(from.time_min);
    spec.deadline = spec.deadline.or(from.deadline);
    if spec.memory == MemoryRequest::Default && matches!(from.memory, MemoryRequest::PerNode(_)) {
        spec.memory = from.memory;
    }
    if spec.nice == 0 {
        spec.nice = from.nice;
    }
    if spec.exclude.is_empty() {
        spec.exclude = from.exclude.iter().filter(|node| !spec.node_list.contains(node)).cloned().collect();
    }
    if spec.prefer.is_empty() {
        spec.prefer.clone_from(&from.prefer);
    }
    let has_mail_types = |spec: &JobSpec| spec.mail.as_ref().is_some_and(|mail| !mail.on.is_empty());
    if spec.mail.is_none() || (has_mail_types(from) && !has_mail_types(spec)) {
        spec.mail.clone_from(&from.mail);
    }
    for (text, other) in [(&mut spec.comment, &from.comment), (&mut spec.extra, &from.extra)] {
        if text.is_none() {
            text.clone_from(other);
        }
    }
}

/// Copies the shared options between the components of a job.
///
/// A component without an account or a quality of service takes that of the first. [`share_start`] does the rest.
pub fn share(mut components: Vec<&mut JobSpec>) {
    let [first, _, ..] = components.as_slice() else { return };
    let account = first.account.clone();
    let qos = first.qos.clone();
    for spec in &mut components {
        if spec.account.is_none() {
            spec.account.clone_from(&account);
        }
        if spec.qos.is_none() {
            spec.qos.clone_from(&qos);
        }
    }
    share_start(components);
}

/// Copies a hold, the latest begin time and the first dependency to all components, because they start together.
pub fn share_start(components: Vec<&mut JobSpec>) {
    let hold = components.iter().any(|spec| spec.hold);
    let begin = components.iter().filter_map(|spec| spec.begin).max();
    let dependency = components.iter().find_map(|spec| spec.dependency.clone());
    for spec in components {
        spec.hold = hold;
        spec.begin = begin;
        spec.dependency.clone_from(&dependency);
    }
}

#[cfg(test)]
mod tests {
    use gpun_core::{MemoryMib, TimeLimit, TimeMs};

    use super::*;

    #[test]
    fn time_limits_are_carried_over_in_a_circle() {
        let rows = [
            ([Some(2), None, None], [2, 2, 2]),
            ([Some(2), Some(3), None], [2, 3, 3]),
            ([None, None, Some(3)], [3, 3, 3]),
            ([None, Some(2), Some(3)], [3, 2, 3]),
        ];
        for (given, expected) in rows {
            let mut all =
                given.map(|limit| JobSpec { time_limit: limit.map(TimeLimit::Seconds), ..JobSpec::default() });
            carry_over(all.iter_mut().collect());
            assert_eq!(all.map(|spec| spec.time_limit), expected.map(|limit| Some(TimeLimit::Seconds(limit))));
        }
    }

    #[test]
    fn a_scripts_component_takes_nothing_from_a_later_one() {
        let small = MemoryRequest::PerNode(MemoryMib(100));
        let mut all = [MemoryRequest::Default, small, MemoryRequest::Default]
            .map(|memory| JobSpec { memory, ..JobSpec::default() });
        carry_forward(&mut all.each_mut());
        assert_eq!(all.map(|spec| spec.memory), [MemoryRequest::Default, small, small]);
    }

    #[test]
    fn only_memory_for_a_node_is_carried_over() {
        let per_node = MemoryRequest::PerNode(MemoryMib(50));
        for (memory, expected) in [(per_node, per_node), (MemoryRequest::PerCpu(MemoryMib(50)), MemoryRequest::Default)]
        {
            let mut all = [JobSpec { memory, ..JobSpec::default() }, JobSpec::default()];
            carry_over(all.iter_mut().collect());
            assert_eq!(all[1].memory, expected);
        }
    }

    #[test]
    fn a_later_component_holds_back_the_first_and_keeps_its_own_account() {
        let spec = |account: Option<&str>, hold, begin| JobSpec {
            account: account.map(str::to_owned),
            hold,
            begin,
            ..JobSpec::default()
        };
        let begin = Some(TimeMs(9));
        let mut all = [spec(Some("a"), false, None), spec(Some("b"), true, None), spec(None, false, begin)];
        share(all.iter_mut().collect());
        assert_eq!(all, ["a", "b", "a"].map(|account| spec(Some(account), true, begin)));
    }
}
