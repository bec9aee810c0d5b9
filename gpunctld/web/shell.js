// Keeps advice to type a command from a reader who has no shell. The server's messages are those of the terminal.

const COMMAND = /`(?:gpun|sacct|sacctmgr|salloc|sbatch|scancel|scontrol|sinfo|squeue|srun|sshare)(?: [^`\n]*)?`/g;
/** Begins a clause that suggests an option, such as "With --time=25:00 it would start now". */
const OPTION = /(?<=^|; )(?:with|use) --[a-z-]+=/gi;
/** Stands for a command, so that the command's own punctuation ends no clause. */
const MARK = "\ue000";

export const reader = { hasShell: true };

/** Keeps what comes before an alternative or a further step with a command. @param {string} clause */
function beforeCommand(clause) {
  if (!clause.includes(MARK)) return clause;
  return clause.split(MARK)[0].match(/^(.*), (?:or|and|then) /)?.[1] ?? "";
}

/** @param {string} sentence */
function withoutCommands(sentence) {
  if (!sentence.includes(MARK)) return sentence;
  const [, body, end] = sentence.match(/^(.*?)(\.?\s*)$/s) ?? [];
  const clauses = body.replace(/ \([^()]*\)/g, (aside) => (aside.includes(MARK) ? "" : aside)).split(/(?=[;:] )/);
  const rest = clauses.map(beforeCommand).join("");
  return rest && rest.replace(/^[;:] (.)/, (_, first) => first.toUpperCase()) + end;
}

/** Removes the clauses that name a command or suggest an option, unless the reader has a shell. @param {string} text */
export function forReader(text) {
  if (reader.hasShell) return text;
  const sentences = text
    .replace(COMMAND, MARK)
    .replace(OPTION, MARK)
    .split(/(?<=\. |\n)/);
  return sentences.map(withoutCommands).join("");
}
