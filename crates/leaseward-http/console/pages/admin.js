// Nodes, certificates and tokens.

import { identity } from "../actions/identity.js";
import { h, same } from "../dom.js";
import { POLL_MS, explain, read, readAll } from "../read.js";
import { explanation, heading, recent } from "../ui/detail.js";
import { link } from "../ui/links.js";
import { filter, list } from "../ui/list.js";
import { status } from "../ui/status.js";
import { duration, time } from "../ui/time.js";

/**
 * @param {Api.Node} node
 * @returns {HTMLElement}
 */
const nodeState = (node) => (node.up ? status("up") : status(node.quarantined ? "out of service" : "unreachable", "bad"));

/** @returns {Promise<Content>} */
export async function adminPage() {
  /** @type {[Api.Cluster, Api.Tls, Content]} */
  const [cluster, tls, tokenLists] = await Promise.all([read("/v1/cluster", POLL_MS), read("/v1/tls"), tokens()]);
  return [
    h("h1", {}, "Admin"),
    filter(),
    h("h2", {}, "Nodes"),
    nodeList(cluster, [...cluster.voters, ...cluster.learners]),
    same("leaseward node ls"),
    h("h2", {}, "Certificates"),
    certificates(tls),
    h("h2", {}, "Access tokens"),
    tokenLists,
    h("h2", {}, "API"),
    h("p", {}, h("a", { href: "/v1/openapi.json" }, "OpenAPI document")),
  ];
}

/**
 * @param {Api.Cluster} cluster
 * @param {Api.Node[]} nodes
 * @returns {Content}
 */
function nodeList({ node_stats: stats = {} }, nodes) {
  const rows = nodes.map((node) => [
    link("node", node.name), nodeState(node), node.witness ? `${node.role}, witness` : node.role, node.lag?.toString(),
    duration(stats[node.name]?.clock_offset_ms), duration(stats[node.name]?.fsync_p99_ms),
    node.version && `${node.version}, level ${node.feature_level}`, node.api_address, node.peer_address,
  ]);
  return list([["node"], ["state"], ["role"], ["lag", "number"], ["clock offset", "number"], ["fsync p99", "number"], ["version"], ["API"], ["peer"]], rows, "Nodes");
}

/**
 * @param {Api.Tls} tls
 * @returns {Content}
 */
function certificates({ mode, rotation, items }) {
  const rows = items.map((one) => [
    link(one.role === "member" ? "machine" : "node", one.name), status(one.state), one.role, time(one.expires),
    one.expires && duration(Math.max(0, Date.parse(one.expires) - Date.now())),
    one.fingerprint && h("code", {}, one.fingerprint),
  ]);
  return [
    h("p", { class: mode === "require" ? "dim" : "notice" }, `TLS mode: ${mode}.`,
      mode !== "require" && " Plaintext is accepted.", rotation && ` A CA rotation is in progress: ${rotation}.`),
    rows.length > 0 && list([["name"], ["state"], ["role"], ["expires"], ["left", "number"], ["fingerprint", "text"]], rows, "Certificates"),
    same("leaseward cert ls"),
  ];
}

/** @returns {Promise<Content>} */
async function tokens() {
  if (!identity().roles.includes("admin")) return h("p", { class: "dim" }, "Listing tokens needs the admin role.");
  /** @type {[Api.Token[], Api.JoinToken[]]} */
  const [access, join] = await Promise.all([readAll("/v1/tokens"), readAll("/v1/join-tokens")]);
  const accessRows = access.map((token) => [
    link("token", token.name), status(token.over ? "expired" : "valid"), token.roles.join(", "), time(token.until) ?? "never",
    time(token.made), token.by,
  ]);
  const joinRows = join.map((token) => [
    token.name, token.role, token.machine ?? "any", time(token.until), link(token.role === "member" ? "machine" : "node", token.used_by),
  ]);
  return [
    access.length === 0
      ? h("p", { class: "notice" }, "No token exists, so access control is off.")
      : list([["token"], ["state"], ["roles", "text"], ["expires"], ["created"], ["by", "text"]], accessRows, "Access tokens"),
    same("leaseward token ls"),
    h("h2", {}, "Join tokens"),
    list([["token"], ["role"], ["machine"], ["expires"], ["used by"]], joinRows, "Join tokens"),
  ];
}

/**
 * @param {string[]} parts
 * @returns {Promise<Content>}
 */
export async function nodePage([name]) {
  /** @type {[Api.Cluster, Api.Explanation]} */
  const [cluster, why] = await Promise.all([read("/v1/cluster", POLL_MS), explain("node", name, POLL_MS)]);
  const all = [...cluster.voters, ...cluster.learners];
  const nodes = all.filter((node) => node.name === name);
  return [
    heading(`node/${name}`, nodes.map(nodeState)),
    nodeList(cluster, nodes),
    explanation(why, nodes.every((node) => node.up) ? "good" : "bad", { node: all.map((node) => node.name) }),
    recent(why.events),
  ];
}
