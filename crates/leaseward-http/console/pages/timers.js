// Timers: the list, and the page of each.

import { runTimer, stopRun } from "../actions/run-timer.js";
import { h, same } from "../dom.js";
import { explain, pathOf, read, readAll } from "../read.js";
import { explanation, heading, properties, recent, spec } from "../ui/detail.js";
import { link } from "../ui/links.js";
import { filter, list } from "../ui/list.js";
import { moodOf, status } from "../ui/status.js";
import { duration, time } from "../ui/time.js";

/**
 * @param {Api.Timer} timer
 * @returns {Content}
 */
function schedule({ spec: { cron, time_zone: zone, every } }) {
  return cron ? [h("code", {}, cron), ` ${zone ?? "UTC"}`] : ["every ", duration(every)];
}

/** @returns {Promise<Content>} */
export async function timersPage() {
  /** @type {Api.Timer[]} */
  const timers = await readAll("/v1/timers");
  const rows = timers.map((timer) => [
    link("timer", timer.name), [status(timer.state), timer.waiting_for && ` ${timer.waiting_for}`], schedule(timer),
    time(timer.next_runs[0]), time(timer.last?.started), timer.last && status(timer.last.result),
  ]);
  return [
    h("h1", {}, "Timers"),
    filter(),
    list([["timer"], ["state", "text"], ["schedule"], ["next run"], ["last run"], ["result"]], rows, "Timers"),
    timers.length > 0 ? same("leaseward timer ls") : same("leaseward timer apply -f FILE", "define one"),
  ];
}

/**
 * @param {string[]} parts
 * @returns {Promise<Content>}
 */
export async function timerPage([name]) {
  const path = pathOf("timers", name);
  /** @type {[Api.Timer, Api.Explanation, Api.List<Api.Attempt>]} */
  const [timer, why, history] = await Promise.all([read(path), explain("timer", name), read(`${path}/history`)]);
  const onMachines = Boolean(timer.spec.command?.length);
  const rows = history.items.toReversed().map((attempt) => [
    time(attempt.started ?? attempt.due),
    [status(attempt.result), attempt.exit_code ? ` exit ${attempt.exit_code}` : null],
    attempt.run_id,
    attempt.attempt?.toString(),
    onMachines ? link("machine", attempt.worker) : attempt.worker,
    duration(attempt.duration),
    attempt.output && h("div", { class: "log" }, h("pre", {}, attempt.output)),
  ]);
  const hasFailed = timer.last !== null && moodOf(timer.last.result) === "bad";
  return [
    heading(`timer/${name}`, status(timer.state), runTimer(name), stopRun(timer)),
    properties({
      schedule: schedule(timer),
      "next runs": timer.next_runs.slice(0, 3).map((at) => h("div", {}, time(at))),
      "eligible workers": String(timer.workers),
    }),
    explanation(why, hasFailed ? "bad" : moodOf(timer.state), { machine: onMachines ? [timer.running?.worker, timer.last?.worker] : [] }),
    h("h2", {}, "Runs"),
    filter(),
    list([["started"], ["result"], ["run", "text"], ["attempt", "number"], ["worker"], ["took", "number"], ["output", "text"]], rows, "Runs", { keepsOrder: true }),
    recent(why.events),
    spec(timer.spec),
  ];
}
