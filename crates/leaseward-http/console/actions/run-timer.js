// The actions that run a timer outside its schedule, and stop a run.

import { h } from "../dom.js";
import { pathOf } from "../read.js";
import { ask } from "../voter.js";
import { quoted } from "../words.js";
import { actionButton } from "./dialog.js";
import { dryRun, readFresh } from "./request.js";

/**
 * @param {string} name
 * @returns {Content}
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
  /** @type {Api.List<Api.Attempt> & { outcome: Api.Outcome }} */
  const { items, outcome } = await readFresh(`${path}/history`, { run: id });
  const output = items.findLast((attempt) => attempt.run_id === id)?.output;
  return { outcome, details: output && h("div", { class: "log", tabindex: 0 }, h("pre", {}, output)) };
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
    /** @type {() => Promise<import("./dialog.js").Progress>} */
    const progress = () => readFresh(`${path}/history`, { stopped: id });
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
