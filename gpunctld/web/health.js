// The operators' page: controllers, depot, what is out of service, and disks.

/** @import { ControllerHealth, DepotHealth, Disk, Health } from "./types.d.ts" */
/** @import { Page } from "./parts.js" */
import { get } from "./api.js";
import { fill, h } from "./dom.js";
import { count, NONE, number, size } from "./format.js";
import { badge, card, failure, note, table, terms } from "./parts.js";

const STRANDED_LINKS_MAX = 50;

/** @param {Disk} disk */
const room = (disk) => `${size(disk.room)} of ${size(disk.bytes)}`;

/** @param {ControllerHealth[]} controllers */
function controllersCard(controllers) {
  const rows = table(
    controllers,
    (row) => row.id,
    {
      Controller: (row) => row.id,
      Role: (row) => (row.is_leader ? "leader" : "follower"),
      State: (row) => (row.problem ? badge("Needs attention", "ill") : badge("In service", "free")),
      Address: (row) => row.address || NONE,
      "Entries behind": (row) => number(row.lag),
    },
    "",
  );
  const problems = controllers.map(
    ({ id, problem }) => problem && failure(`Controller ${id} needs attention, because ${problem}.`),
  );
  return card("Controllers", ...problems, rows);
}

/** @param {DepotHealth} depot */
function storeState({ store, is_moving }) {
  if (!store) return "none";
  return is_moving ? `${store}, into which it is moving` : store;
}

/** @param {number[]} ids */
function strandedLine(ids) {
  const links = ids.slice(0, STRANDED_LINKS_MAX).flatMap((id) => [" ", h("a", { href: `#/jobs/${id}` }, id)]);
  const text = `No machine can deliver the files of ${count(ids.length, "job")}:`;
  return h("p", { class: "error" }, text, ...links, ids.length > STRANDED_LINKS_MAX && " …");
}

/** @param {Health} health */
function depotCard({ depot, stranded }) {
  return card(
    "Depot",
    !depot && failure("The depot does not answer. Sealed jobs and their results wait for it."),
    depot?.is_full && failure("Its disk is full: `gpun workspace usage --all` shows who holds the room."),
    depot?.store_problem && failure(`Its store cannot be used: ${depot.store_problem}`),
    stranded.length > 0 && strandedLine(stranded),
    depot &&
      terms("facts", [
        ["On controller", depot.controller],
        ["Room on its disk", depot.disk ? room(depot.disk) : NONE],
        ["Store", storeState(depot)],
      ]),
  );
}

/** @param {Health} health */
function nodeCards({ faults, disks }) {
  const faultRows = table(
    faults,
    (row) => row.name,
    { Node: (row) => row.name, State: (row) => badge(row.state, "ill"), Reason: (row) => row.reason || NONE },
    "All nodes and GPUs are in service, or with their owners.",
  );
  const diskRows = table(
    disks,
    ([node]) => node,
    { Node: ([node]) => node, Room: ([, disk]) => room(disk) },
    "No node has reported its disk.",
  );
  const caches = note("Little room can be normal: a node removes its caches when a job needs more.");
  return [card("Out of service", faultRows), card("Disks of the nodes", diskRows, caches)];
}

/** @returns {Page} */
export function healthPage() {
  const cards = h("div", { class: "page" });
  async function refresh() {
    /** @type {Health} */
    const health = await get("health");
    fill(cards, controllersCard(health.controllers), depotCard(health), ...nodeCards(health));
  }
  return { title: "Health", content: [cards], refresh };
}
