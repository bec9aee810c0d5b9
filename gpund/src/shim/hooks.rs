//! Finds the owner's programs that run as root on this machine, and builds their command lines: `prolog`, `epilog`,
//! `health_check` and `reboot_program` of gpund.toml.
//!
//! They run outside the container. A controller only describes the job to them, in variables whose names are checked
//! here. It can neither name a program, nor set a variable by which a shell, the loader or a command would run one.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Read};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use gpun_node::phase::Leaving;
use gpun_node::shimlink::KnownExits;

use crate::launch::spec::LaunchSpec;
use crate::sys::text::RawText;

/// How long a prolog or epilog may run, unless gpund.toml says otherwise.
const TIMEOUT_S: u32 = 300;

/// The program through which a hook is started, so that it gets an environment of its own.
pub(crate) const RUNNER: &str = "/usr/bin/env";

const SYSTEM_PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// The most bytes that a job's variables may take together. With too many the hook could not be started, and a user
/// could drain the node.
const VARIABLES_BYTES_MAX: usize = 100_000;

/// The variables that describe a job, besides those that begin with `SLURM_JOB_` or `SLURM_ARRAY_`.
const OTHER_JOB_VARIABLES: [&str; 6] = [
    "SLURM_CLUSTER_NAME",
    "SLURM_NODELIST",
    "CUDA_VISIBLE_DEVICES",
    "GPU_DEVICE_ORDINAL",
    "ROCR_VISIBLE_DEVICES",
    "ZE_AFFINITY_MASK",
];

/// The variables that hold paths. Those of a sealed job are not paths of this machine.
const PATH_VARIABLES: [&str; 4] = ["SLURM_JOB_WORK_DIR", "SLURM_JOB_STDIN", "SLURM_JOB_STDOUT", "SLURM_JOB_STDERR"];

/// The kernel reads no more than this of a script's `#!` line.
const FIRST_LINE_BYTES_MAX: u64 = 256;

/// How much of a failed program's output the node's log gets.
pub(crate) const LOGGED_OUTPUT_BYTES: usize = 1000;

type Variables = BTreeMap<String, String>;

/// Returns the programs of a prolog or an epilog in the order in which they run. `list` is joined as in `PATH`.
///
/// As in Slurm, the files that match a pattern run in reverse alphabetical order, and a pattern may match nothing.
pub(crate) fn programs(list: Option<&Path>) -> Vec<PathBuf> {
    let Some(list) = list else { return Vec::new() };
    // The name of a single program may contain any character.
    if list.exists() {
        return vec![list.to_owned()];
    }
    let mut programs = Vec::new();
    for entry in std::env::split_paths(list) {
        match entry.to_str().filter(|text| is_pattern(text)).map(glob::glob) {
            Some(Ok(matches)) => {
                let mut files: Vec<PathBuf> = matches.flatten().filter(|path| is_visible_file(path)).collect();
                files.sort_by(|a, b| b.as_os_str().cmp(a.as_os_str()));
                programs.extend(files);
            }
            // An invalid pattern then fails like a missing program.
            None | Some(Err(_)) => programs.push(entry),
        }
    }
    programs
}

fn is_pattern(text: &str) -> bool {
    text.contains(['*', '?', '['])
}

/// Returns the folders in which the patterns of `list` would search, and which do not exist.
pub(crate) fn missing_folders(list: Option<&Path>) -> Vec<PathBuf> {
    let Some(list) = list.filter(|list| !list.exists()) else { return Vec::new() };
    let mut missing = Vec::new();
    for entry in std::env::split_paths(list) {
        let folder = entry.ancestors().find(|path| !is_pattern(&path.to_string_lossy()));
        if let Some(folder) = folder.filter(|folder| *folder != entry && folder.is_absolute() && !folder.exists()) {
            missing.push(folder.to_owned());
        }
    }
    missing
}

/// Returns why nobody can run `program`, in words that follow its name. A file that this process may not examine has no
/// defect, because a file server may show root less than a job's user.
pub(crate) fn defect(program: &Path) -> Option<&'static str> {
    let metadata = match fs::metadata(program) {
        Ok(metadata) => metadata,
        Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => {
            return Some("does not exist");
        }
        Err(_) => return None,
    };
    if !metadata.is_file() {
        return Some("is not a file");
    }
    if metadata.permissions().mode() & 0o111 == 0 {
        return Some("is not executable; run `chmod +x` on it");
    }
    let mut start = Vec::new();
    File::open(program).ok()?.take(FIRST_LINE_BYTES_MAX).read_to_end(&mut start).ok()?;
    let first_line = start.split_inclusive(|byte| *byte == b'\n').next()?;
    let has_crlf = first_line.starts_with(b"#!") && first_line.ends_with(b"\r\n");
    has_crlf.then_some("has Windows line ends (CRLF); run `dos2unix` on it")
}

/// Returns a line for the log about the `program` of `key` in gpund.toml, which has ended with `status`.
pub(crate) fn describe_failure(key: &str, program: &Path, status: &str) -> String {
    let cause = defect(program).map(|defect| format!("; it {defect}")).unwrap_or_default();
    format!("the {key} {} failed: {status}{cause}", program.display())
}

/// Returns as much of the end of a failed program's output as the node's log gets.
pub(crate) fn end_of_output(output: &str) -> &str {
    let output = output.trim();
    let earliest = output.len().saturating_sub(LOGGED_OUTPUT_BYTES);
    (earliest..output.len()).find_map(|start| output.get(start..)).unwrap_or_default()
}

fn is_visible_file(path: &Path) -> bool {
    path.is_file() && path.file_name().is_some_and(|name| !name.as_encoded_bytes().starts_with(b"."))
}

/// Returns the arguments of [`RUNNER`] that run `program` with the job's Slurm variables and a prolog's time limit.
pub fn arguments(program: &Path, context: &str, spec: &LaunchSpec) -> Vec<String> {
    command_line(&job_variables(context, spec), spec.hooks.prolog_timeout_s.unwrap_or(TIMEOUT_S), program)
}

/// Returns the arguments of [`RUNNER`] that run a program of the epilog, which also learns how the job has ended.
pub(crate) fn epilog_arguments(
    program: &Path,
    spec: &LaunchSpec,
    exits: KnownExits,
    ended_ms: u64,
    leaving: Option<&Leaving>,
) -> Vec<String> {
    let (code, signal) = exits.script;
    let results = [
        ("SLURM_JOB_EXIT_CODE", wait_status(exits.script).to_string()),
        ("SLURM_JOB_EXIT_CODE2", format!("{code}:{signal}")),
        ("SLURM_JOB_DERIVED_EC", wait_status(exits.steps).to_string()),
        ("SLURM_JOB_END_TIME", (ended_ms / 1000).to_string()),
    ];
    let mut variables = job_variables("epilog_slurmd", spec);
    variables.extend(results.map(|(name, value)| (name.to_owned(), value)));
    if leaving.is_some() {
        variables.insert("GPUN_JOB_LEAVING".to_owned(), "1".to_owned());
    }
    command_line(&variables, spec.hooks.epilog_timeout_s.unwrap_or(TIMEOUT_S), program)
}

/// Returns the arguments of [`RUNNER`] that run a program which concerns no job. A `timeout_s` of 0 means unlimited.
pub(crate) fn machine_arguments(program: &Path, cluster_dir: &Path, node_name: &str, timeout_s: u32) -> Vec<String> {
    command_line(&machine_variables(cluster_dir, node_name), timeout_s, program)
}

fn wait_status((code, signal): (u8, u8)) -> u16 {
    u16::from_be_bytes([code, signal])
}

fn command_line(variables: &Variables, timeout_s: u32, program: &Path) -> Vec<String> {
    let mut arguments = vec!["-i".to_owned()];
    arguments.extend(variables.iter().map(|(name, value)| format!("{name}={value}")));
    arguments.extend(["/usr/bin/timeout", "-k", "5"].map(str::to_owned));
    arguments.extend([timeout_s.to_string(), program.to_string_lossy().into_owned()]);
    arguments
}

/// Returns the variables by which a hook finds this cluster's commands, also on a machine that has Slurm's.
fn machine_variables(cluster_dir: &Path, node_name: &str) -> Variables {
    let dir = cluster_dir.display();
    let variables = [
        ("PATH", format!("{dir}/bin:{SYSTEM_PATH}")),
        ("GPUN_DIR", dir.to_string()),
        ("SLURM_CONF", format!("{dir}/slurm.conf")),
        ("SLURMD_NODENAME", node_name.to_owned()),
    ];
    variables.into_iter().map(|(name, value)| (name.to_owned(), value)).collect()
}

fn job_variables(context: &str, spec: &LaunchSpec) -> Variables {
    let (uid, gid) = spec.user();
    let fixed = [
        ("SLURM_SCRIPT_CONTEXT", context.to_owned()),
        ("SLURM_JOB_ID", spec.job_id.to_string()),
        ("SLURM_JOBID", spec.job_id.to_string()),
        ("SLURM_JOB_UID", uid.to_string()),
        ("SLURM_UID", uid.to_string()),
        ("SLURM_JOB_GID", gid.to_string()),
        ("SLURM_JOB_USER", spec.identity.user_name.clone()),
    ];
    // A node's folder is `nodes/NAME` in the cluster's.
    let cluster_dir = spec.node_dir().ancestors().nth(2).unwrap_or(spec.node_dir());
    let mut variables = described_variables(spec);
    variables.extend(fixed.map(|(name, value)| (name.to_owned(), value)));
    variables.extend(machine_variables(cluster_dir, &spec.node_name));
    variables
}

/// Returns the controller's variables that a hook may get. Some values, such as the job's name, come from the user.
fn described_variables(spec: &LaunchSpec) -> Variables {
    // An earlier controller describes the job only in its script's environment, in which it removes the submitter's
    // variables with these names.
    let of_script = spec.env.iter().map(RawText::lossy);
    let mut entries: Vec<String> =
        of_script.filter(|entry| entry.starts_with("SLURM_JOB_") || entry.starts_with("SLURM_CLUSTER_NAME=")).collect();
    entries.extend(assigned_cuda_devices(spec));
    entries.extend_from_slice(&spec.hooks.variables);

    let mut variables = Variables::new();
    for entry in entries {
        let Some((name, value)) = entry.split_once('=') else { continue };
        let is_foreign_path = spec.sealed.is_some() && PATH_VARIABLES.contains(&name);
        if describes_job(name) && !is_foreign_path && !value.contains('\0') {
            variables.insert(name.to_owned(), value.to_owned());
        }
    }
    without_longest(variables)
}

/// Leaves out the longest variables until the rest fit, so that a user's long text cannot displace the job's GPUs.
fn without_longest(variables: Variables) -> Variables {
    let mut shortest_first: Vec<(String, String)> = variables.into_iter().collect();
    shortest_first.sort_by_key(|(name, value)| name.len() + value.len());
    let mut kept = Variables::new();
    let mut total = 0;
    for (name, value) in shortest_first {
        total += name.len() + value.len() + 1;
        if total > VARIABLES_BYTES_MAX {
            break;
        }
        kept.insert(name, value);
    }
    kept
}

fn describes_job(name: &str) -> bool {
    let is_identifier = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_');
    let has_prefix = name.starts_with("SLURM_JOB_") || name.starts_with("SLURM_ARRAY_");
    is_identifier && (has_prefix || OTHER_JOB_VARIABLES.contains(&name))
}

/// Returns the job's `CUDA_VISIBLE_DEVICES=…` if the controller has set it. A job without such GPUs keeps the value
/// that its submitter exported, which a hook must not get.
fn assigned_cuda_devices(spec: &LaunchSpec) -> Option<String> {
    // The submitter's variables come first. The controller's follow, with the cluster's name before those of the GPUs.
    let variables = spec.env.iter().map(RawText::lossy);
    let mut from_controller = variables.skip_while(|variable| !variable.starts_with("SLURM_CLUSTER_NAME="));
    from_controller.find(|variable| variable.starts_with("CUDA_VISIBLE_DEVICES="))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_program_knows_the_job_and_nothing_that_its_user_chose() {
        let mut spec = crate::container::tests::spec();
        spec.env = ["LD_PRELOAD=/x", "SLURM_JOB_GPUS=0,1", "SLURM_JOB_USER=root", "PATH=/x", "SLURM_X=1"]
            .map(RawText::from)
            .into();
        let all = arguments(Path::new("/etc/prolog"), "prolog_slurmd", &spec);
        for entry in
            ["SLURM_JOB_USER=alice", "SLURM_JOB_GPUS=0,1", "SLURM_JOB_ID=7", "SLURM_SCRIPT_CONTEXT=prolog_slurmd"]
        {
            assert!(all.iter().any(|have| have == entry), "{entry} in {all:?}");
        }
        for name in ["LD_PRELOAD", "SLURM_JOB_USER=root", "PATH=/x", "SLURM_X"] {
            assert!(!all.iter().any(|have| have.starts_with(name)), "{name} in {all:?}");
        }
        assert_eq!(all[all.len() - 5..], ["/usr/bin/timeout", "-k", "5", "300", "/etc/prolog"]);
    }

    #[test]
    fn a_program_gets_only_the_cuda_devices_that_the_controller_assigned() {
        let devices = "CUDA_VISIBLE_DEVICES=0";
        let cluster = "SLURM_CLUSTER_NAME=campus";
        for (environment, is_passed_on) in [([devices, cluster], false), ([cluster, devices], true)] {
            let mut spec = crate::container::tests::spec();
            spec.env = environment.map(RawText::from).into();
            let all = arguments(Path::new("/etc/prolog"), "prolog_slurmd", &spec);
            assert_eq!(all.iter().any(|have| have == devices), is_passed_on, "{all:?}");
        }
    }

    #[test]
    fn a_controller_can_only_describe_the_job() {
        let mut spec = crate::container::tests::spec();
        spec.share = "/c/nodes/n1/share".into();
        let too_long = format!("SLURM_JOB_EXTRA={}", "x".repeat(VARIABLES_BYTES_MAX));
        let refused = [
            "BASH_ENV=/x",
            "LD_PRELOAD=/x",
            "PATH=/x",
            "GPUN_DIR=/x",
            "SLURM_CONF=/x",
            "SLURM_PROLOG=/x",
            "SLURM_JOB_USER=root",
            "SLURM_JOB_A%%=x",
            "SLURM_JOB_NAME=a\0b",
            "/bin/other",
            too_long.as_str(),
        ];
        spec.hooks.variables = refused.map(str::to_owned).into();
        spec.hooks.variables.push("SLURM_JOB_COMMENT=a=b".to_owned());
        let all = arguments(Path::new("/etc/prolog"), "prolog_slurmd", &spec);
        for entry in refused {
            assert!(!all.iter().any(|have| have == entry), "{entry} in {all:?}");
        }
        for start in ["SLURM_JOB_COMMENT=a=b", "PATH=/c/bin:/usr/local/sbin:", "GPUN_DIR=/c"] {
            assert!(all.iter().any(|have| have.starts_with(start)), "{start} in {all:?}");
        }
    }

    #[test]
    fn a_long_comment_does_not_displace_the_jobs_gpus() {
        let mut spec = crate::container::tests::spec();
        spec.env.clear();
        let comment = format!("SLURM_JOB_COMMENT={}", "x".repeat(VARIABLES_BYTES_MAX - 20));
        spec.hooks.variables = vec![comment, "SLURM_JOB_GPUS=2".to_owned()];
        assert_eq!(described_variables(&spec), Variables::from([("SLURM_JOB_GPUS".to_owned(), "2".to_owned())]));
    }

    #[test]
    fn an_epilog_learns_the_results_in_slurms_form() {
        let mut spec = crate::container::tests::spec();
        spec.hooks.epilog_timeout_s = Some(0);
        let all = epilog_arguments(Path::new("/e"), &spec, KnownExits { script: (3, 0), steps: (0, 9) }, 5999, None);
        let results = ["EXIT_CODE=768", "EXIT_CODE2=3:0", "DERIVED_EC=9", "END_TIME=5"];
        for entry in results.map(|result| format!("SLURM_JOB_{result}")) {
            assert!(all.contains(&entry), "{entry} in {all:?}");
        }
        assert_eq!(all[all.len() - 2..], ["0", "/e"]);
    }

    #[test]
    fn an_epilog_can_tell_a_move_from_a_kill() {
        let spec = crate::container::tests::spec();
        for leaving in [None, Some(Leaving::Lost)] {
            let exits = KnownExits { script: (0, 9), steps: (0, 0) };
            let all = epilog_arguments(Path::new("/e"), &spec, exits, 0, leaving.as_ref());
            assert_eq!(all.iter().any(|have| have == "GPUN_JOB_LEAVING=1"), leaving.is_some(), "{all:?}");
        }
    }

    #[test]
    fn a_program_that_cannot_run_is_recognised() {
        let folder = tempfile::tempdir().unwrap();
        let program = folder.path().join("p");
        assert_eq!(defect(&program), Some("does not exist"));
        assert_eq!(defect(folder.path()), Some("is not a file"));
        let rows = [
            ("#!/bin/sh\necho '\r\n'", 0o700, None),
            ("", 0o755, None),
            ("#!/bin/sh\n", 0o644, Some("is not executable; run `chmod +x` on it")),
            ("#!/bin/sh\r\ntrue\r\n", 0o755, Some("has Windows line ends (CRLF); run `dos2unix` on it")),
        ];
        for (text, mode, expected) in rows {
            fs::write(&program, text).unwrap();
            fs::set_permissions(&program, fs::Permissions::from_mode(mode)).unwrap();
            assert_eq!(defect(&program), expected, "{text:?}");
        }
    }

    #[test]
    fn long_output_is_cut_between_characters() {
        assert_eq!(end_of_output("a\nb\n"), "a\nb");
        let end = "x".repeat(LOGGED_OUTPUT_BYTES - 1);
        assert_eq!(end_of_output(&format!("é{end}")), end);
    }

    #[test]
    fn the_files_of_a_pattern_run_in_reverse_order() {
        let folder = tempfile::tempdir().unwrap();
        let dir = folder.path();
        fs::create_dir_all(dir.join("d/old")).unwrap();
        for name in ["d/10-a", "d/20-b", "d/Z", "d/c", "d/.swap", "a:b[1]"] {
            fs::write(dir.join(name), "").unwrap();
        }
        let rows: [(&[&str], &[&str]); 3] = [
            (&["d/*", "last"], &["d/c", "d/Z", "d/20-b", "d/10-a", "last"]),
            (&["none/*"], &[]),
            (&["d/[12]0-?"], &["d/20-b", "d/10-a"]),
        ];
        for (entries, expected) in rows {
            let list = std::env::join_paths(entries.iter().map(|entry| dir.join(entry))).unwrap();
            let expected: Vec<PathBuf> = expected.iter().map(|name| dir.join(name)).collect();
            assert_eq!(programs(Some(Path::new(&list))), expected, "{entries:?}");
        }
        let single = dir.join("a:b[1]");
        assert_eq!(programs(Some(&single)), std::slice::from_ref(&single));
    }
}
