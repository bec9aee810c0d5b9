// Requests to the controller, the login, and whether a controller answers.

/** @import { Failure, Login } from "./types.d.ts" */

const PROOF = "gpunion-proof";
const SILENCE_MS = 15_000;

/** Sends `change` (data may have changed), `reach` (`outage` may have changed) and `logout`. */
export const events = new EventTarget();
/** @param {"change" | "reach" | "logout"} name */
const emit = (name) => events.dispatchEvent(new Event(name));

/** No controller has answered. */
export class Unreachable extends Error {}

const failing = { stream: false, requests: false };
let lastAnswer = /** @type {number | null} */ (null);

let paceMs = 0;

/** The time between two polls. The controller lengthens it when many dashboards are open. */
export const pollInterval = () => Math.max(1000, paceMs);

/** Null while a controller answers; else when data last came, if it ever did. */
export const outage = () => (failing.stream || failing.requests ? { lastAnswer } : null);

/** @param {keyof typeof failing} source @param {boolean} fails */
function report(source, fails) {
  failing[source] = fails;
  emit("reach");
}

/** @param {number} ms */
export const sleep = (ms) => new Promise((resolve) => setTimeout(resolve, ms));

export const isLoggedIn = () => localStorage.getItem(PROOF) !== null;

function forget() {
  localStorage.removeItem(PROOF);
  emit("logout");
}

/** @param {string} path @param {AbortSignal} signal @param {object} [body] */
async function send(path, signal, body) {
  const proof = localStorage.getItem(PROOF);
  const response = await fetch(`/gpunion/v1/${path}`, {
    method: body ? "POST" : "GET",
    headers: {
      // With this header, oauth2-proxy answers 401 once its session has ended. Other proxies redirect.
      Accept: "application/json",
      ...(proof && { "X-Gpunion-Proof": proof }),
      ...(body && { "Content-Type": "application/json" }),
    },
    redirect: "manual",
    body: body && JSON.stringify(body),
    cache: "no-store",
    signal,
  });
  const hasEnded = response.status === 401 || response.type === "opaqueredirect";
  // Neither a used link nor a late answer to an earlier login ends the present login.
  if (hasEnded && path !== "login" && proof === localStorage.getItem(PROOF)) forget();
  return response;
}

/** @param {string} path @param {object} [body] */
async function request(path, body) {
  const silence = `No controller answered.${body ? " Check whether this took effect before you repeat it." : ""}`;
  let response;
  let text;
  try {
    response = await send(path, AbortSignal.timeout(body ? 4 * SILENCE_MS : SILENCE_MS), body);
    text = await response.text();
  } catch {
    throw new Unreachable(silence);
  }
  if (response.ok) return text ? JSON.parse(text) : null;
  const isUnreachable = [502, 503, 504].includes(response.status);
  let message = isUnreachable ? silence : `The request failed with status ${response.status}.`;
  try {
    message = /** @type {Failure} */ (JSON.parse(text)).error ?? message;
  } catch {
    // The answer of a proxy is not JSON.
  }
  throw isUnreachable ? new Unreachable(message) : new Error(message);
}

/** @template T @param {string} path @returns {Promise<T>} */
export const get = (path) => request(path);

/** @template T @param {string} path @param {object} body @returns {Promise<T>} */
export const post = (path, body = {}) => request(path, body).finally(() => emit("change"));

/** Waits for `work`, and notes whether a controller has answered it. @template T @param {Promise<T>} work */
export async function watched(work) {
  let fails = false;
  try {
    return await work;
  } catch (error) {
    fails = error instanceof Unreachable;
    throw error;
  } finally {
    if (!fails && !failing.stream) lastAnswer = Date.now() / 1000;
    report("requests", fails);
  }
}

/** @param {{link: string} | {campus: true}} means */
export async function logIn(means) {
  /** @type {Login} */
  const { proof } = await post("login", means);
  localStorage.setItem(PROOF, proof);
}

export const logOut = () => post("logout").then(forget);

/** Sends `change` for each line of the controller's stream, and reconnects, until `stop`. @param {AbortSignal} stop */
export async function follow(stop) {
  while (!stop.aborted) {
    const silence = new AbortController();
    const wait = () => setTimeout(() => silence.abort(), SILENCE_MS);
    let timer = wait();
    let fails = true;
    try {
      const response = await send("changes", AbortSignal.any([stop, silence.signal]));
      const reader = response.ok && response.body?.pipeThrough(new TextDecoderStream()).getReader();
      while (reader) {
        const { done, value } = await reader.read();
        if (done) break;
        paceMs = Number(value.match(/change (\d+)\n$/)?.[1] ?? paceMs);
        clearTimeout(timer);
        timer = wait();
        fails = false;
        report("stream", false);
        emit("change");
      }
    } catch {
      fails = true;
    }
    clearTimeout(timer);
    report("stream", fails && !stop.aborted);
    await sleep(1000);
  }
}
