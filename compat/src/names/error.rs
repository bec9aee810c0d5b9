//! Translates the controller's refusals into Slurm's error numbers and messages.

use gpun_core::Refusal;

use super::reason;

/// An error message of Slurm, with the number that `scontrol errnumstr` takes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Message {
    pub number: u32,
    pub text: &'static str,
}

const fn message(number: u32, text: &'static str) -> Message {
    Message { number, text }
}

/// The messages of Slurm that gpunion uses.
pub const ALL: &[Message] = &[
    message(2000, "Invalid partition name specified"),
    message(2001, "No partition specified or system default partition"),
    message(2002, "Access/permission denied"),
    message(2003, "User's group not permitted to use this partition"),
    message(2004, "Requested nodes not in this partition"),
    message(2006, "Node count specification invalid"),
    message(2007, "Unable to create job record, try again"),
    message(2008, "Job size specification needs to be provided"),
    message(2009, "Job script not specified"),
    message(2010, "Invalid user id"),
    message(2012, "Pathname of a file, directory or other parameter too long"),
    message(2014, "Requested node configuration is not available"),
    message(2015, "Requested partition configuration not available now"),
    message(2016, "Requested nodes are busy"),
    message(2017, "Invalid job id specified"),
    message(2018, "Invalid node name specified"),
    message(2019, "I/O error writing script/environment to file"),
    message(2020, "Job can not be altered now, try again later"),
    message(2021, "Job/step already completing or completed"),
    message(2024, "Job is pending execution"),
    message(2025, "Task count specification invalid"),
    message(2027, "Slurm backup controller in standby mode"),
    message(2028, "Invalid node state specified"),
    message(2029, "Invalid feature specification"),
    message(2031, "Active features not subset of available features"),
    message(2036, "Requested operation not supported on this system"),
    message(2037, "Requested operation is presently disabled"),
    message(2038, "Job dependency problem"),
    message(2042, "Job is in held state, pending scheduler release"),
    message(2044, "Memory required by task is not available"),
    message(2045, "Invalid account or account/partition combination specified"),
    message(2048, "Invalid license specification"),
    message(2050, "Job violates accounting/QOS policy (job submit limit, user's size and/or time limits)"),
    message(2051, "Requested time limit is invalid (missing or exceeds some limit)"),
    message(2053, "Requested reservation is invalid"),
    message(2054, "Invalid time specified"),
    message(2063, "Job cannot be submitted without the current working directory specified."),
    message(2066, "Invalid qos specification"),
    message(2068, "Required node not available (down, drained or reserved)"),
    message(2069, "CPU count specification invalid"),
    message(2070, "Required partition not available (inactive or drain)"),
    message(2071, "Circular job dependency"),
    message(2072, "Invalid generic resource (gres) specification"),
    message(2073, "Job is no longer pending execution"),
    message(2081, "Invalid job array specification"),
    message(2083, "Job has already started"),
    message(2084, "Job has already finished"),
    message(2085, "Job is not running"),
    message(2087, "Job is not suspended"),
    message(2090, "Slurm internal error, contact system administrator"),
    message(2096, "Cannot modify scrontab jobs through scontrol"),
    message(2106, "Job not heterogeneous job"),
    message(2107, "Job not heterogeneous job leader"),
    message(2114, "Job --batch option is invalid or not a subset of --constraint"),
    message(2115, "Invalid Trackable RESource (TRES) specification"),
    message(2123, "Invalid --nice value"),
    message(2124, "Invalid time-min specification (exceeds job's time or other limits)"),
    message(2133, "Invalid preferred feature specification"),
];

/// Printed when no controller answers.
pub const NO_CONTROLLER: &str = "Unable to contact slurm controller (connect failure)";

/// Returns the text for an error number, as `scontrol errnumstr` prints it.
pub fn by_number(number: u32) -> Option<&'static str> {
    ALL.iter().find(|message| message.number == number).map(|message| message.text)
}

fn text(number: u32) -> &'static str {
    by_number(number).unwrap_or("Unspecified error")
}

/// The kind of request that was refused. Slurm words some refusals differently for each.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Operation {
    Submit,
    /// `scontrol update`, `hold`, `release` and so on.
    Change,
    /// `scancel`, `scontrol show` and the rest.
    Other,
}

/// Returns Slurm's message for a refusal, or the refusal's own text if Slurm has no equivalent.
pub fn of(refusal: &Refusal, doing: Operation) -> String {
    let number = match refusal {
        Refusal::UnknownJob => 2017,
        Refusal::UnknownPartition => 2000,
        Refusal::UnknownNode | Refusal::UnknownNodeName { .. } => 2018,
        // Another user's job is "Invalid user id" to scontrol and "Access/permission denied" to scancel.
        Refusal::AccessDenied if doing == Operation::Change => 2010,
        Refusal::AccessDenied | Refusal::PartitionAccess => 2002,
        Refusal::AlreadyDone if doing == Operation::Change => 2084,
        Refusal::AlreadyDone => 2021,
        Refusal::JobPending => 2024,
        Refusal::NotPending => 2073,
        Refusal::NoDefaultPartition => 2001,
        Refusal::PartitionInactive => 2070,
        Refusal::NodeConfigUnavailable => 2014,
        Refusal::NodeCount => 2006,
        // Slurm prints this line before its general error, and it is the more informative one.
        Refusal::Memory => return "Memory specification can not be satisfied".to_owned(),
        Refusal::TimeLimit => 2051,
        Refusal::Array => 2081,
        Refusal::QueueFull | Refusal::NoJobIds => {
            return format!("Slurm temporarily unable to accept job: {refusal}; try again when jobs have ended");
        }
        Refusal::Gres => 2072,
        Refusal::Grow => 2036,
        Refusal::Recurs => 2096,
        Refusal::RequeueDisabled => 2037,
        Refusal::Dependency => 2038,
        Refusal::NotHetLeader => 2107,
        Refusal::NotSuspended => 2087,
        Refusal::JobHeld => 2042,
        Refusal::Feature => 2029,
        Refusal::License => 2048,
        Refusal::Reservation => 2053,
        Refusal::ReservationAccess => return "Access denied to requested reservation".to_owned(),
        Refusal::ReservationName => return "Duplicate reservation name".to_owned(),
        Refusal::ReservationTime => return "Invalid time specified".to_owned(),
        Refusal::ReservationUsers => return "Invalid user id".to_owned(),
        Refusal::ReservationNodes => return "Invalid node name specified".to_owned(),
        Refusal::ReservationBusy => return "Requested nodes are busy".to_owned(),
        Refusal::ReservationOverlap => return "Requested reservation overlaps with another reservation".to_owned(),
        Refusal::NotRunning => 2085,
        Refusal::TimeMin => 2124,
        Refusal::Time => 2054,
        Refusal::Nice => 2123,
        Refusal::TooLong { .. } => 2012,
        Refusal::NodeState => 2028,
        Refusal::ActiveFeatures => 2031,
        Refusal::PartitionGroup => 2003,
        Refusal::CpusPerNode if doing == Operation::Change => 2015,
        // Slurm prints these lines, too, before its general error.
        Refusal::CpusPerNode => return "CPU count per node can not be satisfied".to_owned(),
        Refusal::Layout => return "Socket, core and/or thread specification can not be satisfied".to_owned(),
        Refusal::Prefer => 2133,
        Refusal::BatchFeatures => 2114,
        Refusal::CircularDependency => 2071,
        Refusal::Account => 2045,
        Refusal::Qos => 2066,
        Refusal::Policy(_) | Refusal::UserFull { .. } => 2050,
        Refusal::StepBusy => 2016,
        Refusal::StepNodes => 2006,
        Refusal::StepMemory => 2044,
        Refusal::StepCpus => return "More processors requested than permitted".to_owned(),
        other => return other.to_string(),
    };
    text(number).to_owned()
}

/// Returns the text that `sbatch` prints on standard error for a refusal.
pub fn submission(refusal: &Refusal) -> String {
    allocation("sbatch", "Batch job submission failed", refusal)
}

/// Returns the text that `program` prints on standard error when its job is refused. `failed` is the phrase that
/// precedes the reason, such as `Batch job submission failed`.
pub fn allocation(program: &str, failed: &str, refusal: &Refusal) -> String {
    let message = of(refusal, Operation::Submit);
    match refusal {
        Refusal::Policy(policy) => {
            let limit = reason::limit(*policy);
            format!("{program}: error: {limit}\n{program}: error: {failed}: {message}\n")
        }
        Refusal::Memory | Refusal::CpusPerNode | Refusal::Layout => {
            format!("{program}: error: {message}\n{program}: error: {failed}: {}\n", text(2014))
        }
        Refusal::Gres if program == "srun" => format!("srun: error: {message}\n"),
        _ => format!("{program}: error: {failed}: {message}\n"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refusals_read_as_slurm_writes_them() {
        for (refusal, doing, want) in [
            (Refusal::UnknownJob, Operation::Other, "Invalid job id specified"),
            (Refusal::AccessDenied, Operation::Submit, "Access/permission denied"),
            (Refusal::AccessDenied, Operation::Change, "Invalid user id"),
            (Refusal::AlreadyDone, Operation::Change, "Job has already finished"),
            (Refusal::AlreadyDone, Operation::Other, "Job/step already completing or completed"),
            (Refusal::PartitionInactive, Operation::Submit, "Required partition not available (inactive or drain)"),
            (Refusal::Array, Operation::Submit, "Invalid job array specification"),
            (Refusal::Nice, Operation::Submit, "Invalid --nice value"),
            (
                Refusal::TooLong { what: "the script".to_owned() },
                Operation::Submit,
                "Pathname of a file, directory or other parameter too long",
            ),
        ] {
            assert_eq!(of(&refusal, doing), want);
        }
        assert_eq!(
            submission(&Refusal::UnknownPartition),
            "sbatch: error: Batch job submission failed: Invalid partition name specified\n"
        );
        assert_eq!(by_number(2017), Some("Invalid job id specified"));
        assert!(ALL.is_sorted_by_key(|m| m.number));
    }
}
