// @ts-check
// What two versions of a config set differ in.
//
// Must stay true: what is encrypted, or for its owner alone, is not shown.

import { rollBack } from "./actions/sets.js";
import { choose } from "./address.js";
import { h, pressed, same } from "./dom.js";
import { lines, pairs } from "./lines.js";
import { compareForm } from "./ui/compare.js";
import { ask, fetched } from "./voter.js";
import { hidden, isSealed, quoted, size } from "./words.js";

/** Bytes of a file whose difference is shown. */
const SHOWN_BYTES_MAX = 256 << 10;

/** @param {string} set */
const api = (set) => `/v1/configs/${encodeURIComponent(set)}`;

/** Versions never change: what was fetched for one stays. @type {Map<string, Promise<any>>} */
const kept = new Map();

/** @param {string} name @param {string} from @param {string} to @param {URLSearchParams} chosen */
export async function difference(name, from, to, chosen) {
  const { created, policy } = await ask(`${api(name)}?consistency=stale`);
  // A set that is forgotten and made anew has the same numbers again.
  const key = `${name}/${created}/${from}/${to}`;
  if (!kept.has(key)) {
    kept.clear();
    kept.set(key, read(name, from, to, policy));
    // What could not be read is asked for again.
    kept.get(key)?.catch(() => kept.delete(key));
  }
  const found = await kept.get(key);
  const split = chosen.get("view") === "split";
  return [
    h("h1", {}, h("a", { href: `#/config/${encodeURIComponent(name)}` }, `config/${name}`), from === "0" ? ` v${to}` : ` v${from} → v${to}`),
    await compareForm(name, [from, to]),
    h("p", { class: "dim" }, found.length === 0 ? "No differences." : `${found.length} ${found.length === 1 ? "path differs" : "paths differ"}`),
    h("div", { class: "counts", role: "group", "aria-label": "View" },
      pressed("view-one", !split, () => choose({ view: null }), "unified"),
      pressed("view-split", split, () => choose({ view: "split" }), "side by side")),
    found.map((/** @type {any} */ shown) => file(shown, split)),
    from !== "0" && same(`leaseward config diff ${quoted(name)} ${from} ${to}`),
    from !== "0" && Number(from) < Number(to) && h("p", {}, rollBack(name, Number(from)), ` to v${from}`),
  ];
}

/** @param {string} name @param {string} from @param {string} to @param {any} policy */
async function read(name, from, to, policy) {
  const { files } = await ask(`${api(name)}/diff?from=${from}&to=${to}`);
  const shown = [];
  for (const changed of files) shown.push(await compare(changed, policy, `${api(name)}/versions/${from}`, `${api(name)}/versions/${to}`));
  return shown;
}

/**
 * Returns the lines in which a file differs, or why they are not shown.
 * @param {any} changed
 * @param {any} policy
 * @param {string} from the route of a version or a member, which serves the old content
 * @param {string} to the same for the new content
 * @returns {Promise<object>}
 */
export async function compare(changed, policy, from, to) {
  const why = hidden(changed.old, policy) ?? hidden(changed.new, policy) ?? unreadable(changed);
  if (why) return { changed, why };
  const [old, next] = await Promise.all([text(from, changed.old), text(to, changed.new)]);
  const bad = old.why ?? next.why;
  const rows = lines(old.text ?? "", next.text ?? "");
  const unseen = old.text !== next.text && rows.every((row) => row === null) ? "only the final newline differs" : null;
  return { changed, why: bad ?? unseen, rows };
}

/** @param {any} changed */
function unreadable(changed) {
  const both = [changed.old, changed.new].filter(Boolean);
  if (changed.in_private_directory) return "not shown: the directory is readable only by its owner";
  if (both.some((entry) => entry.target) || both.every((entry) => entry.kind !== "file")) return both.map((entry) => (entry.target ? `link to ${entry.target}` : entry.kind)).join(" → ");
  if (both.some((entry) => (entry.size ?? 0) > SHOWN_BYTES_MAX)) return both.map((entry) => size(entry.size ?? 0)).join(" → ");
  if (both.length === 2 && both[0].digest === both[1].digest) return "content unchanged";
  return null;
}

/** @param {string} route @param {any} entry @returns {Promise<{ text?: string, why?: string }>} */
async function text(route, entry) {
  if (entry?.kind !== "file") return { text: "" };
  const path = entry.path.split("/").map(encodeURIComponent).join("/");
  const answer = await fetched(`${route}/files/${path}`);
  if (!answer.ok) throw new Error(`${route}/files/${path}: ${answer.status}`);
  const bytes = new Uint8Array(await answer.arrayBuffer());
  if (isSealed(bytes)) return { why: "not shown: encrypted" };
  try {
    const found = new TextDecoder("utf-8", { fatal: true, ignoreBOM: true }).decode(bytes);
    return found.includes("\0") ? { why: "not shown: binary file" } : { text: found };
  } catch {
    return { why: "not shown: binary file" };
  }
}

/** @param {any} shown @param {boolean} split */
export function file({ changed, why, rows }, split) {
  const letter = /** @type {Record<string, string>} */ ({ added: "A added", removed: "D removed", changed: "M changed" })[changed.kind];
  const modes = changed.old?.mode !== changed.new?.mode && changed.old && changed.new ? ` · mode ${changed.old.mode ?? "–"} → ${changed.new.mode ?? "–"}` : "";
  const body = () => (split ? pairs(rows).map(beside) : rows.map(below));
  return h("section", {},
    h("h2", { class: "mono" }, changed.path, " ", h("span", { class: "dim" }, letter, modes)),
    why ? h("p", { class: "dim" }, why) : h("div", { class: `diff mono ${split ? "split" : ""}` }, h("table", { "aria-label": changed.path }, h("tbody", {}, body()))));
}

/** A line is never known by its colour alone. @param {import("./lines.js").Row} row */
const signed = (row) => `${{ same: " ", minus: "-", plus: "+" }[row.kind]} ${row.text}`;

/** @param {import("./lines.js").Row | null} row */
function below(row) {
  if (row === null) return h("tr", {}, h("td", { class: "at" }, "⋯"), h("td", { class: "at" }), h("td", {}));
  return h("tr", { class: `line-${row.kind}` }, h("td", { class: "at" }, row.old ?? ""), h("td", { class: "at" }, row.new ?? ""), h("td", {}, signed(row)));
}

/** @param {[import("./lines.js").Row | null, import("./lines.js").Row | null] | null} pair */
function beside(pair) {
  if (pair === null) return h("tr", {}, h("td", { class: "at" }, "⋯"), h("td", {}), h("td", { class: "at" }, "⋯"), h("td", {}));
  const half = (/** @type {import("./lines.js").Row | null} */ row, /** @type {"old" | "new"} */ side) => [h("td", { class: "at" }, row?.[side] ?? ""), h("td", { class: row ? `line-${row.kind}` : "none" }, row ? signed(row) : "")];
  return h("tr", {}, half(pair[0], "old"), half(pair[1], "new"));
}
