// The console's only writes, and the read that follows one.

import { ask, authorization } from "../voter.js";

/** @typedef {{ path: string, body?: object, version?: number }} Write */

const TIMEOUT_MS = 30_000;

/** The cluster refused the request, so it had no effect. After any other error the outcome is unknown. */
export class Refused extends Error {}

/**
 * @template T
 * @param {Write} write
 * @param {string} [key] makes a repeated request take effect only once
 * @returns {Promise<T>}
 */
export async function post({ path, body, version }, key) {
  const headers = new Headers(authorization());
  if (body) headers.set("content-type", "application/json");
  if (key) headers.set("idempotency-key", key);
  if (version !== undefined) headers.set("if-match", `"v${version}"`);
  const response = await fetch(path, {
    method: "POST",
    headers,
    body: body && JSON.stringify(body),
    signal: AbortSignal.timeout(TIMEOUT_MS),
    // Under the page's `no-referrer`, a browser may send `Origin: null`, which the API refuses.
    referrerPolicy: "same-origin",
  });
  if (response.ok) return response.status === 204 ? /** @type {T} */ (null) : response.json();
  /** @type {{ code?: string, detail?: string, hint?: string }} */
  const problem = await response.json().catch(() => ({}));
  const message = `${problem.code ?? response.status}: ${problem.detail ?? response.statusText}`;
  throw new (response.status < 500 ? Refused : Error)(problem.hint ? `${message} (${problem.hint})` : message);
}

/**
 * @param {Write} write
 * @returns {Promise<Api.Prediction>}
 */
export const dryRun = (write) => post({ ...write, path: `${write.path}${write.path.includes("?") ? "&" : "?"}dry_run=true` });

/**
 * Reads the leader's current state. A copy from before the write would show the outcome of an earlier action.
 * @template T
 * @param {string} path
 * @param {Record<string, string>} [query]
 * @returns {Promise<T>}
 */
export const readFresh = (path, query) => ask(query ? `${path}?${new URLSearchParams(query)}` : path, 0);
