// The reviewer's name, and the session under which the server reserves people for this tab.

import { call, callWithRetries, session } from "./api.js";
import { $ } from "./dom.js";

const NAME_STORAGE = "magicid.reviewer";
const PATH = `reviews/sessions/${crypto.getRandomValues(new Uint32Array(3)).join("-")}`;

// The key's name stands for the reviewer only if they work alone, on the machine that runs the server.
const isLocal = ["localhost", "127.0.0.1", "[::1]"].includes(location.hostname);
let isKeyShared = false;
let hasReserved = false;
let lastRequest = Promise.resolve();

// Each request replaces the session's reservations, so they must arrive in order.
function inOrder(send) {
  lastRequest = lastRequest.then(send, send);
  return lastRequest;
}

// Reserve a pending person and the one who follows, and return the route's response. Throws as `call` does.
export async function reserve(json) {
  hasReserved = true;
  const reserved = await inOrder(() => callWithRetries(PATH, { method: "PUT", json }, ({ status }) => status === 503));
  isKeyShared = reserved.key_is_shared;
  $("reviewer").placeholder = isLocal && !isKeyShared ? reserved.key_name : "Your name";
  return reserved;
}

// If this fails, the reservations expire by themselves.
export function release() {
  if (hasReserved) inOrder(() => call(PATH, { method: "DELETE", keepalive: true })).catch(() => {});
  hasReserved = false;
}

export const reviewerName = () => $("reviewer").value.trim();

// Ask for the reviewer's name if a decision needs it. Resolve to whether the decision may be sent.
export async function ensureName() {
  if (session.caller.signed_on_user || reviewerName() || (isLocal && !isKeyShared)) return true;
  $("name-dialog").showModal();
  await new Promise((resolve) => $("name-dialog").addEventListener("close", resolve, { once: true }));
  return Boolean(reviewerName());
}

const storeName = () => localStorage.setItem(NAME_STORAGE, reviewerName());

$("reviewer").value = localStorage.getItem(NAME_STORAGE) ?? "";
$("reviewer").addEventListener("input", storeName);
$("name-dialog").addEventListener("submit", (event) => {
  event.preventDefault();
  $("reviewer").value = $("asked-name").value;
  storeName();
  $("asked-name").blur();
  $("name-dialog").close();
});
addEventListener("pagehide", release);
