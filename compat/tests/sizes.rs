//! Tests how the commands that request jobs derive tasks, nodes and GPUs, and read the names of nodes.

use gpun_compat::{
    option::OptionError,
    step::srun,
    submit::{
        hosts::ranks_on_node,
        salloc,
        sbatch::{self, Line, Resolved},
    },
};
use gpun_core::spec::JobSpec;

use crate::common::{option_context, words};

fn read_file(path: &str) -> Result<String, String> {
    match path.trim_start_matches("./") {
        "hosts" => Ok("n2\nn1\n# a comment\n\nn2 # another\n".to_owned()),
        "short" => Ok("n1*2,n[3-4] n6\n".to_owned()),
        "mpi" => Ok("# slots=2\nn2\nn1 slots=2\n".to_owned()),
        "empty" => Ok(String::new()),
        _ => Err("No such file or directory".to_owned()),
    }
}

/// Splits a line into its leading `NAME=value` words, as a function that looks them up, and its options.
fn split(line: &str) -> (impl Fn(&str) -> Option<String> + use<>, Vec<String>) {
    let mut variables = words(line);
    let options = variables.split_off(variables.iter().take_while(|word| word.starts_with('S')).count());
    let env = move |name: &str| {
        variables.iter().find_map(|variable| variable.strip_prefix(name)?.strip_prefix('=')).map(str::to_owned)
    };
    (env, options)
}

fn run_sbatch(line: &str) -> Result<Resolved, OptionError> {
    let (env, args) = split(line);
    sbatch::resolve_with_files(&Line::parse(&args)?, &Default::default(), &env, &option_context(0), Some(&read_file))
}

fn run_srun(line: &str) -> Result<srun::Options, OptionError> {
    let (env, args) = split(line);
    srun::parse_with_files(&args, &env, &option_context(0), Some(&read_file)).map(|line| line.options)
}

fn sbatch_spec(line: &str) -> Result<JobSpec, OptionError> {
    run_sbatch(line).map(|resolved| resolved.submission.spec)
}

/// Formats an answer as `sizes.txt` does.
fn answer(result: Result<JobSpec, OptionError>) -> String {
    match result {
        Ok(spec) => format!("{} {} {}", spec.nodes_min(), spec.tasks(), spec.gpus_of_job()),
        Err(error) => error.text.lines().next().unwrap().splitn(3, ": ").last().unwrap().to_owned(),
    }
}

#[test]
fn sbatch_and_salloc_give_the_recorded_answers() {
    for row in include_str!("sizes.txt").lines().filter(|row| !row.starts_with('#')) {
        let options = row.split('|').next().unwrap();
        let expected = row.rsplit('|').next().unwrap().trim();
        assert_eq!(answer(sbatch_spec(options)), expected, "sbatch {options}");
        let allocation = salloc::parse(&words(options), &|_| None, &option_context(0));
        assert_eq!(answer(allocation.map(|line| line.options.job.spec)), expected, "salloc {options}");
    }
}

#[test]
fn further_options_get_slurms_answers() {
    let rows = [
        ("-N2 --sockets-per-node=2 --cores-per-socket=2", "2 8 0"),
        ("-N2 --sockets-per-node=2 --gpus-per-task=1", "2 4 4"),
        ("-B 2:2 --ntasks-per-node=3", "1 3 0"),
        ("-N1-2 -B 2:2", "1 1 0"),
        ("-n1 --gpus-per-task=1 --tres-per-task=cpu=2", "1 1 1"),
        ("-N2 -c2 --gpus-per-task=1", "Failed to validate job spec. --gpus-per-task or --tres-per-task used"),
        ("-N2 -c2 --gpus-per-task=1 --ntasks-per-node=2", "2 4 4"),
        ("-N1 -c2 --gpus-per-task=1 -G2", "1 2 2"),
        ("-N2,3,4", "2 2 0"),
        ("-G0 -N2", "2 2 0"),
        ("--gpus-per-task=0", "1 1 0"),
        ("SBATCH_CPUS_PER_GPU=2 -G1 -c3", "1 1 1"),
        ("-N2 -n5 -m plane=4", "2 5 0"),
        ("-N2 -n4 -m plane=4", "Too few processes"),
        ("-G1 -c2 --cpus-per-gpu=2", "--cpus-per-task, --tres-per-task=cpu:#, and --cpus-per-gpu are mutually"),
        ("-c2 --tres-per-task=cpu=2", "You can not have --tres-per-task=cpu= and --cpus-per-task"),
        ("-n1 --gpus-per-task=1 --tres-per-task=gres/gpu=1", "You can not have --tres-per-task=gres/gpu= and"),
        ("-Ga100:2 --gpus-per-node=1", "Invalid GRES specification (with and without type identification)"),
        ("--gres=gpu:0 --cpus-per-gpu=2", "Requested cpus_per_tres=gres/gpu:2 but"),
        ("--gres=gpu:2 --gpus-per-socket=1 --sockets-per-node=1", "Failed to validate job spec. Based on --gres"),
        ("--begin=now+2hours --deadline=now+1hour", "Incompatible begin and deadline time specification"),
        ("-w ./hosts", "2 2 0"),
        ("-F short", "4 4 0"),
        ("-F hosts -w n5", "1 1 0"),
        ("-w ./hosts -m arbitrary", "2 3 0"),
        ("SLURM_HOSTFILE=hosts", "2 3 0"),
        ("SLURM_HOSTFILE=hosts -w n5", "1 1 0"),
        ("SLURM_HOSTFILE=hosts -N2", "--nodes is incompatible with --distribution=arbitrary"),
        ("-F mpi", "line 3 of mpi is not a list of node names"),
        ("-w ./empty", "Hostlist is empty!"),
        ("-x ./no", "slurm_allocate_resources error opening file ./no, No such file or directory"),
    ];
    for (line, expected) in rows {
        let found = answer(sbatch_spec(line));
        assert!(found.starts_with(expected), "{line}: {found}");
    }
    assert_eq!(sbatch_spec("-x ./hosts").unwrap().exclude, ["n1", "n2"]);
    assert!(sbatch_spec("--gres=absent:0").unwrap().gres.is_empty());
}

#[test]
fn srun_starts_the_tasks_that_its_job_is_derived_for() {
    let rows = [
        ("-N1 --gpus=2 --ntasks-per-gpu=2", Some(4)),
        ("-N2 --ntasks-per-node=2 --gpus-per-task=1", Some(4)),
        ("--ntasks-per-node=2 --gpus-per-task=1", Some(2)),
        ("-G4 --gpus-per-task=2", Some(2)),
        ("-N1 -B 2:2", None),
    ];
    for (line, expected) in rows {
        assert_eq!(run_srun(line).unwrap().ntasks, expected, "{line}");
    }
}

#[test]
fn an_arbitrary_distribution_has_a_task_for_each_name() {
    let job = "SLURM_JOB_ID=7 SLURM_NTASKS=6 SLURM_JOB_NUM_NODES=2";
    let inherited = "SLURM_DISTRIBUTION=arbitrary SLURM_ARBITRARY_NODELIST=n[2,1-2]";
    let rows = [
        ("SLURM_HOSTFILE=hosts".to_owned(), "n2 n1 n2"),
        ("SLURM_HOSTFILE=hosts -n2 -m arbitrary".to_owned(), "n2 n1"),
        ("-w ./short -m arbitrary".to_owned(), "n1 n1 n3 n4 n6"),
        ("-w ./hosts".to_owned(), ""),
        (format!("{job} SLURM_HOSTFILE=hosts -m arbitrary"), "n2 n1 n2"),
        (format!("{job} -n3 -m arbitrary -w n1,n2,n1"), "n1 n2 n1"),
        (format!("{job} {inherited}"), "n2 n1 n2"),
        (format!("{job} {inherited} -N1 -n1"), ""),
    ];
    for (line, expected) in rows {
        assert_eq!(run_srun(&line).unwrap().task_hosts.join(" "), expected, "{line}");
    }
    assert!(run_srun("SLURM_HOSTFILE=hosts -n5").unwrap_err().text.contains("Too few NodeNames"));
    assert_eq!(ranks_on_node("n2", &words("n2 n1 n2")), [0, 2]);
}

#[test]
fn overcommitted_tasks_share_the_cpus_of_one_task() {
    let rows = [("-O -n4", None), ("-c4", None), ("-O -c4 -n2 -N1-2", Some(4)), ("-O -c2 --mincpus=3", Some(3))];
    for (line, expected) in rows {
        assert_eq!(sbatch_spec(line).unwrap().mincpus, expected, "{line}");
    }
}

#[test]
fn threads_per_core_holds_against_a_hint() {
    let rows = [
        ("--threads-per-core=2 --hint=nomultithread", Some(2)),
        ("--hint=nomultithread --threads-per-core=2", Some(2)),
        ("--threads-per-core=1 --hint=multithread", Some(1)),
        ("--hint=nomultithread --hint=multithread", None),
    ];
    for (line, expected) in rows {
        assert_eq!(sbatch_spec(line).unwrap().layout.threads_per_core, expected, "{line}");
    }
}

#[test]
fn variables_of_flags_can_turn_them_off() {
    for (value, is_on) in [("", true), ("yes", true), ("2", true), ("0", false), ("no", false), ("x", false)] {
        let submission = run_sbatch(&format!("SBATCH_OVERCOMMIT={value}")).unwrap().submission;
        let is_told = submission.told.contains(&("SLURM_OVERCOMMIT", "1".to_owned()));
        assert_eq!((submission.spec.overcommit, is_told), (is_on, is_on), "{value}");
    }
}

#[test]
fn likely_mistakes_get_a_warning() {
    let rows = [
        ("--mail-type=END --mail-user=<me@example.org>", Some("me@example.org"), ""),
        ("--mail-type=END --mail-user=Me<me@example.org>,bob", Some("me@example.org,bob"), ""),
        ("--mail-type=END --mail-user=bob,-oQ/tmp", Some("bob"), "it gets no mail"),
        ("--mail-type=END --mail-user=[address]", None, "mail goes to your user name instead"),
        ("--mail-user=[address]", None, ""),
        ("--vram=20", None, "for GiB, write --vram=20G"),
        ("--vram=20M", None, ""),
        ("--vram=20000", None, ""),
    ];
    for (line, recipients, warning) in rows {
        let resolved = run_sbatch(line).unwrap();
        assert_eq!(resolved.submission.spec.mail.and_then(|mail| mail.to).as_deref(), recipients, "{line}");
        assert!(resolved.warning.contains(warning), "{line}: {}", resolved.warning);
        assert_eq!(resolved.warning.is_empty(), warning.is_empty(), "{line}");
    }
}
