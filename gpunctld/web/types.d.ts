// Generated from gpunctld/src/api/http/web/types.rs.

/**
 * The body of every answer with a status of 400 or more.
 */
export type Failure = {
/**
 * The message says what failed, why, and what to do.
 */
error: string, };

/**
 * The answer to `GET me`. `GET changes` sends one line whenever something has changed, and at least one every 10 s.
 */
export type Me = { cluster: string,
/**
 * This is null for the owner of a lent machine, who has no jobs.
 */
user: string | null, home: string,
/**
 * The machines that the caller has proved to own.
 */
machines: Array<string>,
/**
 * The default partition is first.
 */
partitions: Array<string>,
/**
 * The values of KIND in `--gres=gpu:KIND:1`.
 */
gpu_kinds: Array<string>, are_all_gpus_apart: boolean,
/**
 * Whether the cluster has machines on which people can sign in.
 */
has_desks: boolean, has_presets: boolean,
/**
 * Whether the caller's account lets her type commands.
 */
has_shell: boolean,
/**
 * Whether her account takes SSH keys from the dashboard.
 */
uses_ssh_keys: boolean, is_operator: boolean, };

/**
 * A job, as one row of a table shows it.
 */
export type Job = { id: number,
/**
 * The id as `squeue` shows it, such as `17_3` or `17_[4-9]`.
 */
label: string, name: string, user: string,
/**
 * The state as `squeue` shows it, such as PENDING.
 */
state: string, is_over: boolean,
/**
 * Why the job waits, as `squeue` shows it.
 */
reason: string,
/**
 * A host list, such as `n[1-2]`.
 */
nodes: string, gpus: number, cpus: number, submitted: number,
/**
 * For a job that waits, this is the expected start.
 */
start: number | null,
/**
 * For a job that runs, this is when it reaches its time limit.
 */
end: number | null, };

/**
 * A page of a list of jobs. `GET jobs` lists the caller's. It and `GET campus` take the filters `q`, `state`, `user`,
 * `partition` and `array`, and `sort` and `page`. Each task of an array counts as a job.
 */
export type Jobs = { now: number, running: number, waiting: number,
/**
 * Like `running` and `waiting`, this ignores the filters.
 */
total: number,
/**
 * The jobs that match the filters, on all pages.
 */
matching: number,
/**
 * Pages are counted from 1.
 */
page: number, pages: number, jobs: Array<Job>,
/**
 * This has an element for each row of `jobs` that represents several tasks.
 */
arrays: Array<ArrayTasks>,
/**
 * This has a message for each invalid value in the query. Such a value is ignored.
 */
problems: Array<string>, };

/**
 * The tasks of an array that one row of a table represents. Only those that match the filters count.
 */
export type ArrayTasks = {
/**
 * The id of the job in that row.
 */
job: number, array: number,
/**
 * The tasks have several records, which `?array=ID` lists one by one.
 */
is_folded: boolean, running: number, waiting: number, ended: number,
/**
 * The part of `ended` that has failed.
 */
failed: number, };

export type GpuState = "free" | "lent" | "taken_back" | "ill" | "away";

export type Gpu = { index: number, kind: string, state: GpuState,
/**
 * The users whose jobs hold the GPU.
 */
users: Array<string>,
/**
 * Whether one of those jobs is not of the lab that owns the machine.
 */
has_guest: boolean,
/**
 * The utilisation, if the node reports it.
 */
percent: number | null, memory_mib: number | null, memory_used_mib: number | null,
/**
 * When its jobs reach their time limits, or when its owner lends it again, if that is known.
 */
until: number | null,
/**
 * Why the GPU is taken back, faulty or offline.
 */
note: string, };

export type Node = { name: string,
/**
 * The state as `sinfo` shows it.
 */
state: string,
/**
 * Why the node is drained or down.
 */
note: string, lab: string | null, cpus: number, cpus_taken: number, gpus: Array<Gpu>, };

/**
 * The answer to `GET campus`.
 */
export type Campus = { nodes: Array<Node>,
/**
 * Everybody's unfinished jobs. By default, those that run come first, and then those that wait, by priority.
 */
queue: Jobs, };

/**
 * One element of each answer of this page.
 */
export type SignedIn = { machine: string, account: string, expires: number | null, };

/**
 * The answer to `GET ssh-keys`.
 */
export type SshKeys = { keys: Array<ListedKey>, lifetime_days: number,
/**
 * The lines for `~/.ssh/config`.
 */
config: string, };

export type ListedKey = { fingerprint: string, comment: string, expires: number, };

/**
 * The answer to `GET notices`.
 */
export type Notices = { now: number,
/**
 * The text of `gpun announce`.
 */
message: string | null,
/**
 * The one that begins first is first.
 */
reservations: Array<Reservation>, };

export type Reservation = { name: string, is_maintenance: boolean,
/**
 * A host list, such as `n[1-2]`.
 */
nodes: string, start: number,
/**
 * This is null if the end is not in the foreseeable future.
 */
end: number | null, };

/**
 * The answer to `GET health`.
 */
export type Health = { controllers: Array<ControllerHealth>,
/**
 * This is null if the depot does not answer.
 */
depot: DepotHealth | null,
/**
 * The ids of the sealed jobs whose files no machine can deliver.
 */
stranded: Array<number>, faults: Array<Fault>,
/**
 * The nodes' names with their disks. The one with the least room is first.
 */
disks: Array<[string, Disk]>, };

export type ControllerHealth = { id: number, address: string, is_leader: boolean,
/**
 * The entries of the log that it has not received yet.
 */
lag: number, problem: string | null, };

export type DepotHealth = { controller: number, disk: Disk | null, is_full: boolean,
/**
 * The location is empty if the depot stays in its folder.
 */
store: string, store_problem: string, is_moving: boolean, };

export type Disk = { bytes: number,
/**
 * The bytes that fit before caches give way.
 */
room: number, };

/**
 * A node or a GPU that is out of service.
 */
export type Fault = { name: string, state: string, reason: string, };

/**
 * The answer to `GET audit` and `GET machines/NAME/guests`.
 */
export type Trail = {
/**
 * The latest is first.
 */
entries: Array<TrailEntry>,
/**
 * There may be earlier entries.
 */
is_cut: boolean, };

export type TrailEntry = { time: number, user: string | null, origin: string, outcome: string, what: string, };

/**
 * A row of the answer to `GET people`.
 */
export type Person = { name: string, uid: number, accounts: Array<string>, jobs: number,
/**
 * This is null if the depot has not answered in time.
 */
depot_bytes: number | null, is_barred: boolean,
/**
 * The directory of users no longer has her name for the id.
 */
is_gone: boolean, };

/**
 * The answer to `GET usage`: the mean number of GPUs and CPUs that jobs held in each step of the last day. It changes
 * once a minute.
 */
export type Usage = { start: number, step: number, gpus: Array<number>, cpus: Array<number>,
/**
 * The most GPUs that jobs held at one time in each step.
 */
gpu_peaks: Array<number>, cpu_peaks: Array<number>, gpus_total: number, cpus_total: number, };

/**
 * The nodes and the time of one attempt of a job.
 */
export type Stay = { nodes: string, start: number, end: number | null,
/**
 * Why the job left these nodes, and how much work that cost. It may be empty.
 */
note: string, };

/**
 * A GPU that a job holds.
 */
export type JobGpu = { node: string, index: number, percent: number | null, memory_mib: number | null, };

/**
 * The answer to `GET jobs/ID`.
 */
export type JobDetail = { now: number, job: Job, comment: string,
/**
 * The lines of `gpun why`.
 */
why: Array<string>, setup: JobSetup,
/**
 * The oldest is first.
 */
stays: Array<Stay>, checkpoints: Array<KeptCheckpoint>, last_save: string | null, has_had_gpus: boolean, gpus: Array<JobGpu>,
/**
 * The caller may extend the job, read its script, and cancel it with `POST jobs/ID/cancel`.
 */
is_yours: boolean,
/**
 * An operator may not, unless it is her own job.
 */
may_read_output: boolean, has_notebook: boolean, };

/**
 * The folder, image, environment and data of a job.
 */
export type JobSetup = { folder: string, is_sealed: boolean, has_script: boolean,
/**
 * The image as the user named it.
 */
image: string | null,
/**
 * The SHA-256 to which that name was resolved, in hexadecimal.
 */
image_digest: string | null, environment: string | null, data: Array<string>, };

/**
 * A checkpoint from which a job can continue.
 */
export type KeptCheckpoint = { at: number, node: string | null,
/**
 * The job's run time until then.
 */
ran_s: number, bytes: number, };

/**
 * The answer to `GET jobs/ID/script`.
 */
export type JobScript = { text: string,
/**
 * The text is only the beginning of the script.
 */
is_cut: boolean, };

/**
 * The answer to `GET jobs/ID/gpus`. Each value holds from its time until the next, and null means that it is unknown.
 */
export type GpuTimeline = { times: Array<number>, end: number,
/**
 * The mean utilisation of a GPU.
 */
percent: Array<number | null>,
/**
 * The most memory that the job had on one GPU.
 */
memory_mib: Array<number | null>,
/**
 * If the job had more nodes than are measured, this is the number of those that are.
 */
measured_nodes: number | null, };

/**
 * The answer to `GET jobs/ID/output`: the last 64 KiB of the output. With `?from=`, it is up to 64 KiB from that byte
 * on, or the last 64 KiB if the file is shorter. `from` and `next` are offsets in bytes.
 */
export type Output = { path: string, from: number, next: number, text: string, };

export type GuestStage = "running" | "leaving" | "left";

/**
 * A job on an owner's machine.
 */
export type Guest = { job: number, user: string, since: number | null, cpus: number, gpus: number, stage: GuestStage,
/**
 * The seconds that saving the job would take, if that is more than the owner's button allows.
 */
slow_save_s: number | null, };

/**
 * The GPU time that a lab has lent, and the priority that this adds to its jobs.
 */
export type Earned = { lab: string,
/**
 * Without an account of its name, the lab earns nothing.
 */
has_account: boolean,
/**
 * The hours count half after `half_life_s`, unless that is 0.
 */
gpu_hours: number, half_life_s: number, priority: number,
/**
 * The priority that the lab gets which has lent the most.
 */
priority_max: number,
/**
 * The most priority that a job gets by waiting, for comparison.
 */
waiting_priority_max: number, };

/**
 * How long it would take until a machine is free, if its owner took it back now.
 */
export type DrainForecast = { seconds: number,
/**
 * The time is the longest that it can take.
 */
is_limit: boolean,
/**
 * The size of the jobs' files that would be stored afterwards, unless it is small.
 */
files: string | null, };

/**
 * The answer to `GET machines/NAME`, and to a `POST` to `take-back`, `lend` or `hours` (with `{hours}`) below it.
 */
export type Machine = { now: number, name: string, guests: Array<Guest>,
/**
 * When the owner took the machine back, unless it is lent.
 */
taken: number | null,
/**
 * When the machine is lent again by itself.
 */
until: number | null,
/**
 * The GPUs that were taken back. An empty list means the whole machine.
 */
taken_gpus: Array<number>,
/**
 * This says what the policy withholds now, and why. It is empty if everything is lent.
 */
withheld: string,
/**
 * The lending hours, such as `["Mon-Fri 19:00-08:00", "Sat-Sun"]`. An empty list means always.
 */
hours: Array<string>,
/**
 * When the hours next begin or end.
 */
hours_change: number | null,
/**
 * This is missing if the policy names no lab.
 */
earned: Earned | null,
/**
 * This is missing if no job would delay a drain, and while one is saving jobs.
 */
drain: DrainForecast | null,
/**
 * This is empty unless the vault is full or nearly so.
 */
vault_warning: string, };

/**
 * The use of some GPUs in one period. Null means that nothing was measured.
 */
export type MeasuredUse = {
/**
 * This and the next two are fractions of the measured time.
 */
owners: number | null, guests: number | null, idle: number | null, unmeasured_hours: number, kwh: number | null, guests_kwh: number | null,
/**
 * Some of the GPUs do not report their power.
 */
is_kwh_partial: boolean, };

/**
 * One lab's GPUs, or all, in both periods.
 */
export type ComparedUse = { name: string, period: MeasuredUse, baseline: MeasuredUse, };

/**
 * The second table of `gpun report`.
 */
export type GpuUseReport = {
/**
 * The first and the last day, as text.
 */
period: string, baseline: string, hides_today: boolean, labs: Array<ComparedUse>, total: ComparedUse, };

/**
 * A row of `gpun report`. Hours are multiplied by GPUs, or by CPUs on a campus without GPUs.
 */
export type LabUsage = { name: string,
/**
 * The GPUs of the lab's machines. This is null in a partial report.
 */
owned: number | null,
/**
 * The fraction of the period in which jobs had those GPUs.
 */
utilisation: number | null, used_hours: number, lent_hours: number, borrowed_hours: number, started: number, median_wait_s: number | null, moves: number, lost_hours: number, };

/**
 * The time of one user's jobs in one lab.
 */
export type UserUsage = { user: string, lab: string, used_hours: number, borrowed_hours: number, };

/**
 * The sums of the jobs' records over a period.
 */
export type PeriodUsage = { from: number, until: number,
/**
 * This is GPU or CPU.
 */
unit: string,
/**
 * Some data is private, so the sums lack what the caller may not see.
 */
is_partial: boolean, labs: Array<LabUsage>, total: LabUsage,
/**
 * The user who has used the most is first.
 */
users: Array<UserUsage>,
/**
 * The mean number of GPUs in use, in equal parts of the period.
 */
in_use: Array<number>, };

/**
 * A budget and its present use.
 */
export type Budget = {
/**
 * Whose it is, such as `account physics`.
 */
owner: string,
/**
 * The unit that the budget counts, such as `GPU hours`.
 */
unit: string, size_hours: number, used_hours: number, };

/**
 * The answer to `GET report?period=NAME`, with day, week, month, quarter or year, or to `GET report?from=&until=`.
 * `baseline_from` and `baseline_until` name the period with which the measured use is compared.
 */
export type Report = { usage: PeriodUsage,
/**
 * This is null if it is private.
 */
gpu_use: GpuUseReport | null, budgets: Array<Budget>, are_budgets_enforced: boolean, };

/**
 * The answer to `POST login` with `{link}`, which is the part of `gpun web`'s link after `#login=`. `POST logout` ends
 * the login.
 */
export type Login = { proof: string, };

/**
 * The answer to `GET login`, which needs no login.
 */
export type LoginStatus = { is_logged_in: boolean,
/**
 * The person whom the site's proxy names, and whom `POST login` with `{campus: true}` logs in.
 */
person: string | null,
/**
 * The address that ends that person's session at the proxy.
 */
logout_url: string | null, };

/**
 * The answer to `POST jobs` with `{script, directory}`, which submits as `sbatch` does.
 */
export type Submitted = {
/**
 * This is null for a sealed job, whose files are sent first.
 */
id: number | null,
/**
 * For a sealed job, this is its number in `GET submissions`.
 */
submission: number | null, };

/**
 * A sealed job of the form. `GET submissions` lists the caller's of the last day, newest first.
 */
export type Submission = { number: number, folder: string, since: number,
/**
 * This and `error` are null while the folders are being sent.
 */
job: number | null, error: string | null, warnings: Array<string>, };

/**
 * A file or a folder of a job.
 */
export type JobFile = {
/**
 * The path is relative to the job's working folder.
 */
path: string,
/**
 * This is null for a folder.
 */
bytes: number | null, changed: number,
/**
 * Whether the file was last changed between the job's start and its end.
 */
is_from_run: boolean, };

/**
 * The answer to `GET jobs/ID/files?folder=PATH`. Each of the two lists has at most 200 entries.
 */
export type JobFiles = { work_dir: string,
/**
 * The user's files and folders in that folder, newest first.
 */
entries: Array<JobFile>, entry_count: number,
/**
 * The files that are in the depot and not at home.
 */
waiting: Array<JobFile>, waiting_count: number, notes: Array<string>, };

/**
 * The answer to `POST jobs/ID/download` with `{path, is_in_depot, is_archive}`.
 */
export type Download = {
/**
 * The link works once, within a minute.
 */
link: string, };

/**
 * The answer to `POST jobs/ID/extend` with `{seconds}`.
 */
export type Extended = { message: string, };

/**
 * The answer to `POST jobs/ID/notebook`.
 */
export type Notebook = {
/**
 * The link works once. It is null while the app is starting, and the page then repeats its request.
 */
link: string | null, };

/**
 * A kind of notebook. A value that is null is left to the cluster's defaults.
 */
export type OfferedPreset = { name: string, app: string, image: string, gpus: number, gpu_kind: string | null, vram_mib: number | null, cpus: number | null, memory_mib: number | null, time_limit_s: number | null, };

/**
 * The answer to `GET presets`. `POST notebooks` with `{preset, project}` starts one, and answers as `POST jobs` does.
 */
export type Presets = { presets: Array<OfferedPreset>,
/**
 * The folders in the caller's `~/projects`.
 */
projects: Array<string>, };

export type NotebookStage = "downloading" | "fetching" | "waiting" | "starting" | "ready" | "leaving" | "asleep" | "ending" | "undelivered" | "ended";

/**
 * The part of an image that the depot has.
 */
export type ImageDownload = { share: number,
/**
 * The two sizes, such as `1.2 GiB of 4.0 GiB`.
 */
sizes: string,
/**
 * This is empty unless something delays the download.
 */
problem: string, };

/**
 * The answer to `GET notebooks/ID`, and a row of `GET notebooks`, which lists the caller's that have not ended.
 */
export type NotebookSession = { id: number, project: string, app: string, stage: NotebookStage, expected_start: number | null,
/**
 * The list leaves this out.
 */
download: ImageDownload | null, };
