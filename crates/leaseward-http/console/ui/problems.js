// The list of current problems, as `leaseward status` prints it.

import { h, table } from "../dom.js";
import { problemLink } from "./links.js";
import { status } from "./status.js";
import { time } from "./time.js";

const ROWS_MAX = 200;

/** @type {Record<string, Mood>} */
const MOODS = { critical: "bad", warning: "moving", info: "idle" };

/**
 * @param {Api.Problem[]} problems the most urgent first
 * @returns {Content}
 */
export function problemList(problems) {
  if (problems.length === 0) return null;
  const rows = problems.slice(0, ROWS_MAX).map((problem) => [
    status(problem.severity, MOODS[problem.severity]), problemLink(problem), time(problem.since), h("code", {}, problem.next),
  ]);
  return [
    h("h2", {}, "Warnings and outages"),
    h("div", { "data-warnings": true }, table([["severity"], ["problem", "text"], ["since"], ["next", "text"]], rows, "Problems")),
    problems.length > ROWS_MAX && h("p", { class: "dim" }, `and ${problems.length - ROWS_MAX} more: see leaseward status`),
  ];
}
