// The form that opens the difference between any two versions of a config set.

import { h } from "../dom.js";
import { pathOf, readAll } from "../read.js";
import { pageOf } from "./links.js";

/**
 * @param {string} set
 * @param {string[]} [chosen] the versions to compare. Default: the two newest.
 * @returns {Promise<Content>}
 */
export async function compareForm(set, chosen) {
  /** @type {{ version: number }[]} */
  const kept = await readAll(`${pathOf("configs", set)}/versions`);
  const versions = kept.map(({ version }) => version).sort((a, b) => b - a).map(String);
  if (versions.length < 2) return null;
  const [from, to] = chosen ?? [versions[1], versions[0]];

  /** @type {(end: string, current: string) => HTMLElement} */
  const select = (end, current) => h("label", {}, `${end} `,
    h("select", { id: `compare-${end}`, "data-key": `compare-${end}` },
      versions.map((version) => h("option", { value: version, selected: version === current, "data-key": version }, `v${version}`))));
  // A refresh keeps the elements that are on the page, and not these.
  const valueOf = (/** @type {string} */ end) => /** @type {HTMLSelectElement} */ (document.getElementById(`compare-${end}`)).value;
  const onclick = () => location.assign(`${pageOf("config", set)}/diff/${valueOf("from")}/${valueOf("to")}`);
  return h("div", { class: "fields", role: "group", "aria-label": "Compare versions" },
    select("from", from), select("to", to), h("button", { type: "button", "data-key": "compare", onclick }, "Compare"));
}
