//! Prepares a sealed job (`--workspace=sync`), which does not see the submitter's file system.
//!
//! The job runs on a copy of its working folder, its workspace, and brings the folders of `--data` and `--env`. Paths
//! and limits are checked before anything is sent.

use std::{
    io::{self, IsTerminal},
    path::{Path, PathBuf},
};

use anyhow::{anyhow, bail};
use gpun_compat::{
    submit::{
        project::EnvironmentRequest,
        submission::{Export, Submission},
    },
    text::{mount::Mount, printable::printable},
};
use gpun_depot::{
    client::Depot,
    data::{self, DataProgress, DataStage},
    list, location,
    outgoing::{self, Exemption, OutgoingFiles, StayReason},
    returned, size,
};
use gpun_proto::{
    core::{Digest, depot::Workspace, spec::JobSpec},
    pb::{FileList, file_entry::Kind},
};
use nix::unistd::getuid;

use super::{
    data::{OVERRIDE_ADVICE, Project, Script, Submitter, warnings_about_ignored_folders, warnings_about_unsent_files},
    depot::{self, with_depot},
    environment,
    login::Variables,
    request,
    sending::{Amount, SendingLine},
};
use crate::{cluster, out::complain, people::People};

/// The most paths that one message lists.
const LISTED_PATHS_MAX: usize = 5;

/// The files of a job's workspace.
#[derive(Default)]
pub(crate) struct SentFiles {
    pub(crate) files: u64,
    /// The first paths that the job may miss, or an empty string.
    pub(crate) left_behind: String,
}

/// Turns a submission into a sealed job: pins its image, and uploads its data folders and its workspace.
///
/// Neither is uploaded for `--test-only`, and the workspace of a job with a dependency is uploaded later.
pub(crate) fn seal(
    program: &str,
    submission: &mut Submission,
    script: &[u8],
    remote_variables: Option<&Variables>,
) -> anyhow::Result<SentFiles> {
    let work_dir = &submission.spec.work_dir;
    let folder = Path::new(work_dir).canonicalize().map_err(|error| anyhow!("{work_dir}: {error}"))?;
    check_paths_in_workspace(&submission.spec, &folder)?;
    depot::refuse_home(&folder)?;

    let terms = with_depot(Depot::terms)?;
    let text = String::from_utf8_lossy(script);
    let submitter = Submitter::current(&folder, remote_variables);
    let mut project = scan_project(submission, &text, submitter)?;
    let script = format!("{text}\nscript {}", submission.spec.args.join(" "));
    check_no_mount_of_data(&submission.spec, &project.roots())?;
    let returned = depot::returned_to(&folder)?;
    let mut scanned = outgoing::scan_with_data(&folder, &returned, &project.roots())?;
    let is_copied_later = submission.spec.dependency.is_some();
    if !is_copied_later {
        project.add_built_programs(&mut scanned)?;
    }
    project.settle_paths(&scanned.list, &script)?;
    returned::check_size(&folder, &scanned.list, &returned, &terms)?;
    let about_secrets =
        project.replace_secrets_files(&mut scanned.list, |name| is_exported(submission, name), is_copied_later)?;
    let required = scanned.required();
    let added_variables = export_variables(&project, submission, &scanned.list);
    if !submission.quiet {
        warn(program, about_secrets, &submission.spec);
        report(program, submission, &project, &folder, &scanned, &script)?;
        report_what_was_found(program, submission, &project, &added_variables);
    }

    let spec = &mut submission.spec;
    spec.work_dir = folder.to_string_lossy().into_owned();
    let delivery_paths = spec.delivery_paths(&People::default().name(getuid().as_raw()));
    crate::confined::check_delivery(&delivery_paths)?;
    let location = location::identify(&delivery_paths).map_err(|error| {
        let paths = printable(&delivery_paths.join(", ")).to_string();
        anyhow!("the results could not come back to {paths}: {error}; choose output files that you can write")
    })?;
    // A sealed job runs on one node, so several tasks must not spread it over more.
    spec.nodes_max.get_or_insert(1);
    if spec.container_image.is_none() {
        let image = project.default_image(&terms.default_image, &terms.env_image);
        // The controller must not choose which of a desk's files are sent.
        if spec.desk.is_some() && depot::local_image(image).is_some() {
            bail!("the cluster's default image is the file {image:?}: name it, or another, with --container-image");
        }
        spec.container_image = Some(image.to_owned());
    }
    let mut workspace = Workspace {
        porter: delivering_node()?,
        // A test keeps this placeholder, because a job without a list would wait for its copy.
        list: Some(Digest([0; 32])),
        bytes: list::bytes(&required),
        folders: project.folders(&placeholder_lists(&project)),
        environment: project.environment()?,
        every_s: submission.project.every_s,
        location: Some(location),
    };
    spec.workspace = Some(Box::new(workspace.clone()));

    let local_image = depot::list_local_image(spec);
    let mut others = vec![(folder.as_path(), &required)];
    match &local_image {
        Some((path, files)) => others.push((path.as_path(), files)),
        // A wrong name must not come to light only after a long upload.
        None => depot::pin(program, spec)?,
    }
    let everything = data::Submission { data: project.scans(), others: &others };
    let limits = data::check_limits(&everything, &terms).map_err(|error| error.to_string());
    if let Some(reason) = limits.err().or_else(|| request::why_project_fits_nowhere(spec)) {
        let was_found = project.has_software() && submission.project.environment.is_none();
        bail!(if was_found { format!("{reason}\n{OVERRIDE_ADVICE}") } else { reason });
    }
    if submission.test_only {
        depot::pin(program, spec)?;
        return Ok(SentFiles::default());
    }

    workspace.folders = project.folders(&send_data(&everything, &mut SendingLine::new(submission.quiet))?);
    depot::pin(program, spec)?;
    workspace.list = if is_copied_later {
        // The folder is uploaded later, so that it includes the results of the jobs for which this one waits.
        None
    } else {
        // Earlier results get the room that data and image have left. Not even `--quiet` hides that some stay.
        if let Some(line) = with_depot(|depot| Ok(returned::fit_into_quota(depot, &folder, &mut scanned)?))? {
            complain(&format!("{program}: warning: {}", printable(&line)));
        }
        workspace.bytes = list::bytes(&scanned.list);
        let results_bytes = workspace.bytes.saturating_sub(list::bytes(&required));
        if results_bytes > terms.bytes_max && !submission.quiet {
            complain(&format!(
                "{program}: the job gets {} that earlier jobs have returned, and its node needs room for that; move \
                 the results that it does not need out of the folder",
                size(results_bytes)
            ));
        }
        Some(depot::upload(&folder, &scanned.list, &mut SendingLine::new(submission.quiet))?)
    };
    spec.workspace = Some(Box::new(workspace));
    let files = scanned.list.entries.iter().filter(|entry| entry.kind() != Kind::Folder).count() as u64;
    Ok(SentFiles { files, left_behind: list_first_paths(&missed_paths(&scanned)) })
}

/// Returns a different name for the list of each data folder, as a placeholder until that is sent.
fn placeholder_lists(project: &Project) -> Vec<Digest> {
    project.scans().iter().map(|scan| Digest(blake3::hash(scan.root.as_os_str().as_encoded_bytes()).into())).collect()
}

fn scan_project(submission: &Submission, text: &str, submitter: Submitter) -> anyhow::Result<Project> {
    let spec = &submission.spec;
    let script = Script { text, args: &spec.args, has_image: spec.container_image.is_some() };
    let mut line = SendingLine::new(submission.quiet);
    Project::scan(&submission.project, &script, submitter, &mut |folder| line.listing(folder))
}

/// Uploads the data folders, and returns the name of each one's list.
fn send_data(everything: &data::Submission<'_>, line: &mut SendingLine) -> anyhow::Result<Vec<Digest>> {
    if everything.data.is_empty() {
        return Ok(Vec::new());
    }
    Ok(with_depot(|depot| data::send(depot, everything, &mut |progress| show_progress(&progress, line)))?)
}

fn show_progress(progress: &DataProgress<'_>, line: &mut SendingLine) {
    let verb = match progress.stage {
        DataStage::Reading => "reading",
        DataStage::Sending => "sending",
    };
    let amount = Amount {
        done_bytes: progress.done_bytes,
        total_bytes: progress.total_bytes,
        files: Some((progress.done_files, progress.total_files)),
    };
    line.update(verb, progress.folder, amount);
}

/// Returns true if the job gets a variable because of `--export`.
fn is_exported(submission: &Submission, name: &str) -> bool {
    exports_all(submission) || submission.export_text.as_deref().is_some_and(|text| environment::lists(text, name))
}

fn exports_all(submission: &Submission) -> bool {
    matches!(submission.export, Export::All(_)) && (submission.has_export || submission.export_file.is_some())
}

/// Gives the job the variables of its script, its caches and its substitutes, unless `--export` decides about them.
/// Returns those of the script as `NAME=value`.
fn export_variables(project: &Project, submission: &mut Submission, workspace: &FileList) -> Vec<String> {
    let listed = submission.export_text.clone().unwrap_or_default();
    let own = project.cache_variables().into_iter().chain(project.substitute_variables(workspace));
    submission.told.extend(own.filter(|(name, _)| !environment::lists(&listed, name)));
    // With `NONE`, the script has no variables of its caller at home either.
    if submission.export == Export::parse("NONE") {
        return Vec::new();
    }
    let mut added = Vec::new();
    for (name, value) in project.script_variables() {
        if !is_exported(submission, name) {
            let (Export::All(assignments) | Export::Only(_, assignments)) = &mut submission.export;
            assignments.push((name.clone(), value.clone()));
            added.push(format!("{name}={value}"));
        }
    }
    added
}

/// Prints a line on what the job brings although no option names it.
fn report_what_was_found(program: &str, submission: &Submission, project: &Project, variables: &[String]) {
    let named = usize::from(matches!(submission.project.environment, Some(EnvironmentRequest::Named(_))));
    let found: Vec<String> =
        project.describe_software().into_iter().skip(named).chain(variables.iter().cloned()).collect();
    if !found.is_empty() {
        complain(&format!("{program}: for its script, the job also gets {}", printable(&found.join(", "))));
    }
}

/// Prints what the job will lack. What it may not miss is only shown on a terminal.
fn report(
    program: &str,
    submission: &Submission,
    project: &Project,
    folder: &Path,
    workspace: &OutgoingFiles,
    script: &str,
) -> io::Result<()> {
    let spec = &submission.spec;
    report_surprising_files(program, workspace);
    let mut warnings = project.warnings();
    warnings.extend(warnings_about_unsent_files(workspace));
    warnings.extend(project.warnings_about_scratch(depot::returned_to)?);
    if !location::is_writable(&folder.to_string_lossy()) {
        warnings.push(format!("you cannot write to {}, so no result can come back there", folder.display()));
    }
    warnings.extend(warnings_about_options(submission, |name| std::env::var_os(name).is_some()));
    // A job with a dependency gets the folders that the jobs before it return.
    if spec.dependency.is_none() {
        warnings.extend(warnings_about_ignored_folders(folder, workspace, script));
        warnings.extend(project.warnings_about_ignored_files(workspace));
    }
    if submission.export != Export::parse("NONE") {
        warnings.extend(project.warning_about_variables(|name| is_exported(submission, name)));
    }
    if exports_all(submission) && submission.export_file.is_none() {
        warnings.extend(project.warning_about_all_variables());
    }
    let mut missing = project.missing_for_files(workspace);
    // An image that the user has chosen may bring the programs and the paths.
    if spec.container_image.is_none() || io::stderr().is_terminal() {
        warnings.extend(project.warning_about_environment(workspace));
        missing.extend(project.missing_for_script(script));
    }
    warnings.extend(project.warnings_about(missing));
    warn(program, warnings, spec);
    Ok(())
}

fn warn(program: &str, lines: Vec<String>, spec: &JobSpec) {
    for line in lines {
        complain(&format!("{program}: warning: {}", printable(&with_place_of_option(line, &spec.args))));
    }
}

/// Returns a line for each option that may not do what its user means. `is_set` is asked for the caller's variables.
fn warnings_about_options(submission: &Submission, is_set: impl Fn(&str) -> bool) -> Vec<String> {
    let mut lines = Vec::new();
    if let Export::Only(names, _) = &submission.export
        && submission.export_file.is_none()
        && submission.user_env_s.is_none()
    {
        for name in names.iter().filter(|name| !is_set(name)) {
            lines.push(format!("--export names {name}, but no such variable is exported here"));
        }
    }
    if let Some(every_s) = submission.project.every_s
        && submission.project.every_lacks_unit
    {
        lines.push(format!("--workspace-every={every_s} means seconds: write {every_s}s, or {every_s}m for minutes"));
    }
    lines
}

/// Extends a line that advises an option which the user has typed after the script's name.
fn with_place_of_option(line: String, script_args: &[String]) -> String {
    for option in ["--data", "--env"] {
        let is_typed = script_args.iter().any(|arg| arg.split('=').next() == Some(option));
        if is_typed && line.contains(&format!("add {option}=")) {
            return format!("{line}; the {option} after the script's name is the script's, so put this one before it");
        }
    }
    line
}

/// Tells a user at a terminal which files the job will lack, and which it gets although git ignores them.
fn report_surprising_files(program: &str, files: &OutgoingFiles) {
    if !io::stderr().is_terminal() {
        return;
    }
    let not_sent = missed_paths(files);
    if !not_sent.is_empty() {
        let paths = list_first_paths(&not_sent);
        complain(&format!("{program}: not sent: {paths} (`gpun workspace show` shows why)"));
    }
    let despite_git: Vec<&Path> = files.sent_despite_git.iter().map(PathBuf::as_path).collect();
    if !despite_git.is_empty() {
        complain(&format!("{program}: sent although git ignores it: {}", list_first_paths(&despite_git)));
    }
    let results = files.exempted.iter().filter(|(_, exemption)| *exemption == Exemption::Returned);
    let results: Vec<&Path> = results.map(|(path, _)| path.as_path()).collect();
    if !results.is_empty() {
        complain(&format!("{program}: the job gets what earlier jobs have returned: {}", list_first_paths(&results)));
    }
}

/// Returns the paths that stay behind, without those that no job expects.
fn missed_paths(files: &OutgoingFiles) -> Vec<&Path> {
    let mut not_sent = Vec::new();
    for (path, reason) in &files.left_behind {
        let is_noise = path.ends_with("__pycache__")
            || matches!(reason, StayReason::Protected | StayReason::Generated | StayReason::Data);
        if !is_noise {
            not_sent.push(path.as_path());
        }
    }
    not_sent
}

fn list_first_paths(paths: &[&Path]) -> String {
    let listed: Vec<String> = paths.iter().take(LISTED_PATHS_MAX).map(|path| path.display().to_string()).collect();
    let listed = printable(&listed.join(", ")).to_string();
    if paths.len() > LISTED_PATHS_MAX {
        format!("{listed} and {} more", paths.len() - LISTED_PATHS_MAX)
    } else {
        listed
    }
}

/// Returns the name of the node on this machine whose daemon will deliver the job's results.
fn delivering_node() -> anyhow::Result<String> {
    let local_nodes = cluster::local_nodes(&cluster::dir()).unwrap_or_default();
    local_nodes.into_iter().next().ok_or_else(|| {
        anyhow!("no node daemon is running on this machine, so results could not come back: start it with `gpun up`")
    })
}

/// Checks that the job's mounts and its input file are inside its workspace, because nothing else is sent.
fn check_paths_in_workspace(spec: &JobSpec, folder: &Path) -> anyhow::Result<()> {
    for mount in &spec.container_mounts {
        check_path_in_workspace("--container-mounts", &PathBuf::from(Mount::parse(mount).source), folder)?;
    }
    if let Some(input) = &spec.std_in
        && input != "/dev/null"
    {
        check_path_in_workspace("--input", &folder.join(input), folder)?;
    }
    Ok(())
}

/// Refuses a mount whose source is in a data folder. A node takes sources from the workspace, which lacks those files.
fn check_no_mount_of_data(spec: &JobSpec, data_folders: &[PathBuf]) -> anyhow::Result<()> {
    for mount in &spec.container_mounts {
        let source = PathBuf::from(Mount::parse(mount).source);
        if source.canonicalize().is_ok_and(|real| data_folders.iter().any(|folder| real.starts_with(folder))) {
            bail!("--container-mounts names {}, but data can only be under its own path: use that", source.display());
        }
    }
    Ok(())
}

fn check_path_in_workspace(option: &str, path: &Path, folder: &Path) -> anyhow::Result<()> {
    if path.starts_with(folder) && !path.iter().any(|component| component == "..") {
        return Ok(());
    }
    Err(anyhow!(
        "{option} names {}, but a job with --workspace=sync can only use files in {}",
        path.display(),
        folder.display()
    ))
}

#[cfg(test)]
mod tests {
    use gpun_compat::submit::project::ProjectOptions;

    use super::*;

    #[test]
    fn an_unset_variable_and_an_interval_without_a_unit_are_named() {
        let mut submission = Submission::default();
        submission.export = Export::parse("HF_TOKEN,HF_TOKN,A=1");
        submission.project = ProjectOptions { every_s: Some(10), every_lacks_unit: true, ..ProjectOptions::default() };
        let right = [
            "--export names HF_TOKN, but no such variable is exported here",
            "--workspace-every=10 means seconds: write 10s, or 10m for minutes",
        ];
        assert_eq!(warnings_about_options(&submission, |name| name == "HF_TOKEN"), right);
        assert!(warnings_about_options(&Submission::default(), |_| false).is_empty());
    }

    #[test]
    fn advice_says_where_an_option_belongs_that_follows_the_script() {
        for (arg, is_extended) in [("--data=data", true), ("--data", true), ("--dataset=a", false), ("--env", false)] {
            let line = with_place_of_option("add --data=data".to_owned(), &[arg.to_owned()]);
            assert_eq!(line.contains("after the script's name"), is_extended, "{arg}");
        }
    }
}
