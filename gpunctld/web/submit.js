// The form that makes a batch script and submits it.

/** @import { Me, NotebookSession, Submission, Submitted } from "./types.d.ts" */
/** @import { Page } from "./parts.js" */
import { get, post, Unreachable } from "./api.js";
import { fill, h } from "./dom.js";
import { time } from "./format.js";
import { button, card, code, failure, field, form, note, outcome, prose } from "./parts.js";

/** In a directive, unlike in a shell, a backslash escapes inside of single quotes too. @param {string} value */
const quote = (value) => `'${value.replace(/['\\]/g, "\\$&")}'`;

/** @param {string} value */
const word = (value) => (/^[\w./:~-]*$/.test(value) ? value : quote(value));

/** @param {string} value */
const option = (value, name = value) => h("option", { value }, name);

/** @param {string} prefix @param {[string, string | number | false][]} options those without a value are left out */
const directives = (prefix, options) => options.flatMap(([key, value]) => (value ? `${prefix} --${key}=${value}` : []));

const ANY_LAB = "Any lab's machine";

/** @param {Submission} submission */
const isSending = ({ job, error }) => job === null && error === null;

/** @param {Submission} submission */
function progress({ job, error, warnings }) {
  if (error !== null) return [failure(error)];
  if (job === null) return [note("Its files are being sent. This goes on if you close the page.")];
  const link = h("a", { href: `#/jobs/${job}` }, `Job ${job}`);
  return [h("p", {}, link, " is submitted."), ...warnings.map((line) => note(...prose(`Warning: ${line}`)))];
}

/** @param {Submission} submission */
function submissionItem(submission) {
  const title = h("h3", {}, `${time(submission.since)} from `, code(submission.folder));
  return h("div", { "data-key": submission.number }, title, ...progress(submission));
}

/** Says how the form follows advice that names an option of sbatch. @param {unknown} error @returns {never} */
function adviseSealing(error) {
  if (error instanceof Error && error.message.includes("--workspace=sync")) {
    error.message += `. In this form, choose “${ANY_LAB}” under “Runs on”.`;
  }
  throw error;
}

const UNCONFIRMED =
  "The job may have been submitted, but no controller has confirmed it. If it is not in “My jobs” in a minute, try again.";

/** @param {unknown} error @returns {never} */
function adviseLooking(error) {
  throw error instanceof Unreachable ? new Error(UNCONFIRMED) : error;
}

/** @param {NotebookSession} notebook */
function notebookWarning({ id, project, stage }) {
  const advice = ["ending", "undelivered"].includes(stage)
    ? "Some of them have not come home."
    : "They come home every two minutes, so wait that long after you save.";
  const link = h("a", { href: `#/notebooks/${id}` }, project);
  return h("p", {}, h("strong", {}, "The job may miss the latest files"), " of your notebook ", link, `. ${advice}`);
}

/** @param {Me} me @returns {Page} */
export function submitPage(me) {
  const verbatim = { spellcheck: "false", autocapitalize: "off" };
  const name = h("input", verbatim);
  const partition = h("select", {}, ...me.partitions.map((each) => option(each)));
  const gpus = h("input", { type: "number", min: 0, value: me.gpu_kinds.length > 0 ? 1 : 0 });
  const kind = h("select", {}, option("", "Any"), ...me.gpu_kinds.map((each) => option(each)));
  const cpus = h("input", { type: "number", min: 1, value: 1 });
  const memory = h("input", { ...verbatim, pattern: " *\\d+[KMGTkmgt]?[Bb]? *", title: "A size such as 16G or 500M" });
  const limit = h("input", {
    ...verbatim,
    value: "1:00:00",
    pattern: " *([\\d:\\-]+|UNLIMITED|INFINITE) *",
    title: "A time such as 2:00:00 for two hours, or 3-0 for three days",
  });
  const folder = h("input", { ...verbatim, value: me.home, required: true });
  const commands = h("textarea", { ...verbatim, rows: 7, required: true });
  const place = h("select", {}, option("", "Machines that have my home"), option("sync", ANY_LAB));
  const image = h("input", verbatim);
  const environment = h("input", verbatim);
  const data = h("textarea", { ...verbatim, rows: 2 });
  const project = h(
    "div",
    { class: "project", hidden: true },
    note("The job gets a copy of its folder, and its results come back there. The machine's owner can read both."),
    field("Image", image, "Such as pytorch/pytorch. Empty: the cluster's default."),
    field("Environment", environment, "The folder of a conda, uv or venv environment, such as .venv."),
    field("Data", data, "Other folders that the job reads, one on each line, such as ~/datasets/digits."),
  );
  function showPlace() {
    project.hidden = !place.value;
    // A home cannot be copied as a whole.
    if (place.value && folder.value === me.home) folder.value = `${me.home}/projects/my-project`;
  }
  place.oninput = showPlace;
  if (me.are_all_gpus_apart) place.value = "sync";
  showPlace();

  function script() {
    const resources = directives("#SBATCH", [
      ["job-name", quote(name.value || (folder.value.trim().split("/").filter(Boolean).pop() ?? "job"))],
      ["partition", word(partition.value)],
      ["gres", gpus.valueAsNumber > 0 && word(["gpu", kind.value, gpus.valueAsNumber].filter(Boolean).join(":"))],
      ["cpus-per-task", cpus.valueAsNumber],
      ["mem", word(memory.value.trim())],
      ["time", word(limit.value.trim())],
    ]);
    const sealing = directives("#GPUN", [
      ["workspace", place.value],
      ["container-image", word(image.value.trim())],
      ["env", word(environment.value.trim())],
      ...data.value.split("\n").map((line) => /** @type {[string, string]} */ (["data", word(line.trim())])),
    ]);
    // A login shell would replace the PATH of a sealed job's image and environment.
    const shell = place.value ? "#!/bin/bash" : "#!/bin/bash -l";
    const lines = commands.value.split("\n");
    const first = lines[0].startsWith("#!") ? lines.shift() : shell;
    return [first, ...resources, ...(place.value ? sealing : []), "", ...lines, ""].join("\n");
  }

  const warnings = h("div", { "aria-live": "polite", hidden: true });
  let notebooks = /** @type {NotebookSession[]} */ ([]);
  function warnOfNotebooks() {
    const paths = [folder.value, ...(place.value ? data.value.split("\n") : [])];
    const folders = paths.map((path) => `${path.trim().replace(/^~/, me.home)}/`);
    const used = notebooks.filter(({ project }) =>
      folders.some((path) => path.startsWith(`${me.home}/projects/${project}/`)),
    );
    warnings.hidden = used.length === 0;
    fill(warnings, ...used.map(notebookWarning));
  }
  async function refresh() {
    await update();
    notebooks = await get("notebooks");
    warnOfNotebooks();
  }

  const { status, action } = outcome();
  const history = h("div", { class: "project" });
  const recent = card("Recent submissions", history);
  /** The number of the submission whose outcome the form is waiting for. @type {number | null} */
  let awaited = null;
  let isCurrent = false;

  /** Asks for the submissions only while one of them can change. */
  async function update() {
    if (isCurrent && awaited === null) return;
    const asked = awaited;
    /** @type {Submission[]} */
    const submissions = await get("submissions");
    isCurrent = !submissions.some(isSending);
    recent.hidden = submissions.length === 0;
    fill(history, ...submissions.map(submissionItem));
    if (asked !== null) follow(submissions.find((each) => each.number === asked));
  }

  /** @param {Submission | undefined} submission */
  function follow(submission) {
    if (!submission || !isSending(submission)) awaited = null;
    if (!submission) {
      fill(status, failure(UNCONFIRMED));
    } else if (submission.job !== null && submission.warnings.length === 0 && status.isConnected) {
      location.hash = `#/jobs/${submission.job}`;
    } else fill(status, ...progress(submission));
  }

  const submit = action(async () => {
    if (awaited !== null) throw new Error("The last job's files are still being sent.");
    const request = post("jobs", { script: script(), directory: folder.value }).catch(adviseLooking);
    /** @type {Submitted} */
    const { id, submission } = await (place.value ? request : request.catch(adviseSealing));
    awaited = submission;
    if (id !== null) location.hash = `#/jobs/${id}`;
  });
  const fields = form(
    submit,
    h(
      "div",
      { class: "pairs" },
      field("Name", name, "Empty: that of the folder."),
      field("Partition", partition),
      field("GPUs", gpus),
      field("GPU kind", kind),
      field("CPUs", cpus),
      field("Memory", memory, "Such as 16G. Empty: the default."),
    ),
    field("Time limit", limit, "Hours:minutes:seconds, or days-hours."),
    field("Runs on", place, "A lent machine may not have your home."),
    field("Folder", folder, "The job starts and writes its output here."),
    project,
    field("Commands", commands),
    warnings,
    h("div", { class: "actions" }, button("Submit job", null, "primary")),
    status,
  );
  const preview = h("pre", {}, script());
  fields.oninput = () => {
    fill(preview, script());
    warnOfNotebooks();
  };
  const result = card(
    "Script",
    me.has_shell && note("To submit it from a shell, save it and give it to sbatch."),
    preview,
  );
  const columns = h("div", { class: "columns" }, card("What to run", fields), result);
  return { title: "New job", content: [columns, recent], refresh, poll: update };
}
