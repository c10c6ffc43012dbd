// The action that runs a timer outside its schedule.

import { h } from "../dom.js";
import { pathOf, read } from "../read.js";
import { ask } from "../voter.js";
import { quoted } from "../words.js";
import { actionButton } from "./dialog.js";
import { dryRun } from "./request.js";

/**
 * @param {string} name
 * @returns {HTMLElement}
 */
export function runTimer(name) {
  const path = pathOf("timers", name);
  const plan = async () => {
    const write = { path: `${path}/run` };
    await dryRun(write);
    /** @type {Api.Timer} */
    const { spec, workers, waiting_for: obstacle } = await ask(path, 0);
    const content = [
      h("p", {}, `Runs the timer once, after any run in progress. The schedule stays. Eligible workers: ${workers}.`),
      spec.command?.length ? h("pre", {}, spec.command.map(quoted).join(" ")) : null,
      obstacle && h("p", { class: "notice" }, `The run would wait: ${obstacle}`),
    ];
    const progress = (/** @type {{ run_id: string }} */ run) => attempts(path, run.run_id);
    return { content, command: `leaseward timer run ${quoted(name)}`, write, progress };
  };
  return actionButton({ verb: "Run now", subject: `timer/${name}`, plan });
}

/**
 * @param {string} path
 * @param {string} id
 * @returns {Promise<import("./dialog.js").Progress>}
 */
async function attempts(path, id) {
  /** @type {[Api.Timer, Api.List<Api.Attempt>]} */
  const [timer, history] = await Promise.all([read(path), read(`${path}/history`)]);
  const last = [...history.items, timer.running].findLast((attempt) => attempt?.run_id === id);
  if (!last) return { phase: "running", content: h("p", {}, `Run ${id} has not started. ${timer.waiting_for ?? ""}`) };
  const content = [
    h("p", {}, `Run ${id}, attempt ${last.attempt} on ${last.worker}: ${last.result}`),
    last.output && h("pre", {}, last.output),
  ];
  if (last.result === "running" || last.retried) return { phase: "running", content };
  return { phase: last.result === "succeeded" ? "done" : "failed", content };
}
