// The ways to log in: a link of `gpun web`, and the campus login of the site's proxy.

/** @import { LoginStatus } from "./types.d.ts" */
/** @import { Page } from "./parts.js" */
import { get, isLoggedIn, logIn, logOut } from "./api.js";
import { h } from "./dom.js";
import { card, code, failure, note } from "./parts.js";

/** What the controller said when this page was loaded. */
let loaded = /** @type {LoginStatus | null} */ (null);

/**
 * Logs in with a link, or else as the person whom the proxy names. The latter happens only when the page is loaded, so
 * that it does not undo a logout.
 * @param {string | undefined} link
 */
export async function enter(link) {
  const isFirst = loaded === null;
  loaded ??= /** @type {LoginStatus} */ (await get("login"));
  if (link !== undefined) await logIn({ link });
  else if (isFirst && loaded.person !== null && !loaded.is_logged_in) await logIn({ campus: true });
}

/** Ends the login, and then the session at the proxy. */
export async function exit() {
  await logOut();
  if (loaded?.logout_url) location.assign(loaded.logout_url);
}

/** @param {string} href @param {string} name */
const linkLine = (href, name) => h("p", {}, h("a", { href }, name));

/** @param {string} title @param {unknown} [error] @returns {Page} */
export function loginPage(title, error) {
  const { person, logout_url } = loaded ?? {};
  const campus =
    person &&
    card(
      "With your campus login",
      linkLine("/", `Log in as ${person}`),
      logout_url && linkLine(logout_url, "Log in as somebody else"),
    );
  const how = h("p", {}, "Run ", code("gpun web"), " on a machine of the cluster, and open the link that it prints.");
  const back = isLoggedIn() && linkLine("/", "Continue with your present login");
  const steps = [how, note("Each link works once.")];
  const byLink = person
    ? h("details", {}, h("summary", {}, "As an operator or owner"), ...steps)
    : card("To log in", ...steps);
  return { title, content: [error ? failure(error) : null, campus, byLink, back] };
}
