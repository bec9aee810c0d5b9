// The chart of utilisation. Its coordinates are percentages, so its text has the same size at every width.

/** @import { Usage } from "./types.d.ts" */
import { h, svg } from "./dom.js";
import { clock, count, number } from "./format.js";
import { note } from "./parts.js";

/** @param {Usage} usage */
export function chart(usage) {
  const [values, total, unit] =
    usage.gpus_total > 0 ? [usage.gpus, usage.gpus_total, "GPU"] : [usage.cpus, usage.cpus_total, "CPU"];
  if (values.length === 0) return [note("Nothing has been recorded yet.")];
  const peak = Math.max(...values);
  const top = Math.max(total, Math.ceil(peak), 1);
  const mean = values.reduce((sum, value) => sum + value) / values.length;
  const summary = `Jobs held ${number(mean)} of ${count(total, unit)} on average, and ${number(peak)} at most.`;
  const steps = values.map((value, i) => `V${top - value}H${i + 1}`).join("");
  const area = svg(
    "svg",
    { viewBox: `0 0 ${values.length} ${top}`, preserveAspectRatio: "none" },
    svg("path", { d: `M0 ${top}${steps}V${top}Z` }),
  );
  const levels = [0, 0.5, 1].flatMap((part) => {
    const y = `${100 - part * 100}%`;
    const label = svg("text", { x: -8, y, dy: 4, "text-anchor": "end" }, number(top * part));
    return [svg("line", { x2: "100%", y1: y, y2: y }), label];
  });
  const times = [0, 0.25, 0.5, 0.75, 1].map((part) => {
    const at = clock(usage.start + part * values.length * usage.step);
    return svg("text", { x: `${part * 100}%`, y: "100%", dy: 18, "text-anchor": "middle" }, at);
  });
  const picture = svg("svg", { role: "img", "aria-label": `${unit}s in use. ${summary}` }, ...levels, area, ...times);
  return [note(summary), h("div", { class: "chart" }, picture)];
}
