// Actions that replace the files of a config set.

import { h } from "../dom.js";
import { pathOf } from "../read.js";
import { links } from "../ui/links.js";
import { all, ask } from "../voter.js";
import { quoted } from "../words.js";
import { actionButton } from "./dialog.js";
import { dryRun, readFresh } from "./request.js";

const ITEMS_MAX = 20;

/**
 * @param {Content[]} items
 * @returns {HTMLElement}
 */
function shortList(items) {
  const more = items.length > ITEMS_MAX ? [`and ${items.length - ITEMS_MAX} more`] : [];
  return h("ul", {}, [...items.slice(0, ITEMS_MAX), ...more].map((item) => h("li", {}, item)));
}

/**
 * @param {string} set
 * @param {number} to
 * @returns {Content}
 */
export function rollBack(set, to) {
  const path = pathOf("configs", set);
  return actionButton({
    verb: "Roll back", subject: `config/${set} to v${to}`, set, input: { label: "message", initial: `back to v${to}` },
    danger: "The members replace their files, and run the set's reload hook.",
    plan: async (message) => {
      /** @type {Api.ConfigSet} */
      const { version, members } = await ask(path, 0);
      const write = { path: `${path}/rollback`, body: { to, message, author: "console" }, version };
      await dryRun(write);
      /** @type {{ files: { path: string, kind: string }[] }} */
      const { files } = await ask(`${path}/diff?from=${version}&to=${to}`);
      const content = [
        h("p", {}, `Publishes the content of v${to} as v${version + 1}. Members: ${members}. Changed paths: ${files.length}.`),
        shortList(files.map((file) => [`${file.kind} `, h("code", {}, file.path)])),
        await localEdits(set, files.length > 0),
      ];
      const command = `leaseward config rollback ${quoted(set)} --to ${to} -m ${quoted(message)}`;
      const progress = (/** @type {{ version: number }} */ made) => rollout(path, made.version);
      return { content, isHarmless: files.length === 0, command, write, progress };
    },
  });
}

/**
 * Says what a new version does to the edits that were made by hand. A member installs only a version with new content.
 * @param {string} set
 * @param {boolean} hasNewContent
 * @returns {Promise<Content>}
 */
async function localEdits(set, hasNewContent) {
  /** @type {Api.List<Api.Member>} */
  const { items } = await all(`${pathOf("configs", set)}/members?consistency=stale`);
  const edited = items.filter((member) => member.phase === "drifted" && !member.pinned).map((member) => member.machine);
  const effect = hasNewContent
    ? " are replaced. Each member keeps a copy."
    : ` stay, because the content does not change. To discard them, run leaseward config sync ${quoted(set)}.`;
  const more = edited.length > ITEMS_MAX ? ` and ${edited.length - ITEMS_MAX} more` : "";
  return edited.length > 0 && h("p", { class: "notice" }, "The edits made by hand on ", links("machine", edited.slice(0, ITEMS_MAX)), more, effect);
}

/**
 * The buttons name the version that the page shows, so they never steer a later rollout.
 * @param {string} set
 * @param {Api.Rollout} shown
 * @returns {Content[]}
 */
export function rolloutActions(set, { version, base, halted }) {
  const [path, subject] = [pathOf("configs", set), `rollout of config/${set} v${version}`];
  const plan = async (/** @type {string} */ action, /** @type {(now: Api.Rollout) => Content} */ describe) => {
    const write = { path: `${path}/rollout`, body: { action, by: "console" }, version };
    await dryRun(write);
    /** @type {Api.ConfigSet} */
    const { rollout: now } = await ask(path, 0);
    if (now?.version !== version) throw new Error(`The ${subject} has ended.`);
    const progress = (/** @type {Api.ConfigSet} */ after) => rollout(path, after.version);
    return { content: describe(now), command: `leaseward config rollout ${quoted(set)} ${action}`, write, progress };
  };
  return [
    halted && actionButton({
      verb: "Resume", subject, set,
      plan: () => plan("resume", (now) => [
        h("p", {}, `Continues to release v${version}, which has reached ${now.released.length} of ${now.members} members.`),
        now.failed.length > 0 && [h("p", {}, "Skips these failed members:"), shortList(now.failed)],
      ]),
    }),
    base > 0 && actionButton({
      verb: "Abort", subject, set, danger: `The members that have v${version} replace their files, and run the set's reload hook.`,
      plan: () => plan("abort", () => h("p", {}, `Publishes the content of v${base} as v${version + 1}.`)),
    }),
  ];
}

/**
 * @param {string} path
 * @param {number} version
 * @returns {Promise<import("./dialog.js").Progress>}
 */
const rollout = (path, version) => readFresh(`${path}/members`, { version: String(version), limit: "1" });
