// The page that lists and starts notebooks, and the page that waits for one and opens it.

/** @import { JobDetail, NotebookSession, NotebookStage, OfferedPreset, Presets } from "./types.d.ts" */
/** @import { Extended, Notebook, Submitted } from "./types.d.ts" */
/** @import { Page } from "./parts.js" */
import { get, post } from "./api.js";
import { fill, h } from "./dom.js";
import { count, duration, number, time } from "./format.js";
import { badge, button, card, code, confirmation, field, form, note, outcome, prose, table, terms } from "./parts.js";

/** Each stage's name, tone and explanation. @type {Record<NotebookStage, [string, string, string]>} */
const STAGES = {
  downloading: ["Downloading", "taken_back", "The cluster is downloading the image. Later starts are quicker."],
  fetching: ["Fetching", "taken_back", "A machine is fetching the image."],
  waiting: ["Waiting", "taken_back", "The notebook is waiting for a machine."],
  starting: ["Starting", "taken_back", "The notebook is starting on its machine."],
  ready: ["Ready", "free", "The notebook keeps running when you close its tab. Stop it when you are done."],
  leaving: ["Being saved", "taken_back", "The notebook is leaving its machine, to move or to sleep."],
  asleep: ["Asleep", "away", "The notebook was idle and has been saved. Open it to continue where you were."],
  ending: ["Ending", "away", "The notebook has ended, and its files are not at home yet."],
  undelivered: ["Files missing", "taken_back", "The notebook has ended, but some of its files could not come home."],
  ended: ["Ended", "away", "The notebook has ended. Start another on the same project to continue with its files."],
};

const SHORTEN_EVERY_MS = 10_000;

/** The notebook that opens as soon as it is ready. A reload or the Back button does not open it again. */
let awaited = /** @type {string | null} */ (null);

/** @param {NotebookSession} notebook */
const stageBadge = ({ stage }) => badge(STAGES[stage][0], STAGES[stage][1]);

/** Returns a one-time link to a job's notebook, once its app has started. @param {string} id */
export async function notebookLink(id) {
  for (;;) {
    /** @type {Notebook} */
    const { link } = await post(`jobs/${id}/notebook`);
    if (link === null) continue;
    if (!/^https?:\/\//i.test(link)) throw new Error("The notebook was not opened: its link is not http or https.");
    return link;
  }
}

/** @param {OfferedPreset} preset */
function summary({ app, image, gpus, gpu_kind, vram_mib, cpus, memory_mib, time_limit_s }) {
  const lessThanOne = vram_mib === null ? "no GPU" : "a shared GPU";
  const parts = [
    gpus > 0 ? count(gpus, gpu_kind ? `${gpu_kind} GPU` : "GPU") : lessThanOne,
    vram_mib !== null && `${number(vram_mib / 1024)} GiB of GPU memory`,
    cpus !== null && count(cpus, "CPU"),
    memory_mib !== null && `${number(memory_mib / 1024)} GiB of memory`,
    time_limit_s !== null && `up to ${duration(time_limit_s)}`,
  ];
  return `${app} in ${image}: ${parts.filter(Boolean).join(", ")}.`;
}

/** @param {Presets} offer */
function startForm({ presets, projects }) {
  if (presets.length === 0) return note("The cluster's operators have not set up any kind of notebook.");
  const choices = presets.map(({ name }, index) =>
    h("input", { type: "radio", name: "preset", value: name, checked: index === 0 }),
  );
  const rows = presets.map((preset, index) => field(preset.name, choices[index], summary(preset)));
  const verbatim = { spellcheck: "false", autocapitalize: "off", autocomplete: "off" };
  const project = h("input", { ...verbatim, value: projects[0] ?? "notebooks", list: "projects", required: true });
  const { status, action } = outcome();
  /** @param {boolean} accepts_missing_files */
  async function submit(accepts_missing_files) {
    const preset = choices.find((choice) => choice.checked)?.value;
    const wanted = { preset, project: project.value.trim(), accepts_missing_files };
    let { id } = /** @type {Submitted} */ (await post("notebooks", wanted));
    while (id === null) {
      fill(status, note("The project's files are being sent. This goes on if you close the page."));
      ({ id } = /** @type {Submitted} */ (await post("notebooks", wanted)));
    }
    if (!status.isConnected) return;
    awaited = String(id);
    location.hash = `#/notebooks/${id}`;
  }
  const question = confirmation(
    "Start without the missing files?",
    "Some files of an earlier notebook have not come home to this project, so the new one will not have them. " +
      "They are kept for 14 days after that notebook's end: ask the cluster's operators to fetch them.",
    ["Do not start", "Start without them"],
    action(() => submit(true)),
  );
  const start = action(async () => {
    /** @type {NotebookSession[]} */
    const notebooks = await get("notebooks");
    const lacksFiles = notebooks.some((each) => each.stage === "undelivered" && each.project === project.value.trim());
    return lacksFiles ? question.showModal() : submit(false);
  });
  const fields = form(
    start,
    h("fieldset", { class: "choices" }, h("legend", {}, "Kind"), ...rows),
    field("Project", project, "A folder in ~/projects, which is created if it is new. Saved files return to it."),
    h("datalist", { id: "projects" }, ...projects.map((value) => h("option", { value }))),
    h("div", { class: "actions" }, button("Start a notebook", null, "primary")),
    status,
  );
  return h("div", {}, fields, question);
}

/** @returns {Page} */
export function notebooksPage() {
  const list = h("div");
  const starter = h("div");
  return {
    title: "Notebooks",
    content: [h("div", { class: "columns" }, card("Your notebooks", list), card("New notebook", starter))],
    async refresh() {
      /** @type {NotebookSession[]} */
      const notebooks = await get("notebooks");
      /** @type {Record<string, (notebook: NotebookSession) => Node | string>} */
      const columns = {
        Project: ({ id, project }) => h("a", { href: `#/notebooks/${id}` }, project),
        App: ({ app }) => app,
        State: stageBadge,
      };
      fill(
        list,
        table(notebooks, ({ id }) => id, columns, "You have no notebook."),
      );
      if (!starter.hasChildNodes()) starter.append(startForm(await get("presets")));
    },
  };
}

/** @param {NotebookSession} notebook @param {JobDetail} detail */
function progress(notebook, { why }) {
  const { stage, download, expected_start } = notebook;
  const waits = ["downloading", "fetching", "waiting"].includes(stage);
  const facts = /** @type {[string, Node | string][]} */ ([
    ["State", stageBadge(notebook)],
    ["App", notebook.app],
    ["Files", code(`~/projects/${notebook.project}`)],
  ]);
  if (waits) facts.push(["Expected to start", expected_start === null ? "not known yet" : time(expected_start)]);
  return [
    terms("facts", facts),
    download && h("label", {}, h("progress", { value: download.share, max: 1 }), `Image: ${download.sizes}`),
    download?.problem && h("p", { class: "error" }, ...prose(download.problem)),
    h("div", { class: "lines note" }, ...why.map((line) => h("p", {}, ...prose(line)))),
  ];
}

/** @param {string} id @returns {Page} */
export function notebookPage(id) {
  const address = location.hash;
  const { status, action } = outcome();
  const heading = h("h2");
  const sentence = h("p", { role: "status" });
  const details = h("div", { class: "page" });
  let stage = /** @type {NotebookStage} */ ("waiting");

  const open = action(async () => {
    awaited = stage === "ready" ? null : id;
    if (stage !== "ready") return post(`notebooks/${id}/wake`).then(() => null);
    fill(status, note("Starting the app…"));
    const link = await notebookLink(id);
    // A browser would block a new tab, because the click may be minutes old.
    if (location.hash === address) location.assign(link);
    return null;
  });
  const stop = action(() => post(`jobs/${id}/cancel`).then(() => null));
  const question = confirmation(
    "Stop this notebook?",
    "Saved files come home. Running cells, variables and unsaved changes are lost.",
    ["Keep notebook", "Yes, stop it"],
    stop,
  );
  const openButton = button("Open", open, "primary");
  const stopButton = button("Stop", () => question.showModal(), "danger");
  const jobLink = h("a", { class: "button", href: `#/jobs/${id}` }, "More time and details");

  const limitNote = h("p", { role: "status", hidden: true });
  let lastShortening = 0;
  async function shortenForReservation() {
    const isWanted = awaited === id || !limitNote.hidden;
    if (!isWanted || Date.now() - lastShortening < SHORTEN_EVERY_MS) return;
    lastShortening = Date.now();
    // If the site refuses the change, the notebook waits, and the page says why.
    const changed = /** @type {Extended | null} */ (await post(`notebooks/${id}/shorten`).catch(console.warn));
    if (!changed) return;
    // The app would replace this page before the user has read the note.
    awaited = null;
    limitNote.hidden = false;
    fill(limitNote, h("strong", {}, changed.message));
  }

  async function refresh() {
    /** @type {[NotebookSession, JobDetail]} */
    const [notebook, detail] = await Promise.all([get(`notebooks/${id}`), get(`jobs/${id}`)]);
    stage = notebook.stage;
    const hasEnded = ["ending", "undelivered", "ended"].includes(stage);
    const opensSoon = awaited === id && stage !== "ready" && !hasEnded;
    fill(heading, notebook.project);
    fill(sentence, STAGES[stage][2], opensSoon && " It opens here as soon as it is ready.");
    fill(details, ...progress(notebook, detail));
    fill(openButton, stage === "ready" || stage === "asleep" ? "Open" : "Open when ready");
    fill(jobLink, hasEnded ? "Files and details" : "More time and details");
    openButton.hidden = hasEnded || (opensSoon && stage !== "asleep");
    stopButton.hidden = hasEnded;
    if (awaited === id && stage === "ready") open();
  }

  return {
    title: `Notebook ${id}`,
    content: [
      h("section", { class: "card" }, heading, sentence, limitNote, details),
      h("div", { class: "actions" }, openButton, stopButton, jobLink),
      status,
      question,
    ],
    refresh,
    async poll() {
      if (stage === "waiting") await shortenForReservation();
      // A download is no change of the cluster's state.
      if (stage === "downloading") await refresh();
    },
  };
}
