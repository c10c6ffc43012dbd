// @ts-check
// One member of a config set, with all that its cluster knows of it, and what that does not.

import { h, same, table } from "./dom.js";
import { story } from "./events.js";
import { localEdits } from "./pages/edits.js";
import { state } from "./state.js";
import { link } from "./ui/links.js";
import { time } from "./ui/time.js";
import { all, ask } from "./voter.js";
import { balancer, howFar, phaseOf, quoted, shownPhase, since } from "./words.js";

const STALE = "consistency=stale";

/** Events of a member. */
const EVENTS_LISTED = 20;

/** @param {string} set @param {string} machine */
export async function member(set, machine) {
  const api = `/v1/configs/${encodeURIComponent(set)}`;
  const [{ policy }, members, events] = await Promise.all([
    ask(`${api}?${STALE}`),
    all(`${api}/members?${STALE}&prefix=${encodeURIComponent(machine)}`),
    ask(`/v1/events?${STALE}&kinds=config&prefix=${encodeURIComponent(set)}&limit=1000`),
  ]);
  const found = members.items.find((/** @type {any} */ one) => one.machine === machine);
  const head = h("h1", {}, h("a", { href: `#/config/${encodeURIComponent(set)}`, "data-key": "set" }, `config/${set}`), " on ", link("machine", machine));
  if (!found) return [head, h("p", { class: "notice bad" }, `${machine} is not a member of this set: the machine lacks the required labels or does not exist.`), same("leaseward machine ls")];
  const own = events.items.filter((/** @type {any} */ event) => event.subject === set && event.data.machine === machine);
  return [head, facts(set, found, own, policy, members.version), pane(found, policy), localEdits(set, found, policy), commands(set, found), happened(set, own)];
}

/** @param {string} set @param {any} found @param {any[]} own @param {any} policy @param {number} newest */
function facts(set, found, own, policy, newest) {
  const phase = phaseOf(shownPhase(found, newest));
  const begun = since(own, found.phase);
  const told = balancer(found, policy);
  const rows = [
    ["state", [state(phase), ` ${phase.means}`]],
    ["since", begun ? time(begun) : "unknown: the events were compacted, or the member never reported"],
    ["live version", found.applied ? `v${found.applied}` : "none"],
    ["desired version", found.wanted ? `v${found.wanted}` : "no change"],
    ["progress", howFar({ phase: found.phase, version: found.version, applied: found.applied, done: found.done, total: found.total, eta: found.eta, connected: true }) || "–"],
    ["agent", found.connected ? "connected" : "not connected: showing its last report"],
    ["reported", found.at ? time(found.at) : "never"],
    ["pinned", found.pin ? `${found.pin.version ? `v${found.pin.version}` : "current files"}, ${found.pin.machine ? "this member" : "all members"}${found.pin.by ? `, by ${found.pin.by}` : ""}${found.pin.why ? `: ${found.pin.why}` : ""}` : "no"],
    ["load balancer status", [h("code", {}, told.word), ` ${told.why}`]],
  ];
  return [
    table([["property"], ["value", "text"]], rows, `${set} on ${found.machine}`),
    h("p", { class: "dim" }, "The cluster does not track a member's retries or whether a load balancer polls it. Agents never report a weight or maint. Another set may also drain the machine: ", h("code", {}, "GET /readyz"), " at its ", h("code", {}, "machine.readiness"), " address is authoritative."),
  ];
}

/** What it said, in full. @param {any} found @param {any} policy */
function pane(found, policy) {
  const programs = ["check", "reload"].filter((what) => policy[what]).map((what) => `${what}: ${hookText(policy[what])}`);
  return [
    found.running && [h("h2", {}, "Running hook"), h("p", {}, `${found.running.what} since `, time(found.running.since), `, timeout ${found.running.timeout}`), h("pre", {}, found.running.command)],
    found.why && [h("h2", {}, found.version ? `Details for v${found.version}` : "Details"), h("pre", { "data-why": true }, found.why)],
    found.paths?.length > 0 && [h("h2", {}, "Drifted files"), h("ul", { class: "mono" }, found.paths.map((/** @type {string} */ path) => h("li", {}, path)))],
    programs.length > 0 && h("p", { class: "dim" }, `Hooks: ${programs.join(" · ")}. Output is reported when a hook fails${policy.key ? ", but never for an encrypted set" : ""}.`),
  ];
}

/** @param {string} set @param {any} found */
function commands(set, found) {
  const [name, machine] = [quoted(set), quoted(found.machine)];
  return [
    h("h2", {}, "Actions"),
    same(`leaseward config sync ${name} --machine ${machine}`, "⚠ destructive: overwrite edits made by hand"),
    found.pin?.machine ? same(`leaseward config unpin ${name} --machine ${machine}`, "⚠ destructive: unpin, which replaces the pinned files") : same(`leaseward config pin ${name} --machine ${machine} --as-is -m 'why'`, "pin the current files"),
  ];
}

/** @param {string} set @param {any[]} own */
function happened(set, own) {
  if (own.length === 0) return null;
  return [h("h2", {}, "Recent events"), story(own.slice(-EVENTS_LISTED).reverse(), "Recent events"), same(`leaseward events --for config/${quoted(set)}`)];
}

/** Describes a hook of a policy. @param {any} hook */
function hookText({ command, signal, restart, server, user }) {
  const action = command?.join(" ") ?? signal ?? (restart ? "restart" : "reload");
  return [action, server && `(server ${server})`, user && `(user ${user})`].filter(Boolean).join(" ");
}
