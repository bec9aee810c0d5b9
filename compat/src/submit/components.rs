//! Options that hold for all components of a heterogeneous job.

use gpun_core::spec::JobSpec;

/// What keeps one component from starting keeps all, wherever it was said. Account and quality of service are those of the first
/// where a component names none.
pub fn share(all: Vec<&mut JobSpec>) {
    let [first, _, ..] = all.as_slice() else { return };
    let (account, qos) = (first.account.clone(), first.qos.clone());
    let hold = all.iter().any(|one| one.hold);
    let begin = all.iter().filter_map(|one| one.begin).max();
    let dependency = all.iter().find_map(|one| one.dependency.clone());
    for one in all {
        (one.hold, one.begin) = (hold, begin);
        one.dependency.clone_from(&dependency);
        one.account = one.account.take().or_else(|| account.clone());
        one.qos = one.qos.take().or_else(|| qos.clone());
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
