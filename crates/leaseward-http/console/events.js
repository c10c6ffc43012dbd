// @ts-check
// What happened: live, or a window of the past, page by page back to the oldest that is kept.

import { address, choose, now } from "./address.js";
import { field, h, pressed, same, table } from "./dom.js";
import { link, prose } from "./ui/links.js";
import { time } from "./ui/time.js";
import { Invalid, ask } from "./voter.js";
import { quoted } from "./words.js";

/** Events on a page. */
const SHOWN = 100;

const KINDS = ["config", "server", "service", "timer", "machine", "lease", "session", "token", "cluster"];

/** @param {Api.Event} event @returns {Content} */
const sentence = ({ kind, text, data }) => prose(text, { machine: [data.machine, kind === "server" && data.to], server: [data.server, kind === "service" && data.to] });

/** @param {any[]} items newest first @param {string} label */
export function story(items, label) {
  const row = (/** @type {any} */ event) => [time(event.at), event.kind, link(event.kind, event.subject), [sentence(event), event.data.principal && ` [${event.data.principal}]`]];
  return table([["time", "when"], ["kind"], ["object", "text"], ["event", "text"]], items.map(row), label);
}

/** @param {string[]} _ @param {URLSearchParams} chosen */
export async function events(_, chosen) {
  const asked = new URLSearchParams({ consistency: "stale", limit: String(SHOWN) });
  for (const name of ["kinds", "prefix", "since", "until", "before"]) {
    const value = chosen.get(name);
    if (value) asked.set(name, value);
  }
  // The form must stay, so that a wrong value can be corrected.
  const list = await ask(`/v1/events?${asked}`).catch((error) => {
    if (error instanceof Invalid) return { refusal: error.message };
    throw error;
  });
  const kinds = (chosen.get("kinds") ?? "").split(",").filter(Boolean);
  // As the address is by then: who clicks fast is ahead of the page.
  const turn = (/** @type {string} */ kind) => {
    const known = (now().get("kinds") ?? "").split(",").filter(Boolean);
    choose({ kinds: (known.includes(kind) ? known.filter((other) => other !== kind) : [...known, kind]).join(","), before: null });
  };
  const past = chosen.has("before") || chosen.has("until");
  return [
    h("h1", {}, "Events ", h("span", { class: "dim" }, past ? "(history)" : "(live)")),
    h("div", { class: "counts", role: "group", "aria-label": "Kinds" },
      pressed("kind-all", kinds.length === 0, () => choose({ kinds: null, before: null }), "all"),
      KINDS.map((kind) => pressed(`kind-${kind}`, kinds.includes(kind), () => turn(kind), kind))),
    h("div", { class: "fields" },
      field("prefix", "name prefix", chosen.get("prefix"), (value) => choose({ prefix: value, before: null }), { "data-filter": true }),
      field("since", "since (UTC)", chosen.get("since"), (value) => choose({ since: value, before: null }), { placeholder: "1h, or 2026-11-21 14:00", late: true }),
      field("until", "until (UTC)", chosen.get("until"), (value) => choose({ until: value, before: null }), { placeholder: "2026-11-21 15:00", late: true })),
    list.refusal ? h("p", { class: "notice bad", role: "alert" }, list.refusal)
      : list.items.length > 0 ? story([...list.items].reverse(), "Events") : h("p", {}, "No matching events."),
    !list.refusal && h("p", { class: "pages" },
      list.items.length >= SHOWN
        ? h("a", { href: address("#/events", chosen, { before: list.items[0].revision }), "data-key": "older" }, "← older")
        : h("span", { class: "dim" }, list.compacted === "0" ? "No older events." : `History is compacted up to revision ${list.compacted}.`),
      past && h("a", { href: address("#/events", chosen, { before: null, until: null }), "data-key": "newest" }, "newest →")),
    same(`leaseward events -f${kinds.length === 1 ? ` --for ${quoted(kinds[0])}` : ""}`),
  ];
}
