//! `load`: reads what `dump` wrote, ours or Slurm's, and the table of `sacctmgr -P show qos`.

use std::collections::BTreeMap;

use gpun_core::accounting::{Change, Fairshare, QosChange, ROOT, Rule, RuleChange, change::Place, limit::LimitEdit};

use super::{
    Proposal, Stop, World,
    flat::{self, Line},
    settings::{self, Taken},
    show::admin_level,
    words::Word,
};

/// What Slurm's files may say and is not kept.
const NOT_KEPT: &[&str] = &["classification", "comment", "flags", "limitfactor", "maxtresrunmins", "wckeys"];

/// Limits that are kept and shown, and hold no job back.
const NOT_ENFORCED: &[Rule] = &[
    Rule::GrpJobsAccrue,
    Rule::GrpTresMin,
    Rule::GrpTresRunMin,
    Rule::GrpWallMin,
    Rule::MaxJobsAccrue,
    Rule::MaxJobsAccruePerAccount,
    Rule::MaxJobsAccruePerUser,
    Rule::MaxTresRunMinPerAccount,
    Rule::MaxTresRunMinPerUser,
    Rule::MinPriority,
];

const LEFT_OUT: &str = "Not kept";
const WITHOUT_EFFECT: &str = "Kept, but without effect on jobs";

struct Loader<'a> {
    world: &'a World,
    /// As the records will be.
    after: gpun_core::accounting::Book,
    changes: Vec<Change>,
    accounts: String,
    users: String,
    associations: String,
    qos: String,
    /// The line that is being read.
    number: usize,
    /// Settings with their lines, by what is to be said of them.
    notes: BTreeMap<&'static str, String>,
}

impl Loader<'_> {
    fn change(&mut self, change: Change) -> Result<(), String> {
        self.after.change(&change).map_err(|refusal| refusal.to_string())?;
        self.changes.push(change);
        Ok(())
    }

    fn rules(&mut self, place: Place, rules: RuleChange) -> Result<(), String> {
        if rules == RuleChange::default() {
            return Ok(());
        }
        self.change(Change::ChangeAssociation { place, change: Box::new(rules) })
    }

    fn note(&mut self, head: &'static str, word: &Word) {
        self.notes.entry(head).or_default().push_str(&format!("  line {}: {}\n", self.number, word.text));
    }

    /// What follows from how a word was taken. `is_idle`: it was taken, and changes nothing for jobs.
    fn taken(&mut self, word: &Word, taken: Taken, is_idle: bool) -> Result<(), String> {
        match taken {
            Taken::Yes if is_idle => self.note(WITHOUT_EFFECT, word),
            Taken::Yes => {}
            Taken::No if NOT_KEPT.contains(&word.key.as_str()) => self.note(LEFT_OUT, word),
            Taken::No => return Err(format!("Unknown option: {}", word.text)),
            Taken::Bad(text) => return Err(text.trim().to_owned()),
        }
        Ok(())
    }

    fn rule(&mut self, word: &Word, rules: &mut RuleChange) -> Result<(), String> {
        let before = rules.limits.len();
        let taken = settings::rule(&self.after, word, rules);
        let has_shares = word.is("fairshare", 1) && rules.fairshare != Some(Fairshare::Shares(1));
        self.taken(word, taken, has_shares || word.is("priority", 3) || is_not_enforced(&rules.limits, before))
    }

    /// Makes the qualities of service that the file defines, and refuses it if it uses others that do not exist.
    fn add_qos(&mut self, lines: &[Line]) -> Result<(), Stop> {
        for line in lines.iter().filter(|line| line.kind == "qos") {
            if self.after.qos_named(&line.name).is_none() {
                self.qos.push_str(&format!("  {}\n", line.name));
                self.change(Change::AddQos { name: line.name.clone() })
                    .map_err(|why| flat::failed(line.number, &why))?;
            }
        }
        let mut missing: BTreeMap<String, usize> = BTreeMap::new();
        for line in lines {
            let lists = line
                .words
                .iter()
                .filter(|word| word.is("qoslevel", 1) || word.is("defaultqos", 8) || word.key == "preempt");
            for name in lists.flat_map(Word::names).filter(|name| name != "-1") {
                let name = name.trim_start_matches(['+', '-']);
                if self.after.qos_named(name).is_none() {
                    missing.entry(name.to_owned()).or_insert(line.number);
                }
            }
        }
        if missing.is_empty() {
            return Ok(());
        }
        let named: Vec<String> = missing.iter().map(|(name, line)| format!("{name} (line {line})")).collect();
        Err(Stop::err(format!(
            "sacctmgr: error: the file uses qualities of service that it does not define: {}\nBring them over first: run \
             `sacctmgr -P show qos > qos.txt` on the Slurm cluster and `sacctmgr load qos.txt` here, or use `sacctmgr add qos NAME`.\n",
            crate::text::printable::printable(&named.join(", "))
        )))
    }

    fn qos(&mut self, line: &Line) -> Result<(), String> {
        let mut change = QosChange::default();
        for word in &line.words {
            let before = change.limits.len();
            let taken = settings::qos(&self.after, word, &mut change);
            let is_usual = matches!(word.value.as_str(), "0" | "00:00:00" | "1.000000" | "cluster" | "DenyOnLimit");
            let weighs =
                ["flags", "gracetime", "preempt", "priority", "usage"].iter().any(|key| word.key.starts_with(key));
            self.taken(word, taken, (weighs && !is_usual) || is_not_enforced(&change.limits, before))?;
        }
        if change == QosChange::default() {
            return Ok(());
        }
        self.change(Change::ChangeQos { name: line.name.clone(), change: Box::new(change) })
    }

    fn cluster(&mut self, line: &Line) -> Result<(), String> {
        if line.name != self.world.cluster.to_lowercase() {
            return Err(format!(
                "this is the accounting of cluster {}, the file is of {}",
                self.world.cluster, line.name
            ));
        }
        let mut rules = RuleChange::default();
        line.words.iter().try_for_each(|word| self.rule(word, &mut rules))?;
        self.rules(Place { account: ROOT.to_owned(), ..Place::default() }, rules)
    }

    fn account(&mut self, parent: &str, line: &Line) -> Result<(), String> {
        let (mut description, mut organization) = (line.name.clone(), parent.to_owned());
        let mut rules = RuleChange::default();
        for word in &line.words {
            if word.is("description", 3) {
                description.clone_from(&word.value);
            } else if word.is("organization", 1) {
                organization.clone_from(&word.value);
            } else {
                self.rule(word, &mut rules)?;
            }
        }
        let name = line.name.clone();
        if self.after.account(&name).is_none() {
            self.accounts.push_str(&format!("  {name}\n"));
            let parent = Some(parent.to_owned());
            self.change(Change::AddAccount { name: name.clone(), description, organization, parent })?;
        }
        self.rules(Place { account: name, ..Place::default() }, rules)
    }

    fn user(&mut self, parent: &str, line: &Line) -> Result<(), String> {
        let (mut admin, mut wckey, mut partition) = (None, None, None);
        let mut rules = RuleChange::default();
        for word in &line.words {
            if word.is("adminlevel", 2) {
                admin = Some(admin_level(&word.value).ok_or_else(|| format!("Bad admin level: {}", word.value))?);
            } else if word.is("defaultaccount", 8) || word.is("coordinator", 2) {
                // See `accounts_of_user`.
            } else if word.is("defaultwckey", 8) {
                wckey = word.names().into_iter().next();
            } else if word.is("partition", 4) {
                partition = Some(word.value.clone());
            } else {
                self.rule(word, &mut rules)?;
            }
        }
        let name = line.name.clone();
        if self.after.user(&name).is_none() {
            self.users.push_str(&format!("  {name}\n"));
            self.change(Change::AddUser { name: name.clone(), uid: None })?;
        }
        let place = Place { account: parent.to_owned(), user: Some(name.clone()), partition };
        if self.after.at(&place).is_none() {
            self.associations.push_str(&super::add::place_line(&self.world.cluster, &place));
            self.change(Change::AddAssociation { place: place.clone() })?;
        }
        self.rules(place, rules)?;
        let same = self.after.user(&name).is_some_and(|user| {
            admin.is_none_or(|level| level == user.admin)
                && wckey.as_ref().is_none_or(|key| user.default_wckey.as_ref() == Some(key))
        });
        if same {
            return Ok(());
        }
        self.change(Change::ChangeUser { name, uid: None, default_account: None, admin, default_wckey: wckey })
    }

    /// A user's default account and those that the user coordinates. They may stand further down, so this comes last.
    fn accounts_of_user(&mut self, line: &Line) -> Result<(), String> {
        let name = &line.name;
        for word in line.words.iter().filter(|word| word.is("defaultaccount", 8) || word.is("coordinator", 2)) {
            for account in word.names() {
                let Some(user) = self.after.user(name) else { continue };
                let is_default = word.is("defaultaccount", 8);
                let is_member = || self.after.associations_of(name).any(|one| one.account == account);
                if self.after.account(&account).is_none() || (is_default && !is_member()) {
                    self.note(LEFT_OUT, word);
                } else if is_default && user.default_account.as_ref() != Some(&account) {
                    let (name, default_account) = (name.clone(), Some(account));
                    self.change(Change::ChangeUser {
                        name,
                        uid: None,
                        default_account,
                        admin: None,
                        default_wckey: None,
                    })?;
                } else if !is_default && !user.coordinates.contains(&account) {
                    self.change(Change::AddCoordinator { account, user: name.clone() })?;
                }
            }
        }
        Ok(())
    }
}

/// True if one of the limits behind the first so many is set and holds no job back.
fn is_not_enforced(limits: &[LimitEdit], before: usize) -> bool {
    limits.iter().skip(before).any(|edit| edit.value.is_some() && NOT_ENFORCED.contains(&edit.limit.rule))
}

/// What loading a file would do.
///
/// # Errors
/// The line that can't be read, and why.
pub fn load(world: &World, text: &str) -> Result<Proposal, Stop> {
    let mut loader = Loader {
        world,
        after: world.book.clone(),
        changes: Vec::new(),
        accounts: String::new(),
        users: String::new(),
        associations: String::new(),
        qos: String::new(),
        number: 0,
        notes: BTreeMap::new(),
    };
    let lines = flat::read(text)?;
    if let Some(first) = lines.first().filter(|_| !loader.after.is_founded()) {
        loader.change(Change::Found).map_err(|why| flat::failed(first.number, &why))?;
    }
    loader.add_qos(&lines)?;
    let mut parent = ROOT.to_owned();
    for line in &lines {
        loader.number = line.number;
        match line.kind.as_str() {
            "cluster" => loader.cluster(line),
            "parent" if loader.after.account(&line.name).is_none() => {
                Err(format!("the parent {} has not been made before", line.name))
            }
            "parent" => {
                parent.clone_from(&line.name);
                Ok(())
            }
            "account" | "project" => loader.account(&parent, line),
            "user" => loader.user(&parent, line),
            "qos" => loader.qos(line),
            other => Err(format!("misformatted line: `{other}` is not Cluster, Parent, Account, User or QOS")),
        }
        .map_err(|why| flat::failed(line.number, &why))?;
    }
    for line in lines.iter().filter(|line| line.kind == "user") {
        loader.number = line.number;
        loader.accounts_of_user(line).map_err(|why| flat::failed(line.number, &why))?;
    }
    let notes: String = loader.notes.iter().map(|(head, lines)| format!(" {head}\n{lines}")).collect();
    if loader.changes.is_empty() {
        return Err(Stop { out: notes + " Nothing new added.\n", err: String::new(), status: 0 });
    }
    let mut text = String::new();
    for (head, lines) in [
        ("QOS", &loader.qos),
        ("Accounts", &loader.accounts),
        ("Users", &loader.users),
        ("Associations", &loader.associations),
    ] {
        if !lines.is_empty() {
            text.push_str(&format!(" {head}\n{lines}"));
        }
    }
    Ok(Proposal { text: text + &notes, changes: loader.changes, trouble: " Problem with requests: " })
}
