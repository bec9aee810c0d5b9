//! Builds the request that tells each node of a step what to start.

use std::os::unix::ffi::OsStringExt;

use gpun_compat::{step::srun::Container, text::mount::Mount};
use gpun_proto::pb::{
    StepBind, StepContainer, StepCpus, StepImageSettings, StepLaunch, StepLimit, StepMade, StepMount, StepMpi,
    StepTask, WindowSize,
};

use super::{CreatedStep, parse::ProgramPart};
use crate::{
    job::{allocation, request},
    step::{around, mpi, terminal, variables},
};

/// The size of a task's terminal if srun's own terminal reports none.
const DEFAULT_WINDOW_SIZE: WindowSize = WindowSize { rows: 24, columns: 80 };

/// The inputs of a launch that all parts of a program share.
pub(super) struct LaunchContext<'a> {
    /// The steps of all parts, merged into the one that the tasks see.
    pub merged_step: &'a StepMade,
    pub mpi: Option<&'a StepMpi>,
    pub tasks_with_input: &'a [u32],
    /// Whether srun itself runs in a container of the job.
    pub is_inside_job: bool,
}

impl ProgramPart {
    /// Returns the launch request for each node of this part's step.
    ///
    /// `first_node_id` is the position of the step's first node among the nodes of the whole program.
    /// `program_copy` is the path to which `--bcast` has copied the program.
    pub(super) fn launches(
        &self,
        context: &LaunchContext<'_>,
        step: &CreatedStep,
        first_node_id: usize,
        program_copy: Option<&str>,
    ) -> Vec<StepLaunch> {
        let template = self.launch_template(context, &step.reply, program_copy);
        let mut launches = Vec::new();
        for (index, (node, (_, ranks))) in step.reply.nodes.iter().zip(&step.layout).enumerate() {
            let node_id = first_node_id + index;
            let mut launch = template.clone();
            if let Some(mpi) = &mut launch.mpi {
                mpi.here = node_id as u32;
            }
            for (local_id, &rank) in ranks.iter().enumerate() {
                let mut environment = variables::for_task(node, node_id, ranks, local_id, &self.options);
                environment.extend(mpi::task_variables(context.mpi, rank));
                launch.tasks.push(StepTask {
                    task: rank,
                    environment,
                    argv: self.multi_prog_argv(rank - step.ranks.start),
                    input: context.tasks_with_input.contains(&rank),
                });
            }
            launches.push(launch);
        }
        launches
    }

    /// Returns a launch without tasks, which has the fields that are the same on all nodes.
    fn launch_template(&self, context: &LaunchContext<'_>, own: &StepMade, program_copy: Option<&str>) -> StepLaunch {
        let options = &self.options;
        let mut command = self.argv.clone();
        if let Some(copy) = program_copy {
            command[0] = copy.to_owned();
        }
        let own_environment = std::env::vars_os().map(|(name, value)| (name.into_vec(), value.into_vec()));
        let exported = options.job.export.apply(own_environment);
        let umask = request::umask_variable().unwrap_or_else(request::umask);
        let step = variables::with_memory_of(own, context.merged_step.clone());
        let is_own_job = options.job_id.is_none();
        let rlimits = if options.own_limits {
            Vec::new()
        } else {
            let chosen = request::own_limits().filter(|(resource, _)| options.job.spec.propagates(*resource));
            chosen.map(|(resource, soft)| StepLimit { resource, soft }).collect()
        };
        StepLaunch {
            argv: around::task_argv(options, command),
            environment: variables::for_all_tasks(exported, &step, options, umask, is_own_job),
            work_dir: allocation::work_dir(&options.job.spec.work_dir).into_os_string().into_vec(),
            umask,
            tasks: Vec::new(),
            terminal: options.pty.then(|| terminal::window_size().unwrap_or(DEFAULT_WINDOW_SIZE)),
            rlimits,
            has_chosen_rlimits: options.job.spec.propagate.is_some(),
            bind: Some(StepBind {
                kind: options.cpu_bind.kind.clone(),
                cpus: options.cpu_bind.cpus.iter().map(|cpus| StepCpus { numbers: cpus.clone() }).collect(),
                each: options.cpus_per_task.unwrap_or(0),
                verbose: options.cpu_bind.verbose,
            }),
            container: self.own_container(),
            mpi: context.mpi.cloned(),
            ssh_key: Vec::new(),
            x11_cookie: Vec::new(),
            // Without an epilog, the wrapper replaces itself with the task's program.
            is_wrapped: options.task_epilog.is_some(),
            image_settings: (!context.is_inside_job).then(|| self.image_settings()),
        }
    }

    /// Returns the options that take precedence over the environment and working folder of the job's image.
    fn image_settings(&self) -> StepImageSettings {
        let spec = &self.options.job.spec;
        let work_dir = match &spec.container_workdir {
            Some(folder) => folder.clone().into_bytes(),
            None if spec.work_dir.is_empty() => Vec::new(),
            None => allocation::work_dir(&spec.work_dir).into_os_string().into_vec(),
        };
        StepImageSettings { kept_variables: self.options.container.environment.clone(), work_dir }
    }

    /// Returns a task's own argv under `--multi-prog`. An empty one makes the node run the launch's argv.
    fn multi_prog_argv(&self, rank_in_part: u32) -> Vec<Vec<u8>> {
        let Some(commands) = &self.task_commands else { return Vec::new() };
        match commands.get(rank_in_part as usize) {
            Some(command) => around::task_argv(&self.options, command.clone()),
            None => Vec::new(),
        }
    }

    /// Returns the container that the tasks need for themselves, or `None` if they run in the job's container.
    ///
    /// A job that was allocated for the step already has the step's image, so an image alone needs a new container only
    /// in an existing job, or if it is to be mounted in another way.
    fn own_container(&self) -> Option<StepContainer> {
        let spec = &self.options.job.spec;
        let Container { name, environment, read_only, remap_root, mount_home } = &self.options.container;
        let differs_from_job = self.options.job_id.is_some() || *read_only || *mount_home;
        let has_own_image = differs_from_job && spec.container_image.is_some();
        if name.is_none() && !*remap_root && !has_own_image {
            return None;
        }
        Some(StepContainer {
            image: spec.container_image.clone().unwrap_or_default(),
            pinned: spec.image.as_deref().map(gpun_proto::encode).unwrap_or_default(),
            name: name.clone().unwrap_or_default(),
            work_dir: spec.container_workdir.clone().unwrap_or_default(),
            mounts: spec.container_mounts.iter().map(|text| parse_mount(text)).collect(),
            read_only: *read_only,
            remap_root: *remap_root,
            mount_home: *mount_home,
            environment: environment.clone(),
        })
    }
}

fn parse_mount(text: &str) -> StepMount {
    let Mount { source, target, read_only } = Mount::parse(text);
    StepMount { source: source.into(), target: target.into(), read_only }
}
