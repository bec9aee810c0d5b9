//! The mirror: the state's records on disk, as tables of keys and CBOR values.
//!
//! This module defines only the format. The storage is in another crate, behind [`MirrorSink`].

use minicbor::{Decode, Encode};

use crate::{JobId, NodeId, RequestId, TimeMs, stats::JobCounts};

/// The tables of the mirror. Their numbers are part of the disk format, and 7 is retired.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[repr(u8)]
pub enum Table {
    /// The single [`Meta`] record.
    Meta = 0,
    /// The single record of the settings.
    Settings = 1,
    /// Jobs by id.
    Job = 2,
    /// Nodes by id.
    Node = 3,
    /// Partitions by name.
    Partition = 4,
    /// Blobs by digest.
    Blob = 5,
    /// A [`RequestRecord`] for each remembered request id.
    Request = 6,
    /// Reservations by name.
    Reservation = 8,
    /// An index of the history by array. Its values are empty.
    RecordByArray = 15,
    /// The history: ended attempts of jobs, by [`crate::history::RecordKey`].
    Record = 16,
    /// An index of the history by end time.
    RecordByTime = 17,
    /// An index of the history by user and end time.
    RecordByUser = 18,
    /// An index of the history by the digests of its blobs. Its values are empty.
    ///
    /// It shows whether a record that is being deleted is the last one to use a blob.
    RecordBlob = 19,
    /// Accounts by name.
    Account = 20,
    /// Users by name.
    User = 21,
    /// Associations by id.
    Association = 22,
    /// Qualities of service by id.
    Qos = 23,
    /// The single record with the next ids of accounting.
    AccountingCounters = 24,
    /// Steps of running jobs by job and number.
    Step = 25,
    /// The step counters of running jobs, by job.
    StepCount = 26,
    /// Steps that have ended: see [`crate::history::step_key`].
    StepRecord = 27,
    /// The results so far of arrays whose users get mail about them, by array.
    ArrayTally = 28,
    /// The single record of the cluster's machines.
    Machines = 29,
    /// The usage of ended runs, by the encoded [`crate::share::Payer`].
    Spent = 30,
    /// The usage of budgets, by the encoded [`crate::accounting::UsageGroup`].
    Ledger = 31,
    /// A [`crate::history::LateFailure`] for each record that needs one, by the record's key.
    RecordFailure = 32,
    /// Tables of recurring jobs, by their user's id.
    Crontab = 33,
    /// The entries of [`Self::RecordByTime`] for attempts that ended more than [`crate::history::LONG_STAY_S`] after
    /// their job arrived.
    RecordLongStay = 34,
    /// A [`crate::gpu_use::GpuUseRecord`] for each day and machine: see [`crate::gpu_use::Day::key`].
    GpuUse = 35,
    /// A [`crate::history::CorrectedMove`] for each record that needs one, by [`crate::history::CorrectedMove::key`].
    RecordMove = 36,
    /// The audit trail: each [`crate::audit::AuditEntry`] by its number.
    Audit = 37,
    /// An index of the trail with empty values: see [`crate::audit::index_key`].
    AuditByTime = 38,
    /// An index of the trail by the people of each entry, and then by time.
    AuditByPerson = 39,
    /// Each [`crate::audit::NodeEvent`] that has ended.
    NodeEvent = 40,
    /// The latest commit of each of the depot's catalogs, by the encoded [`crate::depot::CatalogOwner`].
    DepotCatalog = 41,
}

impl Table {
    /// The tables from which a [`crate::State`] is loaded. Blobs and the history stay on disk.
    pub const LOADED: [Self; 20] = [
        Self::Meta,
        Self::Settings,
        Self::Job,
        Self::Node,
        Self::Partition,
        Self::Request,
        Self::Reservation,
        Self::Account,
        Self::User,
        Self::Association,
        Self::Qos,
        Self::AccountingCounters,
        Self::Step,
        Self::StepCount,
        Self::ArrayTally,
        Self::Machines,
        Self::Spent,
        Self::Ledger,
        Self::Crontab,
        Self::DepotCatalog,
    ];
}

/// Receives the records that applying an entry has changed.
pub trait MirrorSink {
    fn put(&mut self, table: Table, key: &[u8], value: Vec<u8>);
    fn delete(&mut self, table: Table, key: &[u8]);
}

/// A sink that discards everything, for trying entries on a copy of the state.
#[derive(Debug, Clone, Copy)]
pub struct Discard;

impl MirrorSink for Discard {
    fn put(&mut self, _: Table, _: &[u8], _: Vec<u8>) {}
    fn delete(&mut self, _: Table, _: &[u8]) {}
}

/// The counters and clocks of the state.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Encode, Decode)]
#[cbor(map)]
pub struct Meta {
    #[n(0)]
    pub next_job: JobId,
    #[n(1)]
    pub next_node: NodeId,
    /// The log's time, which is the latest stamp of an entry.
    #[n(2)]
    pub now: TimeMs,
    /// The total by which the log's time was ever set back, in milliseconds.
    #[cbor(n(3), default)]
    pub turned_ms: u64,
    /// The log's time with each jump limited to one day.
    #[cbor(n(4), default)]
    pub steady: TimeMs,
    /// The numbers of jobs that were ever submitted, started and ended.
    #[cbor(n(5), default)]
    pub jobs: JobCounts,
    /// The latest version of an applied entry. It is recorded from [`crate::version::CONTROLLERS`] on.
    #[n(6)]
    pub version: Option<u16>,
    /// The highest number that a controller is known to have had.
    #[n(7)]
    pub last_controller: Option<u64>,
    /// When usage was last set to zero for a new period, or when the site set a period. `None` if it has none.
    #[n(8)]
    pub usage_period_start: Option<TimeMs>,
    #[n(9)]
    pub depot_keeper: Option<crate::depot::DepotPrimary>,
    /// The [`crate::job::Job::id_round`] of `next_job`.
    #[n(10)]
    pub id_round: Option<u16>,
    /// [`Table::RecordLongStay`] covers the records that ended after this time.
    #[n(11)]
    pub long_stays_since: Option<TimeMs>,
    #[n(12)]
    pub last_audit_number: Option<u64>,
    #[n(13)]
    pub store_claim: Option<crate::depot::StoreClaim>,
}

/// The job that a request id created, so that a repeated submission returns the same one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
pub struct RequestRecord {
    #[n(0)]
    pub job: JobId,
    /// When the request id is forgotten.
    #[n(1)]
    pub forget: TimeMs,
}

/// The key in a table that has a single record.
pub const SINGLE: &[u8] = b"";

/// Returns the key of a request id in [`Table::Request`].
pub fn request_key(request: RequestId) -> [u8; 16] {
    request.0
}

/// Encodes a record.
pub fn encode<T: Encode<()>>(value: &T) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(512);
    #[expect(
        clippy::unwrap_used,
        reason = "the error type of writing to a Vec is Infallible and our impls raise none"
    )]
    minicbor::encode(value, &mut bytes).unwrap();
    bytes
}

/// Returns the length of what [`encode`] would return, without allocating it.
pub fn encoded_len<T: Encode<()>>(value: &T) -> usize {
    struct Length(usize);
    impl minicbor::encode::Write for Length {
        type Error = std::convert::Infallible;

        fn write_all(&mut self, bytes: &[u8]) -> Result<(), Self::Error> {
            self.0 += bytes.len();
            Ok(())
        }
    }
    let mut length = Length(0);
    // This cannot fail, for the same reason as in `encode`.
    let _ = minicbor::encode(value, &mut length);
    length.0
}

pub fn decode<T: for<'b> Decode<'b, ()>>(bytes: &[u8]) -> Result<T, minicbor::decode::Error> {
    minicbor::decode(bytes)
}
