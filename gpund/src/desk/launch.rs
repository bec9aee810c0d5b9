//! Turns the controller's launch of a plain job into one that does only what its permit says.

use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use gpun_core::IndexSet;
use gpun_node::agent::Cause;
use gpun_node::phase::{ExitKind, ExitRecord};
use gpun_proto::desk::{is_allocation_variable, matches_pattern};
use gpun_proto::pb::{JobNode, JobPermit, Launch, Mount};

use super::Desk;
use crate::checkpoint::vault::index::JobIndex;

/// No vault has a checkpoint of this name.
const NO_CHECKPOINT: [u8; 32] = [0; 32];

impl Desk {
    /// Returns the launch with which a plain job starts, and records that start.
    pub(crate) fn admit(&self, launch: &Launch, cluster_dir: &Path, node_dir: &Path) -> io::Result<Launch> {
        let uid = launch.user.as_ref().map_or(0, |user| user.uid);
        let permit = self.permits.read(uid, &launch.permit)?;
        if let Some(what) = difference(&permit, launch) {
            return Err(io::Error::other(format!("{what} is not the one that it was submitted with")));
        }
        let stored = JobIndex::checkpoints(node_dir, launch.job_id)?;
        let task = launch.array_task.unwrap_or(0);
        self.permits.start(uid, &launch.permit, task, launch.job_id, !stored.is_empty())?;
        let is_stored = |manifest: &[u8]| {
            <&[u8; 32]>::try_from(manifest)
                .is_ok_and(|manifest| stored.contains(&gpun_proto::vault::public_name(manifest)))
        };
        // A power cut can take a name out of the index, so any other checkpoint counts as lost, and the job starts again.
        let own_or_lost = |manifest: &[u8]| {
            if manifest.is_empty() || is_stored(manifest) { manifest.to_vec() } else { NO_CHECKPOINT.to_vec() }
        };
        let (resume, resume_before) = (own_or_lost(&launch.resume), own_or_lost(&launch.resume_before));
        Ok(Launch { resume, resume_before, ..permitted(permit, launch, cluster_dir) })
    }

    /// Records the end of an attempt, unless the controller may have a reason to start the job again.
    pub(crate) fn note_end(&self, exit: &ExitRecord, cause: Option<Cause>, was_restored: bool) -> io::Result<()> {
        // A job that fails soon after its restore starts again.
        let has_succeeded = exit.code == 0 && exit.signal == 0;
        let is_over = match cause {
            Some(cause) => cause == Cause::Cancelled,
            None => exit.kind == ExitKind::Exited && exit.leaving.is_none() && (has_succeeded || !was_restored),
        };
        if is_over { self.permits.end(exit.job_id) } else { Ok(()) }
    }
}

/// Names the first part of a launch that the controller has to fill in, and that the permit does not cover.
fn difference(permit: &JobPermit, launch: &Launch) -> Option<&'static str> {
    let has_task = match launch.array_task {
        Some(task) => gpun_proto::decode::<IndexSet>(&permit.tasks).is_ok_and(|tasks| tasks.contains(task)),
        None => permit.tasks.is_empty(),
    };
    let checks = [
        ("its script", permit.script_digest == blake3::hash(&launch.script).as_bytes()),
        ("its folder", permit.work_dir == launch.work_dir),
        ("its input", matches_pattern(&permit.std_in, &launch.std_in)),
        ("its output", matches_pattern(&permit.std_out, &launch.std_out)),
        ("its file for errors", matches_pattern(&permit.std_err, &launch.std_err)),
        ("its task", has_task),
    ];
    checks.into_iter().find(|(_, is_same)| !is_same).map(|(what, _)| what)
}

/// Every field is named, so that a new one is not taken from the controller by oversight.
fn permitted(permit: JobPermit, launch: &Launch, cluster_dir: &Path) -> Launch {
    let name_of = |entry: &[u8]| entry.split(|byte| *byte == b'=').next().map(<[u8]>::to_vec);
    let mut allocation = launch.environment.clone();
    // The permit has the job's name and its user. Its other values, such as the GPUs of a shell, give way.
    let fixed: Vec<_> =
        permit.environment.iter().filter(|own| own.starts_with(b"SLURM_JOB_")).map(|own| name_of(own)).collect();
    allocation.retain(|entry| is_allocation_variable(entry) && !fixed.contains(&name_of(entry)));
    let mut environment = permit.environment;
    environment.retain(|own| !allocation.iter().any(|entry| name_of(entry) == name_of(own)));
    environment.extend(allocation);

    let target = cluster_dir.as_os_str().as_bytes().to_vec();
    let cluster_mount = Mount { target, read_only: true, optional: true, cluster: true, ..Mount::default() };
    let launch = launch.clone();
    Launch {
        user: permit.user,
        work_dir: permit.work_dir,
        args: permit.args,
        environment,
        umask: permit.umask,
        image: permit.image,
        mounts: [cluster_mount].into_iter().chain(permit.mounts).collect(),
        hold: permit.hold,
        // `admit` has checked these.
        script: launch.script,
        std_in: launch.std_in,
        std_out: launch.std_out,
        std_err: launch.std_err,
        permit: launch.permit,
        array_task: launch.array_task,
        // These would bring in other machines or other checkpoints.
        hosts: Vec::new(),
        job_nodes: launch.job_nodes.into_iter().take(1).map(|node| JobNode { aliases: Vec::new(), ..node }).collect(),
        nodes: 1,
        first_node: String::new(),
        resume: Vec::new(),
        resume_before: Vec::new(),
        resume_at: String::new(),
        source_wait_s: 0,
        spare: Vec::new(),
        spare_until_ms: 0,
        sealed: false,
        workspace: Vec::new(),
        // These say how much the job gets, when it is saved, and what its output is told.
        job_id: launch.job_id,
        attempt: launch.attempt,
        append: launch.append,
        rlimits: launch.rlimits,
        has_chosen_rlimits: launch.has_chosen_rlimits,
        limits: launch.limits,
        notices: launch.notices,
        warn: launch.warn,
        resume_is_latest: launch.resume_is_latest,
        course: launch.course,
        gpu_unsavable: launch.gpu_unsavable,
        features: launch.features,
        session: launch.session,
        hook_variables: launch.hook_variables,
        training: launch.training,
        keeps_newer: launch.keeps_newer,
        cuts_memory: launch.cuts_memory,
        is_of_lab: launch.is_of_lab,
        earlier_runs_from_ms: launch.earlier_runs_from_ms,
        earlier_runs_until_ms: launch.earlier_runs_until_ms,
        watches_writes: launch.watches_writes,
        prefers_signal: launch.prefers_signal,
        may_start_again: launch.may_start_again,
    }
}

#[cfg(test)]
mod tests {
    use gpun_proto::pb::{Image, User};

    use super::*;

    const BEN: u32 = 1001;

    /// A desk on which Ben has submitted an array with the tasks 1 and 2, and then a single job.
    struct Scene {
        node: tempfile::TempDir,
        desk: Desk,
    }

    impl Scene {
        fn new() -> Self {
            let node = tempfile::tempdir().unwrap();
            let desk = Desk::new(node.path(), node.path());
            for (id, tasks) in [(1, gpun_proto::encode(&[1, 2].into_iter().collect::<IndexSet>())), (2, Vec::new())] {
                let Launch { user, work_dir, std_in, script, .. } = honest();
                let permit = JobPermit {
                    id: vec![id; 16],
                    script_digest: blake3::hash(&script).as_bytes().to_vec(),
                    environment: ["LR=1", "SLURM_JOB_NAME=a b", "CUDA_VISIBLE_DEVICES=3"].map(Vec::from).into(),
                    std_out: b"/thesis/\0.out".to_vec(),
                    std_err: b"/thesis/\0.out".to_vec(),
                    user,
                    work_dir,
                    std_in,
                    tasks,
                    ..JobPermit::default()
                };
                desk.permits.add(permit).unwrap();
            }
            Self { node, desk }
        }

        fn admit(&self, launch: &Launch) -> Result<Launch, String> {
            self.desk.admit(launch, Path::new("/cluster"), self.node.path()).map_err(|error| error.to_string())
        }
    }

    fn honest() -> Launch {
        Launch {
            job_id: 7,
            permit: vec![1; 16],
            array_task: Some(1),
            user: Some(User { uid: BEN, name: "ben".to_owned(), ..User::default() }),
            work_dir: "/thesis".into(),
            script: "train".into(),
            environment: ["SLURM_JOB_ID=7", "CUDA_VISIBLE_DEVICES=0"].map(Vec::from).into(),
            std_in: "/dev/null".into(),
            std_out: "/thesis/7.out".into(),
            std_err: "/thesis/7.out".into(),
            ..Launch::default()
        }
    }

    type Lie = fn(&mut Launch);

    #[test]
    fn a_launch_that_nobody_has_asked_for_is_refused() {
        let rows: [(Lie, &str); 11] = [
            (|launch| launch.user.as_mut().unwrap().uid = 1002, "no record"),
            (|launch| launch.user = None, "no record"),
            (|launch| launch.permit = vec![3; 16], "no record"),
            (|launch| launch.permit.clear(), "only sealed jobs"),
            (|launch| launch.script = "rm -r ~".into(), "its script"),
            (|launch| launch.work_dir = "/home/ben".into(), "its folder"),
            (|launch| launch.std_in = "/home/ben/.ssh/id_ed25519".into(), "its input"),
            (|launch| launch.std_out = "/thesis/train.py".into(), "its output"),
            (|launch| launch.std_err = "/home/ben/.bashrc".into(), "its file for errors"),
            (|launch| launch.array_task = Some(3), "its task"),
            (|launch| launch.array_task = None, "its task"),
        ];
        for (lie, why) in rows {
            let mut launch = honest();
            lie(&mut launch);
            let refusal = Scene::new().admit(&launch).unwrap_err();
            assert!(refusal.contains(why), "{refusal}");
        }
    }

    #[test]
    fn other_lies_change_nothing() {
        let rows: [Lie; 8] = [
            |launch| launch.user = Some(User { uid: BEN, gid: 0, groups: vec![0], ..User::default() }),
            |launch| launch.args = vec!["--evil".into()],
            |launch| launch.environment.extend(["BASH_ENV=/tmp/x", "LR=9", "SLURM_JOB_NAME=c"].map(Vec::from)),
            |launch| launch.image = Some(Image { path: "/tmp/x".to_owned(), ..Image::default() }),
            |launch| {
                launch.mounts = vec![Mount { source: "/tmp".into(), target: "/usr/bin".into(), ..Mount::default() }]
            },
            |launch| launch.umask = 0o777,
            |launch| launch.spare = vec![9; 32],
            |launch| launch.resume_at = "10.0.0.9:1".to_owned(),
        ];
        let wanted = Scene::new().admit(&honest()).unwrap();
        let variables = ["LR=1", "SLURM_JOB_NAME=a b", "SLURM_JOB_ID=7", "CUDA_VISIBLE_DEVICES=0"];
        assert_eq!(wanted.environment, variables.map(Vec::from));
        for lie in rows {
            let mut launch = honest();
            lie(&mut launch);
            assert_eq!(Scene::new().admit(&launch).unwrap(), wanted);
        }
    }

    #[test]
    fn a_checkpoint_that_this_machine_has_not_stored_for_the_job_is_not_restored() {
        let admitted =
            Scene::new().admit(&Launch { resume: vec![9; 32], resume_before: vec![8; 32], ..honest() }).unwrap();
        assert_eq!([admitted.resume, admitted.resume_before], [NO_CHECKPOINT; 2]);
    }

    #[test]
    fn an_ended_job_starts_again_only_if_its_user_requeues_it() {
        // The exit code, why the node has ended it, and whether it was restored → whether it may start again.
        let rows = [
            (0, None, false, false),
            (1, None, false, false),
            (0, None, true, false),
            (0, Some(Cause::Cancelled), false, false),
            (1, None, true, true),
            (0, Some(Cause::Released), false, true),
            (0, Some(Cause::TimeLimit), false, true),
        ];
        for (code, cause, was_restored, may_start) in rows {
            let scene = Scene::new();
            let end =
                || scene.desk.note_end(&ExitRecord { job_id: 7, code, ..ExitRecord::default() }, cause, was_restored);
            scene.admit(&honest()).unwrap();
            end().unwrap();
            scene.desk.permits.allow_again(BEN + 1, 7).unwrap();
            assert_eq!(scene.admit(&honest()).is_ok(), may_start, "{code} {cause:?} {was_restored}");
            // A script may requeue itself, and then exit.
            scene.desk.permits.allow_again(BEN, 7).unwrap();
            end().unwrap();
            scene.admit(&honest()).unwrap();
        }
    }

    #[test]
    fn a_task_has_one_job_id_and_a_job_id_one_task() {
        let scene = Scene::new();
        scene.admit(&honest()).unwrap();
        assert!(scene.admit(&Launch { job_id: 8, ..honest() }).unwrap_err().contains("as another job"));
        let other = Launch { permit: vec![2; 16], array_task: None, ..honest() };
        assert!(scene.admit(&other).unwrap_err().contains("has had its id"));
        scene.admit(&Launch { job_id: 8, array_task: Some(2), ..honest() }).unwrap();
    }
}
