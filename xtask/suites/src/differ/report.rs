//! Counts the verdicts of a run, and groups equal differences.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::fmt;

use super::request::Request;
use super::trial::{Finding, Verdict};

/// The share of requests that must agree or differ on purpose.
pub(super) const PASS_PERCENT: usize = 98;

#[derive(Default)]
pub(super) struct Report<'a> {
    agreeing: usize,
    on_purpose: usize,
    differing: usize,
    /// For each row's case, the number of requests and the shortest of them.
    excused: BTreeMap<&'a str, (usize, String)>,
    /// For each shrunk line, the number of requests that led to it.
    findings: BTreeMap<String, (usize, &'a Finding)>,
}

impl<'a> Report<'a> {
    pub(super) fn new(requests: &[Request], verdicts: &'a [Verdict]) -> Self {
        let mut report = Self::default();
        for (request, verdict) in requests.iter().zip(verdicts) {
            match verdict {
                Verdict::Agrees => report.agreeing += 1,
                Verdict::OnPurpose(case) => {
                    report.on_purpose += 1;
                    let line = request.pasteable();
                    let (count, shortest) = report.excused.entry(case).or_insert((0, line.clone()));
                    *count += 1;
                    if line.len() < shortest.len() {
                        *shortest = line;
                    }
                }
                Verdict::Differs(findings) => {
                    report.differing += 1;
                    for finding in findings {
                        report.findings.entry(finding.request.pasteable()).or_insert((0, finding)).0 += 1;
                    }
                }
            }
        }
        report
    }

    fn total(&self) -> usize {
        self.agreeing + self.on_purpose + self.differing
    }

    pub(super) fn passes(&self) -> bool {
        (self.agreeing + self.on_purpose) * 100 >= self.total() * PASS_PERCENT
    }
}

impl fmt::Display for Report<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (case, (count, line)) in &self.excused {
            writeln!(f, "\non purpose, {count} times: {case}\n  {line}")?;
        }
        let mut findings: Vec<_> = self.findings.iter().collect();
        findings.sort_by_key(|(_, (count, _))| Reverse(*count));
        for (line, (count, finding)) in findings {
            writeln!(f, "\ndiffers, {count} times:\n  {line}")?;
            for difference in &finding.differences {
                writeln!(f, "    {}: Slurm {}, gpunion {}", difference.fact, difference.slurm, difference.gpunion)?;
            }
            for (side, answer) in [("Slurm", &finding.answers.0), ("gpunion", &finding.answers.1)] {
                if !answer.remark.is_empty() {
                    writeln!(f, "    {side} said: {}", answer.remark)?;
                }
            }
        }
        writeln!(f)?;
        for (name, count) in [("agree", self.agreeing), ("on purpose", self.on_purpose), ("differ", self.differing)] {
            writeln!(f, "{name:<10} {count:>6} {:>6.1} %", count as f64 * 100.0 / self.total() as f64)?;
        }
        Ok(())
    }
}
