//! The output of `scontrol show assoc_mgr`: users, associations and qualities of service with their limits, each
//! followed in parentheses by what is used of it. `N` means no limit.

use std::collections::BTreeMap;

use gpun_core::{
    AssocId,
    accounting::{Association, Book, Fairshare, Limits, Qos, Rule, Tres, UsageGroup, User, book::BookView},
    priority::ONE,
    view::ShareView,
};

use super::{report::PARENT_SHARES, usage::Usage};
use crate::sacctmgr::{
    limit::tres_name,
    settings::MODES,
    show::{admin_name, lineage},
    words::Word,
};

/// The kinds of record, which `flags=` chooses from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Section {
    Users,
    Associations,
    Qos,
}

/// The records to show. An empty list means all.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Selection {
    users: Vec<String>,
    accounts: Vec<String>,
    qos: Vec<String>,
    sections: Vec<Section>,
}

impl Selection {
    /// Parses the words after `assoc_mgr`. The error is Slurm's message.
    pub fn parse(words: &[String]) -> Result<Self, String> {
        let mut selection = Self::default();
        for word in words.iter().map(|text| Word::read(text)) {
            if word.is("accounts", 1) {
                selection.accounts.extend(word.names());
            } else if word.is("users", 1) {
                selection.users.extend(word.names());
            } else if word.is("qos", 1) {
                selection.qos.extend(word.names());
            } else if word.is("flags", 1) {
                for name in word.names() {
                    selection.sections.push(parse_section(&name)?);
                }
            } else {
                return Err(format!("invalid entity: {} for keyword:show assoc_mgr", word.text));
            }
        }
        Ok(selection)
    }

    fn has(&self, section: Section) -> bool {
        self.sections.is_empty() || self.sections.contains(&section)
    }
}

fn parse_section(name: &str) -> Result<Section, String> {
    let sections = [("users", Section::Users), ("associations", Section::Associations), ("qos", Section::Qos)];
    match sections.into_iter().find(|(full, _)| full.starts_with(name)) {
        Some((_, section)) => Ok(section),
        None => Err(format!("invalid flag '{name}', valid options are 'Assoc, QOS, and/or Users'")),
    }
}

fn is_named(names: &[String], name: &str) -> bool {
    names.is_empty() || names.iter().any(|wanted| wanted == name)
}

/// The lines of one record, with their indentation.
type Record = Vec<String>;

/// Returns the whole output. `shares` is the fair tree. With `one_line`, each record takes a single line.
pub fn text(selection: &Selection, accounting: &BookView, shares: &[ShareView], one_line: bool) -> String {
    let printer = Printer {
        accounting,
        book: Book::from_view(accounting),
        shares: shares.iter().filter_map(|view| Some((view.association?, view))).collect(),
    };
    let book = &printer.book;
    let mut out = "Current Association Manager state\n".to_owned();
    if selection.has(Section::Users) {
        let users = book.users().filter(|user| is_named(&selection.users, &user.name));
        let records: Vec<Record> = users.map(|user| user_record(user)).collect();
        out.push_str(&section_text("User", "users", &records, one_line));
    }
    if selection.has(Section::Associations) {
        let mut records = Vec::new();
        for association in book.associations_all() {
            let has_user = association.user.as_ref().is_none_or(|user| is_named(&selection.users, user));
            if has_user && is_named(&selection.accounts, &association.account) {
                records.push(printer.association_record(association));
            }
        }
        out.push_str(&section_text("Association", "associations", &records, one_line));
    }
    if selection.has(Section::Qos) {
        let all_qos = book.all_qos().filter(|qos| is_named(&selection.qos, &qos.name));
        let records: Vec<Record> = all_qos.map(|qos| printer.qos_record(qos)).collect();
        out.push_str(&section_text("QOS", "QOS", &records, one_line));
    }
    out
}

fn section_text(title: &str, plural: &str, records: &[Record], one_line: bool) -> String {
    let gap = if one_line { "" } else { "\n" };
    if records.is_empty() {
        return format!("{gap}No {plural} currently cached in Slurm.\n{gap}");
    }
    let mut out = format!("{gap}{title} Records\n{gap}");
    for record in records {
        if one_line {
            out.push_str(&record.iter().map(|line| line.trim_start()).collect::<Vec<_>>().join(" "));
        } else {
            out.push_str(&record.join("\n"));
        }
        out.push('\n');
    }
    out
}

fn user_label(user: &User) -> String {
    // Slurm shows this number for a user whom the system does not know.
    format!("{}({})", user.name, user.uid.unwrap_or(u32::MAX - 1))
}

fn user_record(user: &User) -> Record {
    vec![format!(
        "UserName={} DefAccount={} DefWckey={} AdminLevel={}",
        user_label(user),
        user.default_account.as_deref().unwrap_or_default(),
        user.default_wckey.as_deref().unwrap_or_default(),
        admin_name(user.admin)
    )]
}

/// Formats millionths with two decimal places.
fn fraction(millionths: u64) -> String {
    format!("{:.2}", millionths as f64 / ONE as f64)
}

/// The limits of a group of jobs, with its usage.
struct LimitsInUse<'a> {
    limits: &'a Limits,
    usage: Usage<'a>,
}

impl LimitsInUse<'_> {
    fn value(&self, rule: Rule, tres: Option<&Tres>) -> String {
        let limit = self.limits.of(rule).find(|(limited, _)| *limited == tres);
        limit.map_or_else(|| "N".to_owned(), |(_, value)| value.to_string())
    }

    fn running(&self, rule: Rule) -> String {
        format!("{}({})", self.value(rule, None), self.usage.show(self.usage.running_jobs()))
    }

    fn waiting(&self, rule: Rule) -> String {
        let waiting = self.usage.submitted_jobs().saturating_sub(self.usage.running_jobs());
        format!("{}({})", self.value(rule, None), self.usage.show(waiting))
    }

    fn submitted(&self, rule: Rule) -> String {
        format!("{}({})", self.value(rule, None), self.usage.show(self.usage.submitted_jobs()))
    }

    fn if_set(&self, rule: Rule, format: fn(&Self, Rule) -> String) -> String {
        if self.limits.plain(rule).is_some() { format(self, rule) } else { String::new() }
    }

    fn wall(&self) -> String {
        let minutes = format!("{:.2}", self.usage.used_s(None) as f64 / 60.0);
        format!("{}({})", self.value(Rule::GrpWallMin, None), self.usage.show(minutes))
    }

    /// Formats a rule for every resource, as in `cpu=100(3),mem=N(366)`.
    fn each_tres(&self, rule: Rule) -> String {
        let mut parts = Vec::new();
        for tres in self.usage.resources(self.limits) {
            let used = match rule {
                Rule::GrpTresMin => self.usage.used_s(Some(&tres)) / 60,
                _ if rule.is_budget() => self.usage.reserved_s(&tres) / 60,
                _ => self.usage.held(&tres),
            };
            parts.push(format!("{}={}({})", tres_name(&tres), self.value(rule, Some(&tres)), self.usage.show(used)));
        }
        parts.join(",")
    }

    /// Formats a rule that has no usage. The result is empty if the rule is not set.
    fn alone(&self, rule: Rule) -> String {
        let parts = self.limits.of(rule).map(|(tres, value)| match tres {
            Some(tres) => format!("{}={value}", tres_name(tres)),
            None => value.to_string(),
        });
        parts.collect::<Vec<_>>().join(",")
    }

    fn group_tres_lines(&self) -> [String; 3] {
        [
            format!("    GrpTRES={}", self.each_tres(Rule::GrpTres)),
            format!("    GrpTRESMins={}", self.each_tres(Rule::GrpTresMin)),
            format!("    GrpTRESRunMins={}", self.each_tres(Rule::GrpTresRunMin)),
        ]
    }

    fn job_tres_lines(&self) -> [String; 3] {
        [
            format!("    MaxTRESPJ={}", self.alone(Rule::MaxTres)),
            format!("    MaxTRESPN={}", self.alone(Rule::MaxTresPerNode)),
            format!("    MaxTRESMinsPJ={}", self.alone(Rule::MaxTresMin)),
        ]
    }

    /// Formats the limits that a quality of service has for each account or user.
    fn member_lines(&self, name: &str, rules: &MemberRules) -> [String; 4] {
        let suffix = rules.suffix;
        [
            format!("      {name}"),
            format!(
                "        MaxJobs{suffix}={} MaxJobsAccrue{suffix}={} MaxSubmitJobs{suffix}={}",
                self.running(rules.running),
                self.waiting(rules.accruing),
                self.submitted(rules.submitted)
            ),
            format!("        MaxTRES{suffix}={}", self.each_tres(rules.tres)),
            format!("        MaxTRESRunMins{suffix}={}", self.each_tres(rules.run_minutes)),
        ]
    }
}

/// The rules that a quality of service has for each account, or for each user.
struct MemberRules {
    suffix: &'static str,
    running: Rule,
    accruing: Rule,
    submitted: Rule,
    tres: Rule,
    run_minutes: Rule,
}

const PER_ACCOUNT: MemberRules = MemberRules {
    suffix: "PA",
    running: Rule::MaxJobsPerAccount,
    accruing: Rule::MaxJobsAccruePerAccount,
    submitted: Rule::MaxSubmitPerAccount,
    tres: Rule::MaxTresPerAccount,
    run_minutes: Rule::MaxTresRunMinPerAccount,
};

const PER_USER: MemberRules = MemberRules {
    suffix: "PU",
    running: Rule::MaxJobsPerUser,
    accruing: Rule::MaxJobsAccruePerUser,
    submitted: Rule::MaxSubmitPerUser,
    tres: Rule::MaxTresPerUser,
    run_minutes: Rule::MaxTresRunMinPerUser,
};

struct Printer<'a> {
    accounting: &'a BookView,
    book: Book,
    shares: BTreeMap<AssocId, &'a ShareView>,
}

impl Printer<'_> {
    fn association_record(&self, association: &Association) -> Record {
        let limits = self.book.limits_of(association);
        let usage = Usage::of(self.accounting, &UsageGroup::Association(association.id));
        let group = LimitsInUse { limits: &limits, usage };
        let user = association.user.as_ref().and_then(|name| self.book.user(name));
        let is_default = user.is_some_and(|user| user.default_account.as_ref() == Some(&association.account));
        let parent = if association.user.is_none() { self.book.chain(association).nth(1) } else { None };
        let mut record = vec![format!(
            "ClusterName={} Account={} UserName={} Partition={} Priority={} ID={}",
            self.accounting.cluster,
            association.account,
            user.map(|user| user_label(user)).unwrap_or_default(),
            association.partition.as_deref().unwrap_or_default(),
            association.priority.unwrap_or(0),
            association.id.0
        )];
        record.extend(self.share_lines(association, &group.usage));
        record.extend([
            format!(
                "    ParentAccount={} Lineage={} DefAssoc={}",
                parent.map(|parent| format!("{}({})", parent.account, parent.id.0)).unwrap_or_default(),
                lineage(&self.book, association),
                if is_default { "Yes" } else { "No" }
            ),
            format!(
                "    GrpJobs={} GrpJobsAccrue={}",
                group.running(Rule::GrpJobs),
                group.waiting(Rule::GrpJobsAccrue)
            ),
            format!("    GrpSubmitJobs={} GrpWall={}", group.submitted(Rule::GrpSubmit), group.wall()),
        ]);
        record.extend(group.group_tres_lines());
        record.push(format!(
            "    MaxJobs={} MaxJobsAccrue={} MaxSubmitJobs={} MaxWallPJ={}",
            group.if_set(Rule::MaxJobs, LimitsInUse::running),
            group.if_set(Rule::MaxJobsAccrue, LimitsInUse::waiting),
            group.if_set(Rule::MaxSubmit, LimitsInUse::submitted),
            group.alone(Rule::MaxWallMin)
        ));
        record.extend(group.job_tres_lines());
        record.push(format!("    MinPrioThresh={}", group.alone(Rule::MinPriority)));
        record.push("    Comment=(null)".to_owned());
        record
    }

    fn share_lines(&self, association: &Association, usage: &Usage<'_>) -> [String; 2] {
        let unknown = ShareView::default();
        let view = self.shares.get(&association.id).copied().unwrap_or(&unknown);
        let shares = match association.fairshare {
            Fairshare::Shares(shares) => shares,
            Fairshare::Parent => PARENT_SHARES,
        };
        // This is the sum of the shares of the association and its siblings.
        let own_millionths = u64::from(view.shares.unwrap_or(0)) * ONE;
        let level = (own_millionths + view.normal_shares / 2).checked_div(view.normal_shares).unwrap_or(0);
        [
            format!(
                "    SharesRaw/Norm/Level/Factor={shares}/{}/{level}/{}",
                fraction(view.normal_shares),
                fraction(view.fairshare.unwrap_or(0))
            ),
            format!(
                "    UsageRaw/Norm/Efctv={}/{}/{}",
                usage.show(format!("{}.00", view.usage_s)),
                usage.show(fraction(view.normal_usage)),
                usage.show(fraction(view.effective_usage))
            ),
        ]
    }

    fn qos_record(&self, qos: &Qos) -> Record {
        let group = LimitsInUse { limits: &qos.limits, usage: Usage::of(self.accounting, &UsageGroup::Qos(qos.id)) };
        let mut record = vec![
            format!("QOS={}({})", qos.name, qos.id.0),
            format!(
                "    UsageRaw={}",
                group.usage.show(format!("{}.000000", group.usage.used_s(Some(&Tres::Billing))))
            ),
            format!(
                "    GrpJobs={} GrpJobsAccrue={} GrpSubmitJobs={} GrpWall={}",
                group.running(Rule::GrpJobs),
                group.waiting(Rule::GrpJobsAccrue),
                group.submitted(Rule::GrpSubmit),
                group.wall()
            ),
        ];
        record.extend(group.group_tres_lines());
        record.push(format!("    MaxWallPJ={}", group.alone(Rule::MaxWallMin)));
        record.extend(group.job_tres_lines());
        // Slurm shows the cluster's mode as `OFF`.
        let mode = MODES.iter().find(|(name, mode)| *mode == qos.preempt_mode && *name != "cluster");
        record.extend([
            format!("    MinPrioThresh={} ", group.alone(Rule::MinPriority)),
            format!("    MinTRESPJ={}", group.alone(Rule::MinTres)),
            format!("    PreemptMode={}", mode.map_or("off", |(name, _)| *name).to_uppercase()),
            format!("    Priority={}", qos.priority),
        ]);
        record.extend(self.members_of(qos));
        record
    }

    /// Formats the accounts and the users that have jobs in a quality of service.
    fn members_of(&self, qos: &Qos) -> Vec<String> {
        let mut accounts = Vec::new();
        let mut users = Vec::new();
        for report in &self.accounting.usage {
            let member = LimitsInUse { limits: &qos.limits, usage: Usage::of(self.accounting, &report.group) };
            match &report.group {
                UsageGroup::QosAccount(id, account) if *id == qos.id => {
                    accounts.extend(member.member_lines(account, &PER_ACCOUNT));
                }
                UsageGroup::QosUser(id, uid) if *id == qos.id => {
                    let name = self.book.user_of(*uid).map_or("nobody", |user| user.name.as_str());
                    users.extend(member.member_lines(&format!("{name}({uid})"), &PER_USER));
                }
                _ => {}
            }
        }
        if accounts.is_empty() {
            accounts.push("        No Accounts".to_owned());
        }
        if users.is_empty() {
            users.push("        No Users".to_owned());
        }
        [vec!["    Account Limits".to_owned()], accounts, vec!["    User Limits".to_owned()], users].concat()
    }
}
