// The page's entry point: signing in and out, and switching between the two views.
// The API key is stored in this tab's sessionStorage, unless a sign-on proxy adds it to each request.

import { hasSeveralPeople, selectAdapters, selectedModel } from "./adapter-picker.js";
import { KEY_STORAGE, RETRY_MS, SIGN_ON_EXPIRED, errorMessage, pause, session } from "./api.js";
import { catalog, loadCatalog } from "./catalog.js";
import { $, show } from "./dom.js";
import { emit, on } from "./events.js";
import { startFromPhoto, startFromText } from "./first-frame.js";
import { startIdentities } from "./identity-list.js";
import "./input-method.js";
import { loadCaller } from "./sign-on.js";
import { showLimits } from "./video-form.js";
import { refreshVideos } from "./video-list.js";

const VIEWS = { "#videos": "studio", "#people": "enrolment" }; // The address's fragment -> the id of its view.

let isSignedIn = false;

function showView() {
  const current = (!$("views").hidden && VIEWS[location.hash]) || "studio";
  for (const id of Object.values(VIEWS)) $(id).hidden = !isSignedIn || id !== current;
  for (const link of $("views").children) link.ariaCurrent = VIEWS[link.hash] === current ? "page" : null;
  if (isSignedIn && current === "studio") refreshVideos(); // Deleting a person also deletes videos.
}

// An operator may have trained a person or withdrawn a consent since the models were loaded.
function switchView() {
  showView();
  if (isSignedIn) loadCatalog().catch(() => {}); // The polls report an unreachable endpoint.
}

function goTo(fragment) {
  history.pushState(null, "", fragment);
  showView();
}

async function signIn() {
  const { number } = session;
  if ((await loadCaller()).role === "reviewer") {
    sessionStorage.setItem(KEY_STORAGE, session.key);
    return location.replace("review"); // This page has nothing that a reviewer's key may use.
  }
  await loadCatalog();
  const offersEnrolment = number === session.number && (await startIdentities());
  if (number !== session.number) return;
  sessionStorage.setItem(KEY_STORAGE, session.key);
  isSignedIn = $("door").hidden = true;
  $("review-link").hidden = false;
  $("leave").hidden = !session.key; // Only the proxy can end its own session.
  $("views").hidden = !offersEnrolment;
  showLimits();
  // A new user has nobody to generate videos of, so enrolment comes first.
  const hasPeople = catalog.models.some((model) => model.identity);
  if (offersEnrolment && !hasPeople && !location.hash) history.replaceState(null, "", "#people");
  showView();
}

// Sign in, and retry while the endpoint is starting or the user renews their sign-on.
async function signInWhenReady() {
  for (;;) {
    try {
      await signIn();
      $("load").textContent = "";
      return;
    } catch (error) {
      $("load").textContent = "";
      if (error.status !== SIGN_ON_EXPIRED) {
        if (error.status && error.status < 500) throw error;
        $("load").textContent = "The endpoint is starting. This page will continue automatically.";
      }
      await pause(error.retryMs || RETRY_MS);
    }
  }
}

function signOut(message) {
  sessionStorage.removeItem(KEY_STORAGE);
  Object.assign(session, { key: null, caller: null, number: session.number + 1 });
  isSignedIn = false;
  emit("signed-out");
  $("leave").hidden = $("review-link").hidden = $("views").hidden = $("signed-on-user").hidden = true;
  showView();
  $("load").textContent = "";
  $("door").hidden = false;
  show($("door-problem"), message);
  $("key").value = "";
  $("key").focus();
}

$("door-form").addEventListener("submit", async (event) => {
  event.preventDefault();
  show($("door-problem"));
  session.key = $("key").value.trim();
  $("continue").disabled = true;
  try {
    await signInWhenReady();
    $("key").value = "";
  } catch (error) {
    if (error.status !== 401) show($("door-problem"), errorMessage(error));
  } finally {
    $("continue").disabled = false;
  }
});
$("leave").addEventListener("click", () => signOut());
addEventListener("hashchange", switchView);
on("key-rejected", () => signOut("This API key is not valid."));
on("generate-with", (model) => {
  goTo("#videos");
  selectAdapters(model);
  startFromText();
  $("prompt").focus();
});
on("animate", ({ model, name }) => {
  if ($("studio").hidden) goTo("#videos");
  if (selectedModel().id !== model || hasSeveralPeople()) selectAdapters(model);
  startFromPhoto(name);
  $("prompt").focus();
});

// Without a stored key, the page tries none, because a sign-on proxy may add it.
session.key = sessionStorage.getItem(KEY_STORAGE) ?? "";
signInWhenReady().catch((error) => session.key !== null && signOut(error.status !== 401 && errorMessage(error)));
