// Lists of jobs, and the page of the user's own.

/** @import { Job, Jobs } from "./types.d.ts" */
/** @import { Page } from "./parts.js" */
import { get } from "./api.js";
import { fill, h } from "./dom.js";
import { duration, NONE, number, time } from "./format.js";
import { badge, card, note, table, terms } from "./parts.js";

/** @type {Record<string, string>} */
const TONES = { RUNNING: "lent", PENDING: "taken_back", COMPLETED: "free", CANCELLED: "away" };

/** @param {Job} job */
export const stateBadge = (job) => badge(job.state, TONES[job.state] ?? (job.is_over ? "ill" : "away"));

/** @param {Job} job */
export const waits = (job) => job.state === "PENDING";

/** @param {Job} job @param {number} now */
function when(job, now) {
  if (job.is_over) return `ended ${time(job.end)}`;
  if (job.start === null) return `submitted ${time(job.submitted)}`;
  return waits(job) ? `expected ${time(job.start)}` : `for ${duration(now - job.start)}`;
}

/** @param {Jobs} jobs @param {{withUser: boolean, empty: string}} options */
export function jobTable({ jobs, total, now }, { withUser, empty }) {
  /** @type {Record<string, (job: Job) => Node | string | number>} */
  const columns = {
    Job: (job) => h("a", { href: `#/jobs/${job.id}` }, job.label),
    Name: (job) => job.name,
    ...(withUser && { User: (job) => job.user }),
    State: stateBadge,
    "Nodes or reason": (job) => (waits(job) ? job.reason : job.nodes) || NONE,
    GPUs: (job) => job.gpus,
    CPUs: (job) => job.cpus,
    Time: (job) => when(job, now),
  };
  const rest = total > jobs.length && note(`These are the first ${jobs.length} of ${number(total)} jobs.`);
  return [table(jobs, (job) => job.id, columns, empty), rest];
}

/** @returns {Page} */
export function jobsPage() {
  const [counts, list] = [h("div"), h("div")];
  const submit = h("a", { class: "button primary", href: "#/submit" }, "New job");
  return {
    title: "My jobs",
    content: [h("div", { class: "actions" }, submit), counts, card("Current jobs, then those of the last week", list)],
    async refresh() {
      /** @type {Jobs} */
      const jobs = await get("jobs");
      fill(
        counts,
        terms("counts", [
          ["Running", number(jobs.running)],
          ["Waiting", number(jobs.waiting)],
          ["All", number(jobs.total)],
        ]),
      );
      fill(list, ...jobTable(jobs, { withUser: false, empty: "You have no jobs." }));
    },
  };
}
