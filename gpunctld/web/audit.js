// The audit trail: all of it for operators, with the cluster's people, and for others what concerns them.

/** @import { Me, Person, Trail } from "./types.d.ts" */
/** @import { Page } from "./parts.js" */
import { get } from "./api.js";
import { fill, h } from "./dom.js";
import { NONE, number, size } from "./format.js";
import { badge, button, card, failure, field, form, note, table } from "./parts.js";

const MOMENT = new Intl.DateTimeFormat("en-GB", { dateStyle: "medium", timeStyle: "medium" });

/**
 * A part that is loaded on request. Reading the trail adds to it, and the depot counts slowly, so neither is repeated
 * at each change.
 * @template T @param {(answer: T) => import("./dom.js").Child[]} render
 */
export function loaded(render) {
  const element = h("div", { "aria-live": "polite" });
  let latest = "";
  /** @param {string} path */
  async function load(path) {
    latest = path;
    fill(element, note("Loading…"));
    const shown = await get(path).then(render, (error) => [failure(error)]);
    if (latest === path) fill(element, ...shown);
  }
  return { element, load };
}

/** @param {Trail} trail */
function trailTable({ entries, is_cut }) {
  const rows = table(
    entries,
    (entry) => entries.indexOf(entry),
    {
      Time: (entry) => MOMENT.format(entry.time * 1000),
      Person: (entry) => entry.user ?? NONE,
      From: (entry) => entry.origin,
      Outcome: (entry) => (entry.outcome === "done" ? "done" : badge(entry.outcome, "ill")),
      What: (entry) => entry.what,
    },
    "No entry matches.",
  );
  return [rows, is_cut && note(`These are the latest ${entries.length}. Choose a time for earlier ones.`)];
}

/** @param {Person[]} people */
function peopleTable(people) {
  /** @param {Person} person */
  const standing = ({ is_barred, is_gone }) =>
    is_barred ? badge("Barred", "ill") : is_gone ? badge("No account", "ill") : NONE;
  const rows = table(
    people,
    (person) => `${person.name} ${person.uid}`,
    {
      Person: (person) => h("a", { href: `#/audit?user=${encodeURIComponent(person.name)}` }, person.name),
      Id: (person) => person.uid,
      Accounts: (person) => person.accounts.join(", ") || NONE,
      Jobs: (person) => number(person.jobs),
      "In the depot": (person) => (person.depot_bytes === null ? "not known" : size(person.depot_bytes)),
      Note: standing,
    },
    "Nobody but root has used the cluster yet.",
  );
  return [rows];
}

/** @returns {Page} */
export function peoplePage() {
  const people = loaded(peopleTable);
  people.load("people");
  return { title: "People", content: [card("Who uses the cluster", people.element)] };
}

/** @param {Me} me @returns {Page} */
export function auditPage(me) {
  const trail = loaded(trailTable);
  const asked = new URLSearchParams(location.hash.split("?")[1]).get("user");
  const user = h("input", { spellcheck: "false", value: asked });
  const job = h("input", { inputmode: "numeric" });
  const action = h("input", { spellcheck: "false" });
  const until = h("input", { type: "datetime-local" });
  const outcome = h("select", {}, h("option", { value: "" }, "Any"), h("option", { value: "refused" }, "Refused"));
  function search() {
    const query = new URLSearchParams({ user: user.value, job: job.value, action: action.value });
    if (outcome.value) query.set("refused", "");
    if (until.value) query.set("until_ms", String(new Date(until.value).getTime() + 59_999));
    trail.load(`audit?${query}`);
  }
  search();
  const fields = [
    field("Person", user),
    field("Job", job),
    field("Action contains", action),
    field("Outcome", outcome),
    field("Until", until),
  ];
  const filter = form(search, ...fields, h("div", { class: "actions" }, button("Show", null)));
  filter.className = "filters";
  const own = note("Who has looked into your jobs or changed them, and what was done with your logins and tokens.");
  return {
    title: "Audit trail",
    content: [
      card(me.is_operator ? "Who did what" : "What concerns you", !me.is_operator && own, filter, trail.element),
    ],
  };
}
