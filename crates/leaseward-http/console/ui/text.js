// Makes control characters and direction marks visible. `h` passes all text through here.

/** @type {Record<string, string>} */
const SHORT = { "\n": "\\n", "\r": "\\r" };

/**
 * @param {string} text
 * @param {boolean} [multiline] whether newlines stay
 * @returns {string}
 */
export function visible(text, multiline = false) {
  return text.replace(/[\p{Cc}\p{Bidi_Control}\u2028\u2029]/gu, (found) => {
    if (found === "\t" || (multiline && found === "\n")) return found;
    return SHORT[found] ?? `\\u{${found.charCodeAt(0).toString(16)}}`;
  });
}
