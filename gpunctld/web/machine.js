// The page of the machines that the user owns.

/** @import { Machine, Me } from "./types.d.ts" */
/** @import { Page } from "./parts.js" */
import { get, post, watched } from "./api.js";
import { fill, h } from "./dom.js";
import { count, number, time } from "./format.js";
import { badge, button, card, code, field, form, note, outcome, table, terms } from "./parts.js";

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

/** @param {Machine} machine */
function earnings({ earned }) {
  if (!earned) return note("The machine's policy names no lab, so lending earns no priority.");
  return terms("facts", [
    ["Lab", earned.lab],
    ["GPU hours lent", number(earned.gpu_hours)],
    ["Priority", number(earned.priority)],
  ]);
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
  const [state, guests, change, earned] = [h("div"), h("div"), h("div"), h("div")];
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

  const content = h(
    "section",
    { class: "page", "aria-label": name },
    card(name, state, actions, lending.status, progress),
    card("Guests", guests),
    h("div", { class: "columns" }, card("When it is lent", change, hoursForm), card("What lending has earned", earned)),
  );
  async function refresh() {
    /** @type {Machine} */
    const machine = await get(path);
    fill(state, ...standing(machine));
    fill(progress, departed(machine));
    fill(guests, guestTable(machine));
    fill(
      change,
      machine.hours_change !== null &&
        note(`The lending hours ${isOutsideHours(machine) ? "begin" : "end"} at ${time(machine.hours_change)}.`),
    );
    fill(earned, earnings(machine));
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
    for (const view of views) await view.refresh();
  }
  return { title, content: views.map((view) => view.content), refresh, poll: () => watched(refresh()) };
}
