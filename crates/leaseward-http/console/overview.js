// @ts-check
// The cluster at a glance: the words of `leaseward status`, who votes, and what the loss of one would do.

import { state } from "./state.js";
import { h, same, table } from "./dom.js";
import { story } from "./events.js";
import { loss } from "./quorum.js";
import { link, prose } from "./ui/links.js";
import { problemList } from "./ui/problems.js";
import { summary } from "./ui/status.js";
import { duration } from "./ui/time.js";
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

/** @type {[string, string?][]} */
const NODE_COLUMNS = [["role"], ["status"], ["lag", "number"], ["clock offset", "number"], ["fsync p99", "number"], ["impact of failure", "text"]];

export async function overview() {
  const [cluster, events] = await Promise.all([ask("/v1/cluster?consistency=stale", VOTERS_EACH), ask(`/v1/events?consistency=stale&limit=${EVENTS_LISTED}`)]);
  return [
    h("h1", {}, "Overview"),
    h("p", { class: `notice ${HEALTH[cluster.health].mood}` }, state(HEALTH[cluster.health]), " ", prose(cluster.sentence, { node: [cluster.leader] })),
    h("div", { class: "cards" },
      summary("Servers", "#/servers", cluster.servers),
      summary("Machines", "#/machines", cluster.machines),
      summary("Leases", "#/leases", cluster.leases),
      summary("Config members", "#/config", { "in sync": cluster.in_sync.of, "out of sync": cluster.in_sync.all - cluster.in_sync.of }, false)),
    h("p", { class: "dim" }, "leader ", link("node", cluster.leader) ?? "none", ` · term ${cluster.term} · cluster ${cluster.cluster} · ${backend(cluster.leasing)}`),
    problemList(cluster.problems),
    h("h2", {}, "Voters"),
    table([["voter"], ...NODE_COLUMNS], cluster.voters.map((/** @type {any} */ voter) => row(cluster, voter, loss(cluster.voters, voter, cluster.leasing))), "Voters"),
    cluster.learners.length > 0 && [
      h("h2", {}, "Non-voting nodes"),
      table([["node"], ...NODE_COLUMNS], cluster.learners.map((/** @type {any} */ node) => row(cluster, node, null)), "Non-voting nodes"),
    ],
    h("p", { class: "dim" }, "Lag is the number of log entries behind the leader."),
    same("leaseward status"),
    h("h2", {}, "Recent events ", h("a", { href: "#/events", "data-key": "all-events" }, "all")),
    story(events.items.slice(-EVENTS_LISTED).reverse(), "Recent events"),
  ];
}

/** @param {Api.Cluster} cluster @param {any} node @param {import("./words.js").Phase | null} lost */
function row(cluster, node, lost) {
  const up = node.up ? { sign: "●", word: "up", mood: /** @type {const} */ ("good"), means: "the node responded to the last probe" } : { sign: "✖", word: node.quarantined ? "out of service" : "unreachable", mood: /** @type {const} */ ("bad"), means: node.quarantined ?? "the node did not respond" };
  return [
    link("node", node.name),
    node.witness ? `${node.role}, witness` : node.role,
    state(up),
    node.lag === null || node.lag === undefined ? "unknown" : String(node.lag),
    duration(cluster.node_stats?.[node.name]?.clock_offset_ms),
    duration(cluster.node_stats?.[node.name]?.fsync_p99_ms),
    lost ? [state(lost), ` ${lost.means}`] : "no effect on quorum",
  ];
}

/** @param {any} leasing */
function backend(leasing) {
  if (!leasing?.database) return "leasing: raft";
  const outage = leasing.survived_outage_ms === undefined ? "" : ` · servers survive a database outage of ${leasing.survived_outage_ms / 1000}s`;
  return `leasing: ${leasing.database} · schema ${leasing.schema}${outage}`;
}
