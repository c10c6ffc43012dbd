// The sign and colour of each state.

import { h } from "../dom.js";
import { state } from "../state.js";

/** @type {Record<Mood, string>} */
const SIGNS = { bad: "✖", moving: "◐", idle: "○", good: "●" };

/** Any other state is a transition. @type {[Mood, string[]][]} */
const MOODS = [
  ["bad", ["failed", "unhealthy", "stuck", "unplaced", "fencing", "fenced", "restarting", "lost", "unreachable",
    "quarantined", "timed-out", "interrupted", "expired", "ca-expired", "ongoing"]],
  ["idle", ["stopped", "inactive", "skipped", "free", "revoked", "superseded", "abandoned"]],
  ["good", ["running", "active", "connected", "held", "scheduled", "succeeded", "valid", "up", "done", "recovered",
    "in sync"]],
];

/**
 * @param {string} word
 * @returns {Mood}
 */
export const moodOf = (word) => MOODS.find(([, words]) => words.includes(word))?.[0] ?? "moving";

/**
 * @param {string} word
 * @param {Mood} [mood]
 * @returns {HTMLElement}
 */
export const status = (word, mood = moodOf(word)) => state({ sign: SIGNS[mood], word, mood, means: "" });

/**
 * Shows how many objects are in each state, failures first. The whole card takes the colour of a failure.
 * @param {string} title
 * @param {string} page
 * @param {Record<string, number>} counts
 * @param {boolean} [filters] whether the page can be filtered by these states
 * @returns {HTMLElement}
 */
export function summary(title, page, counts, filters = true) {
  const rank = (/** @type {string} */ word) => Object.keys(SIGNS).indexOf(moodOf(word));
  const parts = Object.entries(counts).filter(([, count]) => count > 0).sort(([a], [b]) => rank(a) - rank(b));
  const segments = parts.map(([word, count]) => {
    const segment = h("span", { class: moodOf(word) });
    segment.style.flexGrow = String(count);
    return segment;
  });
  const legend = parts.map(([word, count]) => {
    const href = filters ? `${page}?${new URLSearchParams({ q: `${SIGNS[moodOf(word)]} ${word}` })}` : page;
    return h("a", { href }, status(`${count} ${word}`, moodOf(word)));
  });
  return h("section", { class: "card", "aria-label": title },
    h("h2", {}, h("a", { href: page }, title)),
    h("div", { class: "meter", "aria-hidden": "true" }, segments),
    h("div", { class: "legend" }, parts.length > 0 ? legend : h("span", { class: "dim" }, "none")));
}
