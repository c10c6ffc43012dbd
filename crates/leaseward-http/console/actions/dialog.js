// Takes the user through an action: plan, confirmation and progress.
//
// Invariants:
// - A write is sent only if a fresh plan equals the one that the user confirmed.
// - A write whose outcome is unknown is repeated only unchanged, under the same idempotency key.

import { h, same, show } from "../dom.js";
import { messageOf } from "../read.js";
import { status } from "../ui/status.js";
import { moved } from "../voter.js";
import { missingRole } from "./identity.js";
import { Refused, post } from "./request.js";

/** @typedef {{ phase: string, content: Content }} Progress `phase` is that of an operation */

/**
 * @template T the response to the write
 * @typedef {object} Plan
 * @property {Content} content what would happen
 * @property {string} command the CLI equivalent
 * @property {import("./request.js").Write} write
 * @property {(response: T) => Promise<Progress>} progress
 */

/**
 * @template T
 * @typedef {object} Action
 * @property {string} verb
 * @property {string} subject
 * @property {string} [danger] what the action interrupts or destroys
 * @property {string} [set] the config set whose publishers may also act
 * @property {{ label: string, choices?: string[], initial?: string }} [input]
 * @property {(input: string) => Promise<Plan<T>>} plan changes nothing
 */

/**
 * @template T
 * @param {Action<T>} action
 * @returns {HTMLElement}
 */
export function actionButton(action) {
  const missing = missingRole(action.set);
  return h("button", {
    type: "button",
    class: action.danger ? "action danger" : "action",
    "data-key": `${action.verb} ${action.subject}`,
    disabled: missing !== null,
    title: missing ? `Needs the role ${missing}` : action.danger,
    onclick: () => void new Dialog(action).prepare(),
  }, action.danger && "⚠ ", `${action.verb}…`);
}

/** @template T */
class Dialog {
  /** @param {Action<T>} action */
  constructor(action) {
    const { verb, subject, danger, input } = action;
    this.action = action;
    /** Counts the plans, so that a slow one cannot replace a newer one. */
    this.turn = 0;
    this.input = /** @type {HTMLInputElement | HTMLSelectElement} */ (input?.choices
      ? h("select", {}, input.choices.map((choice) => h("option", {}, choice)))
      : h("input", { type: "text", value: input?.initial ?? "" }));
    this.input.oninput = () => void this.prepare();
    this.body = h("div", { "aria-live": "polite" });
    this.cancel = h("button", { type: "button", class: "action", "data-key": "close", autofocus: true }, "Cancel");
    this.confirm = /** @type {HTMLButtonElement} */ (
      h("button", { type: "button", class: `action primary ${danger ? "danger" : ""}`, "data-key": "confirm" }, verb));
    this.element = /** @type {HTMLDialogElement} */ (h("dialog", { class: "flow", "aria-label": `${verb} ${subject}` },
      h("h2", {}, `${verb} ${subject}`),
      danger && h("p", { class: "notice bad" }, h("strong", {}, "⚠ Destructive. "), danger),
      input && h("p", {}, h("label", {}, `${input.label} `, this.input)),
      this.body,
      h("div", { class: "actions" }, this.cancel, this.confirm)));
    const close = () => this.element.close();
    this.cancel.onclick = close;
    addEventListener("hashchange", close, { once: true });
    this.element.onclose = () => this.element.remove();
    document.body.append(this.element);
    this.element.showModal();
  }

  /**
   * Shows the plan, or carries it out if it is the confirmed one.
   * @param {string} [confirmed]
   * @returns {Promise<void>}
   */
  async prepare(confirmed) {
    const turn = (this.turn += 1);
    this.confirm.disabled = true;
    this.confirm.textContent = "Planning…";
    try {
      const plan = await this.action.plan(this.input.value);
      if (turn !== this.turn || !this.element.open) return;
      this.confirm.textContent = this.action.verb;
      const shown = h("div", {}, plan.content);
      const signature = JSON.stringify([shown.textContent, plan.write]);
      if (signature === confirmed) return await this.send(plan, crypto.getRandomValues(new Uint32Array(4)).join("-"));
      show(this.body,
        confirmed && h("p", { class: "notice" }, "The plan has changed, so nothing was done. Check it and confirm again."),
        h("h3", {}, "Plan"), shown, same(plan.command));
      this.offer(() => this.prepare(signature));
    } catch (error) {
      if (turn !== this.turn) return;
      show(this.body, h("p", { class: "notice bad" }, `Nothing was done. ${messageOf(error)}`));
      this.confirm.textContent = "Plan again";
      this.offer(() => this.prepare());
    }
  }

  /**
   * @param {() => Promise<void>} next
   * @returns {void}
   */
  offer(next) {
    this.confirm.disabled = false;
    // The second click of a double click must not confirm a plan that has just appeared.
    this.confirm.onclick = (event) => void (event.detail > 1 || next());
  }

  /**
   * @param {Plan<T>} plan
   * @param {string} key
   * @returns {Promise<void>}
   */
  async send(plan, key) {
    this.input.disabled = this.confirm.disabled = true;
    this.cancel.textContent = "Close";
    try {
      /** @type {T} */
      const response = await post(plan.write, key);
      this.confirm.remove();
      await this.follow(() => plan.progress(response));
    } catch (error) {
      const outcome = error instanceof Refused ? "Refused." : "The request may have taken effect. A retry is safe.";
      show(this.body, h("p", { class: "notice bad" }, `${outcome} ${messageOf(error)}`));
      if (error instanceof Refused) return;
      this.confirm.textContent = "Retry";
      this.offer(() => this.send(plan, key));
    }
  }

  /**
   * @param {() => Promise<Progress>} progress
   * @returns {Promise<void>}
   */
  async follow(progress) {
    while (this.element.open) {
      const { phase, content } = await progress().catch((error) => (
        { phase: "running", content: h("p", {}, `The request was accepted, but its progress is unknown: ${messageOf(error)}`) }));
      const runs = phase === "running";
      show(this.body, h("h3", {}, status(runs ? "in progress" : phase)), content,
        runs && h("p", { class: "dim" }, "The action continues if you close this dialog."));
      await moved(1000);
    }
  }
}
