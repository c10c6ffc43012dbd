// The actions that run a timer outside its schedule, and stop a run.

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

/**
 * The button names the run that the page shows, so it never stops a later one.
 * @param {Api.Timer} timer
 * @returns {Content}
 */
export function stopRun(timer) {
  const [path, [id]] = [pathOf("timers", timer.name), unfinished(timer)];
  if (!id || timer.state === "stopping") return null;
  const plan = async () => {
    const write = { path: `${path}/stop?${new URLSearchParams({ run: id })}` };
    await dryRun(write);
    if (!unfinished(await ask(path, 0)).includes(id)) throw new Error(`Run ${id} has already ended.`);
    const progress = async (/** @type {{ run_id: string | null }} */ stopped) => {
      if (!stopped.run_id) return { phase: "superseded", content: h("p", {}, `Run ${id} had already ended.`) };
      /** @type {Api.Timer} */
      const { running, last } = await read(path, 0);
      if (running?.run_id === id) return { phase: "running", content: h("p", {}, `Run ${id} is stopping on ${running.worker}.`) };
      const isLost = last?.run_id === id && last.result === "lost";
      return { phase: "done", content: h("p", {}, `Run ${id} ${isLost ? "is lost, and may run until it is fenced" : "has ended"}.`) };
    };
    const content = h("p", {}, `Stops run ${id}. It is not retried, and the schedule continues.`);
    return { content, command: `leaseward timer stop ${quoted(timer.name)} --run ${quoted(id)}`, write, progress };
  };
  const danger = "The job gets SIGTERM, and SIGKILL after its stop_grace.";
  return actionButton({ verb: "Stop run", subject: `timer/${timer.name}`, danger, plan });
}

/**
 * Returns the IDs of the runs that are in progress, wait for a retry, or are requested.
 * @param {Api.Timer} timer
 * @returns {string[]}
 */
const unfinished = ({ running, last, requested }) =>
  [running?.run_id, last?.retried ? last.run_id : null, requested].flatMap((id) => id ?? []);
