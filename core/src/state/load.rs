//! Loads the state from the records of the mirror.

use minicbor::decode::Error as DecodeError;

use super::State;
use crate::{
    JobId, RequestId, Shared,
    accounting::{Account, Association, Qos, User},
    job::Job,
    mirror::{Table, decode},
    node::Node,
    partition::Partition,
    reservation::Reservation,
    step,
};

/// A record of the mirror that this program cannot decode.
#[derive(Debug, thiserror::Error)]
#[error("cannot read record {key:02x?} of table {table:?}: restore the state folder from a backup, or report this")]
pub struct LoadError {
    pub table: Table,
    pub key: Vec<u8>,
    #[source]
    pub source: DecodeError,
}

impl State {
    /// Adds one record of the mirror to a state that is being loaded. Call [`State::index`] after the last one.
    pub fn load_record(&mut self, table: Table, key: &[u8], value: &[u8]) -> Result<(), LoadError> {
        self.decode_record(table, key, value).map_err(|source| LoadError { table, key: key.to_vec(), source })
    }

    fn decode_record(&mut self, table: Table, key: &[u8], value: &[u8]) -> Result<(), DecodeError> {
        match table {
            Table::Meta => self.meta = decode(value)?,
            Table::Settings => self.settings = decode(value)?,
            Table::Machines => self.machines = decode(value)?,
            Table::AccountingCounters => self.book.counters = decode(value)?,
            Table::Job => {
                let mut job: Shared<Job> = decode(value)?;
                if let Some(run) = &mut job.make_mut().run {
                    run.fill_missing_parts();
                }
                // Each stored record has its own copy of the request, so the sharing has to be found again.
                self.share_request(&mut job);
                self.jobs.insert(job.id, job);
            }
            Table::Node => {
                let node: Shared<Node> = decode(value)?;
                self.nodes.insert(node.id, node);
            }
            Table::Partition => {
                let partition: Shared<Partition> = decode(value)?;
                self.partitions.insert(partition.name.clone(), partition);
            }
            Table::Request => {
                self.requests.insert(RequestId(fixed_key(key)?), decode(value)?);
            }
            Table::Reservation => {
                let reservation: Shared<Reservation> = decode(value)?;
                self.reservations.insert(reservation.name.clone(), reservation);
            }
            Table::Spent => {
                self.spent.insert(decode(key)?, decode(value)?);
            }
            Table::Ledger => {
                self.ledgers.insert(decode(key)?, decode(value)?);
            }
            Table::Crontab => {
                self.crontabs.insert(u32::from_be_bytes(fixed_key(key)?), decode(value)?);
            }
            Table::DepotCatalog => {
                self.depot_catalogs.insert(decode(key)?, decode(value)?);
            }
            Table::Step => {
                self.steps.insert(step::from_key(key).ok_or_else(wrong_key_length)?, decode(value)?);
            }
            Table::StepCount => {
                self.step_counts.insert(job_id_from_key(key)?, decode(value)?);
            }
            Table::ArrayTally => {
                self.array_tallies.insert(job_id_from_key(key)?, decode(value)?);
            }
            Table::Account => {
                let account: Shared<Account> = decode(value)?;
                self.book.accounts.insert(account.name.clone(), account);
            }
            Table::User => {
                let user: Shared<User> = decode(value)?;
                self.book.users.insert(user.name.clone(), user);
            }
            Table::Association => {
                let association: Shared<Association> = decode(value)?;
                self.book.associations.insert(association.id, association);
            }
            Table::Qos => {
                let qos: Shared<Qos> = decode(value)?;
                self.book.qos.insert(qos.id, qos);
            }
            // Blobs and the history stay on disk.
            Table::Blob
            | Table::Audit
            | Table::AuditByTime
            | Table::AuditByPerson
            | Table::NodeEvent
            | Table::GpuUse
            | Table::StepRecord
            | Table::Record
            | Table::RecordByArray
            | Table::RecordByTime
            | Table::RecordLongStay
            | Table::RecordByUser
            | Table::RecordFailure
            | Table::RecordMove
            | Table::RecordBlob => {}
        }
        Ok(())
    }
}

fn job_id_from_key(key: &[u8]) -> Result<JobId, DecodeError> {
    Ok(JobId(u32::from_be_bytes(fixed_key(key)?)))
}

fn fixed_key<const N: usize>(key: &[u8]) -> Result<[u8; N], DecodeError> {
    key.try_into().map_err(|_| wrong_key_length())
}

fn wrong_key_length() -> DecodeError {
    DecodeError::message("key length")
}
