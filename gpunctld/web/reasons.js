// Slurm's reasons why a job waits or has ended, in plain words.

/** @type {Record<string, string>} */
const REASONS = {
  AccountNotAllowed: "its partition does not allow its account",
  BadConstraints: "no node can ever run it",
  BeginTime: "its begin time has not come",
  Cleaning: "its last run is being cleaned up",
  DeadLine: "it missed its deadline",
  Dependency: "it depends on another job",
  DependencyNeverSatisfied: "its dependency can no longer be met",
  ImagePull: "its image is being downloaded",
  JobArrayTaskLimit: "its array's limit of running tasks",
  JobHeldAdmin: "held by an operator",
  JobHeldUser: "held by its user",
  JobHoldMaxRequeue: "held after too many failed starts",
  JobLaunchFailure: "it could not be started",
  job_requeued_in_held_state: "held since it returned to the queue",
  Licenses: "too few licences are free",
  MaxMemPerLimit: "more memory than its partition allows",
  NodeDown: "its node failed",
  NodeShortage: "a node was short of resources to start it",
  NonZeroExitCode: "its script failed",
  OutOfMemory: "it ran out of memory",
  PartitionDown: "its partition is down",
  PartitionInactive: "its partition is inactive",
  PartitionNodeLimit: "its partition's limit on nodes",
  PartitionTimeLimit: "more time than its partition allows",
  Priority: "other jobs go first",
  QOSNotAllowed: "its partition does not allow its quality of service",
  RaisedSignal: "a signal ended it",
  ReqNodeNotAvail: "nodes that it needs are unavailable",
  Reservation: "its reservation is not open for it",
  ReservationDeleted: "its reservation was deleted",
  Resources: "too few resources are free",
  TimeLimit: "it reached its time limit",
  WorkspaceCopy: "its files are being copied",
};

/** Returns "" for a job without a reason. @param {string} reason as `scontrol show job` has it */
export function reasonText(reason) {
  const name = reason.split(/[,:]/)[0];
  if (name === "None") return "";
  if (Object.hasOwn(REASONS, name)) return REASONS[name];
  // Slurm has over a hundred names for limits. The job's page says which limit it is.
  if (/^(Assoc|QOS)Grp.*(?<!Run)(Minutes|Wall)/.test(name)) return "too little is left of a budget";
  if (name.startsWith("QOS")) return "a limit of its quality of service";
  if (/^(Assoc|Max)/.test(name)) return "a limit of its user or account";
  return reason.replaceAll("_", " ");
}
