// @ts-check
// Config sets: all of them, and one with its members as they are now.

import { rollBack, rolloutActions } from "./actions/sets.js";
import { choose } from "./address.js";
import { h, pressed, same } from "./dom.js";
import { story } from "./events.js";
import { share, state } from "./state.js";
import { compareForm } from "./ui/compare.js";
import { link, links } from "./ui/links.js";
import { filter, list } from "./ui/list.js";
import { time } from "./ui/time.js";
import { all, ask } from "./voter.js";
import { counts, howFar, phaseOf, quoted, shownPhase, size } from "./words.js";

const STALE = "consistency=stale";

/** Events of a set below its members. */
const EVENTS_LISTED = 12;

/** @param {string} set */
const at = (set) => `#/config/${encodeURIComponent(set)}`;
/** @param {string} set @param {string} machine */
const memberAt = (set, machine) => `${at(set)}/${encodeURIComponent(machine)}`;
/** @param {string} set */
const api = (set) => `/v1/configs/${encodeURIComponent(set)}`;

/** Whether something is meant by what somebody typed. @param {URLSearchParams} chosen @param {...(string | undefined)} words */
function meant(chosen, ...words) {
  const typed = (chosen.get("q") ?? "").toLowerCase();
  return words.some((word) => word?.toLowerCase().includes(typed));
}

/** @param {number} bytes @returns {HTMLElement} */
const sized = (bytes) => h("span", { "data-sort": bytes }, size(bytes));

/** @param {string[]} _ @param {URLSearchParams} chosen */
export async function configs(_, chosen) {
  const { items } = await all(`/v1/configs?${STALE}`);
  const some = items.filter((/** @type {any} */ set) => meant(chosen, set.name, set.newest?.author, set.newest?.message));
  const rows = some.map((/** @type {any} */ set) => [
    h("a", { href: at(set.name), "data-key": `set-${set.name}` }, set.name),
    set.version ? `v${set.version}` : "–",
    set.newest ? String(set.newest.files) : "–",
    set.newest ? sized(set.newest.bytes) : "–",
    [share(set.in_sync, set.members), set.rollout && [" ", rolloutState(set.rollout)]],
    set.newest?.author ?? "",
    set.newest ? time(set.newest.at) : "",
    set.newest?.message ?? "",
  ]);
  return [
    h("h1", {}, "Config sets"),
    items.length > 0 && filter(),
    items.length === 0
      ? [h("p", {}, "No config sets yet."), same("leaseward config publish app --from ./etc/app -m 'first'", "create one")]
      : list([["set"], ["version", "number"], ["files", "number"], ["size", "number"], ["members in sync"], ["author"], ["published"], ["message", "text"]], rows, "Config sets"),
    same("leaseward config ls"),
  ];
}

/** @param {any} rollout */
function rolloutState(rollout) {
  return state(rollout.halted ? { sign: "✖", word: "halted", mood: "bad", means: rollout.halted } : { sign: "◐", word: "rolling out", mood: "moving", means: "the version is released to members in steps" });
}

/** @param {string} name @param {URLSearchParams} chosen */
export async function one(name, chosen) {
  const [set, members, history, events] = await Promise.all([
    ask(`${api(name)}?${STALE}`),
    all(`${api(name)}/members?${STALE}`),
    ask(`${api(name)}/versions?${STALE}&limit=50`),
    ask(`/v1/events?${STALE}&kinds=config&prefix=${encodeURIComponent(name)}&limit=100`),
  ]);
  return [
    h("h1", {}, `config/${name} `, h("span", { class: "dim" }, set.version ? `v${set.version}` : "no version yet", set.policy?.key && " · encrypted")),
    set.rollout && rolling(name, set.rollout),
    set.pins?.length > 0 && h("p", { class: "notice" }, "Pinned: ", set.pins.map((/** @type {any} */ pin, /** @type {number} */ index) => [index > 0 && ", ", link("machine", pin.machine) ?? "all members", pin.version ? ` at v${pin.version}` : " as is"])),
    monitor(name, set, members.items.map((/** @type {Api.Member} */ member) => ({ ...member, phase: shownPhase(member, members.version) })), chosen),
    programs(members.programs ?? []),
    versions(name, set, history.items, await compareForm(name)),
    happened(name, events.items),
  ];
}

/** @param {string} name @param {any} rollout */
function rolling(name, rollout) {
  return h("div", { class: `notice ${rollout.halted ? "bad" : ""}` },
    rolloutState(rollout), ` v${rollout.version}, from ${rollout.base > 0 ? `v${rollout.base}` : "nothing"}: `, share(rollout.released.length, rollout.members),
    rollout.failed.length > 0 && [" · rejected by ", links("machine", rollout.failed)],
    rollout.lost?.length > 0 && [" · blocked by ", links("machine", rollout.lost), ", lost during the rollout"],
    rollout.halted && h("div", {}, rollout.halted),
    h("div", { class: "actions" }, rolloutActions(name, rollout)));
}

/** @param {string} name @param {any} set @param {any[]} members @param {URLSearchParams} chosen */
function monitor(name, set, members, chosen) {
  const asked = chosen.get("state");
  const found = counts(members);
  const some = members.filter((/** @type {any} */ member) => (!asked || member.phase === asked) && meant(chosen, member.machine, howFar(member)));
  const first = ["bad", "moving", "idle", "good"];
  const order = (/** @type {any} */ member) => first.indexOf(phaseOf(member.phase).mood);
  const listed = [...some].sort((one, other) => order(one) - order(other));
  return [
    h("h2", {}, "Members ", h("span", { class: "dim" }, `${set.in_sync} in sync, ${set.members - set.in_sync} out of sync`)),
    h("div", { class: "counts", role: "group", "aria-label": "States" },
      pressed("state-all", !asked, () => choose({ state: null }), "all"),
      found.map(([phase, count]) => pressed(`state-${phase}`, asked === phase, () => choose({ state: phase }), state(phaseOf(phase)), ` ${count}`))),
    filter(),
    members.length > 12 && h("div", { class: "grid", "aria-hidden": "true" }, some.map((/** @type {any} */ member) => {
      const phase = phaseOf(member.phase);
      return h("a", { href: memberAt(name, member.machine), tabindex: "-1", class: `cell ${phase.mood}`, title: `${member.machine}: ${phase.word}. ${howFar(member)}` }, phase.sign);
    })),
    list([["member"], ["state"], ["live", "number"], ["progress", "text"], ["reported"]], listed.map((member) => [
      h("a", { href: memberAt(name, member.machine), "data-key": `member-${member.machine}` }, member.machine),
      state(phaseOf(member.phase)),
      member.applied ? `v${member.applied}` : "–",
      [member.phase === "fetching" && member.total > 0 && [h("progress", { max: member.total, value: member.done ?? 0, "aria-label": "fetched" }), " "], howFar(member),
        member.phase === "drifted" && [" · ", h("a", { href: memberAt(name, member.machine) }, "show the edits")]],
      member.at ? time(member.at) : "never",
    ]), "Members", { isFiltered: true }),
    same(`leaseward config monitor ${quoted(name)}`),
    found.some(([phase]) => phase === "drifted") && same(`leaseward config sync ${quoted(name)}`, "⚠ destructive: overwrite edits made by hand"),
  ];
}

/** @param {any[]} programs */
function programs(programs) {
  if (programs.length === 0) return null;
  return [
    h("h2", {}, "Programs that watch files"),
    list([["program"], ["file"], ["state"], ["version", "number"], ["reason", "text"], ["reported"]], programs.map((program) => [
      program.name, h("span", { class: "mono" }, program.file), state(phaseOf(program.phase)), program.applied ? `v${program.applied}` : "–",
      program.why ? `v${program.version}: ${program.why}` : "", time(program.at),
    ]), "Programs", { isFiltered: true }),
  ];
}

/** What happened last, newest first. @param {string} name @param {any[]} items */
function happened(name, items) {
  const own = items.filter((event) => event.subject === name).reverse().slice(0, EVENTS_LISTED);
  if (own.length === 0) return null;
  return [
    h("h2", {}, "Recent events"),
    story(own, "Recent events"),
    same(`leaseward events --for config/${quoted(name)}`),
  ];
}

/** @param {string} name @param {any} set @param {any[]} items @param {Content} compare */
function versions(name, set, items, compare) {
  const kept = new Set(items.map((version) => version.version));
  return [
    h("h2", {}, "History ", h("span", { class: "dim" }, `${set.versions_kept} kept`)),
    compare,
    list([["version", "number"], ["published"], ["author"], ["message", "text"], ["files", "number"], ["size", "number"], ["diff"], ["action"]], items.map((version) => [
      `v${version.version}`, time(version.at), version.author, version.message, String(version.files), sized(version.bytes),
      [
        (version.parent === 0 || kept.has(version.parent)) && h("a", { href: `${at(name)}/diff/${version.parent}/${version.version}`, "data-key": `parent-${version.version}` }, version.parent ? `from v${version.parent}` : "all files"),
        version.version !== set.version && [" · ", h("a", { href: `${at(name)}/diff/${version.version}/${set.version}`, "data-key": `now-${version.version}` }, "to the newest")],
      ],
      version.version !== set.version && rollBack(name, version.version),
    ]), "History", { isFiltered: true }),
    same(`leaseward config history ${quoted(name)}`),
  ];
}
