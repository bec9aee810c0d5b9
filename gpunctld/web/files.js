// Lists and downloads a job's files: those in its folder, and those that wait in the depot.

/** @import { Download, JobFile, JobFiles } from "./types.d.ts" */
import { get, post } from "./api.js";
import { fill, h } from "./dom.js";
import { count, NONE, size, time } from "./format.js";
import { badge, button, card, code, failure, note, outcome, prose, table } from "./parts.js";

/** @param {string} path */
const parentOf = (path) => path.split("/").slice(0, -1).join("/");

/** @param {string} path */
const nameOf = (path) => path.slice(path.lastIndexOf("/") + 1);

/** The depot's notes are written to follow a line that names the job. @param {string} line */
const asSentence = (line) => line.replace(/^it(s?) /, (_, s) => (s ? "The job's " : "The job ")).replace(/\.?$/, ".");

/** @param {JobFile[]} files @param {number} total @param {(file: JobFile) => HTMLElement} control */
function fileTable(files, total, control) {
  const rows = table(
    files,
    (file) => file.path,
    {
      Name: control,
      Size: (file) => (file.bytes === null ? NONE : size(file.bytes)),
      Changed: (file) => h("span", {}, time(file.changed), " ", file.is_from_run && badge("during the job", "done")),
    },
    "You have no files here.",
  );
  const rest = total - files.length;
  return h("div", {}, rows, rest > 0 && note(`The archive also has ${count(rest, "more item")}.`));
}

/**
 * The card loads when it is first shown, and at the event `reload`. Each load starts a process at the controller.
 * @param {string} id
 */
export function filesCard(id) {
  const { status, action } = outcome();
  const place = h("p", { tabindex: -1 });
  const listing = h("div", { class: "files" });
  let folder = "";

  /** @param {string} name @param {string} path @param {{is_in_depot: boolean, is_archive: boolean}} kind */
  function downloadButton(name, path, kind) {
    const download = action(async () => {
      /** @type {Download} */
      const { link } = await post(`jobs/${id}/download`, { path, ...kind });
      h("a", { href: link, download: "" }).click();
      return "The download has started.";
    });
    return button(name, download, kind.is_archive ? "" : "link");
  }

  /** @param {string} name @param {string} path */
  function folderButton(name, path, tone = "") {
    const open = () => load(path).then(() => place.focus());
    return button(name, open, tone);
  }

  /** @param {JobFile} file */
  function entryButton({ path, bytes }) {
    if (bytes === null) return folderButton(`${nameOf(path)}/`, path, "link");
    return downloadButton(nameOf(path), path, { is_in_depot: false, is_archive: false });
  }

  /** @param {JobFiles} files */
  function inFolder({ entries, entry_count }) {
    const actions = h(
      "div",
      { class: "actions" },
      folder && folderButton("Parent folder", parentOf(folder)),
      entries.length > 0 && downloadButton("Download this folder", folder, { is_in_depot: false, is_archive: true }),
    );
    return [actions, fileTable(entries, entry_count, entryButton)];
  }

  /** @param {JobFiles} files */
  function inDepot({ waiting, waiting_count }) {
    if (waiting.length === 0) return [];
    /** @param {JobFile} file */
    const control = ({ path }) => downloadButton(path, path, { is_in_depot: true, is_archive: false });
    const all = downloadButton("Download all from the depot", "", { is_in_depot: true, is_archive: true });
    return [
      h("h3", {}, "Still in the depot"),
      h("div", { class: "actions" }, all),
      fileTable(waiting, waiting_count, control),
    ];
  }

  /** @param {string} path */
  async function load(path) {
    try {
      /** @type {JobFiles} */
      const files = await get(`jobs/${id}/files?folder=${encodeURIComponent(path)}`);
      folder = path;
      fill(place, code(path ? `${files.work_dir}/${path}` : files.work_dir));
      listing.replaceChildren(
        ...inFolder(files),
        ...inDepot(files),
        ...files.notes.map((line) => note(...prose(asSentence(line)))),
      );
      fill(status);
    } catch (error) {
      fill(status, failure(error));
    }
  }

  const reload = () => load(folder);
  const refresh = h("div", { class: "actions" }, button("Refresh files", reload));
  const element = card("Files", place, listing, refresh, status);
  element.addEventListener("reload", reload);
  // A hidden element has no size, so this also waits for the card to be unhidden.
  const observer = new ResizeObserver(() => {
    if (element.offsetWidth === 0) return;
    observer.disconnect();
    reload();
  });
  observer.observe(element);
  return element;
}
