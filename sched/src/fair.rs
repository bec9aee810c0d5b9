//! Ranks users by their shares and their usage, in the manner of Slurm's Fair Tree.
//!
//! Accounts and users form a tree. Of two siblings, all users below the one that has used less of its share rank
//! higher. A user's fair-share factor is that rank divided by the number of users. Running jobs are charged some hours
//! in advance, and so are the jobs that a plan starts, so that users with equal claims take turns.

use std::{cmp::Reverse, collections::BTreeMap};

use gpun_core::{
    AssocId, State, TimeMs,
    accounting::{Fairshare, ROOT},
    priority::{ONE, PriorityFlag, Weights},
    share::{Payer, UNIT},
    view::ShareView,
};

/// How far in advance a running job is charged, in milliseconds. If this were much shorter than typical jobs, a user
/// would get several starts in a row before the first one changed the ranks.
const AHEAD_MS: u64 = 8 * 3_600_000;

/// Returns `part / whole` in millionths, at most one. Returns 0 if `whole` is 0.
pub(crate) fn fraction(part: u64, whole: u64) -> u64 {
    match part.min(whole).checked_mul(ONE) {
        Some(scaled) => scaled.checked_div(whole).unwrap_or(0),
        // After an overflow, `whole` is so large that dividing it first loses almost nothing.
        None => part.min(whole) / (whole / ONE),
    }
}

/// Returns a factor of the priority in millionths: `value` divided by `most`, or `value` itself if the site has set the
/// flag `unscaled`.
pub(crate) fn factor(weights: &Weights, unscaled: PriorityFlag, value: u64, most: u64) -> u64 {
    if weights.has(unscaled) { value.saturating_mul(ONE) } else { fraction(value, most) }
}

/// An account or a user.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct FairBranch {
    association: Option<AssocId>,
    /// Set only for a user without an association.
    uid: Option<u32>,
    is_user: bool,
    depth: usize,
    /// The account in which this branch competes. Accounts that use their parent's shares are skipped.
    parent: Option<usize>,
    children: Vec<usize>,
    /// The sum of the children's shares.
    children_shares: u64,
    /// `None` means that the branch uses its parent's shares.
    shares: Option<u32>,
    /// The usage of this branch and all below it.
    used: u64,
    /// `used` plus the advance charge for running jobs.
    load: u64,
    /// The usage that this account has lent to others as a lab.
    lent: u64,
    /// This factor and the next two apply to all of a user's jobs, and are in millionths.
    pub fairshare: u64,
    pub lent_factor: u64,
    pub priority_factor: u64,
}

/// All accounts and users in depth-first order, `root` first, followed by the users without an association.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct FairTree {
    pub branches: Vec<FairBranch>,
    payers: BTreeMap<Payer, usize>,
    /// The number of starts since the users were last ranked.
    starts: usize,
}

impl FairTree {
    pub(crate) fn new(state: &State, now: TimeMs) -> Self {
        let spending = state.spending(now);
        let lent_most =
            spending.iter().filter(|(payer, _)| matches!(payer, Payer::Lab(_))).map(|(_, lab)| lab.used).max();
        let priority_most = state.book().associations_all().filter_map(|one| one.priority).max().unwrap_or(0);
        let mut tree = Self::default();
        // The path from the root to the current association.
        let mut above: Vec<usize> = Vec::new();
        for (depth, association) in state.book().tree() {
            above.truncate(depth);
            let enclosing = above.last().map(|at| &tree.branches[*at]);
            let lent = match association.user {
                Some(_) => 0,
                None => spending.get(&Payer::Lab(association.account.to_owned())).map_or(0, |lab| lab.used),
            };
            let inherited_lent_factor = enclosing.map_or(0, |account| account.lent_factor);
            let priority_factor = match association.priority {
                Some(priority) => {
                    factor(state.weights(), PriorityFlag::NoNormalAssoc, priority.into(), priority_most.into())
                }
                None => enclosing.map_or(0, |account| account.priority_factor),
            };
            let at = tree.add(FairBranch {
                association: Some(association.id),
                is_user: association.user.is_some(),
                depth,
                parent: above.iter().rev().copied().find(|at| *at == 0 || tree.branches[*at].shares.is_some()),
                shares: if let Fairshare::Shares(shares) = association.fairshare { Some(shares) } else { None },
                lent,
                lent_factor: fraction(lent, lent_most.unwrap_or(0)).max(inherited_lent_factor),
                priority_factor,
                ..FairBranch::default()
            });
            tree.payers.insert(Payer::Association(association.id), at);
            above.push(at);
        }
        // Even without any association, the users below need a root in which to compete.
        if tree.branches.is_empty() {
            tree.add(FairBranch { shares: Some(1), ..FairBranch::default() });
        }
        for (payer, spending) in spending {
            if let Payer::User(uid) = payer {
                let user =
                    FairBranch { uid: Some(uid), is_user: true, depth: 1, parent: Some(0), ..FairBranch::default() };
                let at = tree.add(FairBranch { shares: Some(1), ..user });
                tree.payers.insert(payer.clone(), at);
            }
            tree.charge(&payer, spending.used, spending.rate);
        }
        tree.rank();
        tree
    }

    fn add(&mut self, branch: FairBranch) -> usize {
        let at = self.branches.len();
        if let Some(parent) = branch.parent
            && (branch.is_user || branch.shares.is_some())
        {
            self.branches[parent].children.push(at);
            self.branches[parent].children_shares += u64::from(branch.shares.unwrap_or(0));
        }
        self.branches.push(branch);
        at
    }

    /// Returns the index of a payer's branch.
    pub(crate) fn find(&self, payer: &Payer) -> Option<usize> {
        self.payers.get(payer).copied()
    }

    fn charge(&mut self, payer: &Payer, used: u64, rate: u64) {
        let mut next = self.find(payer);
        while let Some(branch) = next.map(|at| &mut self.branches[at]) {
            branch.used = branch.used.saturating_add(used);
            branch.load = branch.load.saturating_add(used).saturating_add(rate.saturating_mul(AHEAD_MS));
            next = branch.parent;
        }
    }

    /// Charges a job that starts. Returns true if the users were ranked again, which a large tree does only after
    /// several starts.
    pub(crate) fn charge_start(&mut self, payer: &Payer, rate: u64) -> bool {
        self.charge(payer, 0, rate);
        self.starts += 1;
        // Ranking walks the whole tree. This keeps its cost for each start about the same for trees of any size.
        let is_due = self.starts > self.branches.len() / 16;
        if is_due {
            self.rank();
        }
        is_due
    }

    /// Returns Slurm's LevelFS in millionths: the branch's fraction of its siblings' shares, divided by its fraction of
    /// their load. `None` means infinite or undefined.
    fn level(&self, branch: &FairBranch) -> Option<u64> {
        let shares = u128::from(branch.shares?);
        let parent = &self.branches[branch.parent?];
        if shares == 0 {
            return Some(0);
        }
        let whole = u128::from(parent.children_shares) * u128::from(branch.load);
        let level = (shares * u128::from(parent.load) * u128::from(ONE)).checked_div(whole)?;
        Some(u64::try_from(level).unwrap_or(u64::MAX))
    }

    /// Sets every user's factor by a depth-first walk that visits siblings by falling level. Siblings with equal levels
    /// are visited as one group, and their children are sorted together.
    fn rank(&mut self) {
        self.starts = 0;
        let users = self.branches.iter().filter(|branch| branch.is_user).count() as u64;
        let mut rank = users;
        let mut ranked = 0;
        let mut stack = vec![vec![0]];
        while let Some(group) = stack.pop() {
            let mut children = Vec::new();
            for at in group {
                children.extend(self.branches[at].children.iter().map(|&child| (self.level_rank(child), child)));
                if self.branches[at].is_user {
                    self.branches[at].fairshare = fraction(rank, users);
                    ranked += 1;
                }
            }
            // A user who ties with an account has the same rank as that account's first user.
            if children.is_empty() {
                rank = users - ranked;
            }
            children.sort_unstable();
            for tied in children.chunk_by(|(a, _), (b, _)| a == b).rev() {
                stack.push(tied.iter().map(|&(_, child)| child).collect());
            }
        }
    }

    fn level_rank(&self, at: usize) -> Reverse<u64> {
        Reverse(self.level(&self.branches[at]).unwrap_or(u64::MAX))
    }

    /// Returns the tree as `sshare` shows it. Users without an association have a uid but no name.
    pub(crate) fn views(&self, state: &State) -> Vec<ShareView> {
        let mut views: Vec<ShareView> = self.branches.iter().map(|branch| self.view(state, branch)).collect();
        // Users without an association belong to root, and are listed before its accounts.
        let unassociated = views.iter().filter(|view| view.uid.is_some()).count();
        views.get_mut(1..).unwrap_or_default().rotate_right(unassociated);
        views
    }

    fn view(&self, state: &State, branch: &FairBranch) -> ShareView {
        let association = branch.association.and_then(|id| state.book().association(id));
        let parent = branch.parent.map(|at| &self.branches[at]);
        let normal_shares = match (parent, branch.shares) {
            (None, _) => 0,
            (Some(_), None) => ONE,
            (Some(parent), Some(shares)) => fraction(shares.into(), parent.children_shares),
        };
        ShareView {
            depth: branch.depth as u32,
            account: association.map_or(ROOT, |association| &association.account).to_owned(),
            user: association.and_then(|association| association.user.clone()),
            uid: branch.uid,
            association: branch.association,
            partition: association.and_then(|association| association.partition.clone()),
            shares: branch.shares,
            normal_shares,
            usage_s: branch.used / UNIT / 1000,
            normal_usage: fraction(branch.used, self.branches[0].used),
            effective_usage: parent.map_or(ONE, |parent| fraction(branch.load, parent.load)),
            level: self.level(branch),
            fairshare: if branch.is_user { Some(branch.fairshare) } else { None },
            lent_s: branch.lent / UNIT / 1000,
        }
    }
}
