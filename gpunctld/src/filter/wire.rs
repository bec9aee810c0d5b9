//! The messages between the controller and the process that runs the script. Both are the same program, so the messages
//! need not stay compatible.
//!
//! The controller sends a [`Call`]. The process answers with any number of [`Reply::Question`], each of which gets a
//! [`Datum`], and then with [`Reply::Done`]. Each message is CBOR, after its length in four bytes.

use std::io;

use minicbor::{Decode, Encode};

/// The largest message. It has room for a batch script, an environment and a request of full size.
const MESSAGE_BYTES_MAX: usize = 32 << 20;

/// A value of Lua.
#[derive(Debug, Clone, PartialEq, Encode, Decode)]
pub(crate) enum Datum {
    #[n(0)]
    Nil,
    #[n(1)]
    Boolean(#[n(0)] bool),
    /// Slurm, too, hands all numbers to a script as floating-point numbers, so those above 2^53 are rounded.
    #[n(2)]
    Number(#[n(0)] f64),
    #[n(3)]
    Text(#[cbor(n(0), with = "minicbor::bytes")] Vec<u8>),
    #[n(4)]
    Table(#[n(0)] Vec<(Datum, Datum)>),
}

/// The fields of a job, a partition or a reservation, by the names that a script uses.
pub(crate) type Fields = Vec<(&'static str, Datum)>;

impl Datum {
    pub(crate) fn number(number: impl Into<u64>) -> Self {
        let number: u64 = number.into();
        Self::Number(number as f64)
    }

    /// Returns a string, or nil for an empty one.
    pub(crate) fn text(text: &str) -> Self {
        if text.is_empty() { Self::Nil } else { Self::Text(text.into()) }
    }

    /// Returns a table of the fields that are not nil.
    pub(crate) fn record(fields: &[(&str, Datum)]) -> Self {
        let present = fields.iter().filter(|(_, value)| *value != Self::Nil);
        Self::Table(present.map(|(name, value)| (Self::text(name), value.clone())).collect())
    }
}

/// A call of `slurm_job_submit`, or of `slurm_job_modify` if it has a job.
#[derive(Debug, Encode, Decode)]
pub(crate) struct Call {
    /// The path of the script.
    #[n(0)]
    pub path: String,
    #[n(1)]
    pub cluster: String,
    /// The script's `job_desc`.
    #[n(2)]
    pub request: Datum,
    /// The script's `job_rec`, or nil for a submission.
    #[n(3)]
    pub job: Datum,
    /// The names of the partitions that the caller may use.
    #[n(4)]
    pub partitions: Vec<String>,
    #[n(5)]
    pub uid: u32,
}

#[derive(Debug, Encode, Decode)]
pub(crate) enum Reply {
    /// Asks for something that few scripts read, or that is too large to be sent with each call.
    #[n(0)]
    Question {
        #[n(0)]
        topic: String,
        #[n(1)]
        key: String,
    },
    #[n(1)]
    Done(#[n(0)] Verdict),
}

/// The result of a [`Call`].
#[derive(Debug, Default, Encode, Decode)]
pub(crate) struct Verdict {
    /// The number that the script returned. 0 accepts the request.
    #[n(0)]
    pub code: i32,
    /// The reason why the script did not run to its end. The request is then refused.
    #[n(1)]
    pub failure: Option<String>,
    /// The texts of `slurm.log_user`.
    #[n(2)]
    pub messages: Vec<String>,
    /// The lines for the controller's log, each after its level: 0 is an error, 1 information, and more is debugging.
    #[n(3)]
    pub log: Vec<(u32, String)>,
    /// The last value that the script gave to each field of `job_desc`.
    #[n(4)]
    pub fields: Vec<(String, Datum)>,
    /// The last value that the script gave to each variable of `job_desc.environment`.
    #[n(5)]
    pub variables: Vec<(String, Datum)>,
}

impl Verdict {
    pub(crate) fn failed(why: impl ToString) -> Self {
        Self { failure: Some(why.to_string()), ..Self::default() }
    }
}

/// Returns a message as it is sent.
pub(crate) fn frame(message: &impl Encode<()>) -> Vec<u8> {
    let body = gpun_proto::encode(message);
    let length = u32::try_from(body.len()).unwrap_or(u32::MAX);
    [&length.to_be_bytes()[..], &body[..]].concat()
}

/// Returns the buffer for the message that follows `prefix`.
pub(crate) fn buffer_for(prefix: [u8; 4]) -> io::Result<Vec<u8>> {
    let length = u32::from_be_bytes(prefix) as usize;
    if length > MESSAGE_BYTES_MAX {
        return Err(io::Error::new(io::ErrorKind::InvalidData, format!("a message of {length} bytes is too large")));
    }
    Ok(vec![0; length])
}

pub(crate) fn parse<T: for<'b> Decode<'b, ()>>(body: &[u8]) -> io::Result<T> {
    gpun_proto::decode(body).map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error.to_string()))
}
