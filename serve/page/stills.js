// The stills that show how an identity's training learns the face.

import { callJson } from "./api.js";
import { isWithheld } from "./catalog.js";
import { $, element, replaceIfChanged } from "./dom.js";
import { isBusy, pathOf } from "./identity-text.js";
import { withImage } from "./images.js";

const REFRESH_MS = 10000; // The identity is polled more often, but each list of stills reads the run's storage.

let requested = {}; // The latest request, as {id, key}.

// Show an identity's stills, or hide the section if there is no identity or still.
export async function showStills(identity) {
  const id = identity?.revision && !isWithheld(identity) ? identity.identity : null;
  const period = id && isBusy(identity) && Math.floor(Date.now() / REFRESH_MS);
  const key = JSON.stringify([id, identity?.revision, identity?.stage, period]);
  if (key === requested.key) return;
  if (id !== requested.id) render([]);
  const request = (requested = { id, key });
  if (!id) return;
  try {
    const { data } = await callJson(`${pathOf(identity)}/stills`);
    if (request === requested) render(data);
  } catch {
    request.key = null; // The identity's next poll tries again.
  }
}

function render(stills) {
  // Step 0 shows strangers, which makes sense only beside a later step.
  const shown = stills.some(({ step }) => step > 0) ? [...stills].sort((a, b) => b.step - a.step) : [];
  $("stills-section").hidden = !shown.length;
  replaceIfChanged($("stills"), shown, () => shown.map(stillItem));
}

function stillItem({ step, prompt, likeness, url }) {
  const picture = withImage(element("span", { className: "picture", title: prompt }), url);
  const result = likeness === null ? "no face" : `likeness ${likeness.toFixed(2)}`;
  return element("li", {}, picture, step ? `Step ${step} · ${result}` : "Before training");
}
