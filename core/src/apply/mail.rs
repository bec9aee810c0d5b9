//! Letters are written as things happen, and taken out by the leader that sends them.

use super::Applying;
use crate::{
    JobId, Outcome, Refusal, Shared,
    job::Job,
    mail::{Letter, Occasion, Standing, Tally},
};

impl Applying<'_> {
    /// Writes what a change of a job is worth. The job stands in no index at that moment.
    pub(super) fn write_letters(&mut self, job: &mut Shared<Job>, before: Standing) {
        let Some(wanted) = job.spec.mail.as_ref().filter(|_| self.state.settings.mail) else { return };
        let each_task = wanted.each_task;
        for (occasion, seconds) in before.until(job, self.now) {
            let (state, exit) = (job.state, job.exit);
            let mut letter = Letter { number: 0, occasion, seconds, state, exit, array: None };
            let is_of_one = matches!(occasion, Occasion::Time | Occasion::InvalidDependency);
            if let Some(array) = job.array_id().filter(|_| !each_task && !is_of_one) {
                let Some(tally) = self.tally(array, job, occasion) else { continue };
                let end = if tally.failed { Occasion::Fail } else { Occasion::End };
                letter.occasion = if occasion == Occasion::Begin { occasion } else { end };
                letter.array = Some(tally);
            }
            if let Some(occasion) = job.wants_letter(letter.occasion) {
                job.make_mut().post.write(Letter { occasion, ..letter });
            }
        }
    }

    /// Counts a task in; gives how the array did if that is worth a letter: for its first task that starts, and its last that ends.
    fn tally(&mut self, array: JobId, job: &Job, occasion: Occasion) -> Option<Tally> {
        let known = self.state.array_tallies.get(&array).copied();
        let (new, is_worth_it) = match occasion {
            Occasion::Begin => (known.unwrap_or_default(), known.is_none()),
            Occasion::Requeue => return None,
            _ => (known.unwrap_or_default().with(job), self.state.array_counts(array).open == 0),
        };
        if occasion != Occasion::Begin && is_worth_it {
            self.state.array_tallies.remove(&array);
        } else {
            self.state.array_tallies.insert(array, new);
        }
        self.dirty.array_tallies.insert(array);
        is_worth_it.then_some(new)
    }

    /// Writes to those a part of whose time is over.
    pub(super) fn remind(&mut self) -> usize {
        let due = self.state.derived.letters_due.iter().take_while(|(at, _)| *at <= self.now);
        let due: Vec<JobId> = due.map(|(_, id)| *id).collect();
        let (now, sends) = (self.now, self.state.settings.mail);
        for id in &due {
            self.change(*id, |job| {
                let Some((_, occasion)) = job.letter_due() else { return };
                job.post.told = Some(occasion);
                let since = job.run.as_ref().map_or(now, |run| run.placed);
                let seconds = now.0.saturating_sub(since.0) / 1000;
                if sends {
                    let (state, exit) = (job.state, job.exit);
                    job.post.write(Letter { number: 0, occasion, seconds, state, exit, array: None });
                }
            });
        }
        due.len()
    }

    pub(super) fn take_letters(&mut self, job: JobId, through: u32) -> Result<Outcome, Refusal> {
        match self.change(job, |job| job.post.take(through)) {
            None => Err(Refusal::UnknownJob),
            Some(count) => Ok(Outcome::Done { count: count as u32 }),
        }
    }
}
