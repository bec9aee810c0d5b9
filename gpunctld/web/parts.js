// The parts that several pages are made of.

/** @import { Child } from "./dom.js" */
import { fill, h } from "./dom.js";
import { withLocalTimes } from "./format.js";
import { forReader } from "./shell.js";

/**
 * @typedef {object} Page
 * @property {string} title
 * @property {Child[]} content
 * @property {() => Promise<void>} [refresh] Called on each change, never twice at once.
 * @property {() => Promise<void>} [poll] Called each second while the page is visible, in turn with `refresh`. A
 * controller with many open dashboards slows this down.
 */

/** @param {string} title @param {Child[]} children */
export const card = (title, ...children) => h("section", { class: "card" }, h("h2", {}, title), ...children);

/** @param {Child[]} children */
export const note = (...children) => h("p", { class: "note" }, ...children);

/** @param {string} text */
export const code = (text) => h("code", {}, text);

/** Shows what a message has between backticks as code. @param {string} text */
const withCode = (text) => text.split(/`([^`\n]+)`/).map((part, index) => (index % 2 === 1 ? code(part) : part));

/** Fits sentences that were written for a terminal, with their times in UTC, to a page. @param {string} text */
export const prose = (text) => withCode(withLocalTimes(forReader(text)));

/** @param {string} text @param {string} tone a class of style.css */
export const badge = (text, tone) => h("span", { class: `badge ${tone}` }, text);

/** @param {"counts" | "facts"} kind @param {[string, Child][]} pairs */
export function terms(kind, pairs) {
  return h("dl", { class: kind }, ...pairs.map(([name, value]) => h("div", {}, h("dt", {}, name), h("dd", {}, value))));
}

/**
 * @template T
 * @param {T[]} rows @param {(row: T) => string | number} key
 * @param {Record<string, (row: T) => Child>} columns by heading
 * @param {string} empty what to say without rows
 * @param {(name: string) => HTMLElement} heading makes the head of a column
 */
export function table(rows, key, columns, empty, heading = (name) => h("th", { scope: "col" }, name)) {
  if (rows.length === 0) return note(empty);
  const cells = Object.entries(columns);
  const body = rows.map((row) =>
    h("tr", { "data-key": key(row) }, ...cells.map(([name, cell]) => h("td", { "data-name": name }, cell(row)))),
  );
  const head = h("tr", {}, ...cells.map(([name]) => heading(name)));
  return h("table", {}, h("thead", {}, head), h("tbody", {}, ...body));
}

let fields = 0;

/** @param {string} name @param {HTMLElement} control */
export function field(name, control, hint = "") {
  const id = `field-${++fields}`;
  control.id = id;
  if (hint) control.setAttribute("aria-describedby", `${id}-hint`);
  const label = h("label", { for: id }, name);
  return h("div", { class: "field" }, label, control, hint && h("small", { id: `${id}-hint` }, hint));
}

/** A button; without `onclick` it submits its form. @param {string} name @param {(() => void) | null} onclick */
export function button(name, onclick, tone = "") {
  const element = h("button", { type: onclick ? "button" : "submit", class: tone }, name);
  // Unlike `disabled`, `aria-disabled` lets a button keep the focus.
  element.onclick = () => {
    if (element.ariaDisabled !== "true") onclick?.();
  };
  return element;
}

/** @param {() => void} onsubmit @param {Child[]} children */
export function form(onsubmit, ...children) {
  const element = h("form", {}, ...children);
  element.onsubmit = (event) => {
    event.preventDefault();
    onsubmit();
  };
  return element;
}

/**
 * A dialog that asks before a step that cannot be undone.
 * @param {string} question @param {string} consequence @param {[string, string]} answers no and yes
 * @param {() => void} proceed
 */
export function confirmation(question, consequence, [no, yes], proceed) {
  const dialog = h("dialog", { "aria-labelledby": "question" });
  const confirm = () => {
    dialog.close();
    proceed();
  };
  const buttons = [button(no, () => dialog.close()), button(yes, confirm, "danger")];
  dialog.append(
    h("h2", { id: "question" }, question),
    h("p", {}, consequence),
    h("div", { class: "actions" }, ...buttons),
  );
  return dialog;
}

/** @param {unknown} error */
export function failure(error) {
  const message = error instanceof Error ? error.message : String(error);
  return h("p", { class: "error" }, ...withCode(forReader(message) || `Tell the cluster's operators: ${message}`));
}

/** A place for the results of actions, and `action`, which makes a handler that shows its result or error there. */
export function outcome() {
  const status = h("div", { role: "status" });
  /** @param {() => Promise<Child | void>} run */
  const action = (run) => {
    let isBusy = false;
    return async () => {
      if (isBusy) return;
      isBusy = true;
      fill(status, note("Waiting for the controller…"));
      fill(status, await run().then((result) => (result ? h("p", { class: "done" }, result) : null), failure));
      isBusy = false;
    };
  };
  return { status, action };
}
