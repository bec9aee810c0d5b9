// Announces the operators' message and maintenance above each page, and lists the reservations.

/** @import { Notices, Reservation } from "./types.d.ts" */
import { events, get, pollInterval } from "./api.js";
import { fill, h } from "./dom.js";
import { NONE, time } from "./format.js";
import { card, table } from "./parts.js";

const ANNOUNCED_AHEAD_S = 14 * 86_400;
const ANNOUNCED_MAX = 3;
/** Notices change rarely, so they are loaded only once in this many polls. */
const POLLS_PER_LOAD = 5;

const banner = /** @type {HTMLElement} */ (document.getElementById("notices"));
export const reservationList = h("div", { hidden: true });

/** @param {Reservation} reservation @param {number} now */
function maintenanceLine({ nodes, start, end }, now) {
  const until = `until ${end === null ? "further notice" : time(end)}`;
  const text =
    start > now
      ? `from ${time(start)} ${until}. A job starts there only if its time limit ends before the maintenance.`
      : `${until}. Jobs that need these nodes wait.`;
  return h("p", {}, h("strong", {}, "Maintenance"), ` of ${nodes} ${text}`);
}

/** @param {Notices} notices */
function show({ now, message, reservations }) {
  const due = reservations.filter(({ is_maintenance, start }) => is_maintenance && start < now + ANNOUNCED_AHEAD_S);
  fill(
    banner,
    message && h("p", {}, h("strong", {}, "From the operators: "), message),
    ...due.slice(0, ANNOUNCED_MAX).map((reservation) => maintenanceLine(reservation, now)),
  );
  /** @type {Record<string, (row: Reservation) => string>} */
  const columns = {
    Name: (row) => (row.is_maintenance ? `${row.name} (maintenance)` : row.name),
    Nodes: (row) => row.nodes || NONE,
    From: (row) => time(row.start),
    Until: (row) => time(row.end),
  };
  const rows = table(reservations, (row) => row.name, columns, "");
  fill(reservationList, card("Reservations", rows));
  reservationList.hidden = reservations.length === 0;
}

export const clearNotices = () => show({ now: 0, message: null, reservations: [] });

/** Keeps the notices current until `stop`. @param {AbortSignal} stop */
export function followNotices(stop) {
  let loaded = 0;
  async function load() {
    if (Date.now() - loaded < POLLS_PER_LOAD * pollInterval()) return;
    loaded = Date.now();
    // The page itself reports an outage, during which the last notices stay.
    const notices = await get("notices").catch(console.warn);
    if (notices && !stop.aborted) show(notices);
  }
  events.addEventListener("change", load, { signal: stop });
}
