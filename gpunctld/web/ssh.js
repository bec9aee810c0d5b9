// The page on which a person without a shell account manages her SSH keys.

/** @import { ListedKey, Me, SshKeys } from "./types.d.ts" */
/** @import { Page } from "./parts.js" */
import { get, post } from "./api.js";
import { fill, h } from "./dom.js";
import { NONE, time } from "./format.js";
import { button, card, code, field, form, note, outcome, table } from "./parts.js";

/** Machines that are apart run only sealed jobs. @param {Me} me */
const examples = (me) => `rsync -a thesis/ gpunion:thesis/
ssh gpunion "cd thesis && sbatch ${me.are_all_gpus_apart ? "--workspace=sync " : ""}train.sh"
ssh gpun-7`;

/** @param {Me} me @returns {Page} */
export function sshPage(me) {
  const adding = outcome();
  const removing = outcome();
  const input = h("textarea", { rows: 3, required: true, spellcheck: "false" });
  const list = h("div");
  const config = h("pre", { id: "ssh-config", tabindex: 0 });

  const add = adding.action(async () => {
    // A private key must not leave her computer, so the controller gets only the words by which it refuses one.
    await post("ssh-keys", { key: input.value.match(/PRIVATE KEY|PuTTY-User-Key-File/)?.[0] ?? input.value });
    input.value = "";
    return "The key is added.";
  });

  /** @param {ListedKey} key */
  const remove = ({ fingerprint }) =>
    removing.action(() => post("ssh-keys/remove", { fingerprint }).then(() => "The key is removed."));

  async function refresh() {
    /** @type {SshKeys} */
    const answer = await get("ssh-keys");
    /** @type {Record<string, (key: ListedKey) => string | HTMLElement>} */
    const columns = {
      Name: (key) => key.comment || NONE,
      Fingerprint: (key) => code(key.fingerprint),
      Expires: (key) => time(key.expires),
      Action: (key) => button("Remove", remove(key)),
    };
    const rows = table(answer.keys, (key) => key.fingerprint, columns, "You have no key.");
    fill(list, rows, note(`A key works for ${answer.lifetime_days} days. To renew it, add it again.`));
    fill(config, answer.config);
  }

  const hint = "The content of ~/.ssh/id_ed25519.pub on your computer. If that is missing, run: ssh-keygen -t ed25519";
  const submit = h("div", { class: "actions" }, button("Add the key", null, "primary"));
  const content = [
    card("Add a key", form(add, field("Public key", input, hint), submit), adding.status),
    card("Your keys", list, removing.status),
    card(
      "On your computer",
      h("p", {}, "Add these lines to ", code("~/.ssh/config"), ":"),
      config,
      h("p", {}, "You can then copy a folder, submit a job, and open a shell in job 7:"),
      h("pre", { tabindex: 0 }, examples(me)),
    ),
  ];
  return { title: "SSH keys", content, refresh };
}
