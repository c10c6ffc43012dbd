// Updates a page in place, so that a refresh keeps the selection, the scroll positions and a click in progress.
//
// Invariant: a kept element gets the new element's click handler. Equal buttons may act on different objects.

/**
 * Makes the children of `old` equal to those of `next`, which is used up.
 * @param {Element} old
 * @param {Element} next
 * @returns {void}
 */
export function patch(old, next) {
  const [before, after] = [[...old.childNodes], [...next.childNodes]];
  after.forEach((node, index) => (index < before.length ? update(before[index], node) : old.append(node)));
  before.slice(after.length).forEach((node) => node.remove());
}

/**
 * @param {ChildNode} old
 * @param {ChildNode} next
 * @returns {void}
 */
function update(old, next) {
  if (!(old instanceof HTMLElement && next instanceof HTMLElement)) {
    if (!old.isEqualNode(next)) old.replaceWith(next);
    return;
  }
  if (old.tagName !== next.tagName || old.dataset.key !== next.dataset.key) {
    old.replaceWith(next);
    return;
  }
  for (const name of old.getAttributeNames()) {
    if (!next.hasAttribute(name) && name !== "open") old.removeAttribute(name);
  }
  for (const { name, value } of next.attributes) {
    // The content security policy allows styles only through the object model.
    if (name === "style") old.style.cssText = value;
    else if (old.getAttribute(name) !== value) old.setAttribute(name, value);
  }
  old.onclick = next.onclick;
  if (old instanceof HTMLInputElement && old !== document.activeElement) old.value = old.defaultValue;
  patch(old, next);
}
