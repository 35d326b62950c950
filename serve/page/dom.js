// Helpers that build the page. They insert strings as text nodes, so users' text is never parsed as HTML.

export const $ = (id) => document.getElementById(id);

// Create an element. An attribute whose name starts with "on" becomes an event listener.
export function element(tag, attributes = {}, ...children) {
  const node = document.createElement(tag);
  for (const [name, value] of Object.entries(attributes)) {
    if (name.startsWith("on")) node.addEventListener(name.slice(2), value);
    else if (name in node) node[name] = value;
    else node.setAttribute(name, value);
  }
  node.append(...children);
  return node;
}

export const button = (text, onclick, attributes = {}) =>
  element("button", { type: "button", onclick, ...attributes }, text);

export const option = (value, text) => element("option", { value }, text);

// Show a message in an element, or hide the element if there is none.
export function show(target, message) {
  target.textContent = message || "";
  target.hidden = !message;
}

// Replace an element's children only if `key` has changed, so that a poll does not take away the focus or a click.
export function replaceIfChanged(target, key, buildChildren) {
  const text = JSON.stringify(key);
  if (target.dataset.shows === text) return;
  target.dataset.shows = text;
  target.replaceChildren(...buildChildren());
}

export function clear(...targets) {
  for (const target of targets) {
    delete target.dataset.shows;
    target.replaceChildren();
  }
}

// On a phone the columns are stacked, so the result of a click may be off the screen.
export function scrollToIfStacked(target) {
  if (matchMedia("(max-width: 760px)").matches) target.scrollIntoView({ behavior: "smooth" });
}

// Describe a past time, given in Unix seconds.
export function ago(seconds) {
  const passed = Math.max(0, Date.now() / 1000 - seconds);
  if (passed < 60) return "just now";
  if (passed < 3600) return `${Math.floor(passed / 60)} min ago`;
  return passed < 86400 ? `${Math.floor(passed / 3600)} h ago` : new Date(1000 * seconds).toLocaleDateString();
}
