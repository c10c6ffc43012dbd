// @ts-check
// What the loss of a voter would do. Pure: no page, no network.

/** @typedef {import("./words.js").Phase} Phase */

/** Counts on those only that answer now. @param {any[]} voters @param {any} lost @param {any} [leasing] @returns {Phase} */
export function loss(voters, lost, leasing) {
  if (leasing?.database) return lossWithDatabase(voters, lost, leasing);
  const needed = Math.floor(voters.length / 2) + 1;
  const up = voters.filter((voter) => voter.up);
  const left = up.filter((voter) => voter !== lost).length;
  const means = `${left} of ${voters.length} would be up, quorum needs ${needed}`;
  if (!lost.up) return { sign: "–", word: "already down", mood: "idle", means: `${up.length} of ${voters.length} are up, quorum needs ${needed}` };
  if (up.length < needed) return { sign: "✖", word: "quorum already lost", mood: "bad", means };
  return left >= needed ? { sign: "●", word: "safe", mood: "good", means } : { sign: "✖", word: "breaks quorum", mood: "bad", means };
}

/** @param {any[]} voters @param {any} lost @param {any} leasing @returns {Phase} */
function lossWithDatabase(voters, lost, leasing) {
  const able = voters.filter((voter) => voter.up && !Object.hasOwn(leasing.node_problems ?? {}, voter.name));
  const left = able.filter((voter) => voter !== lost).length;
  const means = `${left} of ${voters.length} could still lead, ${leasing.voters_needed} is enough`;
  if (!able.includes(lost)) return { sign: "–", word: lost.up ? "cannot use the database" : "already down", mood: "idle", means };
  return left >= leasing.voters_needed ? { sign: "●", word: "safe", mood: "good", means } : { sign: "✖", word: "stops the cluster", mood: "bad", means };
}
