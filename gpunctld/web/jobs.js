// Lists of jobs, and the page of the user's own. The address keeps a list's filters, order and page, and the controller
// applies them.

/** @import { ArrayTasks, Job, Jobs, Me } from "./types.d.ts" */
/** @import { Child } from "./dom.js" */
/** @import { Page } from "./parts.js" */
import { get, watched } from "./api.js";
import { fill, h } from "./dom.js";
import { count, duration, NONE, number, time } from "./format.js";
import { badge, card, failure, field, form, table, terms } from "./parts.js";
import { reasonText } from "./reasons.js";

const KEYS = ["q", "state", "user", "partition", "array", "sort", "page"];
/** The controller ignores a longer value, and says so. */
const VALUE_MAX = 100;
const TYPING_PAUSE_MS = 100;

/** @type {Record<string, string>} */
const TONES = { RUNNING: "lent", PENDING: "taken_back", COMPLETED: "free", CANCELLED: "away" };
/** The value of `sort` for each heading that has one. @type {Record<string, string>} */
const SORTED_BY = { Job: "id", Name: "name", User: "user", State: "state", GPUs: "gpus" };
const ORDERS = [
  ["", "Running first"],
  ["-state", "Running last"],
  ["-id", "Newest first"],
  ["id", "Oldest first"],
  ["name", "Name, A to Z"],
  ["-name", "Name, Z to A"],
  ["user", "User, A to Z"],
  ["-user", "User, Z to A"],
  ["-gpus", "Most GPUs"],
  ["gpus", "Fewest GPUs"],
];
const QUEUE_STATES = [
  ["", "All"],
  ["running", "Running"],
  ["waiting", "Waiting"],
];
const OWN_STATES = [...QUEUE_STATES, ["ended", "Ended"], ["failed", "Failed"]];

/** @param {Job} job */
export const stateBadge = (job) => badge(job.state, TONES[job.state] ?? (job.is_over ? "ill" : "away"));

/** @param {Job} job */
export const waits = (job) => job.state === "PENDING";

/** Returns the list's part of the address. A very long value is cut, so that the request stays within its limit. */
function readQuery() {
  const all = new URLSearchParams(location.hash.match(/\?(.*)/)?.[1]);
  const query = new URLSearchParams();
  for (const key of KEYS) {
    const value = all.get(key);
    if (value) query.set(key, [...value].slice(0, VALUE_MAX + 1).join(""));
  }
  return query;
}

/** Returns the address of the first page with these values changed. @param {Record<string, string>} changes */
function addressWith(changes) {
  const query = readQuery();
  for (const [key, value] of Object.entries({ page: "", ...changes })) {
    if (value) query.set(key, value);
    else query.delete(key);
  }
  const path = location.hash.match(/^#\/[^?]+/)?.[0] ?? "#/campus";
  return query.size > 0 ? `${path}?${query}` : path;
}

/** A link that changes the list. @param {Record<string, string>} changes @param {string} text */
const listLink = (changes, text) => h("a", { href: addressWith(changes), "data-list": true }, text);

/** A link to sort by the column, or to reverse that order. @param {string} name */
function heading(name) {
  const column = SORTED_BY[name];
  if (!column) return h("th", { scope: "col" }, name);
  const sort = readQuery().get("sort") ?? "state";
  const direction = sort === column ? "ascending" : sort === `-${column}` && "descending";
  const next = sort === column ? `-${column}` : column;
  return h("th", { scope: "col", "aria-sort": direction }, listLink({ sort: next === "state" ? "" : next }, name));
}

/** @param {Job} job @param {number} now */
function when(job, now) {
  if (job.is_over) return `ended ${time(job.end)}`;
  if (job.start === null) return `submitted ${time(job.submitted)}`;
  return waits(job) ? `expected ${time(job.start)}` : `for ${duration(now - job.start)}`;
}

/** @param {ArrayTasks} tasks */
function taskBadges({ running, waiting, ended, failed }) {
  /** @type {[number, string, string][]} */
  const groups = [
    [running, "running", "lent"],
    [waiting, "waiting", "taken_back"],
    [ended - failed, "ended", "away"],
    [failed, "failed", "ill"],
  ];
  const badges = groups.map(([tasks, word, tone]) => tasks > 0 && badge(`${number(tasks)} ${word}`, tone));
  return h("span", { class: "badges" }, ...badges);
}

/** @param {Jobs} answer @param {boolean} withUser @param {string} empty */
function jobTable({ jobs, arrays, now }, withUser, empty) {
  /** @param {Job} job */
  const tasksOf = (job) => arrays.find((tasks) => tasks.job === job.id);
  /** @param {Job} job */
  const rowKey = (job) => (tasksOf(job)?.is_folded ? `array ${tasksOf(job)?.array}` : job.id);
  /** @type {Record<string, (job: Job) => Child>} */
  const columns = {
    Job(job) {
      const tasks = tasksOf(job);
      if (tasks?.is_folded) return listLink({ array: String(tasks.array) }, `Array ${tasks.array}`);
      return h("a", { href: `#/jobs/${job.id}` }, job.label);
    },
    Name: (job) => job.name,
    ...(withUser && { User: (job) => job.user }),
    State(job) {
      const tasks = tasksOf(job);
      return tasks ? taskBadges(tasks) : stateBadge(job);
    },
    "Nodes or reason"(job) {
      if (waits(job)) return reasonText(job.reason) || NONE;
      const tasks = tasksOf(job);
      const others = tasks?.is_folded && (tasks.running || tasks.ended) > 1;
      return job.nodes ? `${job.nodes}${others ? ", …" : ""}` : NONE;
    },
    GPUs: (job) => (tasksOf(job) ? `${job.gpus} each` : job.gpus),
    CPUs: (job) => (tasksOf(job) ? `${job.cpus} each` : job.cpus),
    Time: (job) => when(job, now),
  };
  return table(jobs, rowKey, columns, empty, heading);
}

/** @param {Jobs} answer */
function summary({ matching, total }) {
  const array = readQuery().get("array");
  const text = matching === total ? count(total, "job") : `${number(matching)} of ${count(total, "job")}`;
  const nothing = Object.fromEntries(KEYS.map((key) => [key, ""]));
  return h(
    "p",
    { class: "actions" },
    total > 0 && h("span", { class: "note" }, text),
    array && listLink({ array: "" }, `Fold array ${array}`),
    readQuery().size > 0 && listLink(nothing, "Clear filters"),
  );
}

/** @param {Jobs} answer */
function pager({ page, pages }) {
  /** @param {number} to @param {string} name */
  function step(to, name) {
    const link = listLink({ page: to > 1 ? String(to) : "" }, name);
    link.dataset.key = name;
    return link;
  }
  return h(
    "p",
    { class: "actions", "data-key": "pager", hidden: pages === 1 },
    page > 1 && step(page - 1, "Previous"),
    h("span", { class: "note" }, `Page ${number(page)} of ${number(pages)}`),
    page < pages && step(page + 1, "Next"),
  );
}

/**
 * The fields of the filters. They never depend on an answer, so they work whatever the address holds.
 * @param {boolean} isQueue @param {string[]} partitions
 */
function filterFields(isQueue, partitions) {
  const texts = {
    q: h("input", { type: "search", name: "q", maxlength: VALUE_MAX, placeholder: "Id, name, user, account or node" }),
    user: h("input", { type: "search", name: "user", maxlength: VALUE_MAX, autocapitalize: "none" }),
  };
  const [state, partition, sort] = ["state", "partition", "sort"].map((name) => h("select", { name }));
  const choices = new Map([
    [state, isQueue ? QUEUE_STATES : OWN_STATES],
    [partition, [["", "All"], ...partitions.map((name) => [name, name])]],
    [sort, ORDERS.filter(([value]) => isQueue || !value.endsWith("user"))],
  ]);
  const fields = [
    field("Search", texts.q),
    field("State", state),
    isQueue && field("User", texts.user),
    field("Partition", partition),
    field("Sort by", sort),
  ];
  function showAddress() {
    const query = readQuery();
    for (const input of Object.values(texts)) input.value = query.get(input.name) ?? "";
    for (const [select, known] of choices) {
      const chosen = query.get(select.name) ?? "";
      // An unknown value is offered too, so that it can be seen, and choosing "All" is a change.
      const all = known.some(([value]) => value === chosen) ? known : [...known, [chosen, chosen]];
      select.replaceChildren(...all.map(([value, name]) => h("option", { value }, name)));
      select.value = chosen;
    }
  }
  showAddress();
  return { fields, showAddress };
}

/**
 * @template Answer
 * @param {object} source
 * @param {boolean} source.isQueue whether the list has everybody's unfinished jobs, or else all of the user's own
 * @param {string[]} source.partitions
 * @param {(query: URLSearchParams) => Promise<Answer>} source.load
 * @param {(answer: Answer) => Jobs} source.show shows the rest of the page, and returns the list
 */
export function jobList({ isQueue, partitions, load, show }) {
  const { fields, showAddress } = filterFields(isQueue, partitions);
  const status = h("div", { class: "page", role: "status" });
  const rows = h("div", { class: "page", tabindex: -1 });
  const filters = form(() => reload(), ...fields);
  filters.className = "filters";
  const element = h("div", { class: "page jobs", tabindex: -1 }, filters, status, rows);

  let requested = 0;
  let shown = 0;
  async function refresh() {
    const turn = ++requested;
    const answer = await load(readQuery());
    // The answer to an earlier filter may arrive after that to a later one.
    if (turn < shown) return;
    shown = turn;
    const jobs = show(answer);
    const none = isQueue ? "No jobs are running or waiting." : "You have no jobs.";
    fill(status, ...jobs.problems.map(failure));
    fill(rows, summary(jobs), jobTable(jobs, isQueue, jobs.total > 0 ? "No job matches." : none), pager(jobs));
  }
  const reload = () => watched(refresh()).catch((error) => fill(status, failure(error)));

  let typing = 0;
  filters.addEventListener("input", ({ target }) => {
    const { name, value } = /** @type {HTMLInputElement} */ (target);
    history.replaceState(null, "", addressWith({ [name]: value }));
    clearTimeout(typing);
    typing = setTimeout(reload, TYPING_PAUSE_MS);
  });

  // A change of the hash would build the whole page anew, and lose the scroll position.
  rows.addEventListener("click", async (event) => {
    const link = /** @type {Element} */ (event.target).closest("a[data-list]");
    if (!link || event.ctrlKey || event.metaKey || event.shiftKey) return;
    event.preventDefault();
    history.pushState(null, "", link.getAttribute("href"));
    showAddress();
    await reload();
    if (element.getBoundingClientRect().top < 0) element.scrollIntoView();
    if (!link.isConnected) rows.focus({ preventScroll: true });
  });

  return { element, refresh };
}

/** @param {Me} me @returns {Page} */
export function jobsPage(me) {
  const counts = h("div");
  /** @param {Jobs} jobs */
  function show(jobs) {
    fill(
      counts,
      terms("counts", [
        ["Running", number(jobs.running)],
        ["Waiting", number(jobs.waiting)],
        ["All", number(jobs.total)],
      ]),
    );
    return jobs;
  }
  const list = jobList({ isQueue: false, partitions: me.partitions, load: (query) => get(`jobs?${query}`), show });
  const submit = h("a", { class: "button primary", href: "#/submit" }, "New job");
  return {
    title: "My jobs",
    content: [
      h("div", { class: "actions" }, submit),
      counts,
      card("Current jobs, then those of the last week", list.element),
    ],
    refresh: list.refresh,
  };
}
