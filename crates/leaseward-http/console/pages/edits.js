// The edits that were made by hand on a member of a config set, which `config sync` would discard.
//
// Invariant: no line is shown of a file that is encrypted, closed to other users, or perhaps rendered from a template.

import { missingRole } from "../actions/identity.js";
import { compare, file } from "../difference.js";
import { h, same } from "../dom.js";
import { messageOf, pathOf, read } from "../read.js";
import { quoted } from "../words.js";

/** @typedef {{ key?: string, templates?: boolean, overlays?: boolean }} Policy */

/** How long a failure to read the files is shown before the next attempt. */
const RETRY_MS = 5000;

/** Reading makes the agent scan its directory, so each report is read once, beside the page. */
let shown = { report: "", files: /** @type {object[]} */ ([]), note: "", due: 0 };

/**
 * @param {string} set
 * @param {Api.Member} member
 * @param {Policy} policy
 * @returns {Content}
 */
export function localEdits(set, member, policy) {
  if (member.phase !== "drifted") return null;
  const heading = h("h2", {}, "Edits made by hand");
  if (policy.key) return [heading, h("p", { class: "dim" }, "The set is encrypted, so its files stay on the member."),
    same(`leaseward config verify ${quoted(set)} --dir DIR --key FILE`, `run on ${member.machine}`)];
  const command = same(`leaseward config diff ${quoted(set)} --machine ${quoted(member.machine)}`);
  if (missingRole()) return [heading, h("p", { class: "dim" }, "Reading a member's files needs the operator role."), command];

  const report = JSON.stringify([set, member, policy]);
  if (shown.report !== report) shown = { report, files: [], note: "Loading…", due: 0 };
  if (Date.now() >= shown.due) void load(shown, set, member, policy);
  return [heading, shown.note && h("p", { class: "dim" }, shown.note), shown.files.map((one) => file(one, false)), command];
}

/**
 * @param {typeof shown} into
 * @param {string} set
 * @param {Api.Member} member
 * @param {Policy} policy
 * @returns {Promise<void>}
 */
async function load(into, set, { machine, applied, paths = [] }, policy) {
  into.due = Infinity;
  const version = `${pathOf("configs", set)}/versions/${applied}`;
  const onDisk = `${pathOf("configs", set)}/members/${encodeURIComponent(machine)}`;
  try {
    /** @type {{ entries: Api.FileEntry[] }[]} */
    const listings = await Promise.all([read(version), read(`${onDisk}/files`, 0)]);
    const [published, edited] = listings.map(({ entries }) => entries);
    const files = [];
    for (const path of paths) {
      const [old, now] = [published, edited].map((entries) => entries.find((entry) => entry.path === path));
      const isRendered = mayBeRendered(path, published, policy);
      const changed = { path, old, new: now, kind: !now ? "removed" : old || isRendered ? "changed" : "added" };
      if (isRendered) files.push({ changed, why: "not shown: it may come from a template or an overlay" });
      else if (isClosed(path, [...published, ...edited])) files.push({ changed, why: "not shown: not readable by all users" });
      else if (old || now) files.push(await compare(changed, policy, version, onDisk));
    }
    Object.assign(into, { files, note: `From v${applied} to the files on ${machine}, for the paths above:` });
  } catch (error) {
    Object.assign(into, { note: `Cannot read the files: ${messageOf(error)}`, due: Date.now() + RETRY_MS });
  }
}

/**
 * A template can put the value of a key into a file, and a file that the version lacks may be a copy of such a file.
 * @param {string} path
 * @param {Api.FileEntry[]} published
 * @param {Policy} policy
 * @returns {boolean}
 */
function mayBeRendered(path, published, { templates, overlays }) {
  const sources = published.map((entry) => entry.path).filter((source) => {
    const plain = overlays ? source.replace(/^@[^/]+\//, "") : source;
    return plain === path || (templates && plain === `${path}.tmpl`);
  });
  return sources.some((source) => source !== path) || (Boolean(templates) && sources.length === 0);
}

/**
 * Returns whether the file, or a directory above it, is closed to other users or belongs to a repository.
 * @param {string} path
 * @param {Api.FileEntry[]} entries
 * @returns {boolean}
 */
function isClosed(path, entries) {
  const lacks = (/** @type {Api.FileEntry} */ { mode }, /** @type {number} */ bit) => mode && (parseInt(mode, 8) & bit) === 0;
  return /(^|\/)\.(git|hg|svn|bzr|jj)\//.test(path)
    || entries.some((entry) => (entry.path === path ? lacks(entry, 0o004) : path.startsWith(`${entry.path}/`) && lacks(entry, 0o001)));
}
