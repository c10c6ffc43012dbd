// The parts that the pages of single objects share.

import { h, same, table } from "../dom.js";
import { story } from "../events.js";
import { prose } from "./links.js";

/** Commands that interrupt work or discard data. */
const DESTRUCTIVE = /^leaseward \w+ (confirm-dead|drain|failback|kill|move|replace|restart|revoke|rm|rollback|stop|sync|unpin)\b/;

/**
 * @param {string} title
 * @param {Content} state
 * @param {...Content} actions
 * @returns {HTMLElement}
 */
export function heading(title, state, ...actions) {
  return h("div", { class: "heading" }, h("h1", {}, title), h("span", {}, state), h("div", { class: "actions" }, actions));
}

/**
 * Shows the properties that have a value.
 * @param {Record<string, Content>} values
 * @returns {HTMLElement}
 */
export function properties(values) {
  const known = Object.entries(values).filter(([, value]) => [value].flat().some(Boolean));
  return h("dl", { class: "properties" }, known.map(([name, value]) => h("div", {}, h("dt", {}, name), h("dd", {}, value))));
}

/**
 * @param {Record<string, string>} pairs
 * @returns {Content[]}
 */
export const tags = (pairs) => Object.entries(pairs).map(([key, value]) => [h("bdi", { class: "tag" }, `${key}=${value}`), " "]);

/**
 * Shows what `leaseward explain` prints, without the events.
 * @param {Api.Explanation} found
 * @param {Mood} mood
 * @param {import("./links.js").Names} [names]
 * @returns {Content}
 */
export function explanation(found, mood, names) {
  const facts = found.facts.map((fact) => [prose(fact.subject, names), prose(fact.text, names)]);
  return h("section", { "aria-label": "Explanation" },
    h("div", { class: `notice ${mood}` },
      h("strong", {}, prose(found.sentence, names)),
      h("ul", {}, found.because.map((cause) => h("li", {}, prose(cause, names))))),
    facts.length > 0 && table([["about"], ["finding", "text"]], facts, "Findings"),
    found.do.map(suggestion));
}

/**
 * @param {{ command: string, why: string }} hint
 * @returns {HTMLElement}
 */
export const suggestion = ({ command, why }) => same(command, `${DESTRUCTIVE.test(command) ? "⚠ destructive: " : ""}${why}`);

/**
 * @param {Api.Event[]} events oldest first
 * @returns {Content}
 */
export const recent = (events) => events.length > 0 && [h("h2", {}, "Recent events"), story(events.toReversed(), "Recent events")];

/**
 * @param {object} value
 * @returns {HTMLElement}
 */
export const spec = (value) => h("details", {}, h("summary", {}, "Spec"), h("pre", {}, JSON.stringify(value, null, 2)));
