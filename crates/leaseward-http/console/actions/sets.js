// Actions that replace the files of a config set.

import { h } from "../dom.js";
import { pathOf } from "../read.js";
import { share } from "../state.js";
import { link } from "../ui/links.js";
import { all, ask } from "../voter.js";
import { howFar, quoted } from "../words.js";
import { actionButton } from "./dialog.js";
import { dryRun } from "./request.js";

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
 * @returns {HTMLElement}
 */
export function rollBack(set, to) {
  const path = pathOf("configs", set);
  return actionButton({
    verb: "Roll back", subject: `config/${set} to v${to}`, set, input: { label: "message", initial: `back to v${to}` },
    danger: "The members replace their files, including edits made by hand, and run the set's reload hook.",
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
      ];
      const command = `leaseward config rollback ${quoted(set)} --to ${to} -m ${quoted(message)}`;
      return { content, command, write, progress: (/** @type {{ version: number }} */ made) => rollout(path, made.version) };
    },
  });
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
    const progress = (/** @type {Api.ConfigSet} */ after) => rollout(path, after.version, action === "resume" ? now.failed : []);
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
 * @param {string[]} [ignored] members that the rollout does not wait for
 * @returns {Promise<import("./dialog.js").Progress>}
 */
async function rollout(path, version, ignored = []) {
  /** @type {[Api.ConfigSet, Api.List<Api.Member>]} */
  const [set, { items }] = await Promise.all([ask(path, 0), all(`${path}/members?consistency=stale`)]);
  const behind = items.filter((member) => member.applied !== version || member.phase !== "applied");
  const awaited = behind.filter((member) => member.connected && !member.pinned && member.phase !== "disabled")
    .filter((member) => !ignored.includes(member.machine));
  const content = [
    h("p", {}, `v${version} is applied on `, share(items.length - behind.length, items.length)),
    set.rollout?.halted && h("p", { class: "notice bad" }, `The rollout is halted: ${set.rollout.halted}`),
    shortList(behind.map((member) => [link("machine", member.machine), `: ${member.phase} ${howFar(member)}`])),
  ];
  if (set.version > version) return { phase: "superseded", content };
  if (awaited.length === 0) return { phase: "done", content };
  const isRejected = awaited.every((member) => member.phase === "rejected" && member.version === version);
  return { phase: isRejected || set.rollout?.halted ? "failed" : "running", content };
}
