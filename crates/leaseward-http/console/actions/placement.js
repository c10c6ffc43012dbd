// Actions that change where servers and services run.

import { h, table } from "../dom.js";
import { pathOf, read } from "../read.js";
import { link, prose } from "../ui/links.js";
import { status } from "../ui/status.js";
import { time } from "../ui/time.js";
import { quoted } from "../words.js";
import { actionButton } from "./dialog.js";
import { dryRun } from "./request.js";

/** @typedef {import("./dialog.js").Progress} Progress */

/**
 * @param {Api.Server} server
 * @param {Api.Machine[]} machines
 * @returns {Content[]}
 */
export function serverActions(server, machines) {
  const subject = `server/${server.name}`;
  /** @type {(accepted: Api.Operation) => Promise<Progress>} */
  const progress = async (accepted) => {
    const { phase, content } = await operation(accepted);
    /** A server can fail right after its operation is done. @type {Api.Server} */
    const now = await read(pathOf("servers", server.name));
    return { phase, content: [h("p", {}, "Now: ", status(now.phase), now.machine && [" on ", link("machine", now.machine)]), content] };
  };
  const plan = (/** @type {string} */ verb, query = "", flags = "") =>
    predict({ path: `${pathOf("servers", server.name)}/${verb}${query}` }, `server ${verb} ${quoted(server.name)}${flags}`, progress);
  const { candidates = [] } = server.spec;
  const choices = machines.filter((machine) => machine.connected).map((machine) => machine.name)
    .filter((name) => name !== server.machine && (candidates.length === 0 || candidates.includes(name)));
  const danger = "The server stops before it starts again, and its clients lose their connections.";
  const isWanted = server.wanted === "running";
  const isPlaced = isWanted && server.machine !== null && !server.spec.with?.startsWith("service/") && !server.instance_of;
  return [
    (!isWanted || server.phase === "failed") && actionButton({ verb: "Start", subject, plan: () => plan("start") }),
    isWanted && (server.machine !== null || Boolean(server.instances?.length)) && actionButton({
      verb: "Restart", subject, plan: () => plan("restart"),
      danger: server.instances ? "The instances restart one at a time, and their clients lose their connections." : danger,
    }),
    isPlaced && choices.length > 0 && actionButton({
      verb: "Move", subject, danger, input: { label: "to machine", choices },
      plan: (to) => plan("move", `?${new URLSearchParams({ to })}`, ` --to ${quoted(to)}`),
    }),
    isPlaced && candidates[0] !== server.machine && actionButton({ verb: "Fail back", subject, danger, plan: () => plan("failback") }),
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
  const resumed = async () => ({ phase: "done", content: h("p", {}, `${name} accepts servers again.`) });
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
      () => serviceMove(path, to)),
  });
}

/**
 * @template T
 * @param {import("./request.js").Write} write
 * @param {string} command
 * @param {(response: T) => Promise<Progress>} progress
 * @returns {Promise<import("./dialog.js").Plan<T>>}
 */
async function predict(write, command, progress) {
  const { sentence, servers } = await dryRun(write);
  const steps = servers.map((one) => h("li", {}, prose(one.sentence, { server: [one.server], machine: [one.from, one.to] })));
  return { content: [h("p", {}, prose(sentence)), h("ul", {}, steps)], command: `leaseward ${command}`, write, progress };
}

/**
 * @param {Api.Operation} accepted
 * @returns {Promise<Progress>}
 */
async function operation({ id }) {
  /** @type {Api.Operation} */
  const { phase, sentence, steps, waits } = await read(pathOf("operations", id));
  const content = [
    h("p", {}, prose(sentence), " · ", h("a", { href: `#/operation/${id}` }, `operation ${id}`)),
    waits.map((wait) => h("p", { class: "notice" }, prose(`server/${wait.server} is waiting: ${wait.why}`))),
    table([["time", "when"], ["step", "text"]], steps.map((step) => [time(step.at), prose(step.text)]), "Steps"),
  ];
  return { phase, content };
}

/**
 * @param {string} path
 * @param {string} to
 * @returns {Promise<Progress>}
 */
async function serviceMove(path, to) {
  /** @type {Api.Service} */
  const service = await read(path, 0);
  const isSettled = service.phase === "active" || service.phase === "inactive";
  const failure = service.failures.find((one) => one.server === to);
  const content = [h("p", {}, service.status), failure && h("p", {}, `Last failure on ${to}: ${failure.why}`)];
  return { phase: isSettled ? (service.server === to ? "done" : "failed") : "running", content };
}
