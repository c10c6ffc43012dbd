// What the loss of chosen hosts would do to the quorum and to the servers.

import { choose, now } from "../address.js";
import { field, h, pressed, same } from "../dom.js";
import { POLL_MS, read, readAll } from "../read.js";
import { link, prose } from "../ui/links.js";
import { list } from "../ui/list.js";
import { status } from "../ui/status.js";
import { duration } from "../ui/time.js";
import { quoted } from "../words.js";

const CHOICES_MAX = 100;

/** @returns {string[]} */
const chosenHosts = () => (now().get("down") ?? "").split(",").filter(Boolean);

/**
 * @param {string} name
 * @returns {void}
 */
function toggle(name) {
  const down = chosenHosts();
  choose({ down: (down.includes(name) ? down.filter((other) => other !== name) : [...down, name]).join(",") });
}

/** @returns {Promise<Content>} */
export async function whatIfPage() {
  /** @type {[Api.Machine[], Api.Cluster]} */
  const [machines, cluster] = await Promise.all([readAll("/v1/machines"), read("/v1/cluster", POLL_MS)]);
  const hosts = [...new Set([...cluster.voters, ...machines].map((host) => host.name))];
  const [down, search] = [chosenHosts().filter((name) => hosts.includes(name)), now().get("host") ?? ""];
  const offered = new Set([...hosts.filter((name) => name.includes(search)).slice(0, CHOICES_MAX), ...down]);
  const votes = (/** @type {string} */ name) => cluster.voters.some((voter) => voter.name === name);
  return [
    h("h1", {}, "What if"),
    h("p", {}, "Choose the hosts that fail. The failover planner runs on a copy of the state, so nothing changes."),
    h("div", { class: "fields" }, field("host", "find a host", search, (host) => choose({ host }), { "data-filter": true })),
    h("div", { class: "counts", role: "group", "aria-label": "Hosts" }, [...offered].sort().map((name) =>
      pressed(`down-${name}`, down.includes(name), () => toggle(name), down.includes(name) && "✖ ", name, votes(name) && " (voter)"))),
    down.length > 0 && (await outcome(cluster, down, machines.map((machine) => machine.name))),
  ];
}

/**
 * @param {Api.Cluster} cluster
 * @param {string[]} down
 * @param {string[]} machines
 * @returns {Promise<Content>}
 */
async function outcome({ voters, leasing }, down, machines) {
  const left = voters.filter(({ up, name }) => up && !down.includes(name) && !Object.hasOwn(leasing.node_problems ?? {}, name));
  const count = ` ${left.length} of ${voters.length} voters would be left, and the cluster needs ${leasing.voters_needed}.`;
  if (left.length < leasing.voters_needed) {
    return h("p", { class: "notice bad" }, status("the cluster stops", "bad"), count, " No lease could be renewed, so every server would stop.");
  }
  const quorum = h("p", { class: "notice good" }, status("the cluster keeps a leader", "good"), count);
  const lost = down.filter((name) => machines.includes(name));
  if (lost.length === 0) return quorum;
  /** @type {Api.Prediction} */
  const { sentence, servers } = await read(`/v1/whatif?${new URLSearchParams({ down: lost.join(",") })}`);
  const rows = servers.map((one) => [
    link("server", one.server), effect(one), link("machine", one.from), link("machine", one.to),
    one.to && duration(one.wait), one.to && duration(one.start), one.why_not && prose(one.why_not, { machine: machines }),
  ]);
  return [
    quorum,
    h("p", { class: `notice ${servers.some((one) => !one.to || !one.wait) ? "bad" : ""}` }, prose(sentence)),
    rows.length > 0 && list([["server"], ["effect"], ["from"], ["to"], ["wait", "number"], ["start", "number"], ["reason", "text"]], rows, "Effects"),
    same(`leaseward whatif machine ${quoted(lost.join(","))} down`),
  ];
}

/**
 * @param {Api.Predicted} one
 * @returns {HTMLElement}
 */
function effect({ from, to, wait, why_not: obstacle }) {
  if (!to) return status("unplaced");
  if (obstacle) return status("stays");
  if (!wait) return status("needs an operator", "bad");
  return status(from === to ? "restarts" : "moves");
}
