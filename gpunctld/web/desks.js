// The page on which a person lets her account on a lab's machine submit jobs as her.

/** @import { SignedIn } from "./types.d.ts" */
/** @import { Page } from "./parts.js" */
import { get, post } from "./api.js";
import { fill, h } from "./dom.js";
import { time } from "./format.js";
import { button, card, field, form, note, outcome, table } from "./parts.js";

/** @returns {Page} */
export function desksPage() {
  const confirming = outcome();
  const removing = outcome();
  const input = h("input", { required: true, spellcheck: "false", autocomplete: "off" });
  const list = h("div");

  const confirm = confirming.action(async () => {
    /** @type {SignedIn[]} */
    const confirmed = await post("sign-ins", { code: input.value });
    input.value = "";
    return confirmed.map(({ account, machine }) => `The account ${account} on ${machine} now acts as you.`).join(" ");
  });

  /** @param {SignedIn} signedIn */
  const remove = ({ machine }) =>
    removing.action(() => post("sign-ins/remove", { machine }).then(() => `You are signed out on ${machine}.`));

  async function refresh() {
    /** @type {SignedIn[]} */
    const signIns = await get("sign-ins");
    /** @type {Record<string, (one: SignedIn) => string | HTMLElement>} */
    const columns = {
      Machine: (one) => one.machine,
      Account: (one) => one.account,
      Expires: (one) => (one.expires === null ? "never" : time(one.expires)),
      Action: (one) => button("Sign out", remove(one)),
    };
    fill(
      list,
      table(signIns, (one) => `${one.machine} ${one.account}`, columns, "You are not signed in on any machine."),
    );
  }

  const hint = "Run gpun signin on that machine. The code begins with the machine's name.";
  const submit = h("div", { class: "actions" }, button("Confirm", null, "primary"));
  const warning = note(
    "That machine's root can then submit jobs as you, and read what you submit there. Confirm only a code that you have asked for.",
  );
  const content = [
    card("Submit from your desk", form(confirm, field("Code", input, hint), warning, submit), confirming.status),
    card("Your desks", list, removing.status),
  ];
  return { title: "Desks", content, refresh };
}
