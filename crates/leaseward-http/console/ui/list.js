// Tables that sort and filter. The URL holds both choices.

import { choose, now } from "../address.js";
import { field, h, table } from "../dom.js";

const ROWS_MAX = 200;

const { compare } = new Intl.Collator("en", { numeric: true });

/**
 * The field that filters the page's lists.
 * @param {...Content} more other fields
 * @returns {HTMLElement}
 */
export function filter(...more) {
  const input = field("filter", "filter", now().get("q"), (q) => choose({ q }), { "data-filter": true });
  return h("div", { class: "fields" }, input, more);
}

/**
 * Shows rows with failures first, until the user picks a column. A cell sorts by its `data-sort` number, then by text.
 * @param {[string, string?][]} heads the name and class of each column
 * @param {Content[][]} rows
 * @param {string} label
 * @param {{ keepsOrder?: boolean, isFiltered?: boolean }} [options] for a history, and for rows that the caller filtered
 * @returns {Content}
 */
export function list(heads, rows, label, { keepsOrder = false, isFiltered = false } = {}) {
  const key = `sort-${label.toLowerCase().replaceAll(" ", "-")}`;
  const [order, query] = [now().get(key) ?? "", isFiltered ? "" : (now().get("q") ?? "").toLowerCase()];
  const column = heads.findIndex(([name]) => name === order.replace(/^-/, ""));
  const direction = order.startsWith("-") ? -1 : 1;
  const frame = table(heads, rows, label);
  const body = /** @type {HTMLTableSectionElement} */ (frame.querySelector("tbody"));
  const matching = [...body.rows].filter((row) => [...row.cells].some((cell) => textOf(cell).includes(query)));
  if (matching.length === 0) return h("p", { class: "dim" }, rows.length > 0 ? "Nothing matches the filter." : "None.");

  const keyed = matching.map((row) => {
    if (column < 0) return { row, number: !keepsOrder && row.querySelector(".state.bad") ? 0 : 1, text: "" };
    const cell = row.cells[column];
    return { row, number: Number(cell.querySelector("[data-sort]")?.getAttribute("data-sort") ?? -1), text: textOf(cell) };
  });
  keyed.sort((a, b) => direction * (a.number - b.number || compare(a.text, b.text)));
  body.replaceChildren(...keyed.slice(0, ROWS_MAX).map(({ row }) => row));

  frame.classList.add("sortable");
  frame.querySelectorAll("th").forEach((head, index) => {
    const [name] = heads[index];
    const onclick = () => choose({ [key]: order === name ? `-${name}` : name });
    if (index === column) head.setAttribute("aria-sort", direction > 0 ? "ascending" : "descending");
    head.replaceChildren(h("button", { type: "button", "data-key": `${key}-${name}`, onclick }, name));
  });
  const hidden = matching.length - ROWS_MAX;
  return [frame, hidden > 0 && h("p", { class: "dim" }, `and ${hidden} more: sort or filter to see them`)];
}

/**
 * @param {Element} cell
 * @returns {string}
 */
const textOf = (cell) => (cell.textContent ?? "").toLowerCase();
