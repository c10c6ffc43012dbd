// Warns on every page while the serving node's state may be out of date. Without a leader, that state still says
// "running" of servers that have stopped.

import { h, show } from "../dom.js";
import { POLL_MS } from "../read.js";
import { fetched } from "../voter.js";
import { span } from "./time.js";

/** Longer than an election. */
const AGE_MAX_MS = 3000;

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
    return "This node does not respond.";
  }
}

/** @returns {Promise<never>} */
export async function watchStaleness() {
  const banner = /** @type {HTMLElement} */ (document.getElementById("stale"));
  for (;;) {
    if (!document.hidden && !document.getElementById("token")) {
      const found = await problem();
      banner.hidden = found === null;
      show(banner, found && [h("strong", {}, "✖ This page may be out of date. "), found, " Try another voter."]);
    }
    await new Promise((done) => setTimeout(done, POLL_MS));
  }
}
