//! Turns a submission into jobs: one record, or one for each component of a heterogeneous job.

use super::{Applier, admit::drop_closed_partitions, depend::admit_dependency, task_count};
use crate::{
    Attempt, JobId, Refusal, RequestId, Shared, State, TimeLimit,
    accounting::Charge,
    authz::decide_submission,
    command::Submit,
    dependency::Dependency,
    footprint::Footprint,
    job::{ArrayRole, ArrayShape, ExitStatus, HetRole, Hold, Job, JobState, Owner, Reason},
    mail::MailOutbox,
    mirror::{RequestRecord, Table},
    spec::{JobSpec, MemoryRequest, OpenMode},
    version,
};

/// A component of a submission that has passed its checks.
struct AdmittedComponent {
    spec: JobSpec,
    time_limit: TimeLimit,
    dependency: Option<Dependency>,
    charge: Option<Charge>,
    has_default_qos: bool,
    footprint: Footprint,
}

impl Applier<'_> {
    /// Accepts a submission, and returns the id of its first job. A repeated request returns the same id.
    pub(super) fn submit(&mut self, mut submit: Submit) -> Result<JobId, Refusal> {
        if self.version < version::RESERVATIONS {
            // Under these versions, the field has no effect.
            submit.spec.reservation = None;
        }
        // This comes before admission, since the job of the first try may be what has used up a limit.
        if let Some(job) = self.state.request(submit.request) {
            return Ok(job);
        }
        let components = self.admit_submission(&mut submit)?;
        let size = components.len() as u32;
        let leader = self.allocate_job_ids(size)?;
        for blob in &submit.blobs {
            if !self.state.has_blob_for(submit.owner.uid, &blob.digest) {
                self.mirror.put(Table::Blob, &blob.digest.0, blob.bytes.clone());
            }
        }
        let forget = self.now.plus_s(self.state.settings.request_memory_s);
        self.put_request(submit.request, RequestRecord { job: leader, forget });

        let holds = self.version >= version::HET_CONTAINERS;
        for (component, offset) in components.into_iter().zip(0..) {
            let het = (size > 1).then_some(HetRole { leader, offset, size, holds });
            self.create_job(JobId(leader.0 + offset), component, het, &submit);
        }
        for offset in 0..size {
            self.review_new_dependency(JobId(leader.0 + offset));
        }
        Ok(leader)
    }

    /// Stores a request id, so that a repetition of the request does not create a second job.
    pub(super) fn put_request(&mut self, id: RequestId, record: RequestRecord) {
        self.state.requests.insert(id, record);
        self.state.derived.request_ends.insert((record.forget, id));
        self.dirty.requests.insert(id);
    }

    /// Runs all checks of a submission, and moves the requests of its components out of it.
    fn admit_submission(&self, submit: &mut Submit) -> Result<Vec<AdmittedComponent>, Refusal> {
        if self.version >= version::LIMITS_AND_PARTS {
            let submitter = submit.submitter.unwrap_or(submit.owner.uid);
            for spec in std::iter::once(&mut submit.spec).chain(&mut submit.components) {
                decide_submission(self.state, submitter, spec)?;
            }
        }
        share_training_option(submit)?;
        let first = self.admit_component(&submit.owner, &mut submit.spec)?;
        self.admit_blobs(submit, &first.spec)?;
        let further = self.admit_further_components(&first.spec, submit)?;
        let mut components: Vec<AdmittedComponent> = std::iter::once(first).chain(further).collect();
        // The components may be in different partitions, and all or none of them must have their training saved.
        if components.len() > 1 {
            for component in &mut components {
                component.spec.default_checkpoint = None;
            }
        }
        if self.version >= version::LIMITS_AND_PARTS {
            self.admit_footprints(submit, &mut components)?;
        }
        Ok(components)
    }

    /// Refuses a submission that refers to a blob which it does not include and no job in the state has.
    fn admit_blobs(&self, submit: &Submit, first: &JobSpec) -> Result<(), Refusal> {
        let long = std::iter::once(first).chain(&submit.components).filter_map(|spec| spec.long.as_ref());
        for digest in [&submit.script, &submit.environment].into_iter().chain(long) {
            let is_included = submit.blobs.iter().any(|blob| blob.digest == *digest);
            if !is_included && !self.state.has_blob_for(submit.owner.uid, digest) {
                return Err(Refusal::BlobMissing);
            }
        }
        Ok(())
    }

    /// Creates the record of a waiting job.
    fn create_job(&mut self, id: JobId, admitted: AdmittedComponent, het: Option<HetRole>, submit: &Submit) {
        let AdmittedComponent { spec, time_limit, dependency, charge, has_default_qos, footprint } = admitted;
        let hold = match (spec.hold, spec.priority) {
            (true, _) => Hold::User,
            (false, Some(0)) => Hold::Admin,
            _ => Hold::None,
        };
        let (array, array_shape) = new_array(&spec).unzip();
        let tasks = array.as_ref().map_or(1, task_count);
        self.state.meta.jobs.submitted += tasks;
        let mut job = Job {
            id,
            id_round: self.state.meta.id_round,
            spec: Shared::new(spec),
            owner: Shared::new(submit.owner.clone()),
            script: submit.script,
            environment: submit.environment,
            submitted: self.now,
            eligible: None,
            state: JobState::Pending,
            reason: Reason::None,
            reason_text: None,
            hold,
            priority: 0,
            attempt: Attempt(0),
            restarts: 0,
            time_limit,
            array,
            array_shape,
            run: None,
            exit: ExitStatus::default(),
            ended: None,
            end_order: None,
            cancelled_by: None,
            signals: Vec::new(),
            launch_faults: 0,
            charge,
            dependency: dependency.map(Shared::new),
            het,
            suspension: None,
            footprint,
            checkpoint: None,
            saves: 0,
            unsaved: None,
            home: None,
            returns: false,
            post: MailOutbox::default(),
            full_limit: None,
            moved: None,
            gpu_unsavable: false,
            gpu_wait: None,
            gpu_wait_is_over: false,
            first_slice: None,
            special_exit: false,
            undelivered: None,
            handover: None,
            first_name: None,
            shortage: None,
            training: None,
            runs_pytorch: false,
            slow_save: None,
            yielded: None,
            messages: Vec::new(),
            has_default_qos,
            was_throttled: false,
            earlier_energy_j: None,
            delivered: None,
            preempted: None,
            priority_is_most: false,
            sleep: None,
        };
        job.refresh_queueing(self.now);
        self.state.use_blobs(&job);
        let mut job = Shared::new(job);
        self.state.share_request(&mut job);
        self.insert_job(job);
    }

    /// Checks the components after the first, and that no component of a heterogeneous job is an array or sealed.
    fn admit_further_components(
        &self,
        first: &JobSpec,
        submit: &mut Submit,
    ) -> Result<Vec<AdmittedComponent>, Refusal> {
        let is_het = !submit.components.is_empty();
        let has_array = first.array.is_some() || submit.components.iter().any(|spec| spec.array.is_some());
        if first.client.is_some() && (has_array || (is_het && self.version < version::HET_CONTAINERS)) {
            return Err(Refusal::Invalid { what: "an array of allocations without a script".into() });
        }
        if is_het && submit.components.iter().chain([first]).any(JobSpec::is_sealed) {
            return Err(Refusal::Sealing { why: "a heterogeneous job cannot have --workspace=sync".into() });
        }
        if self.version >= version::HET_CONTAINERS {
            for spec in &mut submit.components {
                spec.client = first.client;
            }
        }
        if is_het && has_array {
            return Err(Refusal::Array);
        }
        self.find_job_ids(submit.components.len() as u32 + 1)?;
        submit.components.iter_mut().map(|spec| self.admit_component(&submit.owner, spec)).collect()
    }

    /// Checks one component, and moves its request out of `spec`.
    fn admit_component(&self, owner: &Owner, spec: &mut JobSpec) -> Result<AdmittedComponent, Refusal> {
        if self.version >= version::REQUEST_RULES {
            drop_closed_partitions(self.state, spec);
        }
        fill_in_defaults(self.state, spec);
        let time_limit = self.state.would_accept(owner, spec)?;
        let dependency = match &spec.dependency {
            Some(requested) => admit_dependency(self.state, None, requested)?,
            None => None,
        };
        let mut spec = std::mem::take(spec);
        let has_default_qos = self.version >= version::REQUEST_RULES && spec.qos.is_none();
        let mut charge = None;
        if let Some(charged) = self.state.charged(owner, &spec)? {
            spec.account = charged.account;
            spec.qos = charged.qos;
            charge = Some(charged.charge);
        }
        Ok(AdmittedComponent { spec, time_limit, dependency, charge, has_default_qos, footprint: Footprint::default() })
    }

    /// Sets the footprint of each component, and refuses the submission if it exceeds its owner's limit of bytes.
    fn admit_footprints(&self, submit: &Submit, components: &mut [AdmittedComponent]) -> Result<(), Refusal> {
        let mut added_bytes = 0;
        let mut new_blobs = Vec::new();
        for component in components {
            component.footprint = self.state.measure(submit, &component.spec, &mut new_blobs);
            added_bytes += u64::from(component.footprint.record);
        }
        for (_, bytes) in new_blobs {
            added_bytes += u64::from(bytes);
        }
        self.state.admit_bytes(submit.submitter.unwrap_or(submit.owner.uid), submit.owner.uid, added_bytes)
    }
}

/// Gives all components the options of the first whose training is saved, because they leave and start again together.
fn share_training_option(submit: &mut Submit) -> Result<(), Refusal> {
    if submit.components.is_empty() {
        return Ok(());
    }
    let specs = || std::iter::once(&submit.spec).chain(&submit.components);
    if specs().any(|spec| spec.resume.is_some() || spec.protection().total_s > 0) {
        let why = "a heterogeneous job can have neither --resume nor a total time; `scontrol requeue` continues it";
        return Err(Refusal::Resume { why: why.to_owned() });
    }
    let Some(options) = specs().filter_map(|spec| spec.checkpoint).find(|options| options.training) else {
        return Ok(());
    };
    for spec in std::iter::once(&mut submit.spec).chain(&mut submit.components) {
        spec.checkpoint = Some(options);
    }
    Ok(())
}

/// Writes the site's defaults into a request that leaves them open. Of several partitions, the first counts.
pub(crate) fn fill_in_defaults(state: &State, spec: &mut JobSpec) {
    let settings = state.settings();
    spec.cpus_total = None;
    // A user who has a training saved has asked for its script to start again.
    let names_training = spec.checkpoint.is_some_and(|options| options.training || options.total_s > 0);
    if settings.no_requeue && !names_training {
        spec.requeue.get_or_insert(false);
    }
    if settings.append_output {
        spec.open_mode.get_or_insert(OpenMode::Append);
    }
    let partition = match spec.partitions.first() {
        Some(name) => state.partition(name),
        None => state.default_partition(),
    };
    spec.choose_protection(partition.and_then(|partition| partition.checkpoint));
    let Some(partition) = partition else { return };
    // A job without any time limit gets the time until its deadline.
    let has_no_limit = spec.time_limit.or(partition.default_time).is_none();
    if let Some(deadline) = spec.deadline
        && has_no_limit
        && state.entry_version() >= version::REQUEST_RULES
    {
        let start = spec.begin.map_or(state.now(), |begin| begin.max(state.now()));
        // Slurm's minimum of one minute would rule out a close deadline, or lose much of the time until it.
        let least_s = if deadline.since_s(start) < 120 { 1 } else { 60 };
        spec.time_min.get_or_insert(TimeLimit::Seconds(least_s).min(partition.max_time));
    }
    if spec.gpus_of_job() == 0 {
        return;
    }
    if spec.cpus_per_task.is_none() {
        spec.cpus_per_gpu = spec.cpus_per_gpu.or(partition.for_gpus.cpus).or(settings.for_gpus.cpus);
    }
    if spec.memory == MemoryRequest::Default
        && let Some(memory) = partition.for_gpus.memory.or(settings.for_gpus.memory)
    {
        spec.memory = MemoryRequest::PerGpu(memory);
    }
}

/// Returns the role and the shape of a new array, or `None` if the request is not for an array.
fn new_array(spec: &JobSpec) -> Option<(ArrayRole, ArrayShape)> {
    let array = spec.array.as_ref()?;
    let min = array.tasks.first()?;
    let max = array.tasks.last()?;
    let step = match array.tasks.ranges() {
        [range] => range.step,
        _ => 1,
    };
    let shape = ArrayShape { count: array.tasks.len() as u32, min, max, step, max_running: array.max_running };
    Some((ArrayRole::Waiting { tasks: array.tasks.clone() }, shape))
}
