// @ts-check
// The console: which page, when it is made again, and what is said when nobody answers.
//
// Must stay true: every page has an address of its own; a page that is not looked at asks nothing; what is shown is what a
// voter said, with its revision, and it is said when none is heard.

import { loadIdentity, signIn } from "./actions/identity.js";
import { configs, one } from "./config.js";
import { difference } from "./difference.js";
import { h, same, show } from "./dom.js";
import { events } from "./events.js";
import { listenToKeys } from "./keys.js";
import { member } from "./member.js";
import { overview } from "./overview.js";
import { adminPage, nodePage } from "./pages/admin.js";
import { failoverPage, incidentPage } from "./pages/failover.js";
import { keyPage, keysPage } from "./pages/kv.js";
import { leasePage, leasesPage } from "./pages/leases.js";
import { machinePage, machinesPage } from "./pages/machines.js";
import { receiversPage } from "./pages/receivers.js";
import { serverPage, serversPage, servicePage } from "./pages/servers.js";
import { timerPage, timersPage } from "./pages/timers.js";
import { whatIfPage } from "./pages/whatif.js";
import { messageOf } from "./read.js";
import { operation, strip } from "./running.js";
import { leavePlace, restorePlace } from "./ui/place.js";
import { watchStaleness } from "./ui/stale.js";
import { Missing, Unknown, hasToken, listen, moved, note, useToken } from "./voter.js";

/** How often a page is drawn again, in milliseconds. Only expired responses are reloaded. */
const EACH = 1000;
const AGAIN_AFTER_FAULT = 2000;

/** @typedef {(parts: string[], chosen: URLSearchParams) => Promise<any>} Page */

/** @type {[RegExp, Page][]} */
const PAGES = [
  [/^#\/config\/([^/]+)\/diff\/(\d+)\/(\d+)$/, ([set, from, to], chosen) => difference(set, from, to, chosen)],
  [/^#\/config\/([^/]+)\/([^/]+)$/, ([set, machine]) => member(set, machine)],
  [/^#\/config\/([^/]+)$/, ([set], chosen) => one(set, chosen)],
  [/^#\/config$/, configs],
  [/^#\/events$/, events],
  [/^#\/operation\/(\d+)$/, ([id]) => operation(id)],
  [/^#\/overview$/, overview],
  [/^#\/servers$/, serversPage],
  [/^#\/machines$/, machinesPage],
  [/^#\/leases$/, leasesPage],
  [/^#\/timers$/, timersPage],
  [/^#\/keys$/, keysPage],
  [/^#\/key$/, keyPage],
  [/^#\/failover$/, failoverPage],
  [/^#\/receivers$/, receiversPage],
  [/^#\/admin$/, adminPage],
  [/^#\/whatif$/, whatIfPage],
  [/^#\/server\/(.+)$/, serverPage],
  [/^#\/service\/(.+)$/, servicePage],
  [/^#\/machine\/(.+)$/, machinePage],
  [/^#\/lease\/(.+)$/, leasePage],
  [/^#\/timer\/(.+)$/, timerPage],
  [/^#\/node\/(.+)$/, nodePage],
  [/^#\/failover\/([^/]+)\/(\d+)$/, incidentPage],
];

const SIGN_IN = "#/sign-in/";

let turn = 0;
let shownPath = "";

/** Asks for a token: nobody is answered without one. @param {string | false} [refusal] of the token that was given */
function whoAsks(refusal) {
  const input = /** @type {HTMLInputElement} */ (h("input", { type: "password", id: "token", autocomplete: "off", "data-key": "token" }));
  const use = () => {
    useToken(input.value.trim());
    again();
  };
  input.addEventListener("keydown", (event) => event.key === "Enter" && use());
  return [
    h("h1", {}, "Sign in"),
    ...refusal ? [h("p", { class: "notice bad", role: "alert" }, `The token was refused: ${refusal}`)] : [],
    same("leaseward console", "get a sign-in link with"),
    h("p", {}, "Or paste an access token. It is kept in this tab until you close it."),
    h("p", {}, h("label", { for: "token" }, "Token "), input, " ", h("button", { type: "button", onclick: use }, "sign in")),
    same("leaseward token create NAME --role viewer", "an administrator can create one with"),
  ];
}

async function go() {
  const mine = (turn += 1);
  const page = /** @type {HTMLElement} */ (document.getElementById("page"));
  const [path, query] = location.hash.split("?", 2);
  if (path.startsWith(SIGN_IN)) {
    history.replaceState(null, "", "#/");
    shownPath = "";
    page.replaceChildren(h("p", { class: "dim" }, "Signing in…"));
    await signIn(path.slice(SIGN_IN.length)).then(again, (error) => {
      if (mine === turn) page.replaceChildren(h("p", { class: "notice bad" }, messageOf(error)), ...whoAsks());
    });
    return;
  }
  const found = PAGES.map(([pattern, render]) => ({ parts: pattern.exec(path), render })).find(({ parts }) => parts);
  if (!found?.parts) {
    location.replace("#/overview");
    return;
  }
  for (const entry of document.querySelectorAll("nav a")) {
    entry.ariaCurrent = entry.getAttribute("data-pages")?.split(" ").includes(path.split("/")[1]) ? "page" : null;
  }
  if (path !== shownPath) {
    leavePlace();
    // The buttons of the previous object must not stay under the new address.
    page.replaceChildren(h("p", { class: "dim", id: "loading" }, "Loading…"));
    shownPath = path;
  }
  for (let first = true; mine === turn; first = false) {
    let pause = EACH;
    try {
      const parts = found.parts.slice(1).map(decodeURIComponent);
      await loadIdentity();
      const [made] = await Promise.all([found.render(parts, new URLSearchParams(query)), strip()]);
      if (mine !== turn) return;
      show(page, made);
      restorePlace();
      document.title = `${page.querySelector("h1")?.textContent ?? ""} · Leaseward`;
    } catch (error) {
      if (mine !== turn) return;
      const why = error instanceof Error ? error.message : String(error);
      pause = AGAIN_AFTER_FAULT;
      note(`✖ ${why}`, true);
      if (error instanceof Unknown) {
        page.replaceChildren(...whoAsks(hasToken() && why));
        return;
      }
      // What a page shows stays while its voter does not answer.
      if (first || error instanceof Missing) show(page, h("p", { class: "notice bad" }, `Cannot load this page: ${why}`));
    }
    await moved(pause);
    while (document.hidden && mine === turn) await moved();
  }
}

/** Looks at once, as after a click. */
function again() {
  void go();
}

listenToKeys();
addEventListener("hashchange", () => void go());
void listen();
void watchStaleness();
void go();
