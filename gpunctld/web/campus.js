// The page of all nodes, their GPUs and the queue.

/** @import { Campus, Gpu, Me, Node } from "./types.d.ts" */
/** @import { Page } from "./parts.js" */
import { get } from "./api.js";
import { fill, h } from "./dom.js";
import { count, number, time } from "./format.js";
import { jobList } from "./jobs.js";
import { reservationList } from "./notices.js";
import { button, card, note, prose, terms } from "./parts.js";
import { lastDayCard } from "./usage.js";

// An idle machine is lent too, so that word does not describe a GPU with a job.
const STATES = { free: "Free", lent: "In use", taken_back: "Taken back", ill: "Faulty", away: "Offline" };

/** With more GPUs than this, a phone shows each as a small square until the user asks for details. */
const DETAILED_GPUS_MAX = 32;

/** Puts n2 before n10. */
const BY_NUMBER = new Intl.Collator("en", { numeric: true });

/** @param {Gpu} gpu */
function memory({ state, memory_mib, memory_used_mib }) {
  if (memory_mib === null) return "";
  /** @param {number} mib */
  const gib = (mib) => number(mib < 10 * 1024 ? mib / 1024 : Math.round(mib / 1024));
  const isUnused = memory_used_mib === null || (state === "free" && memory_used_mib < 1024);
  return isUnused ? `${gib(memory_mib)} GiB` : `${gib(memory_used_mib)}/${gib(memory_mib)} GiB`;
}

/** @param {Gpu} gpu */
function tile(gpu) {
  const { index, kind, state, users, has_guest, percent, until, note } = gpu;
  const word = state === "lent" && has_guest ? "Guest" : STATES[state];
  const busy = state === "lent" && percent !== null ? ` ${Math.round(percent)}%` : "";
  const size = memory(gpu);
  return h(
    "li",
    { class: `tile ${state}`, title: [`GPU ${index}`, kind, ...users, note].filter(Boolean).join(", ") },
    h("b", {}, word + busy),
    h("span", {}, users.join(", ") || kind),
    size && h("span", {}, size),
    until !== null &&
      h("span", { class: "until" }, state === "lent" ? "ends by " : "back at ", h("time", {}, time(until))),
  );
}

/** @param {Node} node */
function nodeBox({ name, state, lab, cpus, cpus_taken, gpus, note: why }) {
  const kinds = new Set(gpus.map((gpu) => gpu.kind));
  const notes = gpus.filter((gpu) => gpu.note && gpu.note !== why).map((gpu) => `GPU ${gpu.index}: ${gpu.note}`);
  const taken = `${cpus_taken} of ${count(cpus, "CPU")} in use`;
  const free = gpus.filter((gpu) => gpu.state === "free").length;
  const facts = [lab, ...kinds, state, free > 0 && `${free} free`];
  return h(
    "div",
    { class: "node", "data-key": name },
    h("h3", {}, name, " ", h("small", {}, facts.filter(Boolean).join(" · "))),
    gpus.length > 0
      ? h("ul", {}, ...gpus.map(tile))
      : h("label", {}, h("progress", { value: cpus_taken, max: cpus }), taken),
    ...[why, ...notes].map((text) => text && note(...prose(text))),
  );
}

/** A login from a lent machine sees only the jobs there. @param {Campus} campus @param {boolean} isLent */
function headline({ nodes, queue }, isLent) {
  const gpus = nodes.flatMap((node) => node.gpus);
  /** @param {Gpu["state"][]} states */
  const having = (...states) => number(gpus.filter((gpu) => states.includes(gpu.state)).length);
  /** @param {"cpus" | "cpus_taken"} key */
  const sum = (key) => number(nodes.reduce((total, node) => total + node[key], 0));
  /** @type {[string, string][]} */
  const capacity =
    gpus.length > 0
      ? [
          ["GPUs free", `${having("free")} of ${number(gpus.length)}`],
          ["In use", having("lent")],
          [
            isLent ? "Used by your guests" : "Used by guests",
            number(gpus.filter((gpu) => gpu.state === "lent" && gpu.has_guest).length),
          ],
          ["Taken back", having("taken_back")],
          ["Faulty or offline", having("ill", "away")],
        ]
      : [
          ["Nodes", number(nodes.length)],
          ["CPUs in use", `${sum("cpus_taken")} of ${sum("cpus")}`],
        ];
  if (isLent) return terms("counts", [...capacity, ["Jobs on your machine", number(queue.running)]]);
  return terms("counts", [
    ...capacity,
    ["Jobs running", number(queue.running)],
    ["Jobs waiting", number(queue.waiting)],
  ]);
}

/** @param {Me} me @returns {Page} */
export function campusPage(me) {
  const counts = h("div");
  const nodes = h("div", { class: "nodes" });
  const details = button("Show details of each GPU", () => {
    details.ariaPressed = String(details.ariaPressed !== "true");
  });
  details.ariaPressed = "false";
  const detailsSwitch = h("div", { class: "gpu-details" }, details);
  const lastDay = lastDayCard();
  /** @type {Node[]} */
  let shownNodes = [];
  /** @param {Campus} campus */
  function show(campus) {
    shownNodes = campus.nodes.toSorted((one, other) => BY_NUMBER.compare(one.name, other.name));
    detailsSwitch.hidden = campus.nodes.flatMap((node) => node.gpus).length <= DETAILED_GPUS_MAX;
    fill(counts, headline(campus, me.user === null));
    fill(nodes, ...shownNodes.map(nodeBox), campus.nodes.length === 0 && note("No node has joined."));
    return campus.queue;
  }
  const queue = jobList({ isQueue: true, partitions: me.partitions, load: (query) => get(`campus?${query}`), show });
  const toQueue = button("Go to the queue", () => {
    queue.element.scrollIntoView();
    queue.element.focus();
  });
  return {
    title: "Campus",
    content: [
      h("div", { class: "actions" }, toQueue),
      counts,
      reservationList,
      card("Nodes", detailsSwitch, nodes),
      lastDay.element,
      card(me.user === null ? "Jobs on your machine" : "Queue", queue.element),
    ],
    refresh: queue.refresh,
    // The chart can take longer than the rest, which does not wait for it.
    poll: () => lastDay.refresh(shownNodes),
  };
}
