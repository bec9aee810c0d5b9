//! Names the files and folders in a job's folder.

/// An entry of a [`crate::folder::JobDir`]. A name must not change, because a supervisor outlives an upgrade of gpund.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum JobEntry {
    /// The [`crate::spec::LaunchSpec`], written by gpund.
    Launch,
    /// The orders that gpund has received and sent.
    AgentRecord,
    /// Locked for as long as the supervisor lives.
    Lock,
    /// See [`gpun_node::shimlink`].
    Socket,
    /// The messages of the supervisor, its children and the OCI runtime.
    Log,
    /// A [`gpun_node::phase::Running`].
    Running,
    /// Exists once the job was told to end because it has to leave.
    SentAway,
    /// The exit record of a sealed training that has left, from before its last save was sent.
    BeforeUpload,
    /// The exit record, while only the epilog is left.
    BeforeEpilog,
    /// Takes the room that the exit record will need.
    ReservedExit,
    /// A [`gpun_node::phase::ExitRecord`].
    Exit,
    /// The sampled usage of the job's tasks.
    Usage,
    /// The same from before the job's restore.
    EarlierUsage,
    /// See [`crate::pending_upload`].
    Upload,

    /// The OCI bundle.
    Bundle,
    /// The container's `/.gpun`: its script, its exit, and what [`crate::training`] names.
    Run,
    /// The container's `/tmp`.
    Tmp,
    /// The container's `/var/tmp`.
    VarTmp,
    /// The container's `/run/user`.
    RunUser,
    /// The job's scratch folder.
    Scratch,
    /// A link to where the scratch folder's files are.
    ScratchLink,
    /// A session's own folders of editors.
    Editors,
    /// A sealed job's copy of its folder, or a link to it in the volume.
    Workspace,
    /// A sealed job's home.
    Home,
    /// The commands and sockets that the node gives to the job.
    CommandsAndSockets,
    /// The [`gpund_sys::volume`] that holds what a job with an image writes.
    Volume,
    /// Exists if the job runs without a volume.
    Unordered,
    /// What the job has written into its image.
    ImageLayer,
    /// The work folder of the image's overlay.
    OverlayWork,
    /// The image's layers as the job's user sees them.
    OwnedLayers,
    /// What the job has written into its data folders.
    DataChanges,
    /// The records and sockets of the job's steps.
    Steps,
    /// A job folder for each step that has its own container.
    StepContainers,
    /// A request to the job's trainings, before it is renamed into their control directory.
    NewTrainingRequest,
    /// The path of a training's state folder on the machine.
    SpoolTarget,
    /// The time, by the boot clock, before which no round may pause the job again.
    NextPause,

    /// The dump that is being taken or restored.
    Checkpoint,
    /// Exists from just before a dump touches the job until the job is resumed.
    DumpUnderWay,
    /// Exists if the dumper has left a complete dump with which the job can leave.
    WholeDump,
    /// The time, by the boot clock, at which the dump of a job that has to leave must be complete.
    LeavingDeadline,
    /// Exists while a dump waits for the depot.
    DumpWaits,
    /// Exists once a dump that is still being stored has been flushed.
    DumpFlushed,
    /// Exists if the dump must not wait for the depot.
    DumpMayNotWait,
    /// A periodic dump that an eviction has set aside.
    Fallback,
    /// The checkpoint that this dump has become.
    FallbackResult,
    /// The checkpoint that was stored last.
    LastSaved,
    /// The checkpoints that were taken while the job ran.
    PeriodicCheckpoints,
    /// When the job was paused.
    Pauses,
    /// The secret salt of the names of the job's chunks.
    Salt,
    /// The names of the chunks that are stored, for the job's next node.
    ChunkJournal,
    /// Exists if CRIU has to write files of pages from now on.
    PageServerFailed,
    /// Passes the addresses of the job's first node from a restore to the next dump.
    FirstAddresses,
    /// Names the processes that were ended to make a dump possible.
    EndedProcesses,
    /// Exists once the job's user was told that saving it would take too long.
    SlowSaveTold,
    /// Exists for a moment, to test the file system.
    ReflinkTrial,

    /// Exists while the job is wholly or partly off its GPUs.
    GpuMove,
    /// Each call of the driver.
    GpuLog,
    /// Exists if the driver has restored the job's programs at least once.
    GpusRestored,
    /// Exists while the machine's owner waits for the job's GPUs.
    GpusClaimed,
    /// Exists once she has been given them.
    GpusReleased,
    /// The GPU memory that a mover has lacked.
    GpuShortage,
    /// The driver's answer to the limit on the job's GPU memory.
    GpuLimit,
    /// The job's use of its GPUs in total.
    GpuUsage,
    /// The same over time.
    GpuHistory,
}

impl JobEntry {
    pub const fn name(self) -> &'static str {
        match self {
            Self::Launch => "launch.json",
            Self::AgentRecord => "agent.json",
            Self::Lock => "shim.lock",
            Self::Socket => "shim.sock",
            Self::Log => "shim.log",
            Self::Running => "phase.json",
            Self::SentAway => "sent-away",
            Self::BeforeUpload => "before-upload.json",
            Self::BeforeEpilog => "before-epilog.json",
            Self::ReservedExit => "exit.json.new",
            Self::Exit => "exit.json",
            Self::Usage => "used.json",
            Self::EarlierUsage => "used-earlier.json",
            Self::Upload => "parcel",
            Self::Bundle => "bundle",
            Self::Run => "run",
            Self::Tmp => "tmp",
            Self::VarTmp => "vartmp",
            Self::RunUser => "runuser",
            Self::Scratch => "scratch",
            Self::ScratchLink => "scratch.store",
            Self::Editors => "editors",
            Self::Workspace => "workspace",
            Self::Home => "home",
            Self::CommandsAndSockets => "doors",
            Self::Volume => gpund_sys::volume::FOLDER,
            Self::Unordered => "unordered",
            Self::ImageLayer => gpun_depot::attempt::IMAGE_LAYER,
            Self::OverlayWork => "work",
            Self::OwnedLayers => gpund_sys::OWNED_LAYERS,
            Self::DataChanges => "overlays",
            Self::Steps => "steps",
            Self::StepContainers => "containers",
            Self::NewTrainingRequest => "training-request.new",
            Self::SpoolTarget => "spool-target.json",
            Self::NextPause => "next-pause",
            Self::Checkpoint => "checkpoint",
            Self::DumpUnderWay => "dump.begun",
            Self::WholeDump => "dump.whole",
            Self::LeavingDeadline => "dump.leave",
            Self::DumpWaits => gpun_depot::attempt::DUMP_WAITS_MARK,
            Self::DumpFlushed => gpun_depot::attempt::DUMP_FLUSHED_MARK,
            Self::DumpMayNotWait => "dump.nowait",
            Self::Fallback => "fallback",
            Self::FallbackResult => "fallback.json",
            Self::LastSaved => "saved.json",
            Self::PeriodicCheckpoints => "kept.json",
            Self::Pauses => "pauses.json",
            Self::Salt => "salt",
            Self::ChunkJournal => "chunks.journal",
            Self::PageServerFailed => "page-server.failed",
            Self::FirstAddresses => "first-addresses.json",
            Self::EndedProcesses => "ended",
            Self::SlowSaveTold => "slow-save.told",
            Self::ReflinkTrial => "reflink.trial",
            Self::GpuMove => "gpu.json",
            Self::GpuLog => "gpu.log",
            Self::GpusRestored => "gpu.restored",
            Self::GpusClaimed => "gpu.claimed",
            Self::GpusReleased => "gpu.released",
            Self::GpuShortage => "gpu-shortage",
            Self::GpuLimit => "gpu-limit.json",
            Self::GpuUsage => "gpu-used.json",
            Self::GpuHistory => "gpu-history.json",
        }
    }
}
