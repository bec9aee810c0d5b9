//! `scontrol notify`: sends a message to a job's `srun` or `salloc`, or to the standard error of its script.

use gpun_compat::{
    names::error::{self, Operation},
    text::{jobid, printable::printable},
};
use gpun_proto::core::{Outcome, Refusal, command::Act};

use super::fail;
use crate::{controller, slurm};

const FAILED: &str = "job notify failure: ";

/// Sends `words` as one line, in which control characters are escaped.
pub(super) fn run(job: &str, words: &[String]) -> u8 {
    let Some(selector) = jobid::parse(job) else { return report(&Refusal::UnknownJob) };
    let act = Act::Notify { jobs: selector.reference(), text: printable(&words.join(" ")).into_owned() };
    match controller::connect().and_then(|mut client| controller::act(&mut client, &act)) {
        Ok(Outcome::Refused(refusal)) => report(&refusal),
        Ok(_) => 0,
        Err(error) => slurm::failed(FAILED, &error),
    }
}

fn report(refusal: &Refusal) -> u8 {
    if *refusal == Refusal::NotRunning {
        return fail(&format!("{FAILED}Requested operation is presently disabled"));
    }
    fail(&format!("{FAILED}{}", error::of(refusal, Operation::Other)))
}
