// Who is signed in, and which buttons that enables. The API makes the check that counts.

import { h, show } from "../dom.js";
import { read } from "../read.js";
import { hasToken, useToken } from "../voter.js";
import { post } from "./request.js";

/** Without a leader, the cluster cannot end a sign-in. The tab then only discards its token. */
const SIGN_OUT_MS = 3000;

/** @type {Api.Identity} */
let current = { token: null, roles: [], may_read_logs: false };

/** @returns {Api.Identity} */
export const identity = () => current;

/** @returns {Promise<void>} */
export async function loadIdentity() {
  let who = "";
  try {
    current = await read("/v1/whoami");
    who = `${current.token ?? "no token"} (${current.roles.join(", ")}) `;
  } finally {
    // A token that may not even read must be replaceable, too.
    const leave = hasToken() && h("button", { type: "button", "data-key": "sign-out", onclick: signOut }, "sign out");
    show(/** @type {HTMLElement} */ (document.getElementById("identity")), who, leave);
  }
}

/**
 * Redeems the link from `leaseward console`.
 * @param {string} code
 * @returns {Promise<void>}
 */
export async function signIn(code) {
  /** @type {{ token: string }} */
  const { token } = await post({ path: "/v1/console/sign-in", body: { code } });
  useToken(token);
}

/** @returns {Promise<void>} */
async function signOut() {
  const ended = post({ path: "/v1/console/sign-out" }).catch(() => null);
  useToken("");
  await Promise.race([ended, new Promise((done) => setTimeout(done, SIGN_OUT_MS))]);
  location.reload();
}

/**
 * Returns the roles that an action needs, unless the user has one of them.
 * @param {string} [set] the config set whose publishers may also act
 * @returns {string | null}
 */
export function missingRole(set) {
  const allowed = current.roles.some((role) => {
    if (role === "admin" || role === "operator") return true;
    if (!set || !role.startsWith("publisher:")) return false;
    return role.endsWith("*") ? `publisher:${set}`.startsWith(role.slice(0, -1)) : role === `publisher:${set}`;
  });
  return allowed ? null : `${set ? `publisher:${set}, ` : ""}operator or admin`;
}
