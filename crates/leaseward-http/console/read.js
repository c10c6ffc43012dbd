// Typed reads of the serving node's local state, which also work without a leader.

import { all, ask } from "./voter.js";

/** How often a page reloads values that change without a new revision, in milliseconds. */
export const POLL_MS = 2000;

/**
 * @param {string} collection
 * @param {string} name
 * @returns {string}
 */
export const pathOf = (collection, name) => `/v1/${collection}/${encodeURIComponent(name)}`;

/**
 * @param {string} path
 * @returns {string}
 */
const stale = (path) => `${path}${path.includes("?") ? "&" : "?"}consistency=stale`;

/**
 * @template T
 * @param {string} path
 * @param {number} [maxAge] in milliseconds. Default: until the revision changes.
 * @returns {Promise<T>}
 */
export const read = (path, maxAge) => ask(stale(path), maxAge);

/**
 * Reads every page of a list.
 * @template T
 * @param {string} path
 * @returns {Promise<T[]>}
 */
export const readAll = async (path) => (await all(stale(path))).items;

/**
 * @param {string} kind
 * @param {string} name
 * @param {number} [maxAge]
 * @returns {Promise<Api.Explanation>}
 */
export const explain = (kind, name, maxAge) => read(pathOf(`explain/${kind}`, name), maxAge);

/**
 * @param {unknown} error
 * @returns {string}
 */
export const messageOf = (error) => (error instanceof Error ? error.message : String(error));
