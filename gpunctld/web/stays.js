// The cards that show where a job has run, and the checkpoints from which it can continue.

/** @import { JobDetail } from "./types.d.ts" */
import { h, svg } from "./dom.js";
import { count, duration, NONE, size, time } from "./format.js";
import { card, note, prose, table } from "./parts.js";

/** Positions are percentages, so that text has the same size at every width. @param {JobDetail} detail */
function timeLine({ job, stays, checkpoints, now }) {
  const end = job.is_over ? (job.end ?? now) : now;
  const length = Math.max(end - job.submitted, 1);
  /** @param {number} at */
  const percent = (at) => Math.max(0, Math.min(((at - job.submitted) / length) * 100, 100));
  const bars = stays.map(({ nodes, start, end: until }) => {
    // A short stay must remain visible.
    const x = Math.min(percent(start), 99.5);
    const width = Math.max(percent(until ?? end) - x, 0.5);
    const bar = svg("rect", { class: "stay", width: "100%", height: "100%" });
    // The inner picture cuts off a name that is longer than its bar.
    return svg("svg", { x: `${x}%`, width: `${width}%`, height: 26 }, bar, svg("text", { x: 6, y: 17 }, nodes));
  });
  const marks = checkpoints.map(({ at }) => svg("circle", { cx: `${percent(at)}%`, cy: 26, r: 4 }));
  const key = `Grey is the time in the queue${marks.length > 0 ? ", and a dot is a checkpoint" : ""}.`;
  const picture = svg(
    "svg",
    { class: "timeline", role: "img", "aria-label": `Time line of ${count(stays.length, "run")}, as in the table` },
    svg("rect", { class: "queued", width: "100%", height: 26 }),
    ...bars,
    ...marks,
    svg("text", { class: "time", y: 45 }, `Submitted ${time(job.submitted)}`),
    svg("text", { class: "time", x: "100%", y: 45, "text-anchor": "end" }, job.is_over ? time(end) : "now"),
  );
  return h("div", {}, picture, note(key));
}

/** @param {JobDetail} detail */
export function staysCard(detail) {
  const { stays, now } = detail;
  const moves = table(
    stays,
    (stay) => `${stay.nodes}/${stay.start}`,
    {
      Nodes: (stay) => stay.nodes,
      From: (stay) => time(stay.start),
      Until: (stay) => (stay.end === null ? "now" : time(stay.end)),
      Duration: (stay) => duration((stay.end ?? now) - stay.start),
      "Why it left": (stay) => h("span", {}, ...prose(stay.note || NONE)),
    },
    "The job has not started.",
  );
  return card("Where it has run", stays.length > 0 && timeLine(detail), moves);
}

/** A job that is over has no checkpoints, and so no card. @param {JobDetail} detail */
export function checkpointsCard({ job, stays, checkpoints, last_save }) {
  if (job.is_over || stays.length === 0) return null;
  const kept = table(
    checkpoints,
    (checkpoint) => `${checkpoint.at}/${checkpoint.bytes}`,
    {
      Taken: (checkpoint) => time(checkpoint.at),
      On: (checkpoint) => checkpoint.node ?? NONE,
      "Run time saved": (checkpoint) => duration(checkpoint.ran_s),
      Size: (checkpoint) => size(checkpoint.bytes),
    },
    "The job has no checkpoint of its memory.",
  );
  return card("Checkpoints", kept, last_save !== null && note(last_save));
}
