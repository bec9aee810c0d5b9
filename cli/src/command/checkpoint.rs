//! `gpun checkpoint`, `checkpoints` and `restore`: saving a running job, and going back to where it was.

use std::{
    thread,
    time::{Duration, Instant, SystemTime, UNIX_EPOCH},
};

use anyhow::{Context, bail};
use gpun_compat::text::{memory, printable::printable, time};
use gpun_proto::core::{
    JobId, MemoryMib, Outcome, Shared,
    command::{Act, JobRef},
    job::{Job, JobState},
};

use crate::{
    args::{Args, Opt, Usage},
    controller,
    out::Out,
};

/// Of `gpun checkpoint`.
pub const USAGE: Usage = Usage {
    command: "gpun checkpoint",
    operands: "JOB",
    count: (1, 1),
    about: "Saves a running job. It stands still for a moment and runs on; if its node is lost, it goes on from there.\n\
            `#GPUN --checkpoint=every=30m` in the script does so by itself.",
    options: &[Opt { name: "--wait", value: None, help: "wait until it is saved; if it cannot be, say why and fail" }],
    examples: &[("gpun checkpoint --wait 7", "before the power is switched off")],
};

/// Of `gpun checkpoints`.
pub const LIST: Usage = Usage {
    command: "gpun checkpoints",
    operands: "JOB",
    count: (1, 1),
    about: "Shows the checkpoints of a job: the last two are kept, until it ends.",
    options: &[],
    examples: &[("gpun checkpoints 7", "from where job 7 could go on")],
};

/// Of `gpun restore`.
pub const RESTORE: Usage = Usage {
    command: "gpun restore",
    operands: "JOB",
    count: (1, 1),
    about: "Lets a job go on from a checkpoint. What it has done since is forgotten, and what it has added to open files is cut off.\n\
            If it has changed such a file in another way, it starts again from its beginning, and `gpun why` names the file.",
    options: &[Opt {
        name: "--at",
        value: Some("N"),
        help: "which, as `gpun checkpoints` counts them: 1, the last, or 2",
    }],
    examples: &[("gpun restore 7 --at 2", "before it went wrong")],
};

/// How long `--wait` waits, and between two looks.
const SAVE_WAIT: Duration = Duration::from_secs(900);
const PAUSE: Duration = Duration::from_millis(100);

fn named(args: &Args) -> anyhow::Result<(u32, JobRef)> {
    let text = args.operands.first().map_or("", String::as_str);
    let job: u32 = text.parse().with_context(|| format!("`{text}` is no number of a job"))?;
    Ok((job, JobRef { job: JobId(job), tasks: None, component: None }))
}

fn act(job: u32, act: &Act) -> anyhow::Result<()> {
    let mut quick = controller::connect().inspect_err(controller::hint)?;
    match controller::act(&mut quick, act)? {
        Outcome::Refused(refusal) => bail!("job {job}: {refusal}"),
        _ => Ok(()),
    }
}

/// Saves a job.
///
/// # Errors
/// The job does not run, or is somebody else's.
pub fn run(args: &Args, out: &mut Out) -> anyhow::Result<u8> {
    let (job, jobs) = named(args)?;
    let before = args.has("--wait").then(|| look(job, &jobs)).transpose()?;
    act(job, &Act::Save(jobs.clone()))?;
    let Some(before) = before else {
        out.line(&format!("A checkpoint of job {job} is asked for. If it cannot be taken, `gpun why {job}` says why."));
        return Ok(0);
    };
    let begun = Instant::now();
    loop {
        let now = look(job, &jobs)?;
        let manifest = |job: &Job| job.checkpoint.as_ref().map(|saved| saved.manifest);
        if manifest(&now).is_some() && manifest(&now) != manifest(&before) {
            out.line(&format!("Job {job} is saved."));
            return Ok(0);
        }
        let why = match &now.unsaved {
            Some(why) => why,
            None if now.spec.checkpoint.is_some_and(|wanted| wanted.by_itself) => "it saves its work itself",
            None if now.state != JobState::Running || now.attempt != before.attempt => "it does not run any more",
            None if begun.elapsed() > SAVE_WAIT => {
                "its node has not answered; `gpun checkpoints` shows if it still does"
            }
            None => {
                thread::sleep(PAUSE);
                continue;
            }
        };
        bail!("job {job} was not saved: {}", printable(why));
    }
}

fn look(job: u32, jobs: &JobRef) -> anyhow::Result<Shared<Job>> {
    let mut quick = controller::connect().inspect_err(controller::hint)?;
    let found = controller::list_jobs(&mut quick, &controller::request_jobs([jobs]))?;
    Ok(found.jobs.into_iter().next().with_context(|| format!("there is no job {job}"))?.job)
}

/// Shows a job's checkpoints.
///
/// # Errors
/// There is no such job.
pub fn list(args: &Args, out: &mut Out) -> anyhow::Result<u8> {
    let (job, jobs) = named(args)?;
    let found = look(job, &jobs)?;
    let all: Vec<_> = (0..).map_while(|back| found.checkpoint.as_ref()?.back(back)).collect();
    if all.is_empty() {
        out.line(&format!("Job {job} has no checkpoint. `gpun checkpoint {job}` takes one."));
        return Ok(0);
    }
    let now_ms = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_millis() as u64);
    out.line(&format!("{:>2} {:>11} {:>11} {:>8} {:>5}", "N", "AGE", "HAD RUN", "SIZE", "STEPS"));
    for (number, saved) in (1..).zip(all) {
        let (age, ran) = (time::long(now_ms.saturating_sub(saved.at.0) / 1000), time::long(saved.ran_s));
        let size = memory::exact(MemoryMib(saved.bytes.div_ceil(1 << 20)).0);
        out.line(&format!("{number:>2} {age:>11} {ran:>11} {size:>8} {:>5}", saved.steps.len()));
    }
    Ok(0)
}

/// Lets a job go back.
///
/// # Errors
/// It has no such checkpoint, or is somebody else's.
pub fn restore(args: &Args, out: &mut Out) -> anyhow::Result<u8> {
    let (job, jobs) = named(args)?;
    let at = args.get("--at").unwrap_or("1");
    let number: u32 =
        at.parse().ok().filter(|n| *n > 0).with_context(|| format!("`{at}` is no number of a checkpoint"))?;
    act(job, &Act::Restore { jobs, back: number - 1 })?;
    out.line(&format!(
        "Job {job} is sent back to checkpoint {number}. `gpun why {job}` says whether its files allowed that."
    ));
    Ok(0)
}
