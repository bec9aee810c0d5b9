// What the controller answers below /gpunion/v1/. Times are seconds since 1970; `null` is "none".
// A failure has a status of 400 or more and a `Failure`. A browser sends its cookie and, in the header X-Gpunion-Proof, the proof
// of its login.

export interface Failure {
  /** What failed, why, and what to do. */
  error: string;
}

/** POST login, with `{link}`: the part of the link of `gpun web` after `#login=`. POST logout ends it. */
export interface Login {
  proof: string;
}

/** GET me. GET changes sends one line whenever something has changed, and one at least every 5 s. */
export interface Me {
  cluster: string;
  /** Null for the owner of a lent machine, who has no jobs. */
  user: string | null;
  home: string;
  /** Those that the caller has shown to own. */
  machines: string[];
  /** The default one first. */
  partitions: string[];
  /** For `--gres=gpu:KIND:1`. */
  gpu_kinds: string[];
}

export interface Job {
  id: number;
  /** As squeue shows it, such as `17_3` or `17_[4-9]`. */
  label: string;
  name: string;
  user: string;
  /** As squeue shows it, such as PENDING. */
  state: string;
  is_over: boolean;
  /** Of a job that waits, as squeue shows it. */
  reason: string;
  /** Such as `n[1-2]`. */
  nodes: string;
  gpus: number;
  cpus: number;
  submitted: number;
  /** When it started; of a job that waits, when it is expected to. */
  start: number | null;
  /** When it ended; of a job that runs, when it reaches its limit. */
  end: number | null;
}

/** GET jobs: the caller's, newest first; those that have ended, last. POST jobs, with `{script, directory}`, submits as sbatch does and answers `{id}`. */
export interface Jobs {
  now: number;
  running: number;
  waiting: number;
  /** How many there are; `jobs` has at most 200. */
  total: number;
  jobs: Job[];
}

export interface Gpu {
  index: number;
  kind: string;
  /** `away`: its node is down or drained. */
  state: "free" | "lent" | "taken_back" | "ill" | "away";
  /** Whose jobs have it. */
  users: string[];
  /** How busy it is, if its node says so. */
  percent: number | null;
  /** Why it is taken back, ill or away. */
  note: string;
}

export interface Node {
  name: string;
  /** As sinfo shows it. */
  state: string;
  /** Why it is drained or down. */
  note: string;
  lab: string | null;
  cpus: number;
  cpus_taken: number;
  gpus: Gpu[];
}

/** GET campus. */
export interface Campus {
  nodes: Node[];
  /** Everybody's jobs that are not over: those that wait, next first, then the others. */
  queue: Jobs;
}

/** GET usage: the mean of what jobs held in each step of the last day. It changes once a minute. */
export interface Usage {
  start: number;
  step: number;
  gpus: number[];
  cpus: number[];
  gpus_total: number;
  cpus_total: number;
}

/** Where a job ran. */
export interface Stay {
  nodes: string;
  start: number;
  end: number | null;
}

/**
 * GET jobs/ID. POST jobs/ID/cancel; POST jobs/ID/extend, with `{seconds}`, answers `{message}`; POST jobs/ID/notebook answers
 * `{link}`, which works once.
 */
export interface JobDetail {
  now: number;
  job: Job;
  comment: string;
  /** The lines of `gpun why`. */
  why: string[];
  /** Oldest first. */
  stays: Stay[];
  gpus: { node: string; index: number; percent: number | null; memory_mib: number | null }[];
  /** The caller may cancel and extend it, and read its output. */
  is_yours: boolean;
  has_notebook: boolean;
}

/** GET jobs/ID/output: the last 64 KiB; with `?from=`, up to 64 KiB from that byte on, or the last if the file is shorter. */
export interface Output {
  path: string;
  /** The byte at which `text` begins. */
  from: number;
  next: number;
  text: string;
}

export interface Guest {
  job: number;
  user: string;
  since: number | null;
  cpus: number;
  gpus: number;
  /** `leaving`: it is being saved. `left`: its processes have ended, and its checkpoint is being sent. */
  stage: "running" | "leaving" | "left";
}

/**
 * GET machines/NAME. POST machines/NAME/take-back, machines/NAME/lend, and machines/NAME/hours with `{hours}` answer the same.
 * `hours` is a list such as `["Mon-Fri 19:00-08:00", "Sat-Sun"]`; empty: always.
 */
export interface Machine {
  now: number;
  name: string;
  guests: Guest[];
  /** Since when its owner has it; null: it is lent. */
  taken: number | null;
  /** When it is lent again by itself. */
  until: number | null;
  /** The GPUs that were taken; empty: the whole machine. */
  taken_gpus: number[];
  /** What the policy keeps back now, and why; empty: nothing. */
  withheld: string;
  hours: string[];
  /** When the hours begin or end next. */
  hours_change: number | null;
  /** Null where the policy names no lab. */
  earned: { lab: string; gpu_hours: number; priority: number } | null;
}
