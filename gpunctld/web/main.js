// Logs in, shows the page that the address names, and keeps it current.

/** @import { Me } from "./types.d.ts" */
/** @import { Page } from "./parts.js" */
import { events, follow, get, isLoggedIn, outage, pollInterval, sleep, Unreachable, watched } from "./api.js";
import { auditPage, peoplePage } from "./audit.js";
import { campusPage } from "./campus.js";
import { desksPage } from "./desks.js";
import { fill, h } from "./dom.js";
import { time } from "./format.js";
import { healthPage } from "./health.js";
import { jobPage } from "./job.js";
import { jobsPage } from "./jobs.js";
import { enter, exit, loginPage } from "./login.js";
import { machinePage } from "./machine.js";
import { notebookPage, notebooksPage } from "./notebook.js";
import { clearNotices, followNotices } from "./notices.js";
import { button, code, failure, note, outcome } from "./parts.js";
import { reader } from "./shell.js";
import { sshPage } from "./ssh.js";
import { submitPage } from "./submit.js";
import { usagePage } from "./usage.js";

const [skip, nav, account, banner, main] = ["skip", "nav", "account", "banner", "main"].map(
  (id) => /** @type {HTMLElement} */ (document.getElementById(id)),
);
const heading = h("h1", { tabindex: -1 });

/** @type {Me | null} */
let me = null;
let visit = new AbortController();
let stream = new AbortController();

/** Ends all work for the page that is shown. */
function leave() {
  visit.abort();
  visit = new AbortController();
  return visit.signal;
}

/** @param {Me | null} user */
function setUser(user) {
  me = user;
  reader.hasShell = me?.has_shell ?? true;
  clearNotices();
  listen();
  fill(nav);
  account.replaceChildren();
  if (!me) return;
  const { status, action } = outcome();
  account.append(note(`${me.user ?? "Owner"} on ${me.cluster}`), button("Log out", action(exit)), status);
}

/** A hidden tab gives up its stream, because a browser opens only six connections to a server. */
function listen() {
  stream.abort();
  stream = new AbortController();
  if (!me || document.hidden) return;
  follow(stream.signal);
  followNotices(stream.signal);
}

/** @param {Page} page */
async function show({ title, content, refresh, poll }) {
  // Only a refresh can end an outage of requests, and this page may have none.
  if (!refresh) watched(Promise.resolve());
  const left = leave();
  const problem = h("div", { role: "status" });
  const body = h("div", { class: "page", hidden: Boolean(refresh) }, ...content);
  document.title = `${title} · gpunion`;
  fill(heading, title);
  main.replaceChildren(heading, problem, body);
  scrollTo(0, 0);
  heading.focus({ preventScroll: true });

  let isStale = true;
  let polled = 0;
  const expire = () => {
    isStale = true;
  };
  events.addEventListener("change", expire, { signal: left });
  document.addEventListener("visibilitychange", expire, { signal: left });
  for (; refresh && !left.aborted; await sleep(250)) {
    if (document.hidden) continue;
    try {
      if (isStale) {
        isStale = false;
        await watched(refresh());
        body.hidden = false;
        fill(problem);
      }
      if (poll && Date.now() - polled >= pollInterval()) {
        polled = Date.now();
        await poll();
      }
    } catch (error) {
      if (error instanceof Unreachable) await sleep(1000).then(expire);
      else fill(problem, failure(error));
    }
  }
}

/** @param {string} title @param {unknown} [error] */
const showLogin = (title, error) => show(loginPage(title, error));

/** @param {Me} me */
const mayOwnMachine = (me) => me.has_shell || me.machines.length > 0;

/** @param {Me} me @param {string} path @returns {Page} */
function route(me, path) {
  const job = path.match(/^jobs\/(\d+)$/);
  if (job) return jobPage(job[1]);
  // Lists show a task as ARRAY_NUMBER, but its page has its own id. A search finds it.
  const task = path.match(/^jobs\/(\d+_\d+)$/);
  if (task) location.replace(`#/jobs?q=${task[1]}`);
  if (path.split("?")[0] === "campus") return campusPage(me);
  const notebook = path.match(/^notebooks\/(\d+)$/);
  if (notebook && me.user !== null) return notebookPage(notebook[1]);
  if (path === "notebooks" && me.user !== null) return notebooksPage();
  if (path === "machine" && mayOwnMachine(me)) return machinePage(me);
  if (path === "desks" && me.user !== null) return desksPage();
  if (path === "ssh" && me.uses_ssh_keys) return sshPage(me);
  if (path === "health" && me.is_operator) return healthPage();
  if (path === "people" && me.is_operator) return peoplePage();
  if (path.split("?")[0] === "audit" && me.user !== null) return auditPage(me);
  if (path.split("?")[0] === "jobs" && me.user !== null) return jobsPage(me);
  if (path === "submit" && me.user !== null) return submitPage(me);
  if (path.split("?")[0] === "usage" && me.user !== null) return usagePage(me);
  return { title: "No such page", content: [note("Choose one of the pages above.")] };
}

/** Repeats `ask` until a controller answers. @template T @param {() => Promise<T>} ask @param {AbortSignal} left */
async function insist(ask, left) {
  for (; ; await sleep(1000)) {
    left.throwIfAborted();
    try {
      return await watched(ask());
    } catch (error) {
      if (!(error instanceof Unreachable)) throw error;
    }
  }
}

async function navigate() {
  const left = leave();
  const link = location.hash.match(/^#login=(.*)/)?.[1];
  try {
    if (link !== undefined) {
      history.replaceState(null, "", "/");
      setUser(null);
      main.replaceChildren(note("Logging in…"));
    }
    if (!me) await insist(() => enter(link), left);
    if (!isLoggedIn()) return showLogin("You are not logged in");
    if (!me) setUser(await insist(() => get("me"), left));
  } catch (error) {
    if (!left.aborted) showLogin(link === undefined ? "The login failed" : "This link is used or has expired", error);
    return;
  }
  if (!me || left.aborted) return;
  const path = location.hash.slice(2) || (me.user === null ? "machine" : "campus");
  const section = path === "submit" ? "jobs" : path.split(/[/?]/)[0];
  /** @param {string} to @param {string} name */
  const tab = (to, name) => h("a", { href: `#/${to}`, "aria-current": to === section && "page" }, name);
  fill(
    nav,
    tab("campus", "Campus"),
    me.user !== null && me.has_presets && tab("notebooks", "Notebooks"),
    me.user !== null && tab("jobs", "My jobs"),
    me.user !== null && tab("usage", "Usage"),
    me.user !== null && me.has_desks && tab("desks", "Desks"),
    me.uses_ssh_keys && tab("ssh", "SSH keys"),
    mayOwnMachine(me) && tab("machine", "My machine"),
    me.is_operator && tab("health", "Health"),
    me.is_operator && tab("people", "People"),
    me.user !== null && tab("audit", "Audit"),
  );
  show(route(me, path));
}

function showOutage() {
  const state = outage();
  if (!state) return fill(banner);
  const age = state.lastAnswer === null ? "" : ` The data shown is from ${time(state.lastAnswer)}.`;
  const text = ` Jobs keep running.${age} This page reconnects by itself.`;
  const drain = [" To take a machine back, run ", code("gpun drain --now"), " on it: that works without a controller."];
  const title = h("strong", {}, "No controller answers.");
  fill(banner, h("p", {}, title, text, ...(me && mayOwnMachine(me) ? drain : [])));
}

events.addEventListener("reach", showOutage);
events.addEventListener("logout", () => {
  setUser(null);
  showLogin("You are logged out");
});
skip.addEventListener("click", (event) => {
  event.preventDefault();
  heading.focus();
});
document.addEventListener("visibilitychange", listen);
addEventListener("hashchange", navigate);
navigate();
