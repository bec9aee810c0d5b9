//! The fair tree: accounts and users, ranked by their shares and their usage.
//!
//! Of two siblings, all users below the one that has used less of its share come first. A user's factor is the rank among all
//! users. Running jobs count some hours ahead, and so do those that a plan starts: users with equal claims then take turns.

use std::{cmp::Reverse, collections::BTreeMap};

use gpun_core::{
    AssocId, State, TimeMs,
    accounting::{Fairshare, ROOT},
    priority::ONE,
    share::{Payer, UNIT},
    view::ShareView,
};

/// How far ahead a running job counts, in milliseconds. With much less than jobs last, a user gets several in a row before the
/// first has moved the rank.
const AHEAD_MS: u64 = 8 * 3_600_000;

/// `part` of `whole`, in millionths and at most one; 0 of nothing.
pub(crate) fn fraction(part: u64, whole: u64) -> u64 {
    match part.min(whole).checked_mul(ONE) {
        Some(scaled) => scaled.checked_div(whole).unwrap_or(0),
        None => part.min(whole) / (whole / ONE),
    }
}

/// An account or a user.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct Branch {
    association: Option<AssocId>,
    /// Of a user without an association.
    uid: Option<u32>,
    is_user: bool,
    depth: usize,
    /// The account in which it competes. One with the shares of its parent is left out.
    parent: Option<usize>,
    children: Vec<usize>,
    /// The sum of their shares.
    children_shares: u64,
    /// None: those of its parent.
    shares: Option<u32>,
    /// With all below it.
    used: u64,
    /// The same, and what counts ahead.
    load: u64,
    /// What it has lent as a lab.
    lent: u64,
    /// The factors that all of a user's jobs have.
    pub fairshare: u64,
    pub lent_factor: u64,
    pub priority_factor: u64,
}

/// All of them in the order in which the tree is read, `root` first.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct Tree {
    pub branches: Vec<Branch>,
    payers: BTreeMap<Payer, usize>,
    /// Starts since the last ranking.
    starts: usize,
}

impl Tree {
    pub fn new(state: &State, now: TimeMs) -> Self {
        let spending = state.spending(now);
        let lent = |account: &str| spending.get(&Payer::Lab(account.to_owned())).map_or(0, |lab| lab.used);
        let lent_most =
            spending.iter().filter(|(payer, _)| matches!(payer, Payer::Lab(_))).map(|(_, lab)| lab.used).max();
        let priority_most = state.book().associations_all().filter_map(|one| one.priority).max().unwrap_or(0);
        let mut tree = Self::default();
        // The accounts above the present one.
        let mut above: Vec<usize> = Vec::new();
        for (depth, one) in state.book().tree() {
            above.truncate(depth);
            let next_above = above.last().map(|at| &tree.branches[*at]);
            let (lent_above, priority_above) = next_above.map_or((0, 0), |one| (one.lent_factor, one.priority_factor));
            let lent = if one.user.is_none() { lent(&one.account) } else { 0 };
            let at = tree.add(Branch {
                association: Some(one.id),
                is_user: one.user.is_some(),
                depth,
                parent: above.iter().rev().copied().find(|at| *at == 0 || tree.branches[*at].shares.is_some()),
                shares: if let Fairshare::Shares(shares) = one.fairshare { Some(shares) } else { None },
                lent,
                lent_factor: fraction(lent, lent_most.unwrap_or(0)).max(lent_above),
                priority_factor: one.priority.map_or(priority_above, |own| fraction(own.into(), priority_most.into())),
                ..Branch::default()
            });
            tree.payers.insert(Payer::Association(one.id), at);
            above.push(at);
        }
        if tree.branches.is_empty() {
            tree.add(Branch { shares: Some(1), ..Branch::default() });
        }
        for (payer, spending) in spending {
            if let Payer::User(uid) = payer {
                let user = Branch { uid: Some(uid), is_user: true, depth: 1, parent: Some(0), ..Branch::default() };
                let at = tree.add(Branch { shares: Some(1), ..user });
                tree.payers.insert(payer.clone(), at);
            }
            tree.count(&payer, spending.used, spending.rate);
        }
        tree.rank();
        tree
    }

    fn add(&mut self, branch: Branch) -> usize {
        let at = self.branches.len();
        if let Some(parent) = branch.parent.filter(|_| branch.is_user || branch.shares.is_some()) {
            self.branches[parent].children.push(at);
            self.branches[parent].children_shares += u64::from(branch.shares.unwrap_or(0));
        }
        self.branches.push(branch);
        at
    }

    /// Where a payer is.
    pub fn find(&self, payer: &Payer) -> Option<usize> {
        self.payers.get(payer).copied()
    }

    fn count(&mut self, payer: &Payer, used: u64, rate: u64) {
        let mut next = self.find(payer);
        while let Some(branch) = next.map(|at| &mut self.branches[at]) {
            branch.used = branch.used.saturating_add(used);
            branch.load = branch.load.saturating_add(used).saturating_add(rate.saturating_mul(AHEAD_MS));
            next = branch.parent;
        }
    }

    /// Counts a job that starts. True if the users were ranked anew: in a large tree that is done only now and then.
    pub fn start(&mut self, payer: &Payer, rate: u64) -> bool {
        self.count(payer, 0, rate);
        self.starts += 1;
        let is_due = self.starts > self.branches.len() / 16;
        if is_due {
            self.rank();
        }
        is_due
    }

    /// Its part of its siblings' shares by its part of their load, in millionths; none where that is infinite.
    fn level(&self, branch: &Branch) -> Option<u64> {
        let (shares, parent) = (u128::from(branch.shares?), &self.branches[branch.parent?]);
        if shares == 0 {
            return Some(0);
        }
        let whole = u128::from(parent.children_shares) * u128::from(branch.load);
        let level = (shares * u128::from(parent.load) * u128::from(ONE)).checked_div(whole)?;
        Some(u64::try_from(level).unwrap_or(u64::MAX))
    }

    fn rank(&mut self) {
        self.starts = 0;
        let users = self.branches.iter().filter(|branch| branch.is_user).count() as u64;
        let (mut rank, mut ranked) = (users, 0);
        // Groups of equal level, the next one last.
        let mut open = vec![vec![0]];
        while let Some(equal) = open.pop() {
            let mut below = Vec::new();
            for at in equal {
                let level = |child: &usize| (Reverse(self.level(&self.branches[*child]).unwrap_or(u64::MAX)), *child);
                below.extend(self.branches[at].children.iter().map(level));
                if self.branches[at].is_user {
                    self.branches[at].fairshare = fraction(rank, users);
                    ranked += 1;
                }
            }
            // A user who ties with an account has the rank of its first user.
            if below.is_empty() {
                rank = users - ranked;
            }
            below.sort_unstable();
            open.extend(below.chunk_by(|a, b| a.0 == b.0).rev().map(|equal| equal.iter().map(|(_, at)| *at).collect()));
        }
    }

    /// The tree as `sshare` shows it. Users without an association have only their numbers.
    pub fn views(&self, state: &State) -> Vec<ShareView> {
        let view = |branch: &Branch| {
            let association = branch.association.and_then(|id| state.book().association(id));
            let parent = branch.parent.map(|at| &self.branches[at]);
            let of_siblings =
                |parent: &Branch| branch.shares.map_or(ONE, |own| fraction(own.into(), parent.children_shares));
            ShareView {
                depth: branch.depth as u32,
                account: association.map_or(ROOT, |one| &one.account).to_owned(),
                user: association.and_then(|one| one.user.clone()),
                uid: branch.uid,
                association: branch.association,
                partition: association.and_then(|one| one.partition.clone()),
                shares: branch.shares,
                normal_shares: parent.map_or(0, of_siblings),
                usage_s: branch.used / UNIT / 1000,
                normal_usage: fraction(branch.used, self.branches[0].used),
                effective_usage: parent.map_or(ONE, |parent| fraction(branch.load, parent.load)),
                level: self.level(branch),
                fairshare: branch.is_user.then_some(branch.fairshare),
                lent_s: branch.lent / UNIT / 1000,
            }
        };
        let mut all: Vec<ShareView> = self.branches.iter().map(view).collect();
        // Those without an association are users of root, and stand before its accounts.
        let alone = all.iter().filter(|one| one.uid.is_some()).count();
        all.get_mut(1..).unwrap_or_default().rotate_right(alone);
        all
    }
}
