//! `seff`: shows how much of its CPUs, memory and GPUs a job has used.

use gpun_compat::{
    seff::{COMMAND, parse, report},
    text::{
        jobid::{self, Selector},
        printable::printable_lines,
    },
};
use gpun_proto::{
    pb,
    quick::{BlockingClient, CallError},
};
use jiff::tz::TimeZone;

use crate::{
    controller,
    display::Display,
    out::{Out, complain},
    slurm,
};

/// Runs the command and returns its exit status.
pub(crate) fn run(args: &[String]) -> u8 {
    let options = match parse(args, &slurm::context(&TimeZone::UTC)) {
        Ok(options) => options,
        Err(error) => return slurm::refuse(&error),
    };
    if let Some(show) = options.show {
        return slurm::show(show, &COMMAND, "[OPTIONS...] <jobid>", "<jobid>");
    }
    let [id] = options.operands.as_slice() else {
        complain("seff: error: name one job, as in `seff 17` or `seff 17_3`");
        return 1;
    };
    let Some(selector) = jobid::parse_one(id).filter(|selector| selector.step.is_none()) else {
        complain(&format!("seff: error: {id:?} is not the id of one job, such as 17 or 17_3"));
        return 1;
    };
    slurm::ask("seff", None, |client, out| print_report(client, &selector, out))
}

fn print_report(client: &mut BlockingClient, selector: &Selector, out: &mut Out) -> Result<u8, CallError> {
    let cluster = controller::show_cluster(client)?;
    let jobs = vec![gpun_proto::encode(&selector.reference())];
    let request = pb::ListRecordsRequest { jobs, duplicates: true, ..Default::default() };
    let mut records = Vec::new();
    controller::each_records(client, &request, |chunk| records.extend(chunk.records))?;
    let display = Display::new(&cluster, cluster.now.0, &TimeZone::UTC);
    let Some(text) = display.with(false, |shown| report(selector, &records, shown)) else {
        complain("Job not found.");
        return Ok(1);
    };
    out.text(&printable_lines(&text));
    Ok(0)
}
