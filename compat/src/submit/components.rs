//! Options that apply to all components of a heterogeneous job.

use gpun_core::spec::JobSpec;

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
    use gpun_core::TimeMs;

    use super::*;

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
