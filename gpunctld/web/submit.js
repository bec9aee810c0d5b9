// The form that makes a batch script and submits it.

/** @import { Me } from "./types.d.ts" */
/** @import { Page } from "./parts.js" */
import { post } from "./api.js";
import { fill, h } from "./dom.js";
import { button, card, field, form, note, outcome } from "./parts.js";

/** In a directive, unlike in a shell, a backslash escapes inside of single quotes too. @param {string} value */
const quote = (value) => `'${value.replace(/['\\]/g, "\\$&")}'`;

/** @param {string} value */
const word = (value) => (/^[\w.:-]*$/.test(value) ? value : quote(value));

/** @param {string} value */
const option = (value, name = value) => h("option", { value }, name);

/** @param {Me} me @returns {Page} */
export function submitPage(me) {
  const verbatim = { spellcheck: "false", autocapitalize: "off" };
  const name = h("input", verbatim);
  const partition = h("select", {}, ...me.partitions.map((each) => option(each)));
  const gpus = h("input", { type: "number", min: 0, value: me.gpu_kinds.length > 0 ? 1 : 0 });
  const kind = h("select", {}, option("", "Any"), ...me.gpu_kinds.map((each) => option(each)));
  const cpus = h("input", { type: "number", min: 1, value: 1 });
  const memory = h("input", verbatim);
  const limit = h("input", { ...verbatim, value: "1:00:00" });
  const folder = h("input", { ...verbatim, value: me.home, required: true });
  const commands = h("textarea", { ...verbatim, rows: 7, required: true });

  function script() {
    const options = {
      "job-name": name.value && quote(name.value),
      partition: word(partition.value),
      gres: gpus.valueAsNumber > 0 && word(["gpu", kind.value, gpus.valueAsNumber].filter(Boolean).join(":")),
      "cpus-per-task": cpus.valueAsNumber,
      mem: word(memory.value.trim()),
      time: word(limit.value.trim()),
    };
    const directives = Object.entries(options).flatMap(([key, value]) => (value ? `#SBATCH --${key}=${value}` : []));
    return ["#!/bin/bash -l", ...directives, "", commands.value, ""].join("\n");
  }

  const { status, action } = outcome();
  const submit = action(async () => {
    /** @type {{id: number}} */
    const { id } = await post("jobs", { script: script(), directory: folder.value });
    location.hash = `#/jobs/${id}`;
  });
  const fields = form(
    submit,
    h(
      "div",
      { class: "pairs" },
      field("Name", name),
      field("Partition", partition),
      field("GPUs", gpus),
      field("GPU kind", kind),
      field("CPUs", cpus),
      field("Memory", memory, "Such as 16G. Empty: the default."),
    ),
    field("Time limit", limit, "Hours:minutes:seconds, or days-hours."),
    field("Folder", folder, "The job starts and writes its output here."),
    field("Commands", commands),
    h("div", { class: "actions" }, button("Submit job", null, "primary")),
    status,
  );
  const preview = h("pre", {}, script());
  fields.oninput = () => fill(preview, script());
  const result = card("Script", note("To submit it from a shell, save it and give it to sbatch."), preview);
  return { title: "New job", content: [h("div", { class: "columns" }, card("What to run", fields), result)] };
}
