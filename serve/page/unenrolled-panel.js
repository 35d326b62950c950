// The panel of a person whom the key can use but has not enrolled, such as a person of a batch run.

import { showBlock } from "./block.js";
import { avatarPath } from "./catalog.js";
import { deletePerson } from "./deletion.js";
import { $, clear, replaceIfChanged, show } from "./dom.js";
import { emit, on } from "./events.js";
import { showModelPhotos } from "./first-frame.js";
import { reviewLink, showStatus } from "./identity-text.js";
import { avatar } from "./images.js";
import { showVerdict, verdictStatus } from "./verdicts.js";

let shown = null; // The model in the panel.

export const unenrolledStatus = (model) => model?.unavailable_because ?? verdictStatus(model);

// The fields that the controls for blocking and deleting read from an enrolled identity.
const asIdentity = (model) => ({
  id: model.identity,
  identity: model.identity,
  tenant: model.owned_by,
  blocked: model.unavailable_because === "blocked",
});

// Show a person's model, or hide the panel if there is none.
export function showUnenrolled(model, isAdmin) {
  if (model?.id !== shown?.id) show($("unenrolled-problem"));
  shown = model;
  const usable = model?.available ? model : undefined;
  $("unenrolled").hidden = !model;
  showModelPhotos($("unenrolled-photos"), usable);
  showStatus($("unenrolled-state"), unenrolledStatus(model), model);
  show($("unenrolled-note"), model?.unavailable_message);
  showVerdict($("unenrolled-verdict"), usable);
  if (!model) return clear($("unenrolled-name"), $("unenrolled-face"));
  $("unenrolled-name").textContent = model.identity;
  replaceIfChanged($("unenrolled-face"), model.id, () => [avatar(model.identity, avatarPath(model))]);
  $("unenrolled-generate").hidden = !usable;
  $("unenrolled-review").hidden = asIdentity(model).blocked;
  $("unenrolled-review").href = reviewLink(model.identity);
  $("unenrolled-delete").hidden = !isAdmin;
  showBlock($("unenrolled"), isAdmin ? asIdentity(model) : null);
}

$("unenrolled-generate").addEventListener("click", () => emit("generate-with", shown.id));
$("unenrolled-delete").addEventListener("click", () =>
  deletePerson(asIdentity(shown), $("unenrolled"), $("unenrolled-problem")),
);
on("signed-out", () => showUnenrolled(null));
