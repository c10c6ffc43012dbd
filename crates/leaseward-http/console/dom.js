// @ts-check
// Elements from words. Text is always text here: nothing of a cluster's names or files becomes markup.

import { patch } from "./ui/patch.js";
import { visible } from "./ui/text.js";

/** @param {string} tag @param {Record<string, any>} [attributes] @param {...any} children */
export function h(tag, attributes = {}, ...children) {
  const element = document.createElement(tag);
  for (const [name, value] of Object.entries(attributes)) {
    if (value === null || value === undefined || value === false) continue;
    if (name === "onclick") element.onclick = value;
    else element.setAttribute(name, value === true ? "" : visible(String(value)));
  }
  // One by one: a call takes only so many arguments.
  for (const child of children.flat(Infinity)) {
    if (child === null || child === undefined || child === false || child === "") continue;
    element.append(child instanceof Node ? child : visible(String(child), tag === "pre"));
  }
  return element;
}

/** Replaces the children, keeping what is selected, focused or typed. @param {Element} parent @param {...any} children */
export function show(parent, ...children) {
  const active = parent.contains(document.activeElement) ? document.activeElement : null;
  patch(parent, h("div", {}, ...children));
  const key = active?.getAttribute("data-key");
  const again = key && !active?.isConnected ? parent.querySelector(`[data-key="${CSS.escape(key)}"]`) : null;
  if (active instanceof HTMLInputElement && again) {
    again.replaceWith(active);
    active.focus({ preventScroll: true });
  } else if (again instanceof HTMLElement) again.focus({ preventScroll: true });
}

/** A line to type in. What is typed is used at once, or `late`: when it is whole. @param {string} key @param {string} label @param {string | null} value @param {(value: string) => void} use @param {Record<string, any>} [more] */
export function field(key, label, value, use, { late, ...more } = {}) {
  const input = /** @type {HTMLInputElement} */ (h("input", { type: "text", id: `field-${key}`, "data-key": key, autocomplete: "off", spellcheck: "false", value: value ?? "", ...more }));
  input.addEventListener(late ? "change" : "input", () => use(input.value.trim()));
  return h("label", { for: `field-${key}` }, `${label} `, input);
}

/** One of several to choose. @param {string} key @param {boolean} on @param {() => void} choose @param {...any} words */
export function pressed(key, on, choose, ...words) {
  return h("button", { type: "button", "data-key": key, "aria-pressed": String(on), onclick: choose }, words);
}

/** @param {[string, string?][]} heads name and class @param {any[][]} rows @param {string} [label] */
export function table(heads, rows, label) {
  return h("div", { class: "scroll" },
    h("table", { "aria-label": label },
      h("thead", {}, h("tr", {}, heads.map(([name, kind]) => h("th", { class: kind, scope: "col" }, name)))),
      h("tbody", {}, rows.map((row) => h("tr", {}, row.map((cell, i) => h("td", { class: heads[i][1], "data-head": heads[i][0] }, cell)))))));
}

/** The same in a shell. @param {string} command @param {string} [what] */
export function same(command, what = "CLI equivalent") {
  const copy = async (/** @type {Event} */ event) => {
    const button = /** @type {HTMLElement} */ (event.currentTarget);
    try {
      await navigator.clipboard.writeText(visible(command));
      button.textContent = "copied";
    } catch {
      // No clipboard without TLS: the text is selected, so that the keyboard copies it.
      getSelection()?.selectAllChildren(/** @type {Node} */ (button.previousSibling));
    }
  };
  return h("div", { class: "same" }, h("span", { class: "dim" }, what), h("code", {}, command), h("button", { type: "button", onclick: copy }, "copy"));
}
