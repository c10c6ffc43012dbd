// @ts-check
// What goes on now: a strip below every page, and an operation with its steps.

import { h, same, show, table } from "./dom.js";
import { POLL_MS } from "./read.js";
import { state } from "./state.js";
import { link, prose } from "./ui/links.js";
import { duration, time } from "./ui/time.js";
import { ask } from "./voter.js";
import { quoted } from "./words.js";

/** More are counted. */
const SHOWN = 6;

/** @type {Record<string, import("./words.js").Phase>} */
const PHASES = {
  running: { sign: "◐", word: "running", mood: "moving", means: "the operation is in progress" },
  done: { sign: "●", word: "done", mood: "good", means: "the operation completed" },
  failed: { sign: "✖", word: "failed", mood: "bad", means: "the operation will not complete without intervention" },
  superseded: { sign: "–", word: "superseded", mood: "idle", means: "a later request replaced the operation" },
};

/**
 * Polls while `isRunning`, because an operation ends without a new revision once its server has stayed up.
 * @param {string} path
 * @param {(answer: any) => boolean} isRunning
 * @returns {Promise<any>}
 */
async function askWhile(path, isRunning) {
  const answer = await ask(path);
  return isRunning(answer) ? ask(path, POLL_MS) : answer;
}

/** Rewrites the strip: rollouts on their way, and what somebody asked for and is not so yet. */
export async function strip() {
  const [operations, sets] = await Promise.all([
    askWhile("/v1/operations?consistency=stale&running=true&limit=100", (list) => list.items.length > 0),
    ask("/v1/configs?consistency=stale&rolling=true&limit=100"),
  ]);
  const going = [...sets.items.map(rollout), ...operations.items.map(asked)];
  const more = going.length - SHOWN;
  const strip = /** @type {HTMLElement} */ (document.getElementById("running"));
  strip.hidden = going.length === 0;
  show(strip, h("strong", {}, "In progress"), going.slice(0, SHOWN), more > 0 && h("span", { class: "dim" }, `and ${more}${operations.next_page || sets.next_page ? " or more" : ""} more`));
}

/** @param {any} set */
function rollout(set) {
  const { version, released, members, halted } = set.rollout;
  const word = halted ? "✖ halted" : "◐";
  return h("a", { href: `#/config/${encodeURIComponent(set.name)}`, "data-key": `rollout-${set.name}`, title: halted ?? "the version is released to members in steps" }, `${word} config/${set.name} v${version}: ${released.length} of ${members}`);
}

/** @param {any} one */
const asked = (one) => h("a", { href: `#/operation/${one.id}`, "data-key": `operation-${one.id}`, title: one.sentence }, `◐ ${one.verb} ${one.subject}${one.to ? ` to ${one.to}` : ""}`);

/** @param {string} id */
export async function operation(id) {
  const found = await askWhile(`/v1/operations/${encodeURIComponent(id)}?consistency=stale`, ({ phase }) => phase === "running");
  const steps = found.steps.map((/** @type {any} */ step) => [time(step.at), prose(step.text, { machine: [found.to] })]);
  return [
    h("h1", {}, `${found.verb} `, prose(found.subject), found.to && [" to ", link("machine", found.to)]),
    h("p", {}, state(PHASES[found.phase]), " ", prose(found.sentence)),
    ...found.waits.map((/** @type {any} */ wait) => h("p", {}, link("server", wait.server), " is waiting: ", prose(wait.why))),
    h("p", { class: "dim" }, "requested ", time(found.asked), found.ended && [" · ended ", time(found.ended)], found.out_of_service && [" · out of service for ", duration(found.out_of_service)]),
    table([["time", "when"], ["event", "text"]], steps, "Steps"),
    same(`leaseward events --for ${quoted(found.subject)}`),
  ];
}
