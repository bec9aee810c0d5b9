// A job's output, as a terminal would show it.

/** @import { Output } from "./types.d.ts" */
import { get } from "./api.js";
import { fill, h } from "./dom.js";
import { failure, note } from "./parts.js";

const KEPT = 256 * 1024;
/** An answer of this many bytes is about as long as one can be, so more is likely to follow. */
const FULL = 60 * 1024;
const ESC = "\x1b";
const BEL = "\x07";
const ESCAPE = new RegExp(`${ESC}(?:\\[[0-?]*[ -/]*[@-~]|\\][^${BEL}${ESC}\\n]*${BEL}?|[ -/]*[0-~])?`, "g");
const UNFINISHED = new RegExp(`${ESC}(?:\\[[ -?]{0,64}|\\][^${BEL}${ESC}\\n]{0,2048}|[ -/]?)$`);

/** Shows text that arrives in pieces. It changes only the ends of `shown`, so a selection stays. @param {Text} shown */
function terminal(shown) {
  let [line, column, held] = ["", 0, ""];
  /** @param {string} piece */
  return (piece) => {
    const text = held + piece;
    held = text.match(UNFINISHED)?.[0] ?? "";
    const start = Math.max(0, shown.length - line.length);
    let lines = "";
    for (const part of text
      .slice(0, text.length - held.length)
      .replace(ESCAPE, "")
      .split(/([\r\n])/)) {
      if (part === "\n") [lines, line, column] = [`${lines}${line}\n`, "", 0];
      else if (part === "\r") column = 0;
      else [line, column] = [line.slice(0, column) + part + line.slice(column + part.length), column + part.length];
    }
    shown.replaceData(start, shown.length, lines + line);
    column = Math.max(0, column - Math.max(0, line.length - KEPT));
    line = line.slice(-KEPT);
  };
}

/** @param {string} id */
export function outputView(id) {
  const shown = new Text();
  const source = h("div");
  const screen = h(
    "pre",
    { class: "output", tabindex: 0, role: "log", "aria-live": "off", "aria-label": "Output" },
    shown,
  );
  let write = terminal(shown);
  let next = /** @type {number | null} */ (null);

  /** @returns {Promise<boolean>} whether there is more to read */
  async function read() {
    /** @type {Output} */
    const output = await get(`jobs/${id}/output${next === null ? "" : `?from=${next}`}`);
    const follows = screen.scrollHeight - screen.scrollTop - screen.clientHeight < 8;
    if (output.from !== next) [shown.data, write] = ["", terminal(shown)];
    next = output.next;
    if (output.text) write(output.text);
    const bottom = screen.scrollHeight - screen.scrollTop;
    if (shown.length > KEPT) {
      shown.deleteData(0, shown.length - KEPT);
      screen.scrollTop = screen.scrollHeight - bottom;
    }
    if (follows) screen.scrollTop = screen.scrollHeight;
    fill(source, note(output.path, next === 0 && " is empty.", next > KEPT && " (only the end is shown)"));
    return output.next - output.from >= FULL;
  }

  async function poll() {
    try {
      for (let bytes = 0; bytes < KEPT; bytes += FULL) if (!(await read())) return;
      // The job has written more than is kept: continue at the end of the file.
      next = null;
    } catch (error) {
      fill(source, failure(error));
    }
  }
  return { content: [source, screen], poll };
}
