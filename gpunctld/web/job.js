// The page of one job.

/** @import { JobDetail, JobScript, JobSetup } from "./types.d.ts" */
/** @import { Page } from "./parts.js" */
import { get, post } from "./api.js";
import { fill, h } from "./dom.js";
import { filesCard } from "./files.js";
import { count, NONE, time } from "./format.js";
import { gpuCard } from "./gpus.js";
import { stateBadge, waits } from "./jobs.js";
import { notebookLink } from "./notebook.js";
import { outputView } from "./output.js";
import { button, card, confirmation, failure, field, form, note, outcome, prose, terms } from "./parts.js";
import { reasonText } from "./reasons.js";
import { checkpointsCard, staysCard } from "./stays.js";

/** @param {JobDetail} detail */
function summary({ job, why, comment, is_yours }) {
  const array = job.label.match(/^(\d+)_/)?.[1];
  const allTasks = `#/${is_yours ? "jobs" : "campus"}?array=${array}`;
  return card(
    job.name,
    h("div", { class: "lines" }, ...why.map((line) => h("p", {}, ...prose(line)))),
    terms("facts", [
      ["State", stateBadge(job)],
      ["User", job.user],
      waits(job) ? ["Reason", reasonText(job.reason) || NONE] : ["Nodes", job.nodes || NONE],
      ["Resources", `${count(job.gpus, "GPU")}, ${count(job.cpus, "CPU")}`],
      ["Submitted", time(job.submitted)],
      [waits(job) ? "Expected to start" : "Started", time(job.start)],
      [job.is_over ? "Ended" : "Reaches its limit", time(job.end)],
    ]),
    array && note(`This page shows only ${job.label}. `, h("a", { href: allTasks }, "All tasks of the array")),
    comment && note(`Comment: ${comment}`),
  );
}

/** @param {JobSetup} setup */
function setupCard({ folder, is_sealed, image, image_digest, environment, data }) {
  /** @type {[string, string | null][]} */
  const facts = [
    [is_sealed ? "Sealed, on a copy of" : "Folder", folder],
    ["Image", image ?? "None: it uses the programs of its node"],
    ["Image's digest", image_digest && `sha256:${image_digest}`],
    ["Environment", environment],
    ["Data", data.join(", ")],
  ];
  const known = facts.filter(([, value]) => value);
  return card("What it runs with", h("div", { class: "setup" }, terms("facts", known)));
}

/** The script never changes, so `load` asks for it only until it has come. @param {string} id */
function scriptCard(id) {
  const content = h("div");
  let isLoaded = false;
  async function load() {
    if (isLoaded) return;
    try {
      /** @type {JobScript} */
      const { text, is_cut } = await get(`jobs/${id}/script`);
      const script = h("pre", { class: "script", tabindex: 0, role: "region", "aria-label": "Script" }, text);
      fill(
        content,
        script,
        is_cut && note(...prose(`This is only the beginning; \`scontrol write batch_script ${id}\` gives the rest.`)),
      );
      isLoaded = true;
    } catch (error) {
      fill(content, failure(error));
    }
  }
  return { element: card("Script", content), load };
}

/** @param {string} id @returns {Page} */
export function jobPage(id) {
  const path = `jobs/${id}`;
  const { status, action } = outcome();

  async function openNotebook() {
    const link = await notebookLink(id);
    open(link, "_blank", "noopener,noreferrer");
    return h("a", { href: link, target: "_blank", rel: "noopener noreferrer" }, "If no tab has opened, use this link.");
  }
  const notebook = button("Open notebook", action(openNotebook), "primary");

  const minutes = h("input", { type: "number", min: 1, value: 60, required: true });
  const extend = action(async () => {
    /** @type {{message: string}} */
    const { message } = await post(`${path}/extend`, { seconds: minutes.valueAsNumber * 60 });
    return message;
  });

  const cancel = action(() => post(`${path}/cancel`).then(() => `Job ${id} is cancelled.`));
  const dialog = confirmation(
    `Cancel job ${id}?`,
    "Its processes end, and it does not continue later.",
    ["Keep job", "Yes, cancel it"],
    cancel,
  );

  const actions = h(
    "div",
    { class: "actions" },
    notebook,
    form(extend, field("Minutes to add", minutes), button("Extend", null)),
    button("Cancel job", () => dialog.showModal(), "danger"),
  );
  const output = outputView(id);
  const outputCard = card("Output", ...output.content);
  const gpus = gpuCard(id);
  const script = scriptCard(id);
  const files = filesCard(id);
  const top = h("div");
  const bottom = h("div", { class: "page" });
  let wasOver = false;
  return {
    title: `Job ${id}`,
    content: [top, actions, status, outputCard, gpus.element, files, bottom, script.element, dialog],
    async refresh() {
      /** @type {JobDetail} */
      const detail = await get(path);
      fill(top, summary(detail));
      fill(bottom, staysCard(detail), checkpointsCard(detail), setupCard(detail.setup));
      gpus.update(detail);
      actions.hidden = !detail.is_yours || detail.job.is_over;
      notebook.hidden = !detail.has_notebook;
      outputCard.hidden = !detail.may_read_output || (waits(detail.job) && detail.stays.length === 0);
      if (detail.job.is_over && !wasOver && files.offsetWidth > 0) files.dispatchEvent(new Event("reload"));
      wasOver = detail.job.is_over;
      files.hidden = outputCard.hidden;
      script.element.hidden = !detail.is_yours || !detail.setup.has_script;
      if (!script.element.hidden) await script.load();
    },
    async poll() {
      gpus.poll();
      if (!outputCard.hidden) await output.poll();
    },
  };
}
