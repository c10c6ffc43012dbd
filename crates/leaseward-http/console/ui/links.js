// Links to the pages of objects, also from inside the API's sentences.

import { h } from "../dom.js";
import { duration, time } from "./time.js";

/** The names that a sentence may contain, by kind. @typedef {Record<string, unknown[]>} Names */

const KINDS = ["server", "service", "machine", "lease", "timer", "config", "node"];

/** A time in RFC 3339, or a word that can be a name. A time after `@` belongs to a run ID, and stays as it is. */
const TOKEN = /(@?\d{4}-\d\d-\d\dT[\d:.]+(?:Z|[+-]\d\d:\d\d)|[\w./-]*[\w-])/;

/**
 * @param {string} kind
 * @param {string} name
 * @returns {string}
 */
export const pageOf = (kind, name) => `#/${kind}/${encodeURIComponent(name)}`;

/**
 * Links a name to its page, or to its events if its kind has no page.
 * @param {string} kind
 * @param {string | null | undefined} name
 * @param {string} [text]
 * @returns {Content}
 */
export function link(kind, name, text) {
  if (!name) return null;
  const href = KINDS.includes(kind) ? pageOf(kind, name) : `#/events?${new URLSearchParams({ kinds: kind, prefix: name })}`;
  return h("a", { href }, text ?? name);
}

/**
 * @param {string} kind
 * @param {string[]} [names]
 * @returns {Content[]}
 */
export const links = (kind, names = []) => names.map((name, index) => [index > 0 && ", ", link(kind, name)]);

/**
 * Shows a sentence, with links for `names` and for each `kind/name`, and with times in the console's format.
 * @param {string} text
 * @param {Names} [names]
 * @returns {Content[]}
 */
export function prose(text, names = {}) {
  return formatted(text, (word) => {
    const known = Object.keys(names).find((kind) => names[kind].includes(word));
    if (known) return link(known, word);
    const [kind, ...rest] = word.split("/");
    return KINDS.includes(kind) && rest.length > 0 ? link(kind, rest.join("/"), word) : null;
  });
}

/**
 * @param {string} text
 * @param {(word: string) => Content} other returns null for an ordinary word
 * @returns {Content[]}
 */
function formatted(text, other) {
  return text.split(TOKEN).map((part, index) => {
    if (index % 2 === 0 || part.startsWith("@")) return part;
    if (part.includes(":")) return time(part);
    return other(part) ?? (/^\d+ms$/.test(part) ? duration(part) : part);
  });
}

/** The pages for the parts of the cluster itself. @type {Record<string, string>} */
const CLUSTER_PAGES = { keys: "#/keys", leases: "#/leases", policy: "#/servers" };

/**
 * Links the text of a problem to the page of its object.
 * @param {Api.Problem} problem
 * @returns {HTMLElement}
 */
export function problemLink({ object, text }) {
  const [kind, ...rest] = object.split("/");
  const name = rest.join("/");
  const general = kind === "receiver" ? "#/receivers" : (CLUSTER_PAGES[name] ?? "#/admin");
  return h("a", { href: KINDS.includes(kind) ? pageOf(kind, name) : general }, formatted(text, () => null));
}
