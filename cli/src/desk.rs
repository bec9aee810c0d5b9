//! What commands do differently at a desk, which is a machine that is apart (ADR 0079).
//!
//! The caller has another user id in the cluster than here. And the desk does not trust the controller, so a command
//! tells the desk's daemon what a job may use, and takes no path or program from the controller.

use std::{
    io,
    os::unix::{ffi::OsStringExt, fs::MetadataExt},
    path::Path,
    sync::OnceLock,
};

use gpun_compat::{
    submit::{environment::environment_before_placement, streams::NULL_DEVICE},
    text::{mount::Mount, pattern},
};
use gpun_proto::{
    SEALED_DIR,
    core::{
        Digest,
        command::{Identity, JobRef},
        desks::DeskOrigin,
        spec::JobSpec,
    },
    decode,
    desk::{ANY_NODE, ANY_NUMBER, DeskFolder, is_allocation_variable, without_links},
    encode,
    pb::{self, desk_ask::Ask, named_path::Kind},
    quick::BlockingClient,
};
use nix::unistd::{getegid, geteuid};

use crate::{
    cluster, controller,
    people::{People, Person},
};

/// Returns `None` unless the caller is an ordinary account of a desk. Its root is the machine's owner, and no person.
pub(crate) fn find() -> Option<DeskFolder> {
    DeskFolder::find(&cluster::dir()).filter(|_| !geteuid().is_root())
}

fn account() -> Option<Person> {
    People::default().find(geteuid().as_raw()).cloned()
}

/// Returns as whom the caller acts, if she is at a desk. In a lab's own cluster, this also signs a newcomer in.
fn signed_in() -> Option<&'static pb::SignedIn> {
    static SIGNED_IN: OnceLock<Option<pb::SignedIn>> = OnceLock::new();
    let ask = || {
        find()?;
        // The command's own call meets the same failure, and reports it.
        controller::connect().and_then(|mut client| client.show_sign_in(&pb::ShowSignInRequest {})).ok()?.signed_in
    };
    SIGNED_IN.get_or_init(ask).as_ref()
}

/// Returns the caller's user id in the cluster.
pub(crate) fn own_uid() -> u32 {
    match find() {
        Some(_) => signed_in().map_or(Identity::STRANGER.uid, |signed_in| signed_in.uid),
        None => geteuid().as_raw(),
    }
}

/// Returns the name of the cluster's user with this id. A desk's own accounts have nothing to do with it.
pub(crate) fn user_name(uid: u32) -> String {
    let own = signed_in().filter(|signed_in| signed_in.uid == uid);
    own.map_or_else(|| People::default().name(uid), |signed_in| signed_in.user.clone())
}

/// Replaces the name of the caller's account, as in `-u $USER`, by the one that she has in the cluster.
pub(crate) fn use_cluster_name(users: &mut [String]) {
    for user in users {
        if let Some(signed_in) = signed_in().filter(|signed_in| signed_in.account == *user) {
            user.clone_from(&signed_in.user);
        }
    }
}

/// Returns what a request says about its desk. The controller adds the rest.
pub(crate) fn origin() -> Option<Box<DeskOrigin>> {
    // The depot, which a submission may call first, signs nobody in.
    signed_in();
    find()?;
    let origin = DeskOrigin { home: account()?.home, ..DeskOrigin::default() };
    Some(Box::new(origin))
}

/// Returns the variables of each job that describe its account and its machine.
fn local_variables(account: &Person, cluster_dir: &str) -> Vec<(&'static str, String)> {
    vec![
        ("HOME", account.home.clone()),
        ("LOGNAME", account.name.clone()),
        ("USER", account.name.clone()),
        ("TMPDIR", "/tmp".to_owned()),
        ("SLURM_CONF", format!("{cluster_dir}/slurm.conf")),
        ("SLURM_JOB_GID", getegid().to_string()),
        ("SLURM_JOB_UID", geteuid().to_string()),
        ("SLURM_JOB_USER", account.name.clone()),
    ]
}

/// Returns those of the controller's variables for a job that a step or a shell may get.
pub(crate) fn trusted_variables(mut variables: Vec<Vec<u8>>) -> Vec<Vec<u8>> {
    let Some(account) = find().filter(|_| !variables.is_empty()).and_then(|_| account()) else { return variables };
    let is_sealed = variables.contains(&format!("SLURM_CONF={SEALED_DIR}/slurm.conf").into_bytes());
    let cluster_dir = if is_sealed { SEALED_DIR.into() } else { cluster::dir() };
    let local = local_variables(&account, &cluster_dir.to_string_lossy());
    let here = std::env::current_dir().map(|dir| format!("SLURM_SUBMIT_DIR={}", dir.display())).unwrap_or_default();
    variables.retain(|entry| {
        let is_local = local.iter().any(|(name, _)| entry.starts_with(format!("{name}=").as_bytes()));
        (is_allocation_variable(entry) && !is_local) || *entry == here.as_bytes()
    });
    variables.extend(local.iter().map(|(name, value)| format!("{name}={value}").into_bytes()));
    variables
}

/// Tells the desk's daemon what the job of a request may use. Does nothing elsewhere.
pub(crate) fn register(request: &pb::SubmitRequest) -> io::Result<()> {
    let Some(desk) = find().filter(|_| !request.test_only) else { return Ok(()) };
    // The controller refuses an account without a name, and says why.
    let Some(account) = account() else { return Ok(()) };
    let spec: JobSpec = decode(&request.spec).map_err(io::Error::other)?;
    if spec.is_sealed() {
        desk.ask(Ask::NamePaths(pb::NamedPaths { paths: named_paths(&spec, &account)?, ..Default::default() }))
    } else {
        desk.ask(Ask::Permit(permit(request, &spec, &account, &cluster::dir())))
    }
}

/// Lets those of the caller's jobs that `jobs` names start again after their end. Does nothing elsewhere.
pub(crate) fn allow_again(client: &mut BlockingClient, jobs: &JobRef) -> anyhow::Result<()> {
    let Some(desk) = find() else { return Ok(()) };
    let request = pb::ListJobsRequest { jobs: vec![encode(jobs)], all_states: true, ..Default::default() };
    for view in controller::list_jobs(client, &request)?.jobs {
        desk.ask(Ask::RunAgain(view.job.id.0))?;
    }
    Ok(())
}

/// Returns the patterns of a job's input, output and errors. `node` stands for `%N`.
fn stream_patterns(spec: &JobSpec, user: &str, node: &str) -> [String; 3] {
    let values = pattern::Values { name: &spec.name, user, host: node, step: "batch", ..Default::default() };
    let expand = |pattern: &str| {
        let path = pattern::expand_before_submission(pattern, &values, ANY_NUMBER.into());
        if path.starts_with('/') { path } else { format!("{}/{path}", spec.work_dir.trim_end_matches('/')) }
    };
    let default_output = if spec.array.is_some() { pattern::DEFAULT_ARRAY } else { pattern::DEFAULT };
    let output = spec.std_out.as_deref().unwrap_or(default_output);
    [spec.std_in.as_deref().unwrap_or(NULL_DEVICE), output, spec.std_err.as_deref().unwrap_or(output)].map(expand)
}

fn named_paths(spec: &JobSpec, account: &Person) -> io::Result<Vec<pb::NamedPath>> {
    let named = |kind: Kind, path: &str, list: Option<Digest>| {
        let path = without_links(Path::new(path))?.into_os_string().into_vec();
        let list = list.map(|list| list.0.to_vec()).unwrap_or_default();
        Ok::<_, io::Error>(pb::NamedPath { kind: kind.into(), path, list, ..Default::default() })
    };
    let folder = Path::new(&spec.work_dir).metadata()?;
    let workspace =
        named(Kind::Workspace, &spec.work_dir, spec.workspace.as_ref().and_then(|workspace| workspace.list))?;
    let mut paths = vec![pb::NamedPath { device: folder.dev(), inode: folder.ino(), ..workspace }];
    let [_, output, errors] = stream_patterns(spec, &account.name, &char::from(ANY_NODE).to_string());
    for pattern in [output, errors] {
        paths.push(named(Kind::Output, &pattern, None)?);
    }
    let image = spec.container_image.iter().filter(|_| spec.image.as_ref().is_some_and(|image| image.is_sent));
    let folders = spec.data_folders().iter().map(|folder| (&folder.path, Some(folder.list)));
    for (input, list) in folders.chain(image.map(|image| (image, None))) {
        paths.push(named(Kind::Input, input, list)?);
    }
    paths.dedup();
    Ok(paths)
}

fn permit(request: &pb::SubmitRequest, spec: &JobSpec, account: &Person, cluster_dir: &Path) -> pb::JobPermit {
    let hold = spec.client.is_some();
    let any_node = char::from(ANY_NODE).to_string();
    let [std_in, std_out, std_err] =
        if hold { [NULL_DEVICE; 3].map(str::to_owned) } else { stream_patterns(spec, &account.name, &any_node) }
            .map(String::into_bytes);
    let cluster_dir = cluster_dir.to_string_lossy();
    let mut known = local_variables(account, &cluster_dir);
    known.extend([("SLURM_JOB_NAME", spec.name.clone()), ("SLURM_SUBMIT_DIR", spec.work_dir.clone())]);
    let mount = |text: &String| {
        let Mount { source, target, read_only } = Mount::parse(text);
        pb::Mount { source: source.into(), target: target.into(), read_only, ..Default::default() }
    };
    pb::JobPermit {
        id: request.request_id.clone(),
        script_digest: blake3::hash(&request.script).as_bytes().to_vec(),
        args: spec.args.iter().map(|arg| arg.clone().into_bytes()).collect(),
        environment: environment_before_placement(&request.environment, known, &cluster_dir),
        work_dir: spec.work_dir.clone().into_bytes(),
        std_in,
        std_out,
        std_err,
        umask: spec.umask.unwrap_or(0o022),
        image: spec.container_image.clone().map(|path| pb::Image {
            path,
            work_dir: spec.container_workdir.clone(),
            pinned: spec.image.as_deref().map(encode).unwrap_or_default(),
            remap_root: spec.container_remap_root,
        }),
        mounts: spec.container_mounts.iter().map(mount).collect(),
        hold,
        tasks: spec.array.as_ref().map(|array| encode(&array.tasks)).unwrap_or_default(),
        resumed_job: spec.resume.as_ref().map(|resume| resume.job.0),
        user: None,
    }
}

#[cfg(test)]
mod tests {
    use gpun_proto::desk::matches_pattern;

    use super::*;

    #[test]
    fn each_path_that_the_controller_makes_of_a_pattern_matches() {
        let patterns = ["%x-%j.out", "/logs/%u/%A_%3a.%N", "%J.%s.%b%n%t", "100%%_%z%4z", "a\\%j", "../%x/%8j"];
        let values = pattern::Values {
            job: 4711,
            array_task: Some(12),
            name: "a b",
            user: "ben",
            host: "gpu-3.example",
            step: "batch",
            ..Default::default()
        };
        for written in patterns {
            let spec = JobSpec {
                name: "a b".into(),
                work_dir: "/w".into(),
                std_out: Some(written.into()),
                ..JobSpec::default()
            };
            let [_, output, errors] = stream_patterns(&spec, "ben", "\x01");
            let path = Path::new("/w").join(pattern::expand(written, &values)).into_os_string().into_vec();
            assert!(matches_pattern(output.as_bytes(), &path) && errors == output, "{written}");
        }
    }
}
