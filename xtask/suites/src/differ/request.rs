//! A generated request, and the shell line that makes it. The line that is run is the line that is reported.

use std::fmt::Write as _;

use super::vocabulary;

/// The name of the account or QOS that a `sacctmgr` request works on. It is removed after each request.
pub(super) const SCRATCH_NAME: &str = "gpundiffer";
/// The user that a `sacctmgr` request adds to [`SCRATCH_NAME`]. Every Linux system has it.
pub(super) const SCRATCH_USER: &str = "daemon";
/// Submits the job that dependencies name as `$FIRST`.
pub(super) const SUBMIT_FIRST: &str = "sbatch --parsable --hold -J first --wrap true";
/// The file that tells the job of a signal request to end.
pub(super) const SENT_FILE: &str = "sent";

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Submitter {
    Sbatch,
    Salloc,
    Srun,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Entity {
    Account,
    Qos,
    User,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Verb {
    Add,
    Modify,
    Show,
    Delete,
}

/// How the job that a request depends on ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Fate {
    Succeeds,
    Fails,
    IsCancelled,
}

/// The commands that a request runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Kind {
    /// Submits a held job, and reads its record.
    Hold,
    /// Submits a held job, changes it with `scontrol update`, and reads its record.
    Update,
    /// Runs a job that prints its environment.
    Run(Submitter),
    /// Runs a job with a step that prints its environment.
    Step(Submitter),
    /// Submits a job that prints its environment and depends on a held job, and then lets that one end.
    Depend(Fate),
    /// Sends `scancel -s` to a job whose script and task handle the signal, and whose task has a child that does not.
    Signal,
    Sacctmgr(Verb, Entity),
}

/// The command that an [`Item`] is given to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Role {
    Job,
    Step,
    Update,
    Scancel,
    /// An option of `sacctmgr`.
    Flag,
    /// A `KEY=VALUE` of `sacctmgr`.
    Setting,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Spelling {
    /// `--nodes=2`, or `NumNodes=2`.
    Plain,
    /// `--nodes 2`.
    LongApart,
    /// `-N2`.
    Short,
    /// `-N 2`.
    ShortApart,
    /// Without its last letter: `--node=2`.
    Abbreviated,
    /// `numnodes=2`.
    LowerCase,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Place {
    CommandLine,
    /// An `#SBATCH` line.
    Directive,
    Environment,
    /// After the other words of `sacctmgr`.
    End,
}

/// One option or setting, as it is typed.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Item {
    pub role: Role,
    pub name: &'static str,
    /// Empty for an option without a value.
    pub value: String,
    pub spelling: Spelling,
    pub place: Place,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Request {
    pub kind: Kind,
    pub items: Vec<Item>,
    /// The status with which the job's program exits.
    pub exit_code: u8,
}

impl Submitter {
    fn program(self) -> &'static str {
        match self {
            Self::Sbatch => "sbatch",
            Self::Salloc => "salloc",
            Self::Srun => "srun",
        }
    }

    fn variable_prefix(self) -> &'static str {
        match self {
            Self::Sbatch => "SBATCH",
            Self::Salloc => "SALLOC",
            Self::Srun => "SLURM",
        }
    }
}

impl Fate {
    /// Returns the line that submits the held job and prints its id.
    pub(super) fn submit_line(self) -> &'static str {
        match self {
            Self::Succeeds | Self::IsCancelled => SUBMIT_FIRST,
            Self::Fails => "sbatch --parsable --hold -J first --wrap false",
        }
    }

    /// Returns the line that lets the job `$FIRST` end.
    pub(super) fn end_line(self) -> &'static str {
        match self {
            Self::Succeeds | Self::Fails => "scontrol release $FIRST",
            Self::IsCancelled => "scancel $FIRST",
        }
    }
}

impl Kind {
    pub(super) fn submitter(self) -> Submitter {
        match self {
            Self::Run(submitter) | Self::Step(submitter) => submitter,
            _ => Submitter::Sbatch,
        }
    }
}

impl Item {
    pub(super) fn plain(role: Role, name: &'static str, value: &str) -> Self {
        Self { role, name, value: value.to_owned(), spelling: Spelling::Plain, place: Place::CommandLine }
    }

    /// Returns the words that spell the item, quoted for a shell.
    fn spelled(&self) -> String {
        let name = match self.spelling {
            Spelling::Abbreviated => self.name[..self.name.len() - 1].to_owned(),
            Spelling::LowerCase => self.name.to_lowercase(),
            _ => self.name.to_owned(),
        };
        if matches!(self.role, Role::Update | Role::Setting) {
            return format!("{name}={}", quote_value(&self.value));
        }
        let short = vocabulary::find(self.role, self.name).and_then(|term| term.short);
        let (option, separator) = match (self.spelling, short) {
            (Spelling::Short, Some(letter)) => (format!("-{letter}"), ""),
            (Spelling::ShortApart, Some(letter)) => (format!("-{letter}"), " "),
            (Spelling::LongApart, _) => (format!("--{name}"), " "),
            _ => (format!("--{name}"), "="),
        };
        if self.value.is_empty() {
            return option;
        }
        format!("{option}{separator}{}", quote_value(&self.value))
    }

    fn assignment(&self, submitter: Submitter) -> String {
        let suffix = vocabulary::find(self.role, self.name).map_or("", |term| term.variable);
        let value = if self.value.is_empty() { "1".to_owned() } else { quote_value(&self.value) };
        format!("{}_{suffix}={value}", submitter.variable_prefix())
    }
}

impl Request {
    /// Returns whether the job or its step is given this option.
    pub(super) fn has(&self, name: &str) -> bool {
        self.items.iter().any(|item| item.name == name)
    }

    pub(super) fn job_has(&self, name: &str) -> bool {
        self.items.iter().any(|item| item.name == name && item.role == Role::Job)
    }

    /// Returns the line that submits the job, or calls `sacctmgr`.
    pub(super) fn main_line(&self) -> String {
        let program = match self.exit_code {
            0 => "env".to_owned(),
            code => format!("sh -c \"env; exit {code}\""),
        };
        match self.kind {
            Kind::Hold | Kind::Update => self.sbatch("sbatch --hold", "true"),
            Kind::Run(Submitter::Sbatch) | Kind::Depend(_) => self.sbatch("sbatch", &program),
            Kind::Run(submitter) => self.call(Role::Job, submitter, &program),
            Kind::Step(Submitter::Sbatch) => self.sbatch("sbatch", &self.call(Role::Step, Submitter::Srun, &program)),
            Kind::Step(submitter) => {
                let step = self.call(Role::Step, Submitter::Srun, &program);
                let has_variables = self.placed(Role::Step, Place::Environment).next().is_some();
                self.call(Role::Job, submitter, &if has_variables { format!("env {step}") } else { step })
            }
            Kind::Signal => self.sbatch("sbatch", &signal_script()),
            Kind::Sacctmgr(verb, entity) => self.sacctmgr(verb, entity),
        }
    }

    /// Returns the line that acts on the submitted job, whose id is `$JOB`.
    pub(super) fn follow_up(&self) -> Option<String> {
        match self.kind {
            Kind::Update => Some(format!("scontrol update JobId=$JOB{}", self.words(Role::Update, Place::CommandLine))),
            Kind::Signal => Some(format!("scancel{} $JOB", self.words(Role::Scancel, Place::CommandLine))),
            _ => None,
        }
    }

    /// Returns the line that creates what a `sacctmgr` request needs.
    pub(super) fn preparation(&self) -> Option<String> {
        let Kind::Sacctmgr(verb, entity) = self.kind else { return None };
        let add = |entity| format!("sacctmgr -i add {}", subject(entity));
        match (verb, entity) {
            (Verb::Add, Entity::User) => Some(add(Entity::Account)),
            (Verb::Add, _) => None,
            (_, Entity::User) => Some(format!("{}; {}", add(Entity::Account), add(Entity::User))),
            _ => Some(add(entity)),
        }
    }

    /// Returns the whole request as one line that a person can paste into a shell.
    pub(super) fn pasteable(&self) -> String {
        let mut line = String::new();
        if let Kind::Depend(fate) = self.kind {
            let _ = write!(line, "export FIRST=$({}); ", fate.submit_line());
        } else if self.items.iter().any(|item| item.value.contains("$FIRST")) {
            let _ = write!(line, "export FIRST=$({SUBMIT_FIRST}); ");
        }
        if let Some(preparation) = self.preparation() {
            let _ = write!(line, "{preparation}; ");
        }
        let main = self.main_line();
        let submit = format!("JOB=$({main} | tr -dc 0-9)");
        let follow_up = self.follow_up().unwrap_or_default();
        let _ = match self.kind {
            Kind::Hold => write!(line, "{submit}; scontrol show job $JOB"),
            Kind::Update => write!(line, "{submit}; {follow_up}; scontrol show job $JOB"),
            Kind::Signal => write!(line, "{submit}; sleep 5; {follow_up}; sleep 1; touch {SENT_FILE}"),
            Kind::Depend(fate) => write!(line, "{main}; {}", fate.end_line()),
            _ => write!(line, "{main}"),
        };
        line
    }

    fn placed(&self, role: Role, place: Place) -> impl Iterator<Item = &Item> {
        self.items.iter().filter(move |item| item.role == role && item.place == place)
    }

    /// Returns the items of one role and place, each after a space.
    fn words(&self, role: Role, place: Place) -> String {
        self.placed(role, place).flat_map(|item| [" ".to_owned(), item.spelled()]).collect()
    }

    /// Returns the items that are given as variables, each before a space.
    fn assignments(&self, role: Role, submitter: Submitter) -> String {
        self.placed(role, Place::Environment).map(|item| item.assignment(submitter) + " ").collect()
    }

    fn call(&self, role: Role, submitter: Submitter, program: &str) -> String {
        let options = self.words(role, Place::CommandLine);
        format!("{}{}{options} {program}", self.assignments(role, submitter), submitter.program())
    }

    fn sbatch(&self, command: &str, script: &str) -> String {
        let variables = self.assignments(Role::Job, Submitter::Sbatch);
        let call = format!("{variables}{command}{}", self.words(Role::Job, Place::CommandLine));
        let directives: Vec<String> = self
            .placed(Role::Job, Place::Directive)
            .map(|item| quote(&format!("#SBATCH {}", item.spelled())))
            .collect();
        if directives.is_empty() {
            return format!("{call} --wrap {}", quote(script));
        }
        format!("printf '%s\\n' '#!/bin/sh' {} {} >job.sh; {call} job.sh", directives.join(" "), quote(script))
    }

    fn sacctmgr(&self, verb: Verb, entity: Entity) -> String {
        let subject = subject(entity);
        let settings = self.words(Role::Setting, Place::CommandLine);
        let words = match (verb, entity) {
            (Verb::Add, _) => format!("add {subject}{settings}"),
            (Verb::Modify, _) => format!("modify {subject} set{settings}"),
            (Verb::Delete, _) => format!("delete {subject}"),
            (Verb::Show, Entity::Account) => format!("show {subject} format=Account,Description,Organization"),
            (Verb::Show, Entity::Qos) => format!("show {subject} format=Name,Priority,MaxWall,UsageFactor"),
            (Verb::Show, Entity::User) => format!("show assoc user={SCRATCH_USER} format=Account,User,Share,QOS"),
        };
        format!("sacctmgr{} {words}{}", self.words(Role::Flag, Place::CommandLine), self.words(Role::Flag, Place::End))
    }
}

fn subject(entity: Entity) -> String {
    match entity {
        Entity::Account => format!("account {SCRATCH_NAME}"),
        Entity::Qos => format!("qos {SCRATCH_NAME}"),
        Entity::User => format!("user {SCRATCH_USER} account={SCRATCH_NAME}"),
    }
}

/// Returns a script that prints who received a signal, and whether the task's child outlived it.
fn signal_script() -> String {
    let trap = |who: &str| format!("trap \"echo SIGNALLED_{who}=yes\" USR1 USR2 TERM HUP");
    let wait = "until wait; do :; done";
    let child = format!("(echo READY=yes; until [ -e {SENT_FILE} ]; do sleep 0.2; done; echo CHILD_LIVED=yes)");
    format!("{}; srun sh -c '{}; {child} & {wait}' & {wait}", trap("SCRIPT"), trap("TASK"))
}

/// Quotes a value so that a shell still expands `$FIRST` in it.
fn quote_value(value: &str) -> String {
    if is_plain_word(value) { value.to_owned() } else { format!("\"{value}\"") }
}

fn quote(text: &str) -> String {
    if is_plain_word(text) { text.to_owned() } else { format!("'{}'", text.replace('\'', r"'\''")) }
}

fn is_plain_word(text: &str) -> bool {
    text.chars().all(|c| c.is_ascii_alphanumeric() || "-_=:,.%/+@".contains(c))
}
