//! How the state's records are kept on disk: tables of keys and values. Who writes them stands outside.

use minicbor::{Decode, Encode};

use crate::{JobId, NodeId, RequestId, TimeMs, stats::JobCounts};

/// Tables of the mirror. Numbers are part of the disk format.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[repr(u8)]
pub enum Table {
    /// One record: [`Meta`].
    Meta = 0,
    /// Settings; one record.
    Settings = 1,
    /// Jobs by number.
    Job = 2,
    /// Nodes by number.
    Node = 3,
    /// Partitions by name.
    Partition = 4,
    /// Blobs by digest.
    Blob = 5,
    /// Request ids.
    Request = 6,
    /// Reservations by name.
    Reservation = 8,
    /// Records of array tasks by the array's number; nothing in the values.
    RecordByArray = 15,
    /// Ended attempts of jobs: see [`crate::history::RecordKey`]. 7 was once something else.
    Record = 16,
    /// Records by end time.
    RecordByTime = 17,
    /// Records by user and end time.
    RecordByUser = 18,
    /// Records by the digests of their scripts and environments; nothing in the values.
    RecordBlob = 19,
    /// Accounts by name.
    Account = 20,
    /// Users by name.
    User = 21,
    /// Associations by number.
    Association = 22,
    /// Qualities of service by number.
    Qos = 23,
    /// One record: the next numbers of accounting.
    AccountingCounters = 24,
    /// Steps of running jobs by job and number.
    Step = 25,
    /// How far the steps of a job's run are counted, by job.
    StepCount = 26,
    /// Steps that have ended: see [`crate::history::step_key`].
    StepRecord = 27,
    /// How arrays do of which mail is sent, by the array's number.
    ArrayTally = 28,
    /// The machines of the cluster; one record.
    Machines = 29,
    /// Usage of ended runs, by the encoded [`crate::share::Payer`].
    Spent = 30,
}

impl Table {
    /// All tables that [`crate::State`] is loaded from. Blobs' bytes and the history stay on disk.
    pub const LOADED: [Self; 17] = [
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
    ];
}

/// Takes the changes of records that applying an entry made.
pub trait MirrorSink {
    /// The record is now `value`.
    fn put(&mut self, table: Table, key: &[u8], value: Vec<u8>);
    /// The record is gone.
    fn delete(&mut self, table: Table, key: &[u8]);
}

/// A sink that keeps nothing, for a state that is only tried out.
#[derive(Debug, Clone, Copy)]
pub struct Discard;

impl MirrorSink for Discard {
    fn put(&mut self, _: Table, _: &[u8], _: Vec<u8>) {}
    fn delete(&mut self, _: Table, _: &[u8]) {}
}

/// Counters and the state's own time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Encode, Decode)]
#[cbor(map)]
pub struct Meta {
    /// The next job's number.
    #[n(0)]
    pub next_job: JobId,
    /// The next node's number.
    #[n(1)]
    pub next_node: NodeId,
    /// The latest stamp.
    #[n(2)]
    pub now: TimeMs,
    /// By how much the time was ever set back, in milliseconds.
    #[cbor(n(3), default)]
    pub turned_ms: u64,
    /// The time without its leaps: of each, a day at most counts.
    #[cbor(n(4), default)]
    pub steady: TimeMs,
    /// How many jobs there ever were.
    #[cbor(n(5), default)]
    pub jobs: JobCounts,
    /// The latest version of an entry, from [`crate::version::CONTROLLERS`] on.
    #[n(6)]
    pub version: Option<u16>,
    /// The highest number that a controller is known to have had.
    #[n(7)]
    pub last_controller: Option<u64>,
}

/// A remembered request id.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
pub struct RequestRecord {
    /// Its job.
    #[n(0)]
    pub job: JobId,
    /// When it is forgotten.
    #[n(1)]
    pub forget: TimeMs,
}

/// The key of the one record in a table of one.
pub const SINGLE: &[u8] = b"";

/// The key of a request id.
pub fn request_key(request: RequestId) -> [u8; 16] {
    request.0
}

/// Encodes a record. Encoding into a vector can't fail.
pub fn encode<T: Encode<()>>(value: &T) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(512);
    #[expect(
        clippy::unwrap_used,
        reason = "the error type of writing to a Vec is Infallible and our impls raise none"
    )]
    minicbor::encode(value, &mut bytes).unwrap();
    bytes
}

/// How many bytes [`encode`] makes of a record, without making them.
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
    // As for `encode`, there is no error to come.
    let _ = minicbor::encode(value, &mut length);
    length.0
}

/// Decodes a record.
pub fn decode<T: for<'b> Decode<'b, ()>>(bytes: &[u8]) -> Result<T, minicbor::decode::Error> {
    minicbor::decode(bytes)
}
