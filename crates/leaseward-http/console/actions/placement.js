// Actions that change where servers and services run.

import { h, table } from "../dom.js";
import { pathOf } from "../read.js";
import { prose } from "../ui/links.js";
import { time } from "../ui/time.js";
import { quoted } from "../words.js";
import { actionButton } from "./dialog.js";
import { dryRun, readFresh } from "./request.js";

/** @typedef {import("./dialog.js").Progress} Progress */

/**
 * The buttons depend on what an operator has asked for, not on where the server is, so a retry moves none of them.
 * @param {Api.Server} server
 * @param {Api.Machine[]} machines
 * @returns {Content[]}
 */
export function serverActions(server, machines) {
  const subject = `server/${server.name}`;
  const plan = (/** @type {string} */ verb, query = "", flags = "") =>
    predict({ path: `${pathOf("servers", server.name)}/${verb}${query}` }, `server ${verb} ${quoted(server.name)}${flags}`, operation);
  const { candidates = [] } = server.spec;
  const hosts = machines.filter(({ name }) => candidates.length === 0 || candidates.includes(name));
  const isOpen = (/** @type {Api.Machine} */ machine) => Number(machine.connected && !machine.cordon);
  const choices = hosts.filter(({ name }) => name !== server.machine).toSorted((a, b) => isOpen(b) - isOpen(a)).map(({ name }) => name);
  const danger = "The server stops before it starts again, and its clients lose their connections.";
  const isWanted = server.wanted === "running";
  const canMove = isWanted && hosts.length > 1 && !server.spec.with?.startsWith("service/") && !server.instance_of && !server.instances;
  return [
    (!isWanted || server.phase === "failed" || server.retrying) && actionButton({ verb: "Start", subject, plan: () => plan("start") }),
    isWanted && actionButton({
      verb: "Restart", subject, plan: () => plan("restart"),
      danger: server.instances ? "The instances restart one at a time, and their clients lose their connections." : danger,
    }),
    canMove && actionButton({
      verb: "Move", subject, danger, input: { label: "to machine", choices },
      plan: (to) => plan("move", `?${new URLSearchParams({ to })}`, ` --to ${quoted(to)}`),
    }),
    canMove && candidates.length > 0 && actionButton({
      verb: "Fail back", subject, danger, isOftenHarmless: true,
      plan: async () => {
        const planned = await plan("failback");
        return { ...planned, isHarmless: !planned.changesServers };
      },
    }),
    isWanted && actionButton({
      verb: "Stop", subject, danger: "The server stays out of service until an operator starts it.", plan: () => plan("stop"),
    }),
  ];
}

/**
 * @param {Api.Machine} machine
 * @returns {Content[]}
 */
export function machineActions({ name, cordon }) {
  const [subject, path] = [`machine/${name}`, pathOf("machines", name)];
  const resumed = async (/** @type {{ outcome: Api.Outcome }} */ { outcome }) => ({ outcome });
  return [
    cordon && actionButton({
      verb: "Resume", subject, plan: () => predict({ path: `${path}/resume` }, `machine resume ${quoted(name)}`, resumed),
    }),
    !cordon?.drains && actionButton({
      verb: "Drain", subject, input: { label: "reason", initial: "maintenance" },
      danger: "Each server on the machine stops and starts elsewhere. The machine gets none until it is resumed.",
      plan: (reason) =>
        predict({ path: `${path}/drain`, body: { reason } }, `machine drain ${quoted(name)} -m ${quoted(reason)}`, operation),
    }),
  ];
}

/**
 * @param {Api.Service} service
 * @param {Api.Server[]} perMachine
 * @returns {Content}
 */
export function serviceActions({ name, server, spec }, perMachine) {
  const candidates = spec.candidates.flatMap((other) => perMachine.find((one) => one.name === other)?.instances ?? [other]);
  const [path, choices] = [pathOf("services", name), candidates.filter((other) => other !== server)];
  return choices.length > 0 && actionButton({
    verb: "Move", subject: `service/${name}`, input: { label: "to server", choices },
    danger: "The service is deactivated first. If that fails, its host server is killed.",
    plan: (to) => predict(
      { path: `${path}/move?${new URLSearchParams({ to })}` }, `service move ${quoted(name)} --to ${quoted(to)}`,
      () => readFresh(path, { moved_to: to })),
  });
}

/**
 * @template T
 * @param {import("./request.js").Write} write
 * @param {string} command
 * @param {(response: T) => Promise<Progress>} progress
 * @returns {Promise<import("./dialog.js").Plan<T> & { changesServers: boolean }>}
 */
async function predict(write, command, progress) {
  const { sentence, servers } = await dryRun(write);
  const steps = servers.map((one) => h("li", {}, prose(one.sentence, { server: [one.server], machine: [one.from, one.to] })));
  const content = [h("p", {}, prose(sentence)), h("ul", {}, steps)];
  return { content, command: `leaseward ${command}`, write, progress, changesServers: servers.length > 0 };
}

/**
 * @param {Api.Operation} accepted
 * @returns {Promise<Progress>}
 */
async function operation({ id }) {
  /** @type {Api.Operation} */
  const { phase, sentence, steps, waits } = await readFresh(pathOf("operations", id));
  const details = [
    waits.map((wait) => h("p", { class: "notice" }, prose(`server/${wait.server} is waiting: ${wait.why}`))),
    table([["time", "when"], ["step", "text"]], steps.map((step) => [time(step.at), prose(step.text)]), "Steps"),
    h("p", {}, h("a", { href: `#/operation/${id}` }, `operation ${id}`)),
  ];
  return { outcome: { phase, sentence }, details };
}
