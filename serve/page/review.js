// The review page's entry point: signing in, the filters and the keyboard.

import { KEY_STORAGE, RETRY_MS, SIGN_ON_EXPIRED, errorMessage, pause, session } from "./api.js";
import { $, show } from "./dom.js";
import { on } from "./events.js";
import "./input-method.js";
import { togglePlaying } from "./review-playback.js";
import { chooseVersion, decide, move, restoreDraft, showingErrors, startQueue, undo } from "./review-queue.js";
import { loadCaller } from "./sign-on.js";

const TYPING_MS = 250;
const BUTTON_KEYS = { a: "approve", r: "reject", u: "undo", w: "whole", arrowleft: "previous", arrowright: "next" };

function showSignedIn(isSignedIn) {
  for (const id of ["review", "filters", "decide", "left"]) $(id).hidden = !isSignedIn;
  $("reviewer-label").hidden = !isSignedIn || Boolean(session.caller.signed_on_user);
  $("door").hidden = isSignedIn;
  if (!isSignedIn) $("key").focus();
}

async function signIn(key) {
  session.key = key;
  try {
    if ((await loadCaller()).role !== "reviewer") $("home").href = "./";
    await startQueue();
    await showingErrors(restoreDraft);
  } catch (error) {
    if (error.status === SIGN_ON_EXPIRED) return pause(RETRY_MS).then(() => signIn(key));
    if (error.status !== 401) show($("door-problem"), errorMessage(error));
    return showSignedIn(false);
  }
  sessionStorage.setItem(KEY_STORAGE, key);
  $("key").value = "";
  $("key").blur();
  showSignedIn(true);
}

// On a layout without Latin letters, such as a Cyrillic one, a key counts by its place on an English keyboard.
function keyOf({ key, code }) {
  const isOtherScript = /^[^\p{Script=Latin}\p{ASCII}]+$/u.test(key);
  return (isOtherScript && code.startsWith("Key") ? code.slice("Key".length) : key).toLowerCase();
}

function onKey(event) {
  if ($("review").hidden || $("name-dialog").open || event.ctrlKey || event.metaKey || event.altKey) return;
  // A letter in a list chooses an entry, such as "Rejected", and must not decide about a person.
  if (event.target.matches("input:not([type=checkbox]), select")) {
    if (event.key === "Enter" || event.key === "Escape") event.target.blur();
    return;
  }
  if (event.target === $("photos") && event.key.startsWith("Arrow")) return; // The keys scroll the photos.
  if (event.key === "Enter" && event.repeat) return event.preventDefault(); // It would click a button again.
  const button = $(BUTTON_KEYS[keyOf(event)]);
  if (button && !event.repeat) button.click(); // A key that is held down must not decide about everyone.
  else if (event.key === "/") $("search").focus();
  else if (event.key === " " && !event.target.matches("button, input, summary")) togglePlaying();
  else if (!button) return;
  event.preventDefault();
}

let typingTimer;
$("filters").addEventListener("input", ({ target }) => {
  clearTimeout(typingTimer);
  typingTimer = setTimeout(() => showingErrors(startQueue), target === $("search") ? TYPING_MS : 0);
});
$("filters").addEventListener("submit", (event) => event.preventDefault());
$("version").addEventListener("change", () => chooseVersion($("version").value));
for (const [id, action] of Object.entries({ approve: () => decide("approved"), reject: () => decide("rejected"), undo })) {
  $(id).addEventListener("click", ({ detail: clickCount }) => clickCount < 2 && action());
}
$("previous").addEventListener("click", () => move(-1));
$("next").addEventListener("click", () => move(1));
$("door-form").addEventListener("submit", (event) => {
  event.preventDefault();
  signIn($("key").value.trim());
});
// After a choice with the mouse, the keys work again at once.
let isUsingPointer = false;
addEventListener("pointerdown", () => (isUsingPointer = true));
addEventListener("change", ({ target }) => isUsingPointer && target.matches("select") && target.blur());
addEventListener("click", ({ target }) => isUsingPointer && target.closest("button, summary, [type=checkbox], #photos")?.blur());
addEventListener("keydown", (event) => {
  isUsingPointer = false;
  onKey(event);
});
on("key-rejected", () => {
  sessionStorage.removeItem(KEY_STORAGE);
  show($("door-problem"), "This API key is not valid.");
  showSignedIn(false);
});

// The link of `magicid review` holds the key, and the People view's link holds a person. No fragment reaches a server.
const fragment = new URLSearchParams(location.hash.slice(1));
history.replaceState(null, "", location.pathname);
if (fragment.has("search")) {
  $("search").value = fragment.get("search");
  $("decision-filter").value = "";
}
// Without a key, the page tries none, because a sign-on proxy may add it.
signIn(fragment.get("key") ?? sessionStorage.getItem(KEY_STORAGE) ?? "");
