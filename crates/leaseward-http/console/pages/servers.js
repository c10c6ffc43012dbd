// Servers and services: the list, and the page of each.

import { serverActions, serviceActions } from "../actions/placement.js";
import { h, same } from "../dom.js";
import { explain, pathOf, read, readAll } from "../read.js";
import { explanation, heading, properties, recent, spec } from "../ui/detail.js";
import { link, links, prose } from "../ui/links.js";
import { filter, list } from "../ui/list.js";
import { logs } from "../ui/logs.js";
import { moodOf, status } from "../ui/status.js";
import { duration, time } from "../ui/time.js";
import { incidentList, readIncidents } from "./failover.js";

/**
 * @param {Api.Server} server
 * @returns {Content}
 */
const serverState = (server) => [status(server.suspended ? "suspended" : server.phase),
  server.paused && [" ", status("paused")]];

/**
 * @param {Api.Server} server
 * @returns {string} its floating addresses
 */
const addresses = (server) => (server.spec.vips ?? []).map((vip) => vip.ip).join(", ");

/**
 * @param {Api.Service} service
 * @returns {Mood}
 */
function serviceMood({ phase, failures, spec: { policy } }) {
  const isDown = (phase !== "active" && failures.length > 0) || (phase === "inactive" && policy === "exactly-once");
  return isDown ? "bad" : moodOf(phase);
}

/** @returns {Promise<Api.Server[]>} */
async function perMachine() {
  /** @type {{ per_machine?: Api.Server[] }} */
  const first = await read("/v1/servers?limit=1");
  return first.per_machine ?? [];
}

/** @returns {Promise<Content>} */
export async function serversPage() {
  /** @type {[Api.Server[], Api.Service[], Api.Server[]]} */
  const [placed, services, defined] = await Promise.all([readAll("/v1/servers"), readAll("/v1/services"), perMachine()]);
  const servers = [...placed, ...defined].sort((a, b) => (a.name < b.name ? -1 : 1));
  return [
    h("h1", {}, "Servers"),
    filter(),
    serverList(servers),
    servers.length > 0 ? same("leaseward server ls") : same("leaseward server apply -f FILE", "define one"),
    h("h2", {}, "Services"),
    serviceList(services),
    same("leaseward service ls"),
  ];
}

/**
 * @param {Api.Server[]} servers
 * @returns {Content}
 */
export function serverList(servers) {
  const rows = servers.map((server) => [
    link("server", server.name),
    serverState(server),
    [link("machine", server.machine), server.moving_to && [" → ", link("machine", server.moving_to)]],
    addresses(server),
    server.token,
    String(server.restarts),
    time(server.since),
    server.status !== server.phase && prose(server.status, { machine: [server.machine, server.last_machine] }),
  ]);
  return list([["server"], ["state"], ["machine"], ["addresses"], ["token", "number"], ["restarts", "number"], ["since"], ["details", "text"]], rows, "Servers");
}

/**
 * @param {Api.ServiceReplica[]} replicas
 * @returns {Content}
 */
function replicaList(replicas) {
  const rows = replicas.map((replica) => [
    link("server", replica.server),
    status(replica.phase, replica.phase === "failing" || replica.phase === "down" ? "bad" : "good"),
    replica.position,
    replica.lag?.toLocaleString("en"),
    replica.awaited ? `the round waits for it: ${replica.status}` : replica.status,
  ]);
  return list([["server"], ["state"], ["position"], ["lag", "number"], ["details", "text"]], rows, "Replicas");
}

/**
 * @param {Api.Service[]} services
 * @returns {Content}
 */
function serviceList(services) {
  const rows = services.map((service) => [
    link("service", service.name),
    status(service.phase, serviceMood(service)),
    link("server", service.server),
    link("machine", service.machine),
    service.token,
    time(service.since),
    service.phase !== "active" && prose(service.status, { server: service.spec.candidates }),
  ]);
  return list([["service"], ["state"], ["server"], ["machine"], ["token", "number"], ["since"], ["details", "text"]], rows, "Services");
}

/**
 * @param {string[]} parts
 * @returns {Promise<Content>}
 */
export async function serverPage([name]) {
  /** @type {[Api.Server, Api.Explanation, Api.Machine[], Api.Service[], Api.List<Api.Timeline>]} */
  const [server, why, machines, services, incidents] = await Promise.all([
    read(pathOf("servers", name)), explain("server", name), readAll("/v1/machines"), readAll("/v1/services"),
    readIncidents({ server: name, limit: "10" }),
  ]);
  return [
    heading(`server/${name}`, serverState(server), serverActions(server, machines)),
    properties({
      ...server.instances && { instances: links("server", server.instances) },
      ...server.instance_of && { "instance of": link("server", server.instance_of) },
      machine: link("machine", server.machine),
      "systemd unit": server.spec.unit,
      "floating addresses": addresses(server),
      "machine address": machines.find((machine) => machine.name === server.machine)?.address,
      "fencing token": server.token && link("lease", `server/${name}`, server.token),
      since: time(server.since),
      restarts: String(server.restarts),
      "failover bound": duration(server.worst_case),
      candidates: links("machine", server.spec.candidates),
      "runs with": server.spec.with?.startsWith("service/") ? link("service", server.spec.with.split("/")[1]) : link("server", server.spec.with),
      "config sets": links("config", server.spec.config),
      services: links("service", services.filter((service) => service.server === name).map((service) => service.name)),
    }),
    h("h2", {}, "State and placement"),
    explanation(why, moodOf(server.phase), { machine: machines.map((machine) => machine.name) }),
    h("h2", {}, "Logs"),
    server.instances ? h("p", {}, links("server", server.instances)) : logs(server, incidents.items.map(({ incident }) => incident.from)),
    h("h2", {}, "Recent incidents"),
    incidentList(incidents.items),
    recent(why.events),
    spec(server.spec),
  ];
}

/**
 * @param {string[]} parts
 * @returns {Promise<Content>}
 */
export async function servicePage([name]) {
  /** @type {[Api.Service, Api.Explanation, Api.Server[]]} */
  const [service, why, defined] = await Promise.all([read(pathOf("services", name)), explain("service", name), perMachine()]);
  const hostName = service.server ?? service.failures.at(-1)?.server;
  /** A host that failed earlier may have been removed. @type {Api.Server | null} */
  const host = hostName ? await read(pathOf("servers", hostName)).catch(() => null) : null;
  return [
    heading(`service/${name}`, status(service.phase, serviceMood(service)), serviceActions(service, defined)),
    properties({
      server: link("server", service.server),
      machine: link("machine", service.machine),
      "fencing token": service.token,
      since: time(service.since),
      policy: service.spec.policy,
      candidates: links("server", service.spec.candidates),
    }),
    h("h2", {}, "State and placement"),
    explanation(why, serviceMood(service), { server: service.spec.candidates, machine: [service.machine] }),
    service.replicas && [h("h2", {}, "Replicas"), replicaList(service.replicas)],
    host && [h("h2", {}, "Logs of ", link("server", host.name)), logs(host, [])],
    recent(why.events),
    spec(service.spec),
  ];
}
