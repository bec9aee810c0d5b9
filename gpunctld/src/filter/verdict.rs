//! Decides what the verdict of a script means for a submission or an update.

use std::fmt;

use gpun_compat::text::printable::printable;
use gpun_core::{State, command::JobChange, job::Owner, spec::JobSpec};

use super::{
    constants::error_text,
    shown::{self, replace},
    update,
    wire::{Datum, Verdict},
    written::{self, Effect, Invalid},
};

/// Slurm's number for "Slurm internal error, contact system administrator".
const INTERNAL_ERROR: i32 = 2090;
/// The most characters of a refused value that a message repeats.
const SHOWN_CHARS_MAX: usize = 100;

/// The script has refused a request, or has failed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FilterRefusal {
    /// Slurm's error number.
    pub number: i32,
    pub reason: String,
    /// The script's lines for the user.
    pub messages: Vec<String>,
}

impl FilterRefusal {
    pub fn failed(why: &str) -> Self {
        tracing::error!(why, "job_submit.lua failed; refusing the request");
        let reason = format!("the site's job_submit.lua failed: {why}; tell the cluster's administrator");
        Self { number: INTERNAL_ERROR, reason, messages: Vec::new() }
    }
}

impl fmt::Display for FilterRefusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.reason)?;
        if self.messages.is_empty() { Ok(()) } else { write!(f, ": {}", self.messages.join("; ")) }
    }
}

/// The batch script and the environment, which all components of a job share.
pub(crate) struct JobFiles {
    pub script: Vec<u8>,
    /// The variables, each terminated by a NUL.
    pub environment: Vec<u8>,
}

/// A component of a submission, together with the script's lines for the user about it.
pub(crate) struct Component<'a> {
    pub spec: &'a mut JobSpec,
    /// The place in a heterogeneous job. `None` for any other job.
    pub offset: Option<u32>,
    pub messages: Vec<String>,
}

impl Component<'_> {
    fn has_script(&self) -> bool {
        self.spec.client.is_none() && self.offset.unwrap_or(0) == 0
    }

    /// Returns the `job_desc` for `slurm_job_submit`.
    pub(crate) fn description(&self, state: &State, owner: &Owner, files: &JobFiles) -> Datum {
        let mut fields = shown::request(state, owner, self.spec);
        if let Some(offset) = self.offset {
            replace(&mut fields, "het_job_offset", Datum::number(offset));
        }
        if self.spec.client.is_none() && self.spec.std_in.is_none() {
            replace(&mut fields, "std_in", Datum::text("/dev/null"));
        }
        if self.has_script() {
            fields.push(("script", Datum::Text(files.script.clone())));
        }
        Datum::record(&fields)
    }

    /// Changes the request as the script has, or returns the refusal.
    pub(crate) fn apply(&mut self, files: &mut JobFiles, mut verdict: Verdict) -> Result<(), FilterRefusal> {
        require_success(&mut verdict, &mut self.messages)?;
        for (name, value) in &verdict.fields {
            let result = match value {
                Datum::Text(script) if name == "script" && self.has_script() => {
                    files.script.clone_from(script);
                    Ok(Effect::Applied)
                }
                _ => written::write(self.spec, name, value),
            };
            report(name, value, result, &mut self.messages)?;
        }
        self.spec.drop_unused_mail();
        for (name, value) in &verdict.variables {
            // `srun` and `salloc` hand their own environment to their commands.
            let result = match self.spec.client {
                Some(_) => Ok(Effect::None),
                None => written::write_variable(&mut files.environment, name, value).map(|()| Effect::Applied),
            };
            report(&format!("environment.{name}"), value, result, &mut self.messages)?;
        }
        Ok(())
    }
}

/// Changes an update as the script has, or returns the refusal. The lines for the user are added to `messages`.
pub(crate) fn apply_to_change(
    change: &mut JobChange,
    mut verdict: Verdict,
    messages: &mut Vec<String>,
) -> Result<(), FilterRefusal> {
    require_success(&mut verdict, messages)?;
    for (name, value) in &verdict.fields {
        report(name, value, update::write(change, name, value), messages)?;
    }
    for (name, value) in &verdict.variables {
        report(&format!("environment.{name}"), value, Ok(Effect::None), messages)?;
    }
    Ok(())
}

/// Passes on what the script has said, and puts its writes in order if it has accepted the request.
fn require_success(verdict: &mut Verdict, messages: &mut Vec<String>) -> Result<(), FilterRefusal> {
    for (level, line) in &verdict.log {
        let line = printable(line);
        match level {
            0 => tracing::error!("job_submit.lua: {line}"),
            1 => tracing::info!("job_submit.lua: {line}"),
            _ => tracing::debug!("job_submit.lua: {line}"),
        }
    }
    let lines = verdict.messages.iter().flat_map(|message| message.lines());
    messages.extend(lines.filter(|line| !line.is_empty()).map(str::to_owned));
    if let Some(why) = &verdict.failure {
        return Err(FilterRefusal::failed(why));
    }
    if verdict.code != 0 {
        return Err(FilterRefusal { number: verdict.code, reason: error_text(verdict.code), messages: Vec::new() });
    }
    verdict.fields.sort_by_key(|(name, _)| written::rank(name));
    Ok(())
}

/// Tells the user and the log about a write that had no effect, and refuses the request for an invalid one.
fn report(
    name: &str,
    value: &Datum,
    result: Result<Effect, Invalid>,
    messages: &mut Vec<String>,
) -> Result<(), FilterRefusal> {
    match result {
        Ok(Effect::Applied) => Ok(()),
        Ok(Effect::None) => {
            tracing::warn!(field = name, "job_submit.lua set a field to a value without effect; continuing");
            messages.push(format!("warning: the value that job_submit.lua gave to {name} has no effect here"));
            Ok(())
        }
        Err(why) => {
            let value: String = written::text(value).unwrap_or_default().chars().take(SHOWN_CHARS_MAX).collect();
            Err(FilterRefusal::failed(&format!("cannot set {name} to {value:?}: {why}")))
        }
    }
}
