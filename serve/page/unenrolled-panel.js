// The panel of a person whom the key can use but has not enrolled, such as a person of a batch run.

import { avatarPath } from "./catalog.js";
import { $, clear, replaceIfChanged } from "./dom.js";
import { emit, on } from "./events.js";
import { showModelPhotos } from "./first-frame.js";
import { showStatus } from "./identity-text.js";
import { avatar } from "./images.js";
import { showVerdict, verdictStatus } from "./verdicts.js";

let shown = null; // The model in the panel.

// Show a person's model, or hide the panel if there is none.
export function showUnenrolled(model) {
  shown = model;
  $("unenrolled").hidden = !model;
  showModelPhotos($("unenrolled-photos"), model);
  showStatus($("unenrolled-state"), verdictStatus(model));
  showVerdict($("unenrolled-verdict"), model);
  if (!model) return clear($("unenrolled-name"), $("unenrolled-face"));
  $("unenrolled-name").textContent = model.identity;
  replaceIfChanged($("unenrolled-face"), model.id, () => [avatar(model.identity, avatarPath(model))]);
}

$("unenrolled-generate").addEventListener("click", () => emit("generate-with", shown.id));
on("signed-out", () => showUnenrolled(null));
