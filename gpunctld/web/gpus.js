// The card that shows a job's use of its GPUs, now and over time.

/** @import { GpuTimeline, JobDetail, JobGpu } from "./types.d.ts" */
import { get } from "./api.js";
import { timeChart } from "./chart.js";
import { fill, h } from "./dom.js";
import { NONE, number, size } from "./format.js";
import { card, failure, note, table } from "./parts.js";

/** The controller asks the job's nodes each time, and their shortest step is this long. */
const RELOAD_MS = 5000;
const MIB = 2 ** 20;

/** @param {JobGpu[]} gpus */
function presentUse(gpus) {
  return table(
    gpus,
    (gpu) => `${gpu.node}/${gpu.index}`,
    {
      Node: (gpu) => gpu.node,
      GPU: (gpu) => gpu.index,
      Busy: ({ percent }) =>
        percent === null
          ? NONE
          : h("label", {}, h("progress", { value: percent, max: 100 }), `${Math.round(percent)}%`),
      Memory: (gpu) => (gpu.memory_mib === null ? NONE : size(gpu.memory_mib * MIB)),
    },
    "",
  );
}

/** Returns the mean over the time in which it is known, or null. @param {GpuTimeline} timeline */
function meanPercent({ times, end, percent }) {
  let sum = 0;
  let seconds = 0;
  for (const [index, value] of percent.entries()) {
    if (value === null) continue;
    const length = (times[index + 1] ?? end) - times[index];
    sum += value * length;
    seconds += length;
  }
  return seconds > 0 ? sum / seconds : null;
}

/** @param {string} id */
export function gpuCard(id) {
  let unit = { name: "MiB", mib: 1 };
  const utilisation = timeChart((percent) => `${number(percent)}%`);
  const memory = timeChart((value) => `${number(value)} ${unit.name}`);
  const charts = h("div", { class: "columns", hidden: true }, utilisation.element, memory.element);
  const present = h("div");
  const remark = h("div");
  const element = card("GPU use", present, charts, remark);
  /** The job's state in words, or null if there is no history to show. Each change of it calls for a new load. */
  let state = /** @type {string | null} */ (null);
  let holdsGpus = false;
  let loaded = { state, ms: 0, hasFailed: false };
  let isLoading = false;

  /** @param {GpuTimeline} timeline */
  function draw(timeline) {
    const { times, end, percent, memory_mib, measured_nodes } = timeline;
    charts.hidden = times.length === 0;
    if (charts.hidden) return fill(remark, note("No use of a GPU has been recorded."));
    fill(remark, measured_nodes !== null && note(`The charts cover the job's first ${measured_nodes} nodes.`));
    const mean = meanPercent(timeline);
    utilisation.draw({
      summary: mean === null ? "Its GPUs report no utilisation." : `A GPU was ${Math.round(mean)}% busy on average.`,
      times: mean === null ? [] : times,
      end,
      series: [{ label: "Utilisation", values: percent }],
      top: 100,
    });
    const peak = Math.max(...memory_mib.map((mib) => mib ?? 0));
    unit = peak < 2048 ? { name: "MiB", mib: 1 } : { name: "GiB", mib: 1024 };
    memory.draw({
      summary: `The job had at most ${size(peak * MIB)} on one GPU.`,
      times,
      end,
      series: [{ label: "Memory", values: memory_mib.map((mib) => (mib === null ? null : mib / unit.mib)) }],
    });
  }

  /** Loads the charts if they may have changed. Callers do not wait for it, because a node may be slow to answer. */
  async function poll() {
    const isDue = (holdsGpus || loaded.hasFailed) && Date.now() - loaded.ms >= RELOAD_MS;
    if (state === null || isLoading || (state === loaded.state && !isDue)) return;
    isLoading = true;
    loaded = { state, ms: Date.now(), hasFailed: false };
    try {
      draw(await get(`jobs/${id}/gpus`));
    } catch (error) {
      fill(remark, failure(error));
      loaded.hasFailed = true;
    }
    isLoading = false;
  }

  /** @param {JobDetail} detail */
  function update({ job, gpus, stays, is_yours, has_had_gpus }) {
    holdsGpus = gpus.length > 0;
    state = is_yours && has_had_gpus ? `${job.state} ${stays.length} ${gpus.length}` : null;
    fill(present, holdsGpus && presentUse(gpus));
    element.hidden = !holdsGpus && state === null;
    poll();
  }
  return { element, update, poll };
}
