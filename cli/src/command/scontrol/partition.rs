//! `scontrol create` and `delete` of partitions.

use gpun_compat::{
    names::error::{self, Doing},
    scontrol::update::create_partition,
};
use gpun_proto::core::{Outcome, Refusal, command::Act};

use super::wrong;
use crate::{controller, slurm};

/// Gives the exit status; none if the words are not about a partition.
pub fn run(keyword: &str, words: &[String]) -> Option<u8> {
    if keyword == "create" {
        return Some(match create_partition(words)? {
            Ok(act) => carry_out(&act, "Error creating the partition: "),
            Err(error) => wrong(&error.0),
        });
    }
    let written = words.join("=");
    let (entity, name) = written.split_once('=').unwrap_or((&written, ""));
    if entity.len() < 3 || !"partitionname".starts_with(&entity.to_ascii_lowercase()) {
        return None;
    }
    if name.is_empty() {
        return Some(wrong("scontrol: error: Proper format is 'delete <ENTITY>=<ID>' or 'delete <ENTITY> <ID>'"));
    }
    Some(carry_out(&Act::DeletePartition { name: name.to_owned() }, &format!("delete_partition {}: ", words[0])))
}

fn carry_out(act: &Act, failed: &str) -> u8 {
    let why = match controller::connect().and_then(|mut quick| controller::act(&mut quick, act)) {
        Ok(Outcome::Refused(Refusal::RecordInUse { .. })) => "Partition is in use".to_owned(),
        Ok(Outcome::Refused(Refusal::AccessDenied)) => "Invalid user id".to_owned(),
        Ok(Outcome::Refused(Refusal::RecordExists { .. } | Refusal::Invalid { .. })) => {
            error::of(&Refusal::UnknownPartition, Doing::Change)
        }
        Ok(Outcome::Refused(why)) => error::of(&why, Doing::Change),
        Ok(_) => return 0,
        Err(error) => return slurm::failed(failed, &error),
    };
    wrong(&format!("{failed}{why}"))
}
