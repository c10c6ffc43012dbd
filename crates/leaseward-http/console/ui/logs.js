// The tail of a server's log. It loads beside the page, because an unreachable agent takes seconds to time out.

import { identity } from "../actions/identity.js";
import { choose, now } from "../address.js";
import { h, pressed, same } from "../dom.js";
import { messageOf, pathOf, read } from "../read.js";
import { quoted } from "../words.js";

const REFRESH_MS = 2000;

let tail = { path: "", text: "", problem: "", due: 0 };

/**
 * @param {Api.Server} server
 * @param {(string | null)[]} earlier other machines that it ran on
 * @returns {Content}
 */
export function logs(server, earlier) {
  const usual = server.machine ?? server.last_machine;
  if (!identity().may_read_logs) return h("p", { class: "dim" }, "Reading logs needs the operator role.");
  if (!usual) return h("p", { class: "dim" }, "The server has not run yet.");
  const machines = new Set([usual, ...earlier, ...server.failures.map((failure) => failure.machine)]);
  const machine = [...machines].find((name) => name === now().get("logs")) ?? usual;
  const path = `${pathOf("servers", server.name)}/logs?${new URLSearchParams({ machine })}`;
  if (tail.path !== path) tail = { path, text: "Loading…", problem: "", due: 0 };
  if (Date.now() >= tail.due) void refresh(tail);
  return h("section", { "aria-label": "Logs" },
    h("div", { class: "counts", role: "group", "aria-label": "Machine" },
      [...machines].map((name) => name && pressed(`logs-${name}`, name === machine, () => choose({ logs: name }), name))),
    tail.problem ? h("p", { class: "notice" }, tail.problem) : h("div", { class: "log", tabindex: 0 }, h("pre", {}, tail.text)),
    same(`leaseward server logs ${quoted(server.name)} --machine ${quoted(machine)}`));
}

/**
 * @param {typeof tail} into
 * @returns {Promise<void>}
 */
async function refresh(into) {
  into.due = Infinity;
  try {
    /** @type {{ lines: string[] }} */
    const { lines } = await read(into.path, 0);
    Object.assign(into, { text: lines.join("\n") || "(no output)", problem: "" });
  } catch (error) {
    into.problem = messageOf(error);
  }
  into.due = Date.now() + REFRESH_MS;
}
