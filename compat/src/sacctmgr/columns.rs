//! The columns that `format=` can name, and the default format of each table.

use gpun_core::accounting::Rule;

use super::table::Column;

/// The content of a column in the tables of accounts, users, associations and the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RecordField {
    Account,
    Description,
    Organization,
    Coordinators,
    Cluster,
    ControlHost,
    ControlPort,
    Rpc,
    ParentName,
    User,
    Partition,
    Share,
    Priority,
    /// The whole limit: its number, or the list of its resources.
    Limit(Rule),
    /// Only the limit's number of CPUs.
    Cpus(Rule),
    /// Only the limit's memory.
    Memory(Rule),
    /// Only the limit's number of nodes.
    Nodes(Rule),
    Qos,
    DefaultQos,
    DefaultAccount,
    DefaultWckey,
    Admin,
    Id,
    Lineage,
    /// A column of Slurm's that gpunion always leaves empty.
    Nothing,
}

const fn column<K>(name: &'static str, least: usize, head: &'static str, width: i32, key: K) -> Column<K> {
    Column { name, least, head, width, key }
}

/// Columns of accounts, users, associations and the cluster.
pub(crate) const RECORDS: &[Column<RecordField>] = &[
    column("Account", 3, "Account", 10, RecordField::Account),
    column("AdminLevel", 2, "Admin", 9, RecordField::Admin),
    column("Cluster", 2, "Cluster", 10, RecordField::Cluster),
    column("ControlHost", 8, "ControlHost", 15, RecordField::ControlHost),
    column("ControlPort", 8, "ControlPort", 12, RecordField::ControlPort),
    column("Coordinators", 2, "Coord Accounts", 20, RecordField::Coordinators),
    column("DefaultAccount", 8, "Def Acct", 10, RecordField::DefaultAccount),
    column("DefaultQOS", 8, "Def QOS", 9, RecordField::DefaultQos),
    column("DefaultWCKey", 8, "Def WCKey", 10, RecordField::DefaultWckey),
    column("Description", 3, "Descr", 20, RecordField::Description),
    column("Fairshare", 1, "Share", 9, RecordField::Share),
    column("GrpCPUMins", 8, "GrpCPUMins", 11, RecordField::Cpus(Rule::GrpTresMin)),
    column("GrpCPURunMins", 7, "GrpCPURunMins", 13, RecordField::Cpus(Rule::GrpTresRunMin)),
    column("GrpCPUs", 4, "GrpCPUs", 8, RecordField::Cpus(Rule::GrpTres)),
    column("GrpJobs", 4, "GrpJobs", 7, RecordField::Limit(Rule::GrpJobs)),
    column("GrpJobsAccrue", 8, "GrpJobsAccrue", 13, RecordField::Limit(Rule::GrpJobsAccrue)),
    column("GrpMemory", 4, "GrpMem", 7, RecordField::Memory(Rule::GrpTres)),
    column("GrpNodes", 4, "GrpNodes", 8, RecordField::Nodes(Rule::GrpTres)),
    column("GrpSubmitJobs", 4, "GrpSubmit", 9, RecordField::Limit(Rule::GrpSubmit)),
    column("GrpTRES", 4, "GrpTRES", 13, RecordField::Limit(Rule::GrpTres)),
    column("GrpTRESMins", 8, "GrpTRESMins", 13, RecordField::Limit(Rule::GrpTresMin)),
    column("GrpTRESRunMins", 8, "GrpTRESRunMins", 13, RecordField::Limit(Rule::GrpTresRunMin)),
    column("GrpWall", 4, "GrpWall", 11, RecordField::Limit(Rule::GrpWallMin)),
    column("ID", 2, "ID", 6, RecordField::Id),
    column("Lineage", 3, "Lineage", -20, RecordField::Lineage),
    column("MaxCPUMinsPerJob", 7, "MaxCPUMins", 11, RecordField::Cpus(Rule::MaxTresMin)),
    column("MaxCPUsPerJob", 7, "MaxCPUs", 8, RecordField::Cpus(Rule::MaxTres)),
    column("MaxJobs", 4, "MaxJobs", 7, RecordField::Limit(Rule::MaxJobs)),
    column("MaxJobsAccrue", 8, "MaxJobsAccrue", 13, RecordField::Limit(Rule::MaxJobsAccrue)),
    column("MaxNodesPerJob", 4, "MaxNodes", 8, RecordField::Nodes(Rule::MaxTres)),
    column("MaxSubmitJobs", 4, "MaxSubmit", 9, RecordField::Limit(Rule::MaxSubmit)),
    column("MaxTRESPerJob", 7, "MaxTRES", 13, RecordField::Limit(Rule::MaxTres)),
    column("MaxTRESPerNode", 11, "MaxTRESPerNode", 14, RecordField::Limit(Rule::MaxTresPerNode)),
    column("MaxTRESMinsPerJob", 8, "MaxTRESMins", 13, RecordField::Limit(Rule::MaxTresMin)),
    column("MaxWallDurationPerJob", 4, "MaxWall", 11, RecordField::Limit(Rule::MaxWallMin)),
    column("MinPrioThresh", 4, "MinPrioThres", 12, RecordField::Limit(Rule::MinPriority)),
    column("Name", 1, "Name", 10, RecordField::User),
    column("Organization", 1, "Org", 20, RecordField::Organization),
    column("ParentID", 7, "Par ID", 6, RecordField::Nothing),
    column("ParentName", 7, "ParentName", 10, RecordField::ParentName),
    column("Partition", 4, "Partition", 10, RecordField::Partition),
    column("Priority", 3, "Priority", 10, RecordField::Priority),
    column("QOS", 1, "QOS", 20, RecordField::Qos),
    column("QosRaw", 4, "QOS_RAW", 10, RecordField::Nothing),
    column("RPC", 1, "RPC", 5, RecordField::Rpc),
    column("Shares", 1, "Share", 9, RecordField::Share),
    column("User", 1, "User", 10, RecordField::User),
    column("WCKeys", 2, "WCKeys", 20, RecordField::Nothing),
];

/// The default format of `show association`.
pub(crate) const ASSOCIATION: &str = "cluster,account,user,partition,share,priority,grpjobs,grptres,grpsubmit,grpwall,grptresmins,\
    maxjobs,maxtres,maxtrespernode,maxsubmit,maxwall,maxtresmins,qos,defaultqos,grptresrunmins";
/// The width of the account column with `tree`. It is left-aligned, so that the indentation shows.
pub(crate) const TREE_ACCOUNT_WIDTH: i32 = -20;
/// The default format of `show account`.
pub const ACCOUNT: &str = "account,descr,org";
/// The columns that `withassoc` appends to [`ACCOUNT`].
pub(crate) const ACCOUNT_ASSOCIATIONS: &str = "cluster,parentname,user,share,priority,grpjobs,grpnodes,grpcpus,grpmem,grpsubmit,\
    grpwall,grpcpumins,maxjobs,maxnodes,maxcpus,maxsubmit,maxwall,maxcpumins,qos,defaultqos";
/// The default format of `show user`.
pub const USER: &str = "user,defaultaccount,adminlevel";
/// The columns that `withassoc` appends to [`USER`].
pub(crate) const USER_ASSOCIATIONS: &str = "cluster,account,partition,share,priority,maxjobs,maxnodes,maxcpus,maxsubmit,maxwall,\
    maxcpumins,qos,defaultqos";
/// The default format of `show cluster`.
pub const CLUSTER: &str = "cluster,controlhost,controlport,rpc,share,grpjobs,grptres,grpsubmit,maxjobs,maxtres,maxsubmit,\
    maxwall,qos,defaultqos";

/// The content of a column in the table of qualities of service.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum QosField {
    Name,
    Id,
    Description,
    Priority,
    Grace,
    Preempt,
    PreemptMode,
    PreemptExempt,
    Flags,
    UsageFactor,
    UsageThreshold,
    /// The whole limit: its number, or the list of its resources.
    Limit(Rule),
    /// Only the limit's number of CPUs.
    Cpus(Rule),
    /// Only the limit's number of nodes.
    Nodes(Rule),
}

/// Columns of qualities of service.
pub const QOS: &[Column<QosField>] = &[
    column("Name", 1, "Name", 10, QosField::Name),
    column("Description", 1, "Descr", 20, QosField::Description),
    column("Flags", 2, "Flags", 20, QosField::Flags),
    column("GraceTime", 3, "GraceTime", 10, QosField::Grace),
    column("GrpCPUMins", 8, "GrpCPUMins", 11, QosField::Cpus(Rule::GrpTresMin)),
    column("GrpCPURunMins", 7, "GrpCPURunMins", 13, QosField::Cpus(Rule::GrpTresRunMin)),
    column("GrpCPUs", 4, "GrpCPUs", 8, QosField::Cpus(Rule::GrpTres)),
    column("GrpJobs", 4, "GrpJobs", 7, QosField::Limit(Rule::GrpJobs)),
    column("GrpJobsAccrue", 8, "GrpJobsAccrue", 13, QosField::Limit(Rule::GrpJobsAccrue)),
    column("GrpNodes", 4, "GrpNodes", 8, QosField::Nodes(Rule::GrpTres)),
    column("GrpSubmitJobs", 4, "GrpSubmit", 9, QosField::Limit(Rule::GrpSubmit)),
    column("GrpTRES", 4, "GrpTRES", 13, QosField::Limit(Rule::GrpTres)),
    column("GrpTRESMins", 8, "GrpTRESMins", 13, QosField::Limit(Rule::GrpTresMin)),
    column("GrpTRESRunMins", 8, "GrpTRESRunMins", 13, QosField::Limit(Rule::GrpTresRunMin)),
    column("GrpWall", 4, "GrpWall", 11, QosField::Limit(Rule::GrpWallMin)),
    column("ID", 2, "ID", 6, QosField::Id),
    column("MaxCPUMinsPerJob", 7, "MaxCPUMins", 11, QosField::Cpus(Rule::MaxTresMin)),
    column("MaxCPUsPerJob", 7, "MaxCPUs", 8, QosField::Cpus(Rule::MaxTres)),
    column("MaxCPUsPerUser", 11, "MaxCPUsPU", 9, QosField::Cpus(Rule::MaxTresPerUser)),
    column("MaxJobsPU", 4, "MaxJobsPU", 9, QosField::Limit(Rule::MaxJobsPerUser)),
    column("MaxJobsPerUser", 11, "MaxJobsPU", 9, QosField::Limit(Rule::MaxJobsPerUser)),
    column("MaxJobsPA", 9, "MaxJobsPA", 9, QosField::Limit(Rule::MaxJobsPerAccount)),
    column("MaxJobsPerAccount", 11, "MaxJobsPA", 9, QosField::Limit(Rule::MaxJobsPerAccount)),
    column("MaxJobsAccruePU", 15, "MaxJobsAccruePU", 15, QosField::Limit(Rule::MaxJobsAccruePerUser)),
    column("MaxJobsAccruePA", 15, "MaxJobsAccruePA", 15, QosField::Limit(Rule::MaxJobsAccruePerAccount)),
    column("MaxNodesPerJob", 4, "MaxNodes", 8, QosField::Nodes(Rule::MaxTres)),
    column("MaxNodesPerUser", 12, "MaxNodesPU", 10, QosField::Nodes(Rule::MaxTresPerUser)),
    column("MaxSubmitPU", 4, "MaxSubmitPU", 11, QosField::Limit(Rule::MaxSubmitPerUser)),
    column("MaxSubmitJobsPerUser", 10, "MaxSubmitPU", 11, QosField::Limit(Rule::MaxSubmitPerUser)),
    column("MaxSubmitPA", 11, "MaxSubmitPA", 11, QosField::Limit(Rule::MaxSubmitPerAccount)),
    column("MaxSubmitJobsPerAccount", 17, "MaxSubmitPA", 11, QosField::Limit(Rule::MaxSubmitPerAccount)),
    column("MaxTRESPerJob", 7, "MaxTRES", 13, QosField::Limit(Rule::MaxTres)),
    column("MaxTRESPerNode", 11, "MaxTRESPerNode", 14, QosField::Limit(Rule::MaxTresPerNode)),
    column("MaxTRESMinsPerJob", 8, "MaxTRESMins", 13, QosField::Limit(Rule::MaxTresMin)),
    column("MaxTRESPU", 9, "MaxTRESPU", 13, QosField::Limit(Rule::MaxTresPerUser)),
    column("MaxTRESPerUser", 11, "MaxTRESPU", 13, QosField::Limit(Rule::MaxTresPerUser)),
    column("MaxTRESPA", 9, "MaxTRESPA", 13, QosField::Limit(Rule::MaxTresPerAccount)),
    column("MaxTRESPerAccount", 11, "MaxTRESPA", 13, QosField::Limit(Rule::MaxTresPerAccount)),
    column("MaxTRESRunMinsPA", 15, "MaxTRESRunMinsPA", 22, QosField::Limit(Rule::MaxTresRunMinPerAccount)),
    column("MaxTRESRunMinsPU", 15, "MaxTRESRunMinsPU", 22, QosField::Limit(Rule::MaxTresRunMinPerUser)),
    column("MaxWallDurationPerJob", 4, "MaxWall", 11, QosField::Limit(Rule::MaxWallMin)),
    column("MinPrioThreshold", 4, "MinPrioThres", 12, QosField::Limit(Rule::MinPriority)),
    column("MinTRESPerJob", 4, "MinTRES", 13, QosField::Limit(Rule::MinTres)),
    column("PreemptMode", 8, "PreemptMode", 11, QosField::PreemptMode),
    column("PreemptExemptTime", 8, "PreemptExemptTime", 19, QosField::PreemptExempt),
    column("Preempt", 3, "Preempt", 10, QosField::Preempt),
    column("Priority", 3, "Priority", 10, QosField::Priority),
    column("UsageFactor", 6, "UsageFactor", 11, QosField::UsageFactor),
    column("UsageThreshold", 6, "UsageThres", 10, QosField::UsageThreshold),
];

/// The default format of `show qos`.
pub(crate) const QOS_ALL: &str = "name,priority,gracetime,preempt,preemptexempttime,preemptmode,flags%40,usagethres,usagefactor,\
    grptres,grptresmins,grptresrunmins,grpjobs,grpsubmit,grpwall,maxtres,maxtrespernode,maxtresmins,maxwall,maxtrespu,\
    maxjobspu,maxsubmitpu,maxtrespa,maxtresrunminspa,maxtresrunminspu,maxjobspa,maxsubmitpa,mintres";

/// The key of a column in a table whose rows are lists of strings: the index of its cell.
pub type CellIndex = usize;

const fn text_column(name: &'static str, head: &'static str, width: i32, key: CellIndex) -> Column<CellIndex> {
    Column { name, least: 1, head, width, key }
}

/// The columns of `show tres`.
pub const TRES: &[Column<CellIndex>] =
    &[text_column("Type", "Type", 8, 0), text_column("Name", "Name", 15, 1), text_column("ID", "ID", 6, 2)];
/// The columns of `show wckey`.
pub const WCKEY: &[Column<CellIndex>] = &[
    text_column("WCKey", "WCKey", 10, 0),
    text_column("Cluster", "Cluster", 10, 1),
    text_column("User", "User", 10, 2),
];
/// The columns of `show problem`.
pub(crate) const PROBLEM: &[Column<CellIndex>] = &[
    text_column("Cluster", "Cluster", 10, 0),
    text_column("Account", "Account", 10, 1),
    text_column("User", "User", 10, 2),
    text_column("Problem", "Problem", 40, 3),
];
/// The columns of `show resource`.
pub(crate) const RESOURCE: &[Column<CellIndex>] = &[
    text_column("Name", "Name", 10, 0),
    text_column("Server", "Server", 10, 1),
    text_column("Type", "Type", 8, 2),
    text_column("Count", "Count", 6, 3),
    text_column("LastConsumed", "LastConsumed", 12, 4),
    text_column("Allocated", "Allocated", 9, 5),
    text_column("ServerType", "ServerType", 10, 6),
    text_column("Flags", "Flags", 20, 7),
];
/// The columns of `show reservation`.
pub const RESERVATION: &[Column<CellIndex>] = &[
    text_column("Cluster", "Cluster", 10, 0),
    text_column("Name", "Name", 15, 1),
    text_column("TRES", "TRES", 30, 2),
    text_column("TimeStart", "TimeStart", 19, 3),
    text_column("TimeEnd", "TimeEnd", 19, 4),
    text_column("UnusedWall", "UnusedWall", 10, 5),
];
/// The columns of `show federation`.
pub const FEDERATION: &[Column<CellIndex>] = &[
    text_column("Federation", "Federation", 10, 0),
    text_column("Cluster", "Cluster", 10, 1),
    text_column("ID", "ID", 2, 2),
    text_column("Features", "Features", 20, 3),
    text_column("FedState", "FedState", 12, 4),
];
