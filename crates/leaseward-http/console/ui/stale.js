// Warns on every page while the serving node's state may be out of date. Without a leader, that state still says
// "running" of servers that have stopped.

import { h, show } from "../dom.js";
import { POLL_MS, read } from "../read.js";
import { fetched } from "../voter.js";
import { span } from "./time.js";

/** Longer than an election. */
const AGE_MAX_MS = 3000;

const NO_RESPONSE = "This node does not respond.";

/** The nodes as last listed. This node cannot list them when they are needed. @type {Api.Node[]} */
let nodes = [];

/** When the list is next loaded. */
let nodesDue = 0;

const NODES_EACH_MS = 60_000;

/** @returns {Promise<void>} */
async function rememberNodes() {
  if (Date.now() < nodesDue) return;
  nodesDue = Date.now() + NODES_EACH_MS;
  try {
    ({ items: nodes } = await read("/v1/nodes", 0));
  } catch {
    nodesDue = 0;
  }
}

/**
 * Links to this page on the other nodes.
 * @returns {Content}
 */
function otherVoters() {
  const others = nodes.filter(({ api_address: address }) => address && address !== location.host);
  const links = others.map(({ name, api_address: address }, index) => [
    index > 0 ? ", " : " Try another voter: ",
    h("a", { href: `${location.protocol}//${address}${location.pathname}${location.hash}` }, `${name} at ${address}`),
  ]);
  return nodes.length > 0 ? links : " Try another voter: `leaseward node ls -o wide` lists them.";
}

/** @returns {Promise<string | null>} */
async function problem() {
  try {
    const { ok, status, headers } = await fetched("/v1/whoami", "application/json", AbortSignal.timeout(AGE_MAX_MS));
    if (!ok) return status < 500 ? null : `This node responds with status ${status}.`;
    const age = Number(headers.get("leaseward-staleness-ms"));
    if (age <= AGE_MAX_MS) return null;
    const since = Number.isNaN(age) ? "since it started" : `for ${span(Math.round(age / 1000) * 1000)}`;
    return `This node has had no contact with a leader ${since}. Servers stop if their leases cannot be renewed.`;
  } catch {
    return NO_RESPONSE;
  }
}

/** @returns {Promise<never>} */
export async function watchStaleness() {
  const banner = /** @type {HTMLElement} */ (document.getElementById("stale"));
  for (;;) {
    if (!document.hidden && !document.getElementById("token")) {
      void rememberNodes();
      const found = await problem();
      banner.hidden = found === null;
      show(banner, found && [h("strong", {}, "✖ This page may be out of date. "), found, otherVoters()]);
      if (found === NO_RESPONSE) document.getElementById("loading")?.replaceChildren("Cannot load this page: the voter does not respond");
    }
    await new Promise((done) => setTimeout(done, POLL_MS));
  }
}
