//! Draws requests from a seed. The same seed and the same site give the same requests.

use std::collections::BTreeMap;

use rand::rngs::StdRng;
use rand::seq::{IndexedRandom as _, SliceRandom as _};
use rand::{RngExt as _, SeedableRng as _};

use super::request::{Entity, Fate, Item, Kind, Place, Request, Role, Spelling, Submitter, Verb};
use super::vocabulary::{self, Scope, Term};

/// The site's names for each placeholder of the vocabulary, such as `{partition}`. The usual name comes first.
pub(super) type Names = BTreeMap<&'static str, Vec<String>>;

/// The share of values that are mistakes. About one request in six has one.
const MISTAKE_SHARE: f64 = 0.05;
/// The share of options that are given a second time, with another value or in another place.
const REPEAT_SHARE: f64 = 0.03;

/// Options that users seldom combine, because they say the same thing.
const ALTERNATIVES: &[&[&str]] =
    &[&["mem", "mem-per-cpu", "mem-per-gpu"], &["gres", "gpus", "gpus-per-node", "gpus-per-task"]];

/// An endless series of requests.
pub(super) struct Grammar<'a> {
    random: StdRng,
    names: &'a Names,
}

impl Iterator for Grammar<'_> {
    type Item = Request;

    fn next(&mut self) -> Option<Request> {
        let kind = self.kind();
        let items = self.items(kind);
        let can_fail = matches!(kind, Kind::Run(_) | Kind::Step(_));
        let exit_code = if can_fail { self.weighted(&[(0, 17), (1, 2), (3, 1)]) } else { 0 };
        Some(Request { kind, items, exit_code })
    }
}

impl<'a> Grammar<'a> {
    pub(super) fn new(seed: u64, names: &'a Names) -> Self {
        Self { random: StdRng::seed_from_u64(seed), names }
    }

    fn weighted<T: Copy>(&mut self, choices: &[(T, u32)]) -> T {
        choices.choose_weighted(&mut self.random, |choice| choice.1).unwrap_or(&choices[0]).0
    }

    fn kind(&mut self) -> Kind {
        let verb = self.weighted(&[(Verb::Add, 4), (Verb::Modify, 4), (Verb::Show, 3), (Verb::Delete, 1)]);
        let entity = self.weighted(&[(Entity::Account, 1), (Entity::Qos, 1), (Entity::User, 1)]);
        let fate = self.weighted(&[(Fate::Succeeds, 3), (Fate::Fails, 2), (Fate::IsCancelled, 1)]);
        self.weighted(&[
            (Kind::Hold, 29),
            (Kind::Update, 10),
            (Kind::Run(Submitter::Sbatch), 14),
            (Kind::Run(Submitter::Srun), 14),
            (Kind::Run(Submitter::Salloc), 6),
            (Kind::Step(Submitter::Sbatch), 12),
            (Kind::Step(Submitter::Salloc), 6),
            (Kind::Depend(fate), 3),
            (Kind::Signal, 1),
            (Kind::Sacctmgr(verb, entity), 5),
        ])
    }

    fn items(&mut self, kind: Kind) -> Vec<Item> {
        let mut items = Vec::new();
        match kind {
            Kind::Hold | Kind::Run(_) => items = self.options(Role::Job, kind.submitter()),
            Kind::Step(submitter) => {
                items = self.options(Role::Job, submitter);
                items.extend(self.options(Role::Step, Submitter::Srun));
            }
            Kind::Update => {
                items = self.options(Role::Job, Submitter::Sbatch);
                let count = self.weighted(&[(1, 4), (2, 1)]);
                items.extend(self.some_of(Role::Update, vocabulary::UPDATES, count));
            }
            Kind::Depend(_) => {
                items = self.options(Role::Job, Submitter::Sbatch);
                items.push(self.item(Role::Job, &vocabulary::DEPENDENCY));
            }
            Kind::Signal => {
                items.push(self.item(Role::Scancel, &vocabulary::SIGNAL));
                let count = self.weighted(&[(0, 1), (1, 1)]);
                items.extend(self.some_of(Role::Scancel, vocabulary::SIGNAL_TARGETS, count));
            }
            Kind::Sacctmgr(verb, entity) => items = self.sacctmgr_items(verb, entity),
        }
        items
    }

    fn sacctmgr_items(&mut self, verb: Verb, entity: Entity) -> Vec<Item> {
        let count = self.random.random_range(0..3);
        let mut items = match verb {
            Verb::Show => self.some_of(Role::Flag, vocabulary::LISTING_FLAGS, count),
            _ => vec![self.item(Role::Flag, &vocabulary::IMMEDIATE)],
        };
        for flag in &mut items {
            flag.place = self.weighted(&[(Place::CommandLine, 2), (Place::End, 1)]);
        }
        match verb {
            Verb::Add => items.extend(self.some_of(Role::Setting, vocabulary::settings(entity), count)),
            Verb::Modify => items.extend(self.some_of(Role::Setting, vocabulary::settings(entity), count.max(1))),
            Verb::Show | Verb::Delete => {}
        }
        items
    }

    fn some_of(&mut self, role: Role, terms: &'static [Term], count: usize) -> Vec<Item> {
        let mut items = Vec::new();
        for _ in 0..count {
            if let Ok(term) = terms.choose_weighted(&mut self.random, |term| term.weight) {
                items.push(self.item(role, term));
            }
        }
        items
    }

    /// Draws the options of a job or a step, in random order.
    fn options(&mut self, role: Role, submitter: Submitter) -> Vec<Item> {
        // Scripts have more options than commands that are typed, and a step has the fewest.
        let density = match (role, submitter) {
            (Role::Step, _) => 0.35,
            (_, Submitter::Sbatch) => self.weighted(&[(0.5, 1), (1.0, 2)]),
            _ => 0.7,
        };
        let in_script = submitter == Submitter::Sbatch && self.random.random_bool(0.6);
        let mut terms: Vec<&Term> = vocabulary::OPTIONS.iter().filter(|term| offers(term, role, submitter)).collect();
        terms.shuffle(&mut self.random);

        let mut items: Vec<Item> = Vec::new();
        for term in terms {
            let is_said = items.iter().any(|item| are_alternatives(item.name, term.name));
            let share = f64::from(term.weight) / 100.0 * density * if is_said { 0.15 } else { 1.0 };
            if !self.random.random_bool(share) {
                continue;
            }
            let times = if self.random.random_bool(REPEAT_SHARE) { 2 } else { 1 };
            for _ in 0..times {
                let mut item = self.item(role, term);
                // A shell does not expand `$FIRST` in a directive.
                let directive_weight = if in_script && !item.value.contains('$') { 120 } else { 0 };
                let variable_weight = u32::from(!term.variable.is_empty());
                item.place = self.weighted(&[
                    (Place::CommandLine, 19),
                    (Place::Directive, directive_weight),
                    (Place::Environment, variable_weight),
                ]);
                items.push(item);
            }
        }
        items
    }

    fn item(&mut self, role: Role, term: &Term) -> Item {
        let mistakes = term.mistakes();
        let is_mistake = !mistakes.is_empty() && self.random.random_bool(MISTAKE_SHARE);
        let values = if is_mistake { mistakes } else { term.values() };
        let template = values.choose(&mut self.random).copied().unwrap_or_default();
        let value = self.fill(template);
        let short_weight = if term.short.is_some() { 15 } else { 0 };
        let spelling = match role {
            Role::Update | Role::Setting => self.weighted(&[(Spelling::Plain, 1), (Spelling::LowerCase, 1)]),
            _ => self.weighted(&[
                (Spelling::Plain, 40),
                (Spelling::LongApart, 6),
                (Spelling::Short, short_weight),
                (Spelling::ShortApart, short_weight),
                (Spelling::Abbreviated, 1),
            ]),
        };
        Item { spelling, ..Item::plain(role, term.name, &value) }
    }

    /// Replaces each placeholder by one of the site's names.
    fn fill(&mut self, template: &str) -> String {
        let mut value = template.to_owned();
        for (placeholder, names) in self.names {
            while value.contains(placeholder) {
                let name = if self.random.random_bool(0.5) { names.first() } else { names.choose(&mut self.random) };
                value = value.replacen(placeholder, name.map_or("nosuch", String::as_str), 1);
            }
        }
        value
    }
}

/// Returns whether the command has the option.
pub(super) fn offers(term: &Term, role: Role, submitter: Submitter) -> bool {
    match term.scope {
        Scope::Jobs => role == Role::Job,
        Scope::JobsAndSteps => true,
        Scope::Sbatch => submitter == Submitter::Sbatch,
        Scope::Srun => submitter == Submitter::Srun,
    }
}

fn are_alternatives(one: &str, other: &str) -> bool {
    ALTERNATIVES.iter().any(|group| group.contains(&one) && group.contains(&other))
}
