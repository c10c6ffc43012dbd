// Incidents: the list, and the timeline of each.

import { h, same, table } from "../dom.js";
import { POLL_MS, read } from "../read.js";
import { heading, properties } from "../ui/detail.js";
import { link, pageOf, prose } from "../ui/links.js";
import { filter, list } from "../ui/list.js";
import { moodOf, status } from "../ui/status.js";
import { duration, millis, span, time } from "../ui/time.js";
import { timeline } from "../ui/timeline.js";
import { quoted } from "../words.js";

const LOADED_MAX = 1000;

/**
 * @param {Api.Timeline} found
 * @returns {string}
 */
const incidentAt = ({ server, incident }) => `${pageOf("failover", server)}/${encodeURIComponent(incident.revision)}`;

/**
 * @param {Api.Incident} incident
 * @returns {Content}
 */
const route = ({ from, to }) => [link("machine", from), to !== null && to !== from && [" → ", link("machine", to)]];

/**
 * @param {Api.Incident} incident
 * @returns {Content}
 */
function verdict({ took, late }) {
  return took && [duration(took), " ", late ? status(`${span(millis(late))} past the bound`) : status("within the bound", "good")];
}

/**
 * @param {Api.Incident} incident
 * @returns {string}
 */
const causeOf = ({ cause, failures = 0 }) => `${cause.replaceAll("_", " ")}${failures > 1 ? ` (${failures} failures)` : ""}`;

/**
 * Reads incidents. A crash loop ends when its server has stayed up, which no new revision shows.
 * @param {Record<string, string>} query
 * @returns {Promise<Api.List<Api.Timeline>>}
 */
export async function readIncidents(query) {
  const path = `/v1/incidents?${new URLSearchParams(query)}`;
  /** @type {Api.List<Api.Timeline>} */
  const found = await read(path);
  return found.items.some(({ outcome }) => outcome === "ongoing") ? read(path, POLL_MS) : found;
}

/**
 * @param {Api.Timeline[]} items newest first
 * @returns {Content}
 */
export function incidentList(items) {
  const rows = items.map((found) => [
    h("a", { href: incidentAt(found), "data-key": `incident-${found.server}-${found.incident.revision}` }, time(found.incident.began)),
    link("server", found.server), status(found.outcome), causeOf(found.incident), route(found.incident),
    duration(found.incident.out_of_service), verdict(found.incident),
  ]);
  return list([["incident"], ["server"], ["outcome"], ["cause"], ["machines"], ["out of service", "number"], ["placed after"]], rows, "Incidents", { keepsOrder: true });
}

/** @returns {Promise<Content>} */
export async function failoverPage() {
  const { items, next_page: more } = await readIncidents({ limit: String(LOADED_MAX) });
  const [latest] = items;
  if (!latest) return [h("h1", {}, "Failover"), h("p", {}, "The event history has no interruption of a server.")];
  return [
    h("h1", {}, "Failover"),
    h("h2", {}, "Latest: ", h("a", { href: incidentAt(latest) }, `${latest.server}, `, time(latest.incident.began))),
    timeline(latest),
    h("h2", {}, more ? `The latest ${LOADED_MAX} incidents` : "Incidents"),
    filter(),
    incidentList(items),
  ];
}

/**
 * @param {string[]} parts
 * @param {URLSearchParams} chosen
 * @returns {Promise<Content>}
 */
export async function incidentPage([name, revision], chosen) {
  const { items: [kept] } = await readIncidents({ server: name, revision });
  const found = kept ?? (await unpack(chosen.get("copy")));
  const { server, incident, outcome, machines } = found;
  const names = { server: [server], machine: [incident.from, ...machines] };
  const permanent = `${incidentAt(found)}?copy=${await pack(found)}`;
  const phases = incident.phases.map((phase) => [["+", duration(phase.after)], time(phase.at), prose(phase.text, names)]);
  return [
    heading(`Failover of ${server}`, status(outcome), h("a", { href: permanent, "data-key": "permanent" }, "Permanent link")),
    !kept && h("p", { class: "notice" }, "The event history does not have this incident. This page shows the copy in the link, which the cluster cannot verify."),
    properties({
      server: link("server", server),
      cause: causeOf(incident),
      "last failure": incident.last_failure,
      machines: route(incident),
      began: time(incident.began),
      "out of service": duration(incident.out_of_service),
      "placed after": verdict(incident),
    }),
    timeline(found, Boolean(kept)),
    h("p", { class: `notice ${moodOf(outcome)}` }, prose(incident.sentence, names)),
    table([["after", "number"], ["time", "when"], ["event", "text"]], phases, "Phases"),
    kept && same(`leaseward server history ${quoted(server)}`),
  ];
}

/**
 * Encodes an incident for its permanent link, which must outlive the bounded event history. People share links, so it
 * leaves out the output of checks and hooks.
 * @param {Api.Timeline} found
 * @returns {Promise<string>}
 */
export async function pack(found) {
  const json = JSON.stringify(found, (_, value) => (typeof value === "string" ? value.split("; output: ")[0] : value));
  const stream = new Blob([json]).stream().pipeThrough(new CompressionStream("deflate"));
  const bytes = new Uint8Array(await new Response(stream).arrayBuffer());
  const base64 = btoa(Array.from(bytes, (byte) => String.fromCharCode(byte)).join(""));
  return base64.replaceAll("+", "-").replaceAll("/", "_").replaceAll("=", "");
}

/**
 * @param {string | null} text
 * @returns {Promise<Api.Timeline>}
 */
export async function unpack(text) {
  if (!text) throw new Error("the event history does not have this incident, and this is not its permanent link");
  try {
    const bytes = Uint8Array.from(atob(text.replaceAll("-", "+").replaceAll("_", "/")), (letter) => letter.charCodeAt(0));
    return await new Response(new Blob([bytes]).stream().pipeThrough(new DecompressionStream("deflate"))).json();
  } catch (cause) {
    throw new Error("the link is damaged; check that it was copied whole", { cause });
  }
}
