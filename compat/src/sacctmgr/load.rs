//! `sacctmgr load`: reads the output of `dump`, gpunion's or Slurm's, or the table of `sacctmgr -P show qos`.
//!
//! Each change is tried on a copy of the records, so later lines see the effect of earlier ones, and a refusal is
//! reported with its line number before anything is sent. The file is read in three passes: qualities of service are
//! created first, then each line is applied in order, and default accounts and coordinators are set last, because they
//! may name accounts further down.

use std::collections::BTreeMap;

use gpun_core::accounting::{
    AssociationChange, Book, Change, QosChange, ROOT, Rule, change::AssociationKey, limit::LimitEdit,
};

use super::{
    AccountingContext, EarlyExit, Proposal, account_place,
    flat::{self, Line},
    settings::{self, ParsedWord},
    show::admin_level,
    words::Word,
};

/// Keys in Slurm's files that gpunion does not store. They cause a note instead of an error.
const DROPPED_KEYS: &[&str] = &["classification", "comment", "flags", "limitfactor", "maxtresrunmins", "wckeys"];

/// Limits that are stored and shown, but not enforced.
const NOT_ENFORCED: &[Rule] = &[
    Rule::GrpJobsAccrue,
    Rule::MaxJobsAccrue,
    Rule::MaxJobsAccruePerAccount,
    Rule::MaxJobsAccruePerUser,
    Rule::MinPriority,
];

const DROPPED_HEADING: &str = "Not kept";
const NO_EFFECT_HEADING: &str = "Kept, but without effect on jobs";

/// The state of one `load`. Where a method's error is a `String`, the caller adds the line number.
struct Loader<'a> {
    context: &'a AccountingContext,
    /// The records before the first line. They include those that every cluster starts with.
    before: Book,
    /// The records with `changes` applied.
    after: Book,
    changes: Vec<Change>,
    added: AddedRecords,
    /// The number of the line that is being applied.
    line_number: usize,
    /// Settings that the user is warned about, as lines of text under their headings.
    notes: BTreeMap<&'static str, String>,
}

/// Returns whether `word` sets a flag or a usage threshold of a quality of service that gpunion only stores.
fn is_unused_qos_setting(word: &Word) -> bool {
    if word.key.starts_with("flags") {
        return word
            .names()
            .iter()
            .any(|flag| !["denyonlimit", "noreserve", "nodecay", "usagefactorsafe"].contains(&flag.as_str()));
    }
    word.key.starts_with("usagethres") && word.value.parse() != Ok(0.0)
}

/// The new records of each kind, as lines of text.
#[derive(Default)]
struct AddedRecords {
    qos: String,
    accounts: String,
    users: String,
    associations: String,
}

impl AddedRecords {
    fn describe(&self) -> String {
        let sections = [
            ("QOS", &self.qos),
            ("Accounts", &self.accounts),
            ("Users", &self.users),
            ("Associations", &self.associations),
        ];
        let mut text = String::new();
        for (heading, lines) in sections {
            if !lines.is_empty() {
                text.push_str(&format!(" {heading}\n{lines}"));
            }
        }
        text
    }
}

impl Loader<'_> {
    fn load_lines(&mut self, lines: &[Line]) -> Result<(), EarlyExit> {
        if let Some(first) = lines.first()
            && !self.after.is_founded()
        {
            self.apply(Change::Found).map_err(|reason| flat::line_error(first.number, &reason))?;
            self.before = self.after.clone();
        }
        self.add_qos(lines)?;
        self.check_qos_exist(lines)?;
        let mut parent = ROOT.to_owned();
        for line in lines {
            self.line_number = line.number;
            self.load_line(line, &mut parent).map_err(|reason| flat::line_error(line.number, &reason))?;
        }
        for line in lines.iter().filter(|line| line.kind == "user") {
            self.line_number = line.number;
            self.link_user_to_accounts(line).map_err(|reason| flat::line_error(line.number, &reason))?;
        }
        Ok(())
    }

    /// Applies one line. `parent` is the account of the last `Parent` line, to which accounts and users are added.
    fn load_line(&mut self, line: &Line, parent: &mut String) -> Result<(), String> {
        match line.kind.as_str() {
            "cluster" => self.load_cluster(line),
            "parent" if self.after.account(&line.name).is_none() => {
                Err(format!("the parent {} has not been made before", line.name))
            }
            "parent" => {
                parent.clone_from(&line.name);
                Ok(())
            }
            "account" | "project" => self.load_account(parent, line),
            "user" => self.load_user(parent, line),
            "qos" => self.load_qos(line),
            other => Err(format!("misformatted line: `{other}` is not Cluster, Parent, Account, User or QOS")),
        }
    }

    /// Lists the records that existed before and are different now.
    fn describe_modified(&self) -> String {
        let mut lines = String::new();
        for qos in self.before.all_qos().filter(|qos| self.after.qos(qos.id) != Some(*qos)) {
            lines.push_str(&format!("  QOS {}\n", qos.name));
        }
        for user in self.before.users().filter(|user| self.after.user(&user.name) != Some(*user)) {
            lines.push_str(&format!("  User {}\n", user.name));
        }
        for row in self.before.associations_all().filter(|row| self.after.association(row.id) != Some(*row)) {
            lines.push_str(&super::association_line(&self.context.cluster, &row.account, row.user.as_deref()));
        }
        if lines.is_empty() { lines } else { format!(" Modified\n{lines}") }
    }

    /// Applies `change` to the copy of the records, and adds it to the proposal.
    fn apply(&mut self, change: Change) -> Result<(), String> {
        self.after.change(&change).map_err(|refusal| refusal.to_string())?;
        self.changes.push(change);
        Ok(())
    }

    fn apply_rules(&mut self, place: AssociationKey, rules: AssociationChange) -> Result<(), String> {
        if rules == AssociationChange::default() {
            return Ok(());
        }
        self.apply(Change::ChangeAssociation { place, change: Box::new(rules) })
    }

    fn note(&mut self, heading: &'static str, word: &Word) {
        self.notes.entry(heading).or_default().push_str(&format!("  line {}: {}\n", self.line_number, word.text));
    }

    /// Turns the result of parsing `word` into an error or a note, if it deserves one. `has_no_effect` means that the
    /// setting is stored but does not affect jobs.
    fn check_parsed(&mut self, word: &Word, parsed: ParsedWord, has_no_effect: bool) -> Result<(), String> {
        match parsed {
            ParsedWord::Yes if has_no_effect => self.note(NO_EFFECT_HEADING, word),
            ParsedWord::Yes => {}
            ParsedWord::No if DROPPED_KEYS.contains(&word.key.as_str()) => self.note(DROPPED_HEADING, word),
            ParsedWord::No => return Err(format!("Unknown option: {}", word.text)),
            ParsedWord::Bad(text) => return Err(text.trim().to_owned()),
        }
        Ok(())
    }

    fn parse_rule(&mut self, word: &Word, rules: &mut AssociationChange) -> Result<(), String> {
        let earlier_edits = rules.limits.len();
        let parsed = settings::parse_association_setting(&self.after, word, rules);
        let has_no_effect = sets_unenforced_limit(&rules.limits, earlier_edits);
        self.check_parsed(word, parsed, has_no_effect)
    }

    /// Creates the qualities of service that the file defines, still without their settings.
    fn add_qos(&mut self, lines: &[Line]) -> Result<(), EarlyExit> {
        for line in lines.iter().filter(|line| line.kind == "qos") {
            if self.after.qos_named(&line.name).is_none() {
                self.added.qos.push_str(&format!("  {}\n", line.name));
                self.apply(Change::AddQos { name: line.name.clone() })
                    .map_err(|reason| flat::line_error(line.number, &reason))?;
            }
        }
        Ok(())
    }

    /// Refuses a file that uses qualities of service that neither exist nor are defined in it.
    ///
    /// Slurm's dump only names them, so the message lists all that are missing and says how to load them first.
    fn check_qos_exist(&self, lines: &[Line]) -> Result<(), EarlyExit> {
        let mut missing: BTreeMap<String, usize> = BTreeMap::new();
        for line in lines {
            let lists = line.words.iter().filter(|word| names_qos(word));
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
        Err(EarlyExit::err(format!(
            "sacctmgr: error: the file uses qualities of service that it does not define: {}\nBring them over first: run \
             `sacctmgr -P show qos > qos.txt` on the Slurm cluster and `sacctmgr load qos.txt` here, or use `sacctmgr add qos NAME`.\n",
            crate::text::printable::printable(&named.join(", "))
        )))
    }

    fn load_qos(&mut self, line: &Line) -> Result<(), String> {
        let mut change = QosChange::default();
        for word in &line.words {
            let earlier_edits = change.limits.len();
            let parsed = settings::parse_qos_setting(&self.after, word, &mut change);
            let has_no_effect = is_unused_qos_setting(word) || sets_unenforced_limit(&change.limits, earlier_edits);
            self.check_parsed(word, parsed, has_no_effect)?;
        }
        if change == QosChange::default() {
            return Ok(());
        }
        self.apply(Change::ChangeQos { name: line.name.clone(), change: Box::new(change) })
    }

    fn load_cluster(&mut self, line: &Line) -> Result<(), String> {
        if line.name != self.context.cluster.to_lowercase() {
            return Err(format!(
                "this is the accounting of cluster {}, the file is of {}",
                self.context.cluster, line.name
            ));
        }
        let mut rules = AssociationChange::default();
        for word in &line.words {
            self.parse_rule(word, &mut rules)?;
        }
        self.apply_rules(account_place(ROOT), rules)
    }

    fn load_account(&mut self, parent: &str, line: &Line) -> Result<(), String> {
        let mut description = line.name.clone();
        let mut organization = parent.to_owned();
        let mut rules = AssociationChange::default();
        for word in &line.words {
            if word.is("description", 3) {
                description.clone_from(&word.value);
            } else if word.is("organization", 1) {
                organization.clone_from(&word.value);
            } else {
                self.parse_rule(word, &mut rules)?;
            }
        }
        let name = line.name.clone();
        if self.after.account(&name).is_none() {
            self.added.accounts.push_str(&format!("  {name}\n"));
            let parent = Some(parent.to_owned());
            self.apply(Change::AddAccount { name: name.clone(), description, organization, parent })?;
        }
        self.apply_rules(account_place(&name), rules)
    }

    fn load_user(&mut self, parent: &str, line: &Line) -> Result<(), String> {
        let mut admin = None;
        let mut wckey = None;
        let mut partition = None;
        let mut rules = AssociationChange::default();
        for word in &line.words {
            if word.is("adminlevel", 2) {
                admin = Some(admin_level(&word.value).ok_or_else(|| format!("Bad admin level: {}", word.value))?);
            } else if word.is("defaultaccount", 8) || word.is("coordinator", 2) {
                // The last pass sets these, in `link_user_to_accounts`.
            } else if word.is("defaultwckey", 8) {
                wckey = word.first_name();
            } else if word.is("partition", 4) {
                partition = Some(word.value.clone());
            } else {
                self.parse_rule(word, &mut rules)?;
            }
        }
        let name = line.name.clone();
        if self.after.user(&name).is_none() {
            self.added.users.push_str(&format!("  {name}\n"));
            self.apply(Change::AddUser { name: name.clone(), uid: None })?;
        }
        let place = AssociationKey { account: parent.to_owned(), user: Some(name.clone()), partition };
        if self.after.at(&place).is_none() {
            self.added.associations.push_str(&super::add::place_line(&self.context.cluster, &place));
            self.apply(Change::AddAssociation { place: place.clone() })?;
        }
        self.apply_rules(place, rules)?;
        let is_unchanged = self.after.user(&name).is_some_and(|user| {
            admin.is_none_or(|level| level == user.admin)
                && wckey.as_ref().is_none_or(|key| user.default_wckey.as_ref() == Some(key))
        });
        if is_unchanged {
            return Ok(());
        }
        self.apply(Change::ChangeUser { name, uid: None, default_account: None, admin, default_wckey: wckey })
    }

    /// Sets a user's default account and the accounts that the user coordinates. Accounts that do not exist are noted
    /// and skipped, as is a default account that the user has no association with.
    fn link_user_to_accounts(&mut self, line: &Line) -> Result<(), String> {
        let name = &line.name;
        for word in line.words.iter().filter(|word| word.is("defaultaccount", 8) || word.is("coordinator", 2)) {
            for account in word.names() {
                let Some(user) = self.after.user(name) else { continue };
                let is_default = word.is("defaultaccount", 8);
                let is_member = self.after.associations_of(name).any(|association| association.account == account);
                if self.after.account(&account).is_none() || (is_default && !is_member) {
                    self.note(DROPPED_HEADING, word);
                } else if is_default && user.default_account.as_ref() != Some(&account) {
                    self.apply(Change::ChangeUser {
                        name: name.clone(),
                        uid: None,
                        default_account: Some(account),
                        admin: None,
                        default_wckey: None,
                    })?;
                } else if !is_default && !user.coordinates.contains(&account) {
                    self.apply(Change::AddCoordinator { account, user: name.clone() })?;
                }
            }
        }
        Ok(())
    }
}

/// Returns whether an edit after the first `earlier_edits` sets a limit that is not enforced.
fn sets_unenforced_limit(limits: &[LimitEdit], earlier_edits: usize) -> bool {
    limits.iter().skip(earlier_edits).any(|edit| edit.value.is_some() && NOT_ENFORCED.contains(&edit.limit.rule))
}

/// Returns the changes that loading the file `text` would make.
pub fn load(context: &AccountingContext, text: &str) -> Result<Proposal, EarlyExit> {
    let mut loader = Loader {
        context,
        before: context.book.clone(),
        after: context.book.clone(),
        changes: Vec::new(),
        added: AddedRecords::default(),
        line_number: 0,
        notes: BTreeMap::new(),
    };
    loader.load_lines(&flat::read(text)?)?;
    let notes: String = loader.notes.iter().map(|(heading, lines)| format!(" {heading}\n{lines}")).collect();
    if loader.changes.is_empty() {
        return Err(EarlyExit { out: notes + " Nothing new added.\n", err: String::new(), status: 0 });
    }
    let text = loader.added.describe() + &loader.describe_modified() + &notes;
    Ok(Proposal { text, changes: loader.changes, trouble: " Problem with requests: " })
}

fn names_qos(word: &Word) -> bool {
    word.is("qoslevel", 1) || word.is("defaultqos", 8) || word.key == "preempt"
}
