// The key-value store: its size and keys, and the page of each key. Only that page loads a value.

import { identity } from "../actions/identity.js";
import { address, choose } from "../address.js";
import { field, h, pressed, same } from "../dom.js";
import { read } from "../read.js";
import { heading, properties } from "../ui/detail.js";
import { list } from "../ui/list.js";
import { status } from "../ui/status.js";
import { size } from "../words.js";

const KEYS_ROLE = /^keys(?:-read)?:/;

/** The keys that a page shows. */
const SHOWN_MAX = 200;

/** The API's pages that one search reads. Each covers up to 20,000 keys. */
const SEARCHED_PAGES_MAX = 50;

/**
 * Returns the prefixes that the user may list. The API makes the check that counts.
 * @returns {string[]}
 */
function allowedPrefixes() {
  const { roles } = identity();
  if (roles.includes("admin") || roles.includes("operator")) return [""];
  return roles.filter((role) => KEYS_ROLE.test(role)).map((role) => role.replace(KEYS_ROLE, ""));
}

/**
 * @param {string[]} _parts
 * @param {URLSearchParams} chosen
 * @returns {Promise<Content>}
 */
export async function keysPage(_parts, chosen) {
  /** @type {Api.KvStatus} */
  const store = await read("/v1/kv");
  const bar = h("progress", { max: store.quota_bytes, value: store.bytes, "aria-label": "Share of the quota" });
  return [
    heading("Keys", store.importing && status("importing")),
    properties({
      keys: String(store.keys),
      leases: String(store.leases),
      size: [bar, ` ${size(store.bytes)} of ${size(store.quota_bytes)}`],
      history: size(store.history_bytes),
      revision: store.revision,
    }),
    store.importing ? h("p", { class: "notice" }, "Clients are refused until the import ends.") : await keyList(chosen.get("prefix"), chosen.get("contains") ?? ""),
    same("leaseward kv ls"),
  ];
}

/**
 * Returns the first keys that have the prefix and contain the text.
 * @param {string} prefix
 * @param {string} contains
 * @returns {Promise<Api.List<Api.Key>>}
 */
async function search(prefix, contains) {
  /** @type {Api.List<Api.Key>} */
  const found = { items: [] };
  for (let pages = 0; pages < SEARCHED_PAGES_MAX; pages += 1) {
    const query = { prefix, contains, limit: SHOWN_MAX - found.items.length, page: found.next_page };
    const given = Object.entries(query).flatMap(([name, value]) => (value ? `${name}=${encodeURIComponent(value)}` : []));
    /** @type {Api.List<Api.Key>} */
    const page = await read(`/v1/kv/keys?${given.join("&")}`);
    found.items.push(...page.items);
    found.next_page = page.next_page;
    if (!page.next_page || found.items.length >= SHOWN_MAX) break;
  }
  return found;
}

/**
 * @param {string | null} typed the prefix
 * @param {string} contains
 * @returns {Promise<Content>}
 */
async function keyList(typed, contains) {
  const allowed = allowedPrefixes();
  if (allowed.length === 0) return h("p", { class: "dim" }, "Listing keys needs keys-read:PREFIX, keys:PREFIX, operator or admin.");
  const prefix = typed ?? allowed[0];
  const more = { "data-filter": true, placeholder: allowed[0] };
  const input = h("div", { class: "fields" },
    field("prefix", "prefix", typed, (text) => choose({ prefix: text }), more),
    field("contains", "contains", contains, (text) => choose({ contains: text })));
  if (!allowed.some((start) => prefix.startsWith(start))) {
    return [input, h("p", { class: "dim" }, `This token may list only keys that start with: ${allowed.join(", ")}`)];
  }
  const page = await search(prefix, contains);
  const rows = page.items.map((key) => [
    h("a", { href: address("#/key", new URLSearchParams(key.name_base64 ? { base64: key.name_base64 } : { name: key.name })) }, key.name),
    h("span", { "data-sort": key.size }, size(key.size)), key.mod_revision, String(key.version), key.lease,
  ]);
  return [
    input,
    allowed.length > 1 && h("div", { class: "counts", role: "group", "aria-label": "Prefixes" },
      allowed.map((start) => pressed(`prefix-${start}`, prefix.startsWith(start), () => choose({ prefix: start }), start))),
    list([["key", "text"], ["size", "number"], ["mod revision", "number"], ["version", "number"], ["lease"]], rows, "Keys", { isFiltered: true }),
    page.next_page && h("p", { class: "dim" }, `These are the first ${rows.length} keys: type a longer prefix to see others.`),
  ];
}

/**
 * @param {string} base64
 * @returns {string}
 */
const percentEncoded = (base64) => [...atob(base64)].map((byte) => `%${byte.charCodeAt(0).toString(16).padStart(2, "0")}`).join("");

/**
 * @param {string[]} _parts
 * @param {URLSearchParams} chosen
 * @returns {Promise<Content>}
 */
export async function keyPage(_parts, chosen) {
  const exact = chosen.get("base64");
  /** @type {Api.Key} */
  const key = await read(`/v1/kv/key?key=${exact ? percentEncoded(exact) : encodeURIComponent(chosen.get("name") ?? "")}`);
  return [
    h("h1", {}, "Key"),
    properties({
      key: h("code", {}, key.name),
      size: size(key.size),
      "create revision": key.create_revision,
      "mod revision": key.mod_revision,
      version: String(key.version),
      lease: key.lease,
    }),
    h("h2", {}, key.value_base64 ? "Value, in base64" : "Value"),
    h("pre", {}, key.value ?? key.value_base64),
  ];
}
