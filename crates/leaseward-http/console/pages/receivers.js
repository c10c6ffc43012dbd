// The receivers of notifications. No page shows a spec, because it can hold secrets.

import { h, same } from "../dom.js";
import { read, readAll } from "../read.js";
import { filter, list } from "../ui/list.js";
import { problemList } from "../ui/problems.js";
import { status } from "../ui/status.js";
import { time } from "../ui/time.js";

/** @returns {Promise<Content>} */
export async function receiversPage() {
  /** @type {[Api.Receiver[], { problems: Api.Problem[] }]} */
  const [receivers, cluster] = await Promise.all([readAll("/v1/receivers"), read("/v1/cluster")]);
  const rows = receivers.map((receiver) => [
    receiver.name,
    status(receiver.state, receiver.state === "ok" ? "good" : "bad"),
    String(receiver.pending),
    String(receiver.delivered),
    String(receiver.dropped),
    time(receiver.delivered_at),
    receiver.events.join(", "),
    receiver.error,
  ]);
  /** @type {[string, string?][]} */
  const heads = [["receiver"], ["state"], ["pending", "number"], ["delivered", "number"], ["dropped", "number"],
    ["last delivery"], ["events", "text"], ["error", "text"]];
  return [
    h("h1", {}, "Receivers"),
    filter(),
    list(heads, rows, "Receivers"),
    receivers.length > 0 ? same("leaseward notify ls") : same("leaseward notify apply -f FILE", "define one"),
    problemList(cluster.problems.filter((problem) => problem.object.startsWith("receiver/"))),
  ];
}
