// The one format of times, and the one of durations.

import { h } from "../dom.js";

/** @type {Record<string, number>} */
const UNITS = { ms: 1, s: 1000, m: 60_000, h: 3_600_000, d: 86_400_000 };

/**
 * Shows a time in UTC, with the browser's local time as a tooltip.
 * @param {string | null | undefined} at RFC 3339
 * @returns {Content}
 */
export function time(at) {
  const date = new Date(at ?? NaN);
  if (Number.isNaN(date.getTime())) return at;
  const exact = date.toISOString();
  const attributes = { datetime: exact, title: `${exact} · ${date.toString()}`, "data-sort": date.getTime() };
  return h("time", attributes, `${exact.slice(0, 10)} ${exact.slice(11, 19)} UTC`);
}

/**
 * @param {string} text a duration of the API, such as `3106ms`
 * @returns {number}
 */
export function millis(text) {
  return parseInt(text, 10) * UNITS[text.replace(/^\d+/, "")];
}

/**
 * @param {number} ms
 * @returns {string}
 */
export function span(ms) {
  const size = Math.abs(ms);
  if (size < UNITS.s) return `${Number(ms.toFixed(1))} ms`;
  if (size < 2 * UNITS.m) return `${Number((ms / UNITS.s).toFixed(size < 10 * UNITS.s ? 3 : 1))} s`;
  if (size < 2 * UNITS.h) return `${Number((ms / UNITS.m).toFixed(1))} min`;
  return size < 2 * UNITS.d ? `${Number((ms / UNITS.h).toFixed(1))} h` : `${Math.trunc(ms / UNITS.d)} d`;
}

/**
 * @param {string | number | null | undefined} value a duration of the API, or milliseconds
 * @returns {Content}
 */
export function duration(value) {
  if (value === null || value === undefined) return null;
  const ms = typeof value === "string" ? millis(value) : value;
  return h("span", { class: "nowrap", "data-sort": ms }, span(ms));
}
