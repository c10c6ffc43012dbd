// Machines: the list, and the page of each.

import { machineActions } from "../actions/placement.js";
import { h, same } from "../dom.js";
import { explain, pathOf, read, readAll } from "../read.js";
import { explanation, heading, properties, recent, tags } from "../ui/detail.js";
import { link, links } from "../ui/links.js";
import { filter, list } from "../ui/list.js";
import { moodOf, status } from "../ui/status.js";
import { time } from "../ui/time.js";
import { serverList } from "./servers.js";

/**
 * Returns the states that apply, the most serious first.
 * @param {Api.Machine} machine
 * @returns {string[]}
 */
function statesOf({ connected, suspected, cordon }) {
  const states = {
    lost: !connected,
    unreachable: connected && suspected,
    quarantined: cordon?.quarantine,
    cordoned: cordon,
    connected: connected && !suspected && !cordon,
  };
  return Object.entries(states).filter(([, applies]) => applies).map(([word]) => word);
}

/**
 * @param {Api.Machine} machine
 * @returns {Content}
 */
function machineState(machine) {
  const { cordon, servers } = machine;
  const drain = cordon?.drains ? (servers.length > 0 ? "draining: " : "drained: ") : "";
  return [statesOf(machine).map((word) => [status(word), " "]), cordon && `${drain}${cordon.reason}`];
}

/** @returns {Promise<Content>} */
export async function machinesPage() {
  /** @type {Api.Machine[]} */
  const machines = await readAll("/v1/machines");
  const rows = machines.map((machine) => [
    link("machine", machine.name), machineState(machine), links("server", machine.servers), tags(machine.labels),
    machine.fence, machine.agent_version, time(machine.since),
  ]);
  return [
    h("h1", {}, "Machines"),
    filter(),
    list([["machine"], ["state", "text"], ["servers", "text"], ["labels", "text"], ["fence"], ["agent"], ["since"]], rows, "Machines"),
    same("leaseward machine ls"),
  ];
}

/**
 * @param {string[]} parts
 * @returns {Promise<Content>}
 */
export async function machinePage([name]) {
  /** @type {[Api.Machine, Api.Explanation, Api.Server[]]} */
  const [machine, why, servers] = await Promise.all([read(pathOf("machines", name)), explain("machine", name), readAll("/v1/servers")]);
  const whatIf = h("a", { href: `#/whatif?${new URLSearchParams({ down: name })}` }, "What if it fails?");
  return [
    heading(`machine/${name}`, machineState(machine), whatIf, machineActions(machine)),
    properties({
      address: machine.address,
      since: time(machine.since),
      "fence level": machine.fence,
      capacity: String(machine.capacity ?? "unlimited"),
      agent: machine.agent_version,
      labels: tags(machine.labels),
    }),
    explanation(why, moodOf(statesOf(machine)[0]), { server: machine.servers }),
    h("h2", {}, "Servers"),
    serverList(servers.filter((server) => server.machine === name)),
    recent(why.events),
  ];
}
