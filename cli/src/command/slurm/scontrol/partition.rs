//! Creates and deletes partitions for `scontrol`.

use gpun_compat::{
    names::error::{self, Operation},
    scontrol::update::create_partition,
};
use gpun_proto::core::{Outcome, Refusal, command::Act};

use super::fail;
use crate::{controller, slurm};

/// Runs `scontrol create` or `scontrol delete`. Returns `None` if the words are not about a partition.
pub(super) fn run(keyword: &str, words: &[String]) -> Option<u8> {
    if keyword == "create" {
        return Some(match create_partition(words)? {
            Ok(act) => request_change(&act, "Error creating the partition: "),
            Err(error) => fail(&error.0),
        });
    }
    // Joining makes `delete partition NAME` look like `delete partition=NAME`.
    let joined = words.join("=");
    let (entity, name) = joined.split_once('=').unwrap_or((&joined, ""));
    if entity.len() < 3 || !"partitionname".starts_with(&entity.to_ascii_lowercase()) {
        return None;
    }
    if name.is_empty() {
        return Some(fail("scontrol: error: Proper format is 'delete <ENTITY>=<ID>' or 'delete <ENTITY> <ID>'"));
    }
    Some(request_change(&Act::DeletePartition { name: name.to_owned() }, &format!("delete_partition {}: ", words[0])))
}

fn request_change(act: &Act, error_prefix: &str) -> u8 {
    let reason = match controller::connect().and_then(|mut client| controller::act(&mut client, act)) {
        Ok(Outcome::Refused(Refusal::RecordInUse { .. })) => "Partition is in use".to_owned(),
        Ok(Outcome::Refused(Refusal::AccessDenied)) => "Invalid user id".to_owned(),
        Ok(Outcome::Refused(Refusal::RecordExists { .. } | Refusal::Invalid { .. })) => {
            error::of(&Refusal::UnknownPartition, Operation::Change)
        }
        Ok(Outcome::Refused(refusal)) => error::of(&refusal, Operation::Change),
        Ok(_) => return 0,
        Err(error) => return slurm::failed(error_prefix, &error),
    };
    fail(&format!("{error_prefix}{reason}"))
}
