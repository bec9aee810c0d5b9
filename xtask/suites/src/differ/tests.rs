//! Tests of all that needs no cluster.

use std::collections::BTreeSet;
use std::process::Command;

use super::answer::{self, Answer, Difference, OUTCOME};
use super::deliberate;
use super::grammar::{Grammar, Names};
use super::report::Report;
use super::request::{Fate, Item, Kind, Place, Request, Role, Spelling, Submitter};
use super::shrink::shrink;
use super::trial::{Trial, Verdict};

const SRUN: Kind = Kind::Run(Submitter::Srun);

fn drawn(seed: u64, count: usize) -> Vec<Request> {
    let placeholders = ["{partition}", "{node}", "{feature}", "{gpu}", "{license}", "{account}", "{qos}"];
    let names: Names = placeholders.into_iter().map(|name| (name, vec!["a".to_owned(), "b".to_owned()])).collect();
    Grammar::new(seed, &names).take(count).collect()
}

fn request(kind: Kind, options: &[(&'static str, &str)]) -> Request {
    let items = options.iter().map(|(name, value)| Item::plain(Role::Job, name, value)).collect();
    Request { kind, items, exit_code: 0 }
}

fn outcome(outcome: &str) -> Answer {
    let mut answer = Answer::default();
    answer.set(OUTCOME, outcome);
    answer
}

fn ran(request: &Request, record: &str, output: &str) -> Answer {
    let mut answer = outcome("ran");
    answer.read_ended_record(record, request);
    answer.read_output(output);
    answer
}

fn differing_facts(request: &Request, slurm: &Answer, gpunion: &Answer) -> Vec<String> {
    answer::compare(request, slurm, gpunion).into_iter().map(|difference| difference.fact).collect()
}

#[test]
fn a_seed_determines_the_requests() {
    assert_eq!(drawn(7, 200), drawn(7, 200));
    assert_eq!(drawn(7, 200)[..50], drawn(7, 50));
    assert_ne!(drawn(7, 200), drawn(8, 200));
}

#[test]
fn the_grammar_reaches_every_kind_spelling_and_place() {
    let requests = drawn(1, 2000);
    let items = || requests.iter().flat_map(|request| &request.items);
    // Eight kinds with jobs, three fates of a job that another depends on, and four verbs for each of three entities.
    assert_eq!(requests.iter().map(|request| request.kind).collect::<BTreeSet<_>>().len(), 8 + 3 + 4 * 3);
    assert_eq!(items().map(|item| item.spelling).collect::<BTreeSet<_>>().len(), 6);
    assert_eq!(items().map(|item| item.place).collect::<BTreeSet<_>>().len(), 4);
    assert!(items().all(|item| !item.value.contains('{')));
}

#[test]
fn every_line_is_valid_for_a_shell() {
    let folder = tempfile::tempdir().unwrap();
    let script = folder.path().join("lines.sh");
    std::fs::write(&script, drawn(2, 2000).iter().map(|request| request.pasteable() + "\n").collect::<String>())
        .unwrap();
    assert!(Command::new("sh").arg("-n").arg(&script).status().unwrap().success());
}

#[test]
fn an_option_is_spelled_and_placed_as_drawn() {
    for (spelling, place, line) in [
        (Spelling::Plain, Place::CommandLine, "sbatch --time=5 --wrap env"),
        (Spelling::LongApart, Place::CommandLine, "sbatch --time 5 --wrap env"),
        (Spelling::Short, Place::CommandLine, "sbatch -t5 --wrap env"),
        (Spelling::Abbreviated, Place::CommandLine, "sbatch --tim=5 --wrap env"),
        (Spelling::Short, Place::Environment, "SBATCH_TIMELIMIT=5 sbatch --wrap env"),
        (
            Spelling::ShortApart,
            Place::Directive,
            r"printf '%s\n' '#!/bin/sh' '#SBATCH -t 5' env >job.sh; sbatch job.sh",
        ),
    ] {
        let items = vec![Item { spelling, place, ..Item::plain(Role::Job, "time", "5") }];
        assert_eq!(Request { kind: Kind::Run(Submitter::Sbatch), items, exit_code: 0 }.pasteable(), line);
    }
}

#[test]
fn a_dependent_job_is_submitted_before_its_first_job_ends() {
    let line = request(Kind::Depend(Fate::Fails), &[("dependency", "afterok:$FIRST")]).pasteable();
    let expected = "export FIRST=$(sbatch --parsable --hold -J first --wrap false); \
        sbatch --dependency=\"afterok:$FIRST\" --wrap env; scontrol release $FIRST";
    assert_eq!(line, expected);
}

#[test]
fn shrinking_keeps_only_what_the_difference_needs() {
    let mut whole = request(SRUN, &[("time", "30"), ("nodes", "4"), ("mem", "2G"), ("gpus-per-task", "2")]);
    whole.items[1].spelling = Spelling::Short;
    whole.items[3].place = Place::Environment;
    whole.exit_code = 3;
    let several_nodes = |request: &Request| request.items.iter().any(|item| item.name == "nodes" && item.value != "1");

    let smallest = shrink(&whole, |request| Ok(several_nodes(request) && request.has("gpus-per-task"))).unwrap();
    assert_eq!(smallest, request(Kind::Hold, &[("gpus-per-task", "1"), ("nodes", "2")]));

    let needs_variable =
        |request: &Request| request.kind == SRUN && request.items.iter().any(|item| item.place == Place::Environment);
    let smallest = shrink(&whole, |request| Ok(needs_variable(request))).unwrap();
    assert_eq!(smallest.pasteable(), "SLURM_GPUS_PER_TASK=1 srun env");
}

#[test]
fn shrinking_ends_and_preserves_the_difference() {
    for whole in drawn(3, 300) {
        let differs = |request: &Request| request.items.len() >= whole.items.len().min(2);
        let smallest = shrink(&whole, |request| Ok(differs(request))).unwrap();
        assert!(differs(&smallest) && smallest.items.len() <= 2, "{}", whole.pasteable());
    }
}

#[test]
fn ids_labels_and_the_order_of_lines_are_not_compared() {
    let request = request(SRUN, &[]);
    let record = "JobState=COMPLETED AllocTRES=cpu=2,node=1";
    let slurm = ran(&request, record, "0: SLURM_JOB_ID=7\n0: SLURM_PROCID=0\n1: SLURM_PROCID=1\nPATH=/a\n");
    let same = ran(&request, record, "SLURM_PROCID=1\nSLURM_JOB_ID=9\nSLURM_PROCID=0\nPATH=/b\n");
    assert_eq!(differing_facts(&request, &slurm, &same), [""; 0]);
    let other = ran(&request, record, "SLURM_PROCID=0\n");
    assert_eq!(differing_facts(&request, &slurm, &other), ["SLURM_JOB_ID", "SLURM_PROCID", "tasks"]);
    assert_eq!(differing_facts(&request, &slurm, &outcome("refused")), [OUTCOME]);
}

#[test]
fn the_number_of_nodes_is_compared_only_if_it_was_requested() {
    let facts = |request: Request| {
        let slurm = ran(&request, "AllocTRES=node=1", "SLURM_NTASKS=4\nSLURM_TASKS_PER_NODE=4\n");
        let gpunion = ran(&request, "AllocTRES=node=2", "SLURM_NTASKS=3\nSLURM_TASKS_PER_NODE=2,1\n");
        differing_facts(&request, &slurm, &gpunion)
    };
    assert_eq!(facts(request(SRUN, &[("gpus", "4")])), [""; 0]);
    assert_eq!(facts(request(SRUN, &[("ntasks", "4")])), ["SLURM_NTASKS"]);
    assert_eq!(facts(request(SRUN, &[("nodes", "1-2")])), ["SLURM_NTASKS", "allocated.node"]);
}

#[test]
fn the_tasks_of_an_array_may_have_different_numbers_of_nodes() {
    let facts = |request: Request| {
        let slurm = ran(&request, "AllocTRES=node=1", "SLURM_JOB_NUM_NODES=1\nSLURM_JOB_NUM_NODES=2\n");
        let gpunion = ran(&request, "AllocTRES=node=1", "SLURM_JOB_NUM_NODES=1\n");
        differing_facts(&request, &slurm, &gpunion)
    };
    let sbatch = Kind::Run(Submitter::Sbatch);
    assert_eq!(facts(request(sbatch, &[("array", "0-1"), ("gpus", "4")])), [""; 0]);
    assert_eq!(facts(request(sbatch, &[("array", "0-1"), ("nodes", "1")])), ["SLURM_JOB_NUM_NODES"]);
}

#[test]
fn a_row_excuses_only_its_own_case() {
    let rows = deliberate::rows().unwrap();
    let is_excused = |option, slurm: &str, gpunion: &str| {
        let difference = Difference { fact: OUTCOME.to_owned(), slurm: slurm.to_owned(), gpunion: gpunion.to_owned() };
        rows.iter().any(|row| row.excuses(&request(Kind::Hold, &[option]), &difference, &Default::default()))
    };
    assert!(is_excused(("time", "-5"), "accepted", "refused"));
    assert!(!is_excused(("time", "5"), "accepted", "refused"));
    assert!(!is_excused(("time", "-5"), "refused", "accepted"));
}

fn has_excuse(request: &Request, [fact, slurm, gpunion]: [&str; 3], remarks: [&str; 2]) -> bool {
    let difference = Difference { fact: fact.to_owned(), slurm: slurm.to_owned(), gpunion: gpunion.to_owned() };
    let answers = remarks.map(|remark| Answer { remark: remark.to_owned(), ..Answer::default() }).into();
    deliberate::rows().unwrap().iter().any(|row| row.excuses(request, &difference, &answers))
}

#[test]
fn a_row_excuses_only_its_kind_of_request_and_its_messages() {
    let tasks = [("ntasks", "1"), ("ntasks-per-node", "2")];
    assert!(has_excuse(&request(Kind::Update, &tasks), ["NumTasks", "2", "1"], ["", ""]));
    assert!(!has_excuse(&request(Kind::Hold, &tasks), ["NumTasks", "2", "1"], ["", ""]));

    let refusal = [OUTCOME, "waits", "refused"];
    let in_partition = request(SRUN, &[("partition", "a")]);
    assert!(has_excuse(&in_partition, refusal, ["PartitionDown", "Requested node configuration is not available"]));
    assert!(!has_excuse(&in_partition, refusal, ["PartitionDown", "Invalid --time specification"]));
}

fn are_gpus_excused(options: &[(&'static str, &str)], slurm: &str, gpunion: &str) -> bool {
    has_excuse(&request(SRUN, options), ["allocated.gres/gpu", slurm, gpunion], ["", ""])
}

#[test]
fn missing_gpus_are_excused_only_if_none_were_requested() {
    assert!(are_gpus_excused(&[("exclusive", "")], "2", "unset"));
    assert!(are_gpus_excused(&[("exclusive", ""), ("gres", "gpu:0")], "2", "unset"));
    assert!(!are_gpus_excused(&[("exclusive", "")], "2", "1"));
    assert!(!are_gpus_excused(&[("exclusive", ""), ("gres", "gpu:1")], "2", "unset"));
    assert!(!are_gpus_excused(&[("exclusive", ""), ("gpus-per-node", "a100:1")], "2", "unset"));
    assert!(are_gpus_excused(&[("ntasks", "1"), ("ntasks-per-gpu", "2")], "unset", "1"));
    assert!(!are_gpus_excused(&[("ntasks", "2"), ("ntasks-per-gpu", "2")], "unset", "1"));
}

#[test]
fn a_trial_counts_the_verdicts_and_groups_equal_differences() {
    let ask = |request: &Request| {
        let is_refused = request.has("tmp") || request.items.iter().any(|item| item.value == "-5");
        Ok((outcome("accepted"), outcome(if is_refused { "refused" } else { "accepted" })))
    };
    let rows = deliberate::rows().unwrap();
    let mut requests = vec![request(Kind::Hold, &[("time", "10")]); 97];
    requests.push(request(Kind::Hold, &[("time", "-5")]));
    requests.push(request(Kind::Hold, &[("tmp", "1G"), ("nodes", "2")]));
    requests.push(request(SRUN, &[("mem", "1G"), ("tmp", "100")]));
    let verdicts = Trial::new(&ask, &rows).run(&requests, 3, usize::MAX).unwrap();

    let report = Report::new(&requests, &verdicts);
    let text = report.to_string();
    assert!(text.contains("differs, 2 times:\n  JOB=$(sbatch --hold --tmp=100 --wrap true"), "{text}");
    assert!(text.ends_with("agree          97   97.0 %\non purpose      1    1.0 %\ndiffer          2    2.0 %\n"));
    assert!(report.passes());
    assert!(!Report::new(&requests[1..], &verdicts[1..]).passes());
}

#[test]
fn a_difference_that_does_not_recur_alone_does_not_count() {
    let first_answer = std::sync::Mutex::new(Some("waits"));
    let ask = |_: &Request| Ok((outcome("ran"), outcome(first_answer.lock().unwrap().take().unwrap_or("ran"))));
    let verdicts = Trial::new(&ask, &[]).run(&[request(SRUN, &[])], 1, 1).unwrap();
    assert!(matches!(verdicts[..], [Verdict::Agrees]));
}
