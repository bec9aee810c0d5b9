// The page of one job.

/** @import { JobDetail } from "./types.d.ts" */
/** @import { Page } from "./parts.js" */
import { get, post } from "./api.js";
import { fill, h } from "./dom.js";
import { count, duration, NONE, number, time } from "./format.js";
import { stateBadge, waits } from "./jobs.js";
import { outputView } from "./output.js";
import { button, card, field, form, note, outcome, table, terms } from "./parts.js";

/** @param {JobDetail} detail */
function summary({ job, why, comment }) {
  return card(
    job.name,
    h("div", { class: "lines" }, ...why.map((line) => h("p", {}, line))),
    terms("facts", [
      ["State", stateBadge(job)],
      ["User", job.user],
      waits(job) ? ["Reason", job.reason || NONE] : ["Nodes", job.nodes || NONE],
      ["Resources", `${count(job.gpus, "GPU")}, ${count(job.cpus, "CPU")}`],
      ["Submitted", time(job.submitted)],
      [waits(job) ? "Expected to start" : "Started", time(job.start)],
      [job.is_over ? "Ended" : "Reaches its limit", time(job.end)],
    ]),
    comment && note(`Comment: ${comment}`),
  );
}

/** @param {JobDetail} detail */
function places({ gpus, stays, now }) {
  const use = table(
    gpus,
    (gpu) => `${gpu.node}/${gpu.index}`,
    {
      Node: (gpu) => gpu.node,
      GPU: (gpu) => gpu.index,
      Busy: ({ percent }) =>
        percent === null
          ? NONE
          : h("label", {}, h("progress", { value: percent, max: 100 }), `${Math.round(percent)}%`),
      Memory: (gpu) => (gpu.memory_mib === null ? NONE : `${number(gpu.memory_mib / 1024)} GiB`),
    },
    "The job holds no GPU.",
  );
  const moves = table(
    stays,
    (stay) => `${stay.nodes}/${stay.start}`,
    {
      Nodes: (stay) => stay.nodes,
      From: (stay) => time(stay.start),
      Until: (stay) => (stay.end === null ? "now" : time(stay.end)),
      Duration: (stay) => duration((stay.end ?? now) - stay.start),
    },
    "The job has not started.",
  );
  return [card("GPU use", use), card("Where it has run", moves)];
}

/** @param {string} id @returns {Page} */
export function jobPage(id) {
  const path = `jobs/${id}`;
  const { status, action } = outcome();

  async function openNotebook() {
    /** @type {{link: string}} */
    const { link } = await post(`${path}/notebook`);
    if (!/^https?:\/\//i.test(link)) throw new Error("The notebook was not opened: its link is not http or https.");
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
  const dialog = h(
    "dialog",
    { "aria-labelledby": "question" },
    h("h2", { id: "question" }, `Cancel job ${id}?`),
    h("p", {}, "Its processes end, and it does not continue later."),
    h(
      "div",
      { class: "actions" },
      button("Keep job", () => dialog.close()),
      button(
        "Yes, cancel it",
        () => {
          dialog.close();
          cancel();
        },
        "danger",
      ),
    ),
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
  const [top, bottom] = [h("div"), h("div", { class: "columns" })];
  return {
    title: `Job ${id}`,
    content: [top, actions, status, outputCard, bottom, dialog],
    async refresh() {
      /** @type {JobDetail} */
      const detail = await get(path);
      fill(top, summary(detail));
      fill(bottom, ...places(detail));
      actions.hidden = !detail.is_yours || detail.job.is_over;
      notebook.hidden = !detail.has_notebook;
      outputCard.hidden = !detail.is_yours || (waits(detail.job) && detail.stays.length === 0);
    },
    async poll() {
      if (!outputCard.hidden) await output.poll();
    },
  };
}
