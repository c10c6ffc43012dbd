// Leases: the list, and the page of each.

import { choose } from "../address.js";
import { field, h, same } from "../dom.js";
import { explain, read } from "../read.js";
import { explanation, heading, properties, recent, tags } from "../ui/detail.js";
import { link } from "../ui/links.js";
import { filter, list } from "../ui/list.js";
import { moodOf, status } from "../ui/status.js";
import { duration, millis, time } from "../ui/time.js";

/** Renewals change the remaining time without a new revision. */
const REFRESH_MS = 1000;

/** A cluster can have far more leases than a page should load every second. */
const LOADED_MAX = 1000;

/**
 * @param {string} prefix
 * @param {number} limit
 * @returns {Promise<Api.List<Api.Lease>>}
 */
const load = (prefix, limit) => read(`/v1/leases?${new URLSearchParams({ prefix, limit: String(limit) })}`, REFRESH_MS);

/**
 * @param {Api.Lease} lease
 * @returns {Content}
 */
function holderOf({ name, holder }) {
  if (name.startsWith("service/")) return link("server", holder);
  return name.startsWith("server/") ? link("machine", holder) : holder;
}

/**
 * @param {Api.Lease} lease
 * @returns {Content}
 */
function timeLeft({ remaining, ttl }) {
  if (!ttl || !remaining) return ttl && "unknown";
  const left = Math.floor(millis(remaining) / 100) * 100;
  return h("span", { class: "left" }, h("progress", { max: millis(ttl), value: left, "aria-label": "time left" }), " ", duration(left));
}

/**
 * @param {string[]} _parts
 * @param {URLSearchParams} chosen
 * @returns {Promise<Content>}
 */
export async function leasesPage(_parts, chosen) {
  const { items, next_page: more } = await load(chosen.get("prefix") ?? "", LOADED_MAX);
  const rows = items.map((lease) => [
    link("lease", lease.name), status(lease.state), holderOf(lease), lease.host, lease.token, duration(lease.ttl), timeLeft(lease),
    time(lease.held_since), String(lease.waiting.length),
  ]);
  return [
    h("h1", {}, "Leases"),
    filter(field("lease-prefix", "name prefix", chosen.get("prefix"), (prefix) => choose({ prefix }))),
    more && h("p", { class: "notice" }, `Only the first ${LOADED_MAX} leases are loaded. Enter a name prefix to find others.`),
    list([["lease", "text"], ["state"], ["holder", "text"], ["host"], ["token", "number"], ["TTL", "number"], ["left"], ["since"], ["waiting", "number"]], rows, "Leases"),
    same("leaseward lease ls"),
  ];
}

/**
 * @param {string[]} parts
 * @returns {Promise<Content>}
 */
export async function leasePage([name]) {
  /** @type {[Api.List<Api.Lease>, Api.Explanation, Api.List<Api.Event>]} */
  const [{ items }, why, events] = await Promise.all([
    load(name, 1), explain("lease", name, REFRESH_MS), read(`/v1/events?${new URLSearchParams({ kinds: "lease", prefix: name })}`),
  ]);
  const lease = items.find((one) => one.name === name);
  const history = events.items.filter((event) => event.subject === name);
  const word = lease?.state ?? "free";
  return [
    heading(`lease/${name}`, status(word)),
    lease && properties({
      holder: holderOf(lease),
      host: lease.host,
      "fencing token": lease.token,
      session: link("session", lease.session),
      TTL: duration(lease.ttl),
      left: timeLeft(lease),
      since: time(lease.held_since),
      metadata: tags(lease.meta),
    }),
    explanation(why, moodOf(word)),
    // Leases whose names begin with this one can fill the page of events.
    recent(history.length > why.events.length ? history : why.events),
  ];
}
