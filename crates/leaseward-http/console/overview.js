// @ts-check
// The cluster at a glance: the words of `leaseward status`, who votes, and what the loss of one would do.

import { share, state } from "./state.js";
import { h, same, table } from "./dom.js";
import { story } from "./events.js";
import { loss } from "./quorum.js";
import { ask } from "./voter.js";

/** Whether voters answer is in no revision: they are asked so often, in milliseconds. */
const VOTERS_EACH = 2000;

const EVENTS_LISTED = 10;

/** @type {Record<string, import("./words.js").Phase>} */
const HEALTH = {
  ok: { sign: "●", word: "ok", mood: "good", means: "the cluster is healthy" },
  degraded: { sign: "◐", word: "degraded", mood: "moving", means: "the cluster works but needs attention" },
  down: { sign: "✖", word: "down", mood: "bad", means: "nothing can be committed" },
};

/** @param {Record<string, number>} counts */
const sum = (counts) => Object.values(counts).reduce((all, count) => all + count, 0);
/** @param {Record<string, number>} counts */
const words = (counts) => Object.entries(counts).map(([word, count]) => `${count} ${word.replaceAll("_", " ")}`).join(", ");

/** @param {string} name @param {number} good @param {number} all @param {string} said */
const bar = (name, good, all, said) => h("div", { class: "bar" }, h("strong", {}, name), all > 0 ? share(good, all) : h("span", { class: "dim" }, "none"), h("span", {}, said));

export async function overview() {
  const [cluster, events] = await Promise.all([ask("/v1/cluster?consistency=stale", VOTERS_EACH), ask(`/v1/events?consistency=stale&limit=${EVENTS_LISTED}`)]);
  return [
    h("h1", {}, "Overview"),
    h("p", { class: `notice ${HEALTH[cluster.health].mood}` }, state(HEALTH[cluster.health]), " ", cluster.sentence),
    h("p", { class: "dim" }, `leader ${cluster.leader ?? "none"} · term ${cluster.term} · machines: ${words(cluster.machines) || "none"} · cluster ${cluster.cluster}`),
    h("p", { class: "dim" }, backend(cluster.leasing)),
    bar("Leases", cluster.leases.held ?? 0, sum(cluster.leases), words(cluster.leases)),
    bar("Servers", cluster.servers.running ?? 0, sum(cluster.servers), words(cluster.servers)),
    bar("Sync", cluster.in_sync.of, cluster.in_sync.all, `${cluster.sets} config ${cluster.sets === 1 ? "set" : "sets"}: members with the newest version, of all that ever reported`),
    cluster.warnings.length > 0 && [h("h2", {}, "Warnings"), h("ul", { "data-warnings": true }, cluster.warnings.map((/** @type {string} */ warning) => h("li", {}, warning)))],
    h("h2", {}, "Voters"),
    table([["voter"], ["role"], ["status"], ["lag", "number"], ["impact of failure", "text"]], cluster.voters.map((/** @type {any} */ voter) => row(voter, loss(cluster.voters, voter, cluster.leasing))), "Voters"),
    cluster.learners.length > 0 && [
      h("h2", {}, "Non-voting nodes"),
      table([["node"], ["role"], ["status"], ["lag", "number"], ["impact of failure", "text"]], cluster.learners.map((/** @type {any} */ node) => row(node, null)), "Non-voting nodes"),
    ],
    h("p", { class: "dim" }, "Lag is the number of log entries behind the leader. For clock skew and disk sync time, see the wall clock and log sync metrics at each voter's /metrics."),
    same("leaseward status"),
    h("h2", {}, "Recent events ", h("a", { href: "#/events", "data-key": "all-events" }, "all")),
    story(events.items.slice(-EVENTS_LISTED).reverse(), "Recent events"),
  ];
}

/** @param {any} node @param {import("./words.js").Phase | null} lost */
function row(node, lost) {
  const up = node.up ? { sign: "●", word: "up", mood: /** @type {const} */ ("good"), means: "the node responded to the last probe" } : { sign: "✖", word: node.quarantined ? "out of service" : "unreachable", mood: /** @type {const} */ ("bad"), means: node.quarantined ?? "the node did not respond" };
  return [
    node.name,
    node.witness ? `${node.role}, witness` : node.role,
    [state(up), node.answered_in && ` in ${node.answered_in}`],
    node.lag === null || node.lag === undefined ? "unknown" : String(node.lag),
    lost ? [state(lost), ` ${lost.means}`] : "no effect on quorum",
  ];
}

/** @param {any} leasing */
function backend(leasing) {
  if (!leasing?.database) return "leasing: raft";
  const outage = leasing.survived_outage_ms === undefined ? "" : ` · servers survive a database outage of ${leasing.survived_outage_ms / 1000}s`;
  return `leasing: ${leasing.database} · schema ${leasing.schema}${outage}`;
}
