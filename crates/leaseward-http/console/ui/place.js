// Returns to the same place in a page after Back or Forward. The browser cannot, because the page is drawn later.

history.scrollRestoration = "manual";

/** How far each visited entry of the tab's history was scrolled. @type {Map<number, number>} */
const offsets = new Map();

/** The entry whose page is on the screen. @type {number | null} */
let shown = null;

/**
 * Remembers the place in the page that is about to be replaced.
 * @returns {void}
 */
export function leavePlace() {
  if (shown !== null) offsets.set(shown, scrollY);
  shown = null;
}

/**
 * Restores the saved scroll position once, after the page has been redrawn.
 * @returns {void}
 */
export function restorePlace() {
  if (history.state === null) history.replaceState(Math.random(), "");
  if (shown === null) scrollTo(0, offsets.get(history.state) ?? 0);
  shown = history.state;
}
