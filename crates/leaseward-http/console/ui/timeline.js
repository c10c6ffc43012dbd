// Draws an incident as swim lanes: one for each machine, one for the leader and one for the server's clients.
//
// Each step has its own row, because a step of 10 ms must stay readable beside one of 30 s.

import { h } from "../dom.js";
import { link } from "./links.js";
import { millis, span } from "./time.js";

/**
 * Times are milliseconds since the incident began. A step without `end` is a moment, and one without `machine` is the
 * leader's.
 * @typedef {{ machine?: string | null, label: string, mood: Mood, start: number, end?: number, isOpen?: boolean }} Step
 */

/** What goes on from a phase until the next one. Any other phase prepares a resource. @type {Map<string, [string, Mood]>} */
const ACTIVITIES = new Map([
  ["last_renewal", ["waits for the lease to expire", "moving"]],
  ["no_quorum", ["has no quorum", "bad"]],
  ["expired", ["fences the old instance", "moving"]],
  ["fenced", ["chooses a machine", "moving"]],
  ["stopped", ["chooses a machine", "moving"]],
  ["asked", ["orders the move", "moving"]],
  ["link", ["network link is down", "bad"]],
  ["crashed", ["crashed, waits to restart", "bad"]],
  ["suspended", ["is suspended", "idle"]],
  ["unhealthy", ["fails its health checks", "bad"]],
  ["stuck", ["cannot release a resource", "bad"]],
  ["stopping", ["stops the server", "moving"]],
  ["decided", ["takes the lease", "moving"]],
  ["exec", ["starts the server", "moving"]],
  ["repeated", ["retries the server, which keeps failing", "bad"]],
]);

/** Phases that take no time. @type {Map<string, [string, Mood]>} */
const MOMENTS = new Map([
  ["suspect", ["suspects the machine", "moving"]],
  ["prepared", ["prepares to take over", "idle"]],
  ["ready", ["first good check", "good"]],
  ["failed", ["reports the server as failed", "bad"]],
  ["abandoned", ["an operator stops the server", "idle"]],
]);

const OF_LEADER = ["no_quorum", "last_renewal", "suspect", "expired", "fenced", "stopped", "asked", "failed"];

/**
 * @param {Api.Timeline} found
 * @param {number} last the end of the incident, or the present
 * @returns {Step[]}
 */
function stepsOf({ incident: { phases, from }, machines }, last) {
  return phases.flatMap(({ name, after }, index) => {
    const base = { machine: OF_LEADER.includes(name) ? null : machines[index], start: millis(after) };
    const until = (/** @type {(name: string) => boolean} */ ends) => {
      const next = phases.slice(index + 1).find((phase) => ends(phase.name));
      // Two leaders' clocks may disagree.
      return Math.max(base.start, next ? millis(next.after) : last);
    };
    if (name === "prepared" && phases[index - 1]?.name === name && machines[index - 1] === machines[index]) return [];
    const [label, mood] = MOMENTS.get(name) ?? ACTIVITIES.get(name) ?? [`prepares: ${name}`, "moving"];
    if (MOMENTS.has(name)) return [{ ...base, label, mood }];
    const step = { ...base, label, mood, end: until((next) => next !== "suspect" && next !== "prepared") };
    if (name !== "last_renewal") return [step];
    const fenced = until((next) => next === "fenced" || next === "decided");
    return /** @type {Step[]} */ ([
      { machine: from, label: "last renewal", mood: "good", start: 0 },
      { machine: from, label: "silent, may still be running", mood: "idle", start: 0, end: fenced },
      step,
    ]);
  });
}

/**
 * Returns up to five round times for the axis.
 * @param {number} total
 * @returns {number[]}
 */
function ticks(total) {
  const unit = [86_400_000, 3_600_000, 60_000].find((size) => total > 4 * size) ?? 1;
  const power = unit * 10 ** Math.floor(Math.log10(total / unit / 4));
  const step = [1, 2, 5].map((factor) => factor * power).find((size) => total / size < 5) ?? 10 * power;
  return [0, 1, 2, 3, 4].map((index) => index * step).filter((at) => at < 0.93 * total);
}

/**
 * @param {Api.Timeline} found
 * @param {boolean} [isLive] whether an incident that has not ended is drawn up to the present
 * @returns {HTMLElement}
 */
export function timeline(found, isLive = true) {
  const { incident, outcome } = found;
  const elapsed = isLive && ["ongoing", "pending"].includes(outcome) ? Date.now() - Date.parse(incident.began) : 0;
  const last = Math.max(elapsed, ...incident.phases.map((phase) => millis(phase.after)));
  const bound = incident.bound ? millis(incident.bound) : null;
  const total = 1.05 * Math.max(last, bound ?? 0, 10);

  /** @type {(kind: string, start: number, end?: number, text?: Content) => HTMLElement} */
  const mark = (kind, start, end, text) => {
    const element = h("span", { class: kind }, text);
    element.style.left = `${(100 * start) / total}%`;
    if (end !== undefined) element.style.width = `${(100 * (end - start)) / total}%`;
    return element;
  };
  /** @type {(step: Step) => HTMLElement} */
  const row = ({ label, mood, start, end, isOpen }) => h("div", { class: "step" },
    h("span", {}, label),
    h("span", { class: "took" }, isOpen ? "no recovery" : end === undefined ? `at ${span(start)}` : span(end - start)),
    h("div", { class: "track" },
      ticks(total).map((at) => mark("gridline", at)),
      mark(`${end === undefined ? "moment" : "interval"} ${mood}`, start, end),
      bound !== null && mark("bound", bound)));
  /** @type {(name: Content, steps: Step[]) => Content} */
  const lane = (name, steps) => steps.length > 0 && h("div", { class: "lane" }, h("strong", {}, name), h("div", {}, steps.map(row)));

  const steps = stepsOf(found, last);
  const owners = [...new Set([incident.from, null, ...steps.map((step) => step.machine)])];
  const isOpen = outcome === "failed" || outcome === "abandoned";
  const broke = incident.phases.find((phase) => phase.name !== "asked" && phase.name !== "prepared");
  // A crash loop may have served in between.
  const isLoop = (incident.failures ?? 0) > 1;
  const start = incident.out_of_service && !isLoop ? last - millis(incident.out_of_service) : millis(broke?.after ?? "0s");
  return h("figure", { class: "timeline", "aria-label": "Timeline" },
    h("div", { class: "axis" }, ticks(total).map((at) => mark("tick", at, undefined, span(at)))),
    owners.map((owner) => lane(link("machine", owner) ?? "leader", steps.filter((step) => step.machine === owner))),
    outcome !== "pending" && lane("clients", [{ label: isLoop ? "interrupted again and again" : "out of service", mood: "bad", start, end: isOpen ? total : last, isOpen }]),
    bound !== null && h("div", { class: "axis" }, mark(`bound-label ${bound > total / 2 ? "before" : ""}`, bound, undefined, `bound ${span(bound)}`)),
    h("figcaption", { class: "dim" }, bound === null
      ? "No bound is drawn: it applies only to a lease that expired while the cluster had a leader."
      : "The bound covers the time until the server is placed: the TTL, clock drift and the grace period. The leader's commits and the server's start come on top."));
}
