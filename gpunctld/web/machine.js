// The page of the machines that the user owns.

/** @import { Machine, Me, Trail } from "./types.d.ts" */
/** @import { Page } from "./parts.js" */
import { get, post, watched } from "./api.js";
import { loaded } from "./audit.js";
import { fill, h } from "./dom.js";
import { count, duration, number, time } from "./format.js";
import { badge, button, card, code, field, form, note, outcome, prose, table, terms } from "./parts.js";

const STAGES = { running: "Running", leaving: "Being saved", left: "Left; its checkpoint is being sent" };

/** @param {Machine} machine */
const isOutsideHours = ({ withheld }) => withheld.endsWith("outside of its hours");

/** @param {Machine} machine */
function standing({ taken, until, taken_gpus, withheld }) {
  const what = taken_gpus.length > 0 ? `GPU ${taken_gpus.join(", ")}` : "the machine";
  const end = until === null ? "" : ` It is lent again at ${time(until)}.`;
  return [
    taken === null
      ? h("p", {}, badge("Lent", "lent"), " When you take it back, its guests continue or start again elsewhere.")
      : h("p", {}, badge("Taken back", "taken_back"), ` You took ${what} back at ${time(taken)}.${end}`),
    withheld && note(`Kept back by the policy: ${withheld}`),
  ];
}

/** Says how long taking the machine back would take, and which guests would lose work. @param {Machine} machine */
function drainForecast({ drain, guests, vault_warning }) {
  const lines = [vault_warning && h("p", { class: "error" }, ...prose(vault_warning))];
  if (!drain) return lines;
  const files = drain.files && ` After that, ${drain.files} of the jobs' files would be stored.`;
  lines.push(
    h("p", {}, `Taking it back now would take ${drain.is_limit ? "up to" : "about"} ${drain.seconds} s.`, files),
  );
  for (const { job, user, slow_save_s } of guests) {
    if (slow_save_s === null) continue;
    const problem = `Job ${job} of ${user} needs about ${slow_save_s} s to be saved, which is too long. `;
    lines.push(note(problem, ...prose("To allow more time, run `gpun drain --now` with `--grace` on the machine.")));
  }
  return lines;
}

/** @param {Machine} machine */
function guestTable({ guests }) {
  return table(
    guests,
    (guest) => guest.job,
    {
      Job: (guest) => guest.job,
      User: (guest) => guest.user,
      Since: (guest) => time(guest.since),
      GPUs: (guest) => guest.gpus,
      CPUs: (guest) => guest.cpus,
      Stage: (guest) => STAGES[guest.stage],
    },
    "No guest is on this machine.",
  );
}

/** @param {Trail} trail */
function pastGuestTable({ entries, is_cut }) {
  const rows = table(
    entries,
    (run) => entries.indexOf(run),
    { Start: (run) => time(run.time), User: (run) => run.user, What: (run) => run.what },
    "No job has run on this machine.",
  );
  return [rows, is_cut && note(...prose("These are the latest. For all of them, run `sudo gpun audit --guests`."))];
}

/** @param {Machine} machine */
function earnings({ earned }) {
  if (!earned) return [note("The machine's policy names no lab, so lending earns no priority.")];
  if (!earned.has_account) {
    return [note(`Lending earns nothing: the cluster has no account ${earned.lab}. Ask the operators for one.`)];
  }
  const { lab, gpu_hours, half_life_s, priority, priority_max, waiting_priority_max } = earned;
  const facts = terms("facts", [
    ["Lab", lab],
    ["GPU hours lent", number(gpu_hours)],
    ["Priority earned", `${number(priority)} of ${number(priority_max)}`],
  ]);
  if (priority_max === 0) return [facts, note("This cluster gives no priority for lending.")];
  const scale = note(
    "Each job of the lab gets these points in the queue. The lab that has lent the most gets all of them.",
    waiting_priority_max > 0 && ` For comparison, waiting earns a job up to ${number(waiting_priority_max)}.`,
    half_life_s > 0 && ` A lent hour counts half after ${duration(half_life_s)}.`,
  );
  return [facts, scale];
}

/** Counts the guests that have left. The controller lists only those that remain, so this remembers the others. */
function departures() {
  let seen = /** @type {Set<number>} */ (new Set());
  /** @param {Machine} machine */
  return ({ guests, taken, taken_gpus }) => {
    if (taken === null) seen = new Set();
    for (const { job, stage } of guests) {
      if (taken_gpus.length > 0 && stage === "running") seen.delete(job);
      else seen.add(job);
    }
    if (taken === null || seen.size === 0) return null;
    const left = seen.size - guests.filter((guest) => seen.has(guest.job) && guest.stage !== "left").length;
    const text = `${left} of ${count(seen.size, "guest")} ${seen.size === 1 ? "has" : "have"} left`;
    return h("label", {}, h("progress", { value: left, max: seen.size }), text);
  };
}

/** @param {string} name */
function machineView(name) {
  const path = `machines/${encodeURIComponent(name)}`;
  const state = h("div", { class: "page" });
  const guests = h("div");
  const change = h("div");
  const earned = h("div", { class: "page" });
  const progress = h("div", { role: "status" });
  const departed = departures();

  const lending = outcome();
  /** @param {string} verb */
  const order = (verb) => lending.action(() => post(`${path}/${verb}`).then(() => null));
  const lend = button("Lend again", order("lend"));
  const actions = h("div", { class: "actions" }, button("Take it back now", order("take-back"), "primary"), lend);

  const hours = h("textarea", { rows: 3, spellcheck: "false" });
  const saving = outcome();
  const save = saving.action(async () => {
    const sent = hours.value;
    await post(`${path}/hours`, {
      hours: sent
        .split("\n")
        .map((line) => line.trim())
        .filter(Boolean),
    });
    hours.defaultValue = sent;
    return "The lending hours are saved.";
  });
  const hoursForm = form(
    save,
    field("Lending hours", hours, "One per line, such as Mon-Fri 19:00-08:00 or Sat-Sun. Empty: always."),
    h("div", { class: "actions" }, button("Save hours", null)),
    saving.status,
  );

  const past = loaded(pastGuestTable);
  const showPast = button("Show who has run here", () => past.load(`${path}/guests`));

  const content = h(
    "section",
    { class: "page", "aria-label": name },
    card(name, state, actions, lending.status, progress),
    card("Guests", guests, h("div", { class: "actions" }, showPast), past.element),
    h("div", { class: "columns" }, card("When it is lent", change, hoursForm), card("What lending has earned", earned)),
  );
  async function refresh() {
    /** @type {Machine} */
    const machine = await get(path);
    fill(state, ...standing(machine), ...drainForecast(machine));
    fill(progress, departed(machine));
    fill(guests, guestTable(machine));
    fill(
      change,
      machine.hours_change !== null &&
        note(`The lending hours ${isOutsideHours(machine) ? "begin" : "end"} at ${time(machine.hours_change)}.`),
    );
    fill(earned, ...earnings(machine));
    lend.ariaDisabled = String(machine.taken === null);
    const saved = machine.hours.join("\n");
    const isEdited = hours.value !== hours.defaultValue;
    if (!isEdited && hours.value !== saved) hours.value = hours.defaultValue = saved;
  }
  return { content, refresh };
}

/** @param {Me} me @returns {Page} */
export function machinePage(me) {
  const title = "My machine";
  if (me.machines.length === 0) {
    const how = ["If you own one, run ", code("gpun web"), " on the machine itself, as root or in its owners' group."];
    return { title, content: [card("This login owns no machine", h("p", {}, ...how))] };
  }
  const views = me.machines.map(machineView);
  async function refresh() {
    await Promise.all(views.map((view) => view.refresh()));
  }
  return { title, content: views.map((view) => view.content), refresh, poll: () => watched(refresh()) };
}
