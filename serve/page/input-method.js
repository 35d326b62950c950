// Keeps the keys that belong to an input method, such as the Enter that confirms a Japanese word, from the whole page.

const HANDLED_BY_INPUT_METHOD = 229;
const FIELD_KEYS = ["Enter", "Escape", "Tab"]; // The browser itself would submit a form, close a dialog or leave a field.

// Chromium sends the last key before the composition ends. Safari sends it afterwards, and only its code reveals it.
const belongsToInputMethod = (event) => event.isComposing || event.keyCode === HANDLED_BY_INPUT_METHOD;

addEventListener(
  "keydown",
  (event) => {
    if (!belongsToInputMethod(event)) return;
    event.stopImmediatePropagation();
    // Android's keyboards compose every word, and their Enter must still start a new line.
    const isLineBreak = event.key === "Enter" && event.target.matches("textarea");
    if (FIELD_KEYS.includes(event.key) && !isLineBreak) event.preventDefault();
  },
  { capture: true },
);
