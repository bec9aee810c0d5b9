// What labs and users have used, lent and borrowed in a period, their budgets, and the campus page's chart.

/** @import { Budget, LabUsage, Me, Node, PeriodUsage, Report, Usage, UserUsage } from "./types.d.ts" */
/** @import { ComparedUse, GpuUseReport, MeasuredUse } from "./types.d.ts" */
/** @import { Child } from "./dom.js" */
/** @import { Page } from "./parts.js" */
import { get, Unreachable } from "./api.js";
import { timeChart } from "./chart.js";
import { fill, h, svg } from "./dom.js";
import { count, duration, NONE, number } from "./format.js";
import { badge, button, card, failure, field, form, note, table, terms } from "./parts.js";

const PERIODS = { day: "24 hours", week: "7 days", month: "30 days", quarter: "90 days", year: "365 days" };
const MOMENT = new Intl.DateTimeFormat("en-GB", { dateStyle: "medium", timeStyle: "short" });
const ROWS_MAX = 25;
/** A report reads all records of its period, so an open page asks for it seldom. */
const REPORT_MS = 600_000;
const LAST_DAY_MS = 60_000;

/** @param {number} value */
const hours = (value) => (value > 0 && value < 0.1 ? "< 0.1" : number(value));

/** @param {number | null} fraction */
const percent = (fraction) => (fraction === null ? NONE : `${number(fraction * 100)}%`);

/** @param {number[]} values */
const mean = (values) => values.reduce((sum, value) => sum + value, 0) / values.length;

/** Returns the card of the campus page that shows the last day. Call `refresh` with the nodes that the page shows. */
export function lastDayCard() {
  const chart = timeChart();
  /** @type {Usage | null} */
  let usage = null;
  let readAt = 0;
  let drawn = "";

  /** @param {Node[]} nodes */
  async function refresh(nodes) {
    if (!usage || Date.now() - readAt >= LAST_DAY_MS) {
      usage = /** @type {Usage} */ (await get("usage"));
      readAt = Date.now();
    }
    const { start, step } = usage;
    const gpusInUse = nodes.flatMap((node) => node.gpus).filter((gpu) => gpu.users.length > 0).length;
    const cpusInUse = nodes.reduce((sum, node) => sum + node.cpus_taken, 0);
    const { unit, total, means, peaks, inUse } =
      usage.gpus_total > 0
        ? { unit: "GPU", total: usage.gpus_total, means: usage.gpus, peaks: usage.gpu_peaks, inUse: gpusInUse }
        : { unit: "CPU", total: usage.cpus_total, means: usage.cpus, peaks: usage.cpu_peaks, inUse: cpusInUse };
    // The controller's figures can be two minutes older than the tiles above the chart.
    const last = peaks.length - 1;
    peaks[last] = Math.max(peaks[last], inUse);
    const version = `${start} ${peaks[last]}`;
    if (version === drawn) return;
    drawn = version;
    chart.draw({
      summary: `Jobs held ${number(mean(means))} of ${count(total, unit)} on average, and ${number(Math.max(...peaks))} at most.`,
      times: means.map((_mean, index) => start + index * step),
      end: start + means.length * step,
      series: [
        { label: "Average", values: means },
        { label: "At most", values: peaks },
      ],
      top: total,
    });
  }
  return { element: card("Utilisation over the last day", chart.element), refresh };
}

/** Returns the local midnight that is `later` days after the start of a date such as 2026-01-31. @param {string} date */
function midnight(date, later = 0) {
  const moment = new Date(`${date}T00:00`);
  return moment.setDate(moment.getDate() + later) / 1000;
}

/** Reads the period from the address, and returns the controls that choose another and the request for its report. */
function periodChoice() {
  const address = new URLSearchParams(location.hash.split("?")[1]);
  const first = h("input", { type: "date", required: true, value: address.get("from") });
  const last = h("input", { type: "date", required: true, value: address.get("to") });
  const named = address.has("from") ? null : (address.get("period") ?? "month");
  const links = Object.entries(PERIODS).map(([name, text]) =>
    h("a", { href: `#/usage?period=${name}`, class: "button", "aria-current": name === named && "true" }, text),
  );
  function showDates() {
    location.hash = `#/usage?from=${first.value}&to=${last.value}`;
  }
  const dates = form(showDates, field("First day", first), field("Last day", last), button("Show", null));
  const query =
    named === null
      ? `from=${midnight(first.value)}&until=${midnight(last.value, 1)}`
      : new URLSearchParams({ period: named });
  return { controls: h("div", { class: "actions periods" }, ...links, dates), path: `report?${query}` };
}

/** Reads the baseline from the address, and returns the form that chooses another and its part of the request. */
function baselineChoice() {
  const address = new URLSearchParams(location.hash.split("?")[1]);
  const first = h("input", { type: "date", required: true, value: address.get("baseline_from") });
  const last = h("input", { type: "date", required: true, value: address.get("baseline_to") });
  first.onchange = () => last.setAttribute("min", first.value);
  function compare() {
    address.set("baseline_from", first.value);
    address.set("baseline_to", last.value);
    location.hash = `#/usage?${address}`;
  }
  const dates = form(compare, field("Baseline from", first), field("Baseline to", last), button("Compare", null));
  const query = first.value && `&baseline_from=${midnight(first.value)}&baseline_until=${midnight(last.value, 1)}`;
  return { controls: h("div", { class: "actions periods" }, dates), query };
}

/** @param {MeasuredUse} use */
function measuredCell({ owners, guests, idle, unmeasured_hours, kwh, guests_kwh, is_kwh_partial }) {
  const facts = [
    kwh !== null && `${is_kwh_partial ? "At least " : ""}${hours(kwh)} kWh, ${hours(guests_kwh ?? 0)} by guests`,
    unmeasured_hours > 0 && `${hours(unmeasured_hours)} GPU hours not measured`,
  ];
  const details = h("small", {}, facts.filter(Boolean).join(" · "));
  if (owners === null || guests === null) return h("div", { class: "measured" }, "Not measured", details);
  const bar = svg(
    "svg",
    { viewBox: "0 0 1 1", preserveAspectRatio: "none", "aria-hidden": "true" },
    svg("rect", { class: "owners", width: owners, height: 1 }),
    svg("rect", { class: "guests", x: owners, width: guests, height: 1 }),
  );
  const shares = h(
    "span",
    {},
    h("b", { class: "owners" }, `Owners ${percent(owners)}`),
    " · ",
    h("b", { class: "guests" }, `Guests ${percent(guests)}`),
    ` · Idle ${percent(idle)}`,
  );
  return h("div", { class: "measured" }, bar, shares, details);
}

/** @param {ComparedUse[]} labs @param {GpuUseReport} report */
function measuredTable(labs, { period, baseline, hides_today, total }) {
  /** @type {Record<string, (lab: ComparedUse) => Child>} */
  const columns = {
    Lab: (lab) => lab.name,
    [period]: (lab) => measuredCell(lab.period),
    [`Baseline, ${baseline}`]: (lab) => measuredCell(lab.baseline),
  };
  return [
    note(
      "This is the time in which each lab's GPUs computed, also while they were not lent. ",
      "A lab's own jobs count for its owners. Days are in UTC.",
      hides_today && " Only operators see a day before it is over.",
    ),
    ...shortTable([total, ...labs], (lab) => lab.name, columns, ""),
  ];
}

/** @param {PeriodUsage} usage */
function headline({ unit, total, users }) {
  return terms("counts", [
    [`${unit} hours used`, hours(total.used_hours)],
    ["Lent between labs", hours(total.lent_hours)],
    ["Utilisation", percent(total.utilisation)],
    ["Jobs started", number(total.started)],
    ["Users", number(new Set(users.map((row) => row.user)).size)],
  ]);
}

/** @param {PeriodUsage} usage */
function chartData({ from, until, unit, total, in_use }) {
  const period = `From ${MOMENT.format(from * 1000)} to ${MOMENT.format(until * 1000)}`;
  const held =
    total.owned === null ? count(mean(in_use), unit) : `${number(mean(in_use))} of ${count(total.owned, unit)}`;
  return {
    summary: `${period}, jobs held ${held} on average.`,
    times: in_use.map((_mean, index) => from + (index * (until - from)) / in_use.length),
    end: until,
    series: [{ label: `${unit}s in use, on average`, values: in_use }],
    top: total.owned ?? 0,
  };
}

/**
 * Returns a table of the first rows, and a note if there are more.
 * @template T @param {T[]} rows @param {(row: T) => string} key @param {Record<string, (row: T) => Child>} columns
 * @param {string} empty
 */
function shortTable(rows, key, columns, empty) {
  const more = rows.length - ROWS_MAX;
  return [
    table(rows.slice(0, ROWS_MAX), key, columns, empty),
    more > 0 && note(`${number(more)} more are not shown. Search for a name to see them.`),
  ];
}

/** @param {LabUsage[]} labs @param {string} unit */
function labTable(labs, unit) {
  const columns = /** @satisfies {Record<string, (lab: LabUsage) => Child>} */ ({
    Lab: (lab) => lab.name,
    [`${unit}s`]: (lab) => (lab.owned === null ? NONE : number(lab.owned)),
    Utilisation: (lab) => percent(lab.utilisation),
    Used: (lab) => hours(lab.used_hours),
    Lent: (lab) => hours(lab.lent_hours),
    Borrowed: (lab) => hours(lab.borrowed_hours),
    "Jobs started": (lab) => number(lab.started),
    "Median wait": (lab) => (lab.median_wait_s === null ? NONE : duration(lab.median_wait_s)),
    Moves: (lab) => number(lab.moves),
    Lost: (lab) => hours(lab.lost_hours),
  });
  return [
    note(
      `Used, lent, borrowed and lost are in ${unit} hours. A lab lends what other labs' jobs use on its machines, `,
      "and borrows what its jobs use on theirs. Lost is the work that moves have cost.",
    ),
    ...shortTable(labs, (lab) => lab.name, columns, "No lab to show."),
  ];
}

/** @param {UserUsage[]} users @param {PeriodUsage} usage */
function userTable(users, { unit, total }) {
  return shortTable(
    users,
    (row) => `${row.user} ${row.lab}`,
    {
      User: (row) => row.user,
      Lab: (row) => row.lab,
      [`${unit} hours`]: (row) => hours(row.used_hours),
      Borrowed: (row) => hours(row.borrowed_hours),
      Share: (row) => percent(row.used_hours / total.used_hours),
    },
    "No user to show.",
  );
}

/** @param {Budget} budget */
function budgetLeft({ size_hours, used_hours }) {
  const left = size_hours - used_hours;
  if (left <= 0) return badge("Spent", "ill");
  return h("label", {}, h("progress", { value: left, max: size_hours }), hours(left));
}

/** @param {Budget[]} budgets @param {Report} report */
function budgetTable(budgets, report) {
  if (report.budgets.length === 0) return [note("No budget is set.")];
  return [
    note(
      "These are the budgets as they stand now, whatever the period.",
      !report.are_budgets_enforced && " This cluster does not enforce them.",
    ),
    ...shortTable(
      budgets,
      (budget) => `${budget.owner} ${budget.unit}`,
      {
        Of: (budget) => budget.owner,
        Budget: (budget) => `${hours(budget.size_hours)} ${budget.unit}`,
        Used: (budget) => hours(budget.used_hours),
        Left: budgetLeft,
      },
      "No budget to show.",
    ),
  ];
}

/** @param {Me} me @returns {Page} */
export function usagePage(me) {
  const { controls, path } = periodChoice();
  const baseline = baselineChoice();
  const problem = h("div", { role: "status" });
  const counts = h("div");
  const chart = timeChart();
  const search = h("input", { type: "search", spellcheck: "false", autocapitalize: "none" });
  const labs = h("div", { class: "page" });
  const users = h("div", { class: "page" });
  const budgets = h("div", { class: "page" });
  const measured = h("div", { class: "page" });
  const measuredCard = card("Measured use of the GPUs", measured, baseline.controls);
  const results = h(
    "div",
    { class: "page", hidden: true },
    counts,
    card("Over time", chart.element),
    field("Find a lab or user", search),
    measuredCard,
    card("Labs", labs),
    h("div", { class: "columns" }, card("Users", users), card("Budgets", budgets)),
  );

  /** @param {Report} report */
  function showTables(report) {
    const { usage, gpu_use } = report;
    const wanted = search.value.trim().toLowerCase();
    /** @param {string[]} names */
    const matches = (...names) => names.some((name) => name.toLowerCase().includes(wanted));
    const foundUsers = usage.users.filter((row) => matches(row.user, row.lab));
    foundUsers.sort((a, b) => Number(b.user === me.user) - Number(a.user === me.user));
    const labsOfUsers = new Set(foundUsers.map((row) => row.lab));
    const foundLabs = usage.labs.filter((lab) => matches(lab.name) || labsOfUsers.has(lab.name));
    foundLabs.sort((a, b) => b.used_hours + b.lent_hours - a.used_hours - a.lent_hours);
    const foundBudgets = report.budgets.filter((budget) => matches(budget.owner));
    measuredCard.hidden = !gpu_use?.labs.length;
    if (gpu_use) {
      const measuredLabs = gpu_use.labs.filter((lab) => matches(lab.name) || labsOfUsers.has(lab.name));
      fill(measured, ...measuredTable(measuredLabs, gpu_use));
    }
    fill(labs, ...labTable(foundLabs, usage.unit));
    fill(users, ...userTable(foundUsers, usage));
    fill(budgets, ...budgetTable(foundBudgets, report));
  }

  /** @param {Report} report */
  function showReport(report) {
    const partial = "Some data of this cluster is private, so these figures cover only what you may see.";
    fill(problem, report.usage.is_partial && note(partial));
    results.hidden = false;
    fill(counts, headline(report.usage));
    chart.draw(chartData(report.usage));
    search.oninput = () => showTables(report);
    showTables(report);
  }

  let readAt = 0;
  async function refresh() {
    if (Date.now() - readAt < REPORT_MS) return;
    try {
      showReport(await get(path + baseline.query));
    } catch (error) {
      if (error instanceof Unreachable) throw error;
      // The controls stay visible, so that another period can be chosen.
      fill(problem, failure(error));
    }
    readAt = Date.now();
  }
  return { title: "Usage", content: [card("Period", controls, problem), results], refresh };
}
