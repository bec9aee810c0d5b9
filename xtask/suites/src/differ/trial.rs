//! Puts requests to both sides, sorts them into agreeing and differing ones, and shrinks the differences.
//!
//! Several requests are in flight at once, and one may delay another or take its nodes. A difference therefore counts
//! only if it also appears when its request is alone on the clusters.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use anyhow::{Result, anyhow};

use super::answer::{self, Answers, Difference};
use super::deliberate::Row;
use super::request::Request;
use super::shrink::shrink;

/// The most causes that are looked for in one request.
const CAUSES_MAX: usize = 3;

/// A request with the differences that no row excuses.
#[derive(Clone)]
pub(super) struct Finding {
    pub request: Request,
    pub differences: Vec<Difference>,
    pub answers: Answers,
}

pub(super) enum Verdict {
    Agrees,
    /// Every difference is excused. This is the case of the first one's row.
    OnPurpose(String),
    Differs(Vec<Finding>),
}

/// Remembers answers, so that a request is put once however many shrinkings try it.
#[derive(Default)]
struct Cache(Mutex<BTreeMap<Request, Arc<Mutex<Option<Answers>>>>>);

pub(super) struct Trial<'a> {
    ask: &'a (dyn Fn(&Request) -> Result<Answers> + Sync),
    rows: &'a [Row],
    in_company: Cache,
    alone: Cache,
}

impl<'a> Trial<'a> {
    pub(super) fn new(ask: &'a (dyn Fn(&Request) -> Result<Answers> + Sync), rows: &'a [Row]) -> Self {
        Self { ask, rows, in_company: Cache::default(), alone: Cache::default() }
    }

    /// Returns a verdict for each request. `shrinks` is the number of differing requests that are shrunk.
    pub(super) fn run(&self, requests: &[Request], in_flight: usize, shrinks: usize) -> Result<Vec<Verdict>> {
        let shrunk = AtomicUsize::new(0);
        let verdicts = in_parallel(requests, in_flight, |request| {
            let verdict = self.judge(request, &self.in_company)?;
            let Verdict::Differs(findings) = &verdict else { return Ok(verdict) };
            if shrunk.fetch_add(1, Ordering::Relaxed) >= shrinks {
                return Ok(verdict);
            }
            Ok(Verdict::Differs(self.find_causes(&findings[0])?))
        })?;
        println!("==> asking again, one at a time, what differed or timed out");
        requests.iter().zip(verdicts).map(|(request, verdict)| self.confirm(request, verdict)).collect()
    }

    fn answers(&self, request: &Request, cache: &Cache) -> Result<Answers> {
        let slot = cache.0.lock().unwrap_or_else(PoisonError::into_inner).entry(request.clone()).or_default().clone();
        let mut known = slot.lock().unwrap_or_else(PoisonError::into_inner);
        match &*known {
            Some(answers) => Ok(answers.clone()),
            None => Ok(known.insert((self.ask)(request)?).clone()),
        }
    }

    fn judge(&self, request: &Request, cache: &Cache) -> Result<Verdict> {
        let answers = self.answers(request, cache)?;
        let mut differences = Vec::new();
        let mut excuse = None;
        for difference in answer::compare(request, &answers.0, &answers.1) {
            match self.rows.iter().find(|row| row.excuses(request, &difference, &answers)) {
                Some(row) => excuse = excuse.or(Some(row)),
                None => differences.push(difference),
            }
        }
        if differences.is_empty() {
            return Ok(excuse.map_or(Verdict::Agrees, |row| Verdict::OnPurpose(row.case.clone())));
        }
        Ok(Verdict::Differs(vec![Finding { request: request.clone(), differences, answers }]))
    }

    fn finding(&self, request: &Request, cache: &Cache) -> Result<Option<Finding>> {
        match self.judge(request, cache)? {
            Verdict::Differs(mut findings) => Ok(findings.pop()),
            _ => Ok(None),
        }
    }

    /// Shrinks the request once for each difference that an earlier shrinking has not explained.
    fn find_causes(&self, whole: &Finding) -> Result<Vec<Finding>> {
        let mut causes: Vec<Finding> = Vec::new();
        for difference in &whole.differences {
            if causes.len() == CAUSES_MAX || causes.iter().any(|cause| cause.shows(difference)) {
                continue;
            }
            let smallest = shrink(&whole.request, |candidate| {
                Ok(self.finding(candidate, &self.in_company)?.is_some_and(|found| found.shows(difference)))
            })?;
            causes.extend(self.finding(&smallest, &self.in_company)?);
        }
        Ok(causes)
    }

    /// Keeps the findings that appear on idle clusters. If none does, judges the whole request there.
    fn confirm(&self, request: &Request, verdict: Verdict) -> Result<Verdict> {
        let Verdict::Differs(findings) = verdict else {
            let (slurm, gpunion) = self.answers(request, &self.in_company)?;
            return if slurm.timed_out || gpunion.timed_out { self.judge(request, &self.alone) } else { Ok(verdict) };
        };
        let mut confirmed = Vec::new();
        for finding in findings {
            confirmed.extend(self.finding(&finding.request, &self.alone)?);
        }
        if confirmed.is_empty() { self.judge(request, &self.alone) } else { Ok(Verdict::Differs(confirmed)) }
    }
}

impl Finding {
    fn shows(&self, difference: &Difference) -> bool {
        self.differences.iter().any(|own| own.resembles(difference))
    }
}

/// Judges the requests on several threads, and prints the progress. Stops at the first error.
fn in_parallel(
    requests: &[Request],
    threads: usize,
    judge: impl Fn(&Request) -> Result<Verdict> + Sync,
) -> Result<Vec<Verdict>> {
    let next = AtomicUsize::new(0);
    let has_failed = AtomicBool::new(false);
    let work = || -> Result<Vec<(usize, Verdict)>> {
        let mut verdicts = Vec::new();
        while !has_failed.load(Ordering::Relaxed) {
            let index = next.fetch_add(1, Ordering::Relaxed);
            let Some(request) = requests.get(index) else { break };
            let verdict = judge(request).inspect_err(|_| has_failed.store(true, Ordering::Relaxed))?;
            if let Verdict::Differs(findings) = &verdict {
                for finding in findings {
                    println!(
                        "request {index} may differ in {}: {}",
                        finding.differences[0].fact,
                        finding.request.pasteable()
                    );
                }
            }
            if (index + 1).is_multiple_of(100) {
                println!("{} of {} requests", index + 1, requests.len());
            }
            verdicts.push((index, verdict));
        }
        Ok(verdicts)
    };
    let mut verdicts = BTreeMap::new();
    std::thread::scope(|scope| -> Result<()> {
        let workers: Vec<_> = (0..threads).map(|_| scope.spawn(work)).collect();
        for worker in workers {
            verdicts.extend(worker.join().map_err(|_| anyhow!("a thread panicked"))??);
        }
        Ok(())
    })?;
    Ok(verdicts.into_values().collect())
}
