// Takes the user through an action: plan, confirmation and progress.
//
// Invariants:
// - A write is sent only if a fresh plan equals the one that the user confirmed.
// - A write whose outcome is unknown is repeated only unchanged, under the same idempotency key.
// - The API decides the outcome. A dialog only shows it.

import { h, same, show } from "../dom.js";
import { messageOf } from "../read.js";
import { suggestion } from "../ui/detail.js";
import { prose } from "../ui/links.js";
import { status } from "../ui/status.js";
import { Missing, moved } from "../voter.js";
import { missingRole } from "./identity.js";
import { Refused, post } from "./request.js";

/** @typedef {{ outcome: Api.Outcome, details?: Content }} Progress */

/** How many choices a dialog tries when it opens, to find one that the cluster accepts. */
const CHOICES_TRIED = 8;

/**
 * @template T the response to the write
 * @typedef {object} Plan
 * @property {Content} content what would happen
 * @property {boolean} [isHarmless] whether this plan interrupts nothing, although its action can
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
 * @property {boolean} [isOftenHarmless] whether only the plan can tell that, so that the button has no warning
 * @property {string} [set] the config set whose publishers may also act
 * @property {{ label: string, choices?: string[], initial?: string }} [input]
 * @property {(input: string) => Promise<Plan<T>>} plan changes nothing
 */

/**
 * @template T
 * @param {Action<T>} action
 * @returns {Content}
 */
export function actionButton(action) {
  const missing = missingRole(action.set);
  const danger = action.isOftenHarmless ? undefined : action.danger;
  const button = h("button", {
    type: "button",
    class: danger ? "action danger" : "action",
    "data-key": `${action.verb} ${action.subject}`,
    disabled: missing !== null,
    title: missing ? `Needs the role ${missing}` : danger,
    onclick: () => void new Dialog(action).open(),
  }, danger && "⚠ ", `${action.verb}…`);
  // The style sheet shows only the last of these in a row of buttons.
  return [button, missing && h("span", { class: "needs dim" }, `Needs the role ${missing}`)];
}

/**
 * @param {Progress} progress
 * @returns {Content}
 */
function result({ outcome: { phase, sentence, code, because = [], warnings = [], do: hints = [] }, details }) {
  const runs = phase === "running";
  const hasCaveat = phase === "done" && warnings.length > 0;
  return [
    h("h3", {}, hasCaveat ? status("done, with warnings", "moving") : status(runs ? "in progress" : phase)),
    h("p", {}, code && `${code}: `, prose(sentence)),
    because.length > 0 && h("ul", {}, because.map((cause) => h("li", {}, prose(cause)))),
    warnings.map((warning) => h("p", { class: "notice" }, "⚠ ", prose(warning))),
    details,
    runs ? h("p", { class: "dim" }, "The action continues if you close this dialog.") : hints.map(suggestion),
  ];
}

/**
 * @param {unknown} error from reading the progress
 * @returns {Progress}
 */
function unreadable(error) {
  const sentence = `The request was accepted, but its outcome is unknown: ${messageOf(error)}`;
  return { outcome: { phase: error instanceof Missing ? "unknown" : "running", sentence } };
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
    this.warning = h("p", { class: "notice bad", hidden: true }, h("strong", {}, "⚠ Destructive. "), danger);
    this.body = h("div", { "aria-live": "polite" });
    this.cancel = h("button", { type: "button", class: "action", "data-key": "close", autofocus: true }, "Cancel");
    this.confirm = /** @type {HTMLButtonElement} */ (
      h("button", { type: "button", class: "action primary", "data-key": "confirm", disabled: true }, verb));
    this.element = /** @type {HTMLDialogElement} */ (h("dialog", { class: "flow", "aria-label": `${verb} ${subject}` },
      h("h2", {}, `${verb} ${subject}`),
      danger && this.warning,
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
   * Preselects the first choice that the cluster accepts, and shows its plan.
   * @returns {Promise<void>}
   */
  async open() {
    const choices = this.action.input?.choices ?? [];
    this.confirm.textContent = "Planning…";
    for (const choice of choices.length > 1 ? choices.slice(0, CHOICES_TRIED) : []) {
      const isRefused = await this.action.plan(choice).then(() => false, (error) => error instanceof Refused);
      // The user has chosen meanwhile.
      if (this.turn > 0 || !this.element.open) return;
      if (isRefused) continue;
      this.input.value = choice;
      break;
    }
    await this.prepare();
  }

  /**
   * @param {boolean} isDestructive
   * @returns {void}
   */
  warn(isDestructive) {
    this.warning.hidden = !isDestructive;
    this.confirm.classList.toggle("danger", isDestructive);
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
      this.warn(Boolean(this.action.danger) && !plan.isHarmless);
      const shown = h("div", {}, plan.content);
      const signature = JSON.stringify([shown.textContent, plan.write]);
      if (signature === confirmed) return await this.send(plan, crypto.getRandomValues(new Uint32Array(4)).join("-"));
      show(this.body,
        confirmed && h("p", { class: "notice" }, "The plan has changed, so nothing was done. Check it and confirm again."),
        h("h3", {}, "Plan"), shown, same(plan.command));
      this.offer(() => this.prepare(signature));
    } catch (error) {
      if (turn !== this.turn) return;
      this.warn(false);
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
   * Shows the progress until the action has ended. What happens to its subject afterwards is not its outcome.
   * @param {() => Promise<Progress>} progress
   * @returns {Promise<void>}
   */
  async follow(progress) {
    while (this.element.open) {
      const now = await progress().catch(unreadable);
      show(this.body, result(now));
      if (now.outcome.phase !== "running") return;
      // Some outcomes change without one.
      await moved(1000);
    }
  }
}
