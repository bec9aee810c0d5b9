//! `sacctmgr show`, also called `list`: filters the records and prints them as tables.

use gpun_core::{
    QosId,
    accounting::{Account, AdminLevel, Association, Book, Fairshare, Limits, Qos, ROOT, Rule, Tres, User},
};

use super::{
    AccountingContext, EarlyExit, account_place,
    columns::{self, QosField, RecordField},
    limit, passes_filter, settings,
    table::{self, ChosenColumn, Column, TableStyle},
    words::{Entity, Word, clauses, unknown_condition},
};
use crate::text::time;

/// The parsed arguments of `show`: filters, format and flags. An empty filter lets every record pass.
#[derive(Debug, Clone, Default)]
struct ShowQuery {
    accounts: Vec<String>,
    users: Vec<String>,
    partitions: Vec<String>,
    names: Vec<String>,
    parents: Vec<String>,
    ids: Vec<String>,
    qos: Vec<String>,
    descriptions: Vec<String>,
    organizations: Vec<String>,
    admin: Option<AdminLevel>,
    default_accounts: Vec<String>,
    format: String,
    associations: bool,
    coordinators: bool,
    tree: bool,
    /// Show only an association's own limits, without inherited ones (`woplimits`).
    own_limits: bool,
    only_defaults: bool,
    clusters: Vec<String>,
}

/// The command-line options that affect how tables are printed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct TableOptions {
    pub style: TableStyle,
    /// Omit the headings.
    pub bare: bool,
    /// List associations too (`-s`).
    pub associations: bool,
}

/// The words without a key that are not names, each with the length of its shortest abbreviation.
const FLAGS: &[(&str, usize)] = &[
    ("tree", 4),
    ("withassocs", 5),
    ("withcoordinators", 5),
    ("withdeleted", 5),
    ("withrawqoslevel", 5),
    ("withsubaccounts", 5),
    ("withfed", 5),
    ("withclusters", 5),
    ("wopinfo", 4),
    ("woplimits", 4),
    ("onlydefaults", 4),
];

fn parse_query(words: &[String], entity: Entity, look: TableOptions) -> Result<ShowQuery, EarlyExit> {
    let mut query = ShowQuery { associations: look.associations, ..ShowQuery::default() };
    for word in clauses(words).condition {
        if word.key.is_empty() {
            parse_flag_or_name(&mut query, &word, entity)?;
            continue;
        }
        let word = if word.key == "acct" { Word { key: "account".to_owned(), ..word } } else { word };
        if word.is("format", 1) {
            query.format.clone_from(&word.value);
        } else if word.is("adminlevel", 2) {
            query.admin = admin_level(&word.value);
        } else if let Some(filter) = filter_for(&mut query, &word) {
            filter.extend(word.names());
        } else {
            return Err(unknown_condition(&word));
        }
    }
    Ok(query)
}

/// Returns the filter that the key of `word` names.
fn filter_for<'a>(query: &'a mut ShowQuery, word: &Word) -> Option<&'a mut Vec<String>> {
    let filters = [
        ("accounts", 2, &mut query.accounts),
        ("users", 1, &mut query.users),
        ("partitions", 3, &mut query.partitions),
        ("parents", 4, &mut query.parents),
        ("clusters", 1, &mut query.clusters),
        ("ids", 1, &mut query.ids),
        ("qoslevel", 1, &mut query.qos),
        ("defaultaccounts", 8, &mut query.default_accounts),
        ("descriptions", 3, &mut query.descriptions),
        ("organizations", 1, &mut query.organizations),
        ("names", 1, &mut query.names),
    ];
    let (.., filter) = filters.into_iter().find(|(name, min_len, _)| word.is(name, *min_len))?;
    Some(filter)
}

/// Parses a word without a key: a flag such as `tree`, or else the names of records.
fn parse_flag_or_name(query: &mut ShowQuery, word: &Word, entity: Entity) -> Result<(), EarlyExit> {
    let text = word.value.to_lowercase();
    let flag = FLAGS.iter().find(|(name, min_len)| text.len() >= *min_len && name.starts_with(&text));
    match flag.map(|(name, _)| *name) {
        Some("tree") => query.tree = true,
        Some("withassocs") => query.associations = true,
        Some("withcoordinators") => query.coordinators = true,
        Some("woplimits") => query.own_limits = true,
        Some("onlydefaults") => query.only_defaults = true,
        // Slurm's other flags are accepted without effect, so that they are not taken for the names of records.
        Some(_) => {}
        None if matches!(entity, Entity::Account | Entity::User | Entity::Qos | Entity::Cluster) => {
            query.names.extend(word.names());
        }
        None => return Err(unknown_condition(word)),
    }
    Ok(())
}

/// Parses an admin level or a prefix of one, ignoring case.
pub fn admin_level(text: &str) -> Option<AdminLevel> {
    let text = text.to_lowercase();
    let levels =
        [("none", AdminLevel::None), ("operator", AdminLevel::Operator), ("administrator", AdminLevel::Administrator)];
    levels.into_iter().find(|(name, _)| !text.is_empty() && name.starts_with(text.as_str())).map(|(_, level)| level)
}

pub(crate) fn admin_name(level: AdminLevel) -> &'static str {
    match level {
        AdminLevel::None => "None",
        AdminLevel::Operator => "Operator",
        AdminLevel::Administrator => "Administrator",
    }
}

/// The records from which one row of a table takes its cells.
#[derive(Clone, Copy, Default)]
struct RecordRow<'a> {
    account: Option<&'a Account>,
    user: Option<&'a User>,
    association: Option<&'a Association>,
    /// The association's depth in the tree of accounts.
    depth: usize,
}

/// The controller's address, for `show cluster`.
#[derive(Debug, Clone, Default)]
pub struct ControllerAddress {
    pub host: String,
    pub port: u16,
}

/// Returns the table that `show` prints for these words.
pub fn show(
    context: &AccountingContext,
    words: &[String],
    look: TableOptions,
    controller: &ControllerAddress,
) -> Result<String, EarlyExit> {
    let entity = words.first().and_then(|word| super::words::entity(word)).ok_or_else(no_entity)?;
    let query = parse_query(words.get(1..).unwrap_or_default(), entity, look)?;
    match entity {
        Entity::Association => show_associations(context, &query, look),
        Entity::Account => show_accounts(context, &query, look),
        Entity::User => show_users(context, &query, look),
        Entity::Qos => show_qos(context, &query, look),
        Entity::Cluster => show_clusters(context, &query, look, controller),
        Entity::Tres => print_strings(columns::TRES, &query, look, tres_rows(context)),
        Entity::Wckey => print_strings(columns::WCKEY, &query, look, Vec::new()),
        Entity::Problem => print_strings(columns::PROBLEM, &query, look, problem_rows(context)),
        Entity::Resource => print_strings(columns::RESOURCE, &query, look, Vec::new()),
        Entity::Reservation => print_strings(columns::RESERVATION, &query, look, Vec::new()),
        Entity::Federation => print_strings(columns::FEDERATION, &query, look, Vec::new()),
        // The controller holds the only record of each job, so accounting cannot disagree with it.
        Entity::RunawayJobs => Ok(format!("Runaway Jobs: No runaway jobs found on cluster {}\n", context.cluster)),
        Entity::Configuration => Err(not_kept("the configuration: see `scontrol show config`")),
        Entity::Stats => Err(not_kept("statistics of a database: there is none")),
        Entity::Event | Entity::Transaction => Err(not_kept("its history among the accounting records")),
        Entity::Coordinator | Entity::Job => Err(no_entity()),
    }
}

fn not_kept(what: &str) -> EarlyExit {
    EarlyExit::err(format!("sacctmgr: error: gpunion does not keep {what}\n"))
}

fn no_entity() -> EarlyExit {
    EarlyExit::err(
        "No valid entity in list command\n\
         Input line must include \"Account\", \"Association\", \"Cluster\", \"Configuration\",\n\
         \"Event\", \"Federation\", \"Problem\", \"QOS\", \"Resource\", \"Reservation\",\n\
         \"RunAwayJobs\", \"Stats\", \"Transaction\", \"TRES\", \"User\", or \"WCKey\"\n",
    )
}

fn choose_columns<K: Copy>(
    columns: &[Column<K>],
    query: &ShowQuery,
    default: &str,
) -> Result<Vec<ChosenColumn<K>>, EarlyExit> {
    table::choose(columns, if query.format.is_empty() { default } else { &query.format })
}

fn print_strings(
    columns: &[Column<usize>],
    query: &ShowQuery,
    look: TableOptions,
    rows: Vec<Vec<String>>,
) -> Result<String, EarlyExit> {
    let all: Vec<&str> = columns.iter().map(|column| column.name).collect();
    let chosen = choose_columns(columns, query, &all.join(","))?;
    Ok(table::print(&chosen, rows, look.style, !look.bare, |row, at| row.get(at).cloned().unwrap_or_default()))
}

/// Returns whether an association passes the filters of `query`.
fn is_selected_association(context: &AccountingContext, query: &ShowQuery, association: &Association) -> bool {
    let book = &context.book;
    let parent = book.account(&association.account).and_then(|account| account.parent.as_deref()).unwrap_or_default();
    passes_filter(&query.accounts, &association.account)
        && passes_filter(&query.clusters, &context.cluster.to_lowercase())
        && (query.users.is_empty() || association.user.as_ref().is_some_and(|user| query.users.contains(user)))
        && (query.partitions.is_empty()
            || association.partition.as_ref().is_some_and(|name| query.partitions.contains(name)))
        && passes_filter(&query.parents, parent)
        && passes_filter(&query.ids, &association.id.to_string())
        && (query.qos.is_empty()
            || qos_names(book, &book.qos_of(association)).iter().any(|name| query.qos.contains(name)))
        && (!query.only_defaults || is_with_default_account(book, association))
}

fn is_with_default_account(book: &Book, association: &Association) -> bool {
    let user = association.user.as_deref().and_then(|user| book.user(user));
    user.is_some_and(|user| user.default_account.as_ref() == Some(&association.account))
}

fn show_associations(context: &AccountingContext, query: &ShowQuery, look: TableOptions) -> Result<String, EarlyExit> {
    let mut chosen = choose_columns(columns::RECORDS, query, columns::ASSOCIATION)?;
    if query.tree {
        for column in chosen.iter_mut().filter(|column| column.key == RecordField::Account) {
            column.width = columns::TREE_ACCOUNT_WIDTH;
        }
    }
    let tree = context.book.tree();
    let rows = tree.iter().filter(|(_, association)| is_selected_association(context, query, association)).map(
        |(depth, association)| RecordRow {
            account: context.book.account(&association.account).map(|shared| &**shared),
            association: Some(association),
            depth: *depth,
            user: None,
        },
    );
    Ok(table::print(&chosen, rows, look.style, !look.bare, |row, key| cell(context, query, row, key)))
}

/// Returns whether the table needs a row for each association: because of `withassoc`, or because `format=` names a
/// column outside `own_keys`.
fn wants_associations(query: &ShowQuery, chosen: &[ChosenColumn<RecordField>], own_keys: &[RecordField]) -> bool {
    query.associations || (!query.format.is_empty() && chosen.iter().any(|column| !own_keys.contains(&column.key)))
}

/// Returns the default format of the table of accounts or users, with the columns that the query's flags add.
fn default_format(query: &ShowQuery, base: &str, association_columns: &str) -> String {
    let mut format = base.to_owned();
    if query.coordinators {
        format.push_str(",coord");
    }
    if query.associations {
        format.push(',');
        format.push_str(association_columns);
    }
    format
}

fn show_accounts(context: &AccountingContext, query: &ShowQuery, look: TableOptions) -> Result<String, EarlyExit> {
    const OWN_KEYS: &[RecordField] =
        &[RecordField::Account, RecordField::Description, RecordField::Organization, RecordField::Coordinators];
    let default = default_format(query, columns::ACCOUNT, columns::ACCOUNT_ASSOCIATIONS);
    let chosen = choose_columns(columns::RECORDS, query, &default)?;
    let by_associations = wants_associations(query, &chosen, OWN_KEYS);
    let book = &context.book;
    let mut rows = Vec::new();
    for account in book.accounts() {
        let is_selected = passes_filter(&query.names, &account.name)
            && passes_filter(&query.accounts, &account.name)
            && passes_filter(&query.descriptions, &account.description.to_lowercase())
            && passes_filter(&query.organizations, &account.organization.to_lowercase());
        if !is_selected {
            continue;
        }
        let row = RecordRow { account: Some(account), ..RecordRow::default() };
        if by_associations {
            let selected = book
                .associations_in(&account.name)
                .filter(|association| is_selected_association(context, query, association));
            rows.extend(selected.map(|association| RecordRow { association: Some(association), ..row }));
        } else {
            rows.push(row);
        }
    }
    Ok(table::print(&chosen, rows, look.style, !look.bare, |row, key| cell(context, query, row, key)))
}

fn show_users(context: &AccountingContext, query: &ShowQuery, look: TableOptions) -> Result<String, EarlyExit> {
    const OWN_KEYS: &[RecordField] = &[
        RecordField::User,
        RecordField::Admin,
        RecordField::Coordinators,
        RecordField::DefaultAccount,
        RecordField::DefaultWckey,
        RecordField::Nothing,
    ];
    let default = default_format(query, columns::USER, columns::USER_ASSOCIATIONS);
    let chosen = choose_columns(columns::RECORDS, query, &default)?;
    let by_associations = wants_associations(query, &chosen, OWN_KEYS);
    // With one of these filters, a user is only listed if one of their associations passes.
    let needs_association = !query.accounts.is_empty() || !query.partitions.is_empty() || !query.qos.is_empty();
    let book = &context.book;
    let mut rows = Vec::new();
    for user in book.users() {
        let is_selected = passes_filter(&query.names, &user.name)
            && passes_filter(&query.users, &user.name)
            && passes_filter(&query.default_accounts, user.default_account.as_deref().unwrap_or_default())
            && query.admin.is_none_or(|level| level == user.admin);
        if !is_selected {
            continue;
        }
        let row = RecordRow { user: Some(user), ..RecordRow::default() };
        // A user's associations are listed in the order in which they were created.
        let mut selected =
            book.associations_of(&user.name).filter(|association| is_selected_association(context, query, association));
        if by_associations {
            rows.extend(selected.map(|association| RecordRow { association: Some(association), ..row }));
        } else if !needs_association || selected.next().is_some() {
            rows.push(row);
        }
    }
    Ok(table::print(&chosen, rows, look.style, !look.bare, |row, key| cell(context, query, row, key)))
}

fn show_clusters(
    context: &AccountingContext,
    query: &ShowQuery,
    look: TableOptions,
    controller: &ControllerAddress,
) -> Result<String, EarlyExit> {
    let chosen = choose_columns(columns::RECORDS, query, columns::CLUSTER)?;
    let cluster = context.cluster.to_lowercase();
    let mut rows = Vec::new();
    if passes_filter(&query.names, &cluster) && passes_filter(&query.clusters, &cluster) {
        // The cluster's limits are those of the root account.
        let root = context.book.at(&account_place(ROOT));
        rows.push(RecordRow { association: root.map(|shared| &**shared), ..RecordRow::default() });
    }
    Ok(table::print(&chosen, rows, look.style, !look.bare, |row, key| match key {
        RecordField::ControlHost => controller.host.clone(),
        RecordField::ControlPort => controller.port.to_string(),
        // This is the version of Slurm's protocol, which gpunion does not speak.
        RecordField::Rpc => "0".to_owned(),
        key => cell(context, query, row, key),
    }))
}

/// Returns the names of these qualities of service, sorted.
pub(crate) fn qos_names(book: &Book, ids: &[QosId]) -> Vec<String> {
    let mut names: Vec<String> = ids.iter().filter_map(|id| book.qos(*id)).map(|qos| qos.name.clone()).collect();
    names.sort();
    names
}

/// Formats the amount to which a rule limits one resource. The result is empty if there is no such limit.
fn show_tres_amount(limits: &Limits, rule: Rule, tres: &Tres) -> String {
    let found = limits.of(rule).find(|(of, _)| *of == Some(tres)).map(|(_, value)| value);
    match (found, tres) {
        (None, _) => String::new(),
        (Some(value), Tres::Memory) => crate::text::memory::exact(value),
        (Some(value), _) => value.to_string(),
    }
}

fn or_empty(text: Option<&str>) -> String {
    text.unwrap_or_default().to_owned()
}

fn shown_limits(book: &Book, query: &ShowQuery, row: &RecordRow<'_>) -> Limits {
    match row.association {
        Some(association) if query.own_limits => association.limits.clone(),
        Some(association) => book.limits_of(association),
        None => Limits::default(),
    }
}

fn cell(context: &AccountingContext, query: &ShowQuery, row: &RecordRow<'_>, key: RecordField) -> String {
    let book = &context.book;
    let association = row.association;
    let user_name = row.user.map(|user| user.name.as_str()).or_else(|| association?.user.as_deref());
    let user = row.user.or_else(|| book.user(user_name?).map(|shared| &**shared));
    match key {
        RecordField::Account => {
            let name = association
                .map(|association| association.account.as_str())
                .or(row.account.map(|account| account.name.as_str()));
            let indent = if query.tree { " ".repeat(row.depth) } else { String::new() };
            format!("{indent}{}", name.unwrap_or_default())
        }
        RecordField::Description => or_empty(row.account.map(|account| account.description.as_str())),
        RecordField::Organization => or_empty(row.account.map(|account| account.organization.as_str())),
        RecordField::Coordinators => match (row.user, row.account) {
            (Some(user), _) => user.coordinates.join(","),
            (None, Some(account)) => {
                let names = book.users().filter(|user| user.coordinates.contains(&account.name));
                names.map(|user| user.name.clone()).collect::<Vec<_>>().join(",")
            }
            _ => String::new(),
        },
        RecordField::Cluster => context.cluster.clone(),
        RecordField::ParentName => match association {
            Some(association) if association.user.is_none() => {
                or_empty(book.account(&association.account).and_then(|account| account.parent.as_deref()))
            }
            _ => String::new(),
        },
        RecordField::User => or_empty(user_name),
        RecordField::Partition => or_empty(association.and_then(|association| association.partition.as_deref())),
        RecordField::Share => match association.map(|association| association.fairshare) {
            Some(Fairshare::Shares(shares)) => shares.to_string(),
            Some(Fairshare::Parent) => "parent".to_owned(),
            None => String::new(),
        },
        RecordField::Priority => {
            association.and_then(|association| association.priority).map_or_else(String::new, |value| value.to_string())
        }
        RecordField::Limit(rule) => limit::show(&shown_limits(book, query, row), rule),
        RecordField::Cpus(rule) => show_tres_amount(&shown_limits(book, query, row), rule, &Tres::Cpu),
        RecordField::Memory(rule) => show_tres_amount(&shown_limits(book, query, row), rule, &Tres::Memory),
        RecordField::Nodes(rule) => show_tres_amount(&shown_limits(book, query, row), rule, &Tres::Node),
        RecordField::Qos => {
            association.map_or_else(String::new, |association| qos_names(book, &book.qos_of(association)).join(","))
        }
        RecordField::DefaultQos => {
            let default =
                association.and_then(|association| book.default_qos_of(association)).and_then(|id| book.qos(id));
            or_empty(default.map(|qos| qos.name.as_str()))
        }
        RecordField::DefaultAccount => or_empty(user.and_then(|user| user.default_account.as_deref())),
        RecordField::DefaultWckey => or_empty(user.and_then(|user| user.default_wckey.as_deref())),
        RecordField::Admin => or_empty(user.map(|user| admin_name(user.admin))),
        RecordField::Id => association.map_or_else(String::new, |association| association.id.to_string()),
        RecordField::Lineage => association.map_or_else(String::new, |association| lineage(book, association)),
        RecordField::ControlHost | RecordField::ControlPort | RecordField::Rpc | RecordField::Nothing => String::new(),
    }
}

/// Returns the association's path from the root account, such as `/physics/0-alice/`.
pub(crate) fn lineage(book: &Book, association: &Association) -> String {
    let mut ancestors: Vec<&str> = book.line(&association.account).map(|account| account.name.as_str()).collect();
    ancestors.retain(|name| *name != ROOT);
    ancestors.reverse();
    let mut path = format!("/{}", ancestors.iter().map(|name| format!("{name}/")).collect::<String>());
    if let Some(user) = &association.user {
        // `0-` is Slurm's mark for a user in such a path.
        path.push_str(&format!("0-{user}/"));
    }
    path
}

fn show_qos(context: &AccountingContext, query: &ShowQuery, look: TableOptions) -> Result<String, EarlyExit> {
    let chosen = choose_columns(columns::QOS, query, columns::QOS_ALL)?;
    let rows = context.book.all_qos().filter(|qos| {
        passes_filter(&query.names, &qos.name)
            && passes_filter(&query.qos, &qos.name)
            && passes_filter(&query.ids, &qos.id.to_string())
            && passes_filter(&query.descriptions, &qos.description.to_lowercase())
    });
    Ok(table::print(&chosen, rows, look.style, !look.bare, |qos, key| qos_cell(&context.book, qos, key)))
}

fn qos_cell(book: &Book, qos: &Qos, key: QosField) -> String {
    match key {
        QosField::Name => qos.name.clone(),
        QosField::Id => qos.id.to_string(),
        QosField::Description => qos.description.clone(),
        QosField::Priority => qos.priority.to_string(),
        QosField::Grace => time::long(u64::from(qos.grace_s)),
        QosField::Preempt => qos_names(book, &qos.preempt).join(","),
        QosField::PreemptMode => settings::mode_name(qos.preempt_mode).to_owned(),
        QosField::PreemptExempt => qos.preempt_exempt_s.map_or_else(String::new, |s| time::long(u64::from(s))),
        QosField::Flags => settings::flag_names(&qos.flags),
        QosField::UsageFactor => settings::decimal(qos.usage_factor_millionths),
        QosField::UsageThreshold => qos.usage_threshold_millionths.map_or_else(String::new, settings::decimal),
        QosField::Limit(rule) => limit::show(&qos.limits, rule),
        QosField::Cpus(rule) => show_tres_amount(&qos.limits, rule, &Tres::Cpu),
        QosField::Nodes(rule) => show_tres_amount(&qos.limits, rule, &Tres::Node),
    }
}

fn tres_rows(context: &AccountingContext) -> Vec<Vec<String>> {
    trackable_resources(context)
        .into_iter()
        .map(|(kind, name, id)| vec![kind.to_owned(), name, id.to_string()])
        .collect()
}

/// Returns the type, name and id of each trackable resource. Slurm's built-in ones have fixed ids, and generic
/// resources are numbered from 1001.
pub(crate) fn trackable_resources(context: &AccountingContext) -> Vec<(&'static str, String, u32)> {
    const FIXED: [(&str, &str); 8] = [
        ("cpu", ""),
        ("mem", ""),
        ("energy", ""),
        ("node", ""),
        ("billing", ""),
        ("fs", "disk"),
        ("vmem", ""),
        ("pages", ""),
    ];
    let mut gres = Vec::new();
    for name in &context.gres {
        gres.push(name.clone());
        // Slurm tracks the memory and the utilisation of GPUs wherever it tracks GPUs.
        if name == "gpu" {
            gres.extend(["gpumem".to_owned(), "gpuutil".to_owned()]);
        }
    }
    let fixed = FIXED.iter().zip(1..).map(|((kind, name), id)| (*kind, (*name).to_owned(), id));
    let generic = gres.into_iter().zip(1001..).map(|(name, id)| ("gres", name, id));
    fixed.chain(generic).collect()
}

/// Returns the rows of `show problem`: accounts without users or sub-accounts, and users without a uid.
fn problem_rows(context: &AccountingContext) -> Vec<Vec<String>> {
    let book = &context.book;
    let mut rows = Vec::new();
    for account in book.accounts() {
        let has_children = book.children(&account.name).next().is_some();
        if !has_children && book.associations_in(&account.name).all(|association| association.user.is_none()) {
            rows.push([&context.cluster, &account.name, "", "Account has no users"].map(str::to_owned).to_vec());
        }
    }
    for user in book.users().filter(|user| user.uid.is_none()) {
        rows.push([&context.cluster, "", &user.name, "User does not have a uid"].map(str::to_owned).to_vec());
    }
    rows
}
