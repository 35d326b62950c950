// The panel of one enrolled identity: its training, its versions, its consent and its deletion.

import { asSentence, callJson, errorMessage, session } from "./api.js";
import { showBlock } from "./block.js";
import { isWithdrawn, isWithheld, refusalOf } from "./catalog.js";
import { deletePerson } from "./deletion.js";
import { $, ago, button, clear, element, replaceIfChanged, show } from "./dom.js";
import { emit, on } from "./events.js";
import {
  displayStatus,
  isBusy,
  isModelPending,
  pathOf,
  reviewLink,
  showStatus,
  statusNote,
  trainedModel,
  trainingFigures,
} from "./identity-text.js";
import { isUploading, showPhotos } from "./photos.js";
import { showStills } from "./stills.js";
import { showVerdict } from "./verdicts.js";

const RELEASE_NOTES = { preview: "a preview from the first training stage", held: "validated worse" };

let shown = null; // The identity in the panel.

// Show an identity, or hide the panel if there is none. `limits` is the response of GET /v1/enrolment.
export function showIdentity(identity, limits) {
  if (identity?.identity !== shown?.identity) {
    for (const id of ["training-problem", "consent-problem"]) show($(id));
    $("grant").reset();
  }
  shown = identity;
  $("identity").hidden = !identity;
  showStills(identity);
  showVerdict($("identity-verdict"), trainedModel(identity));
  if (identity) showBlock($("identity"), limits.admin ? identity : null);
  if (!identity) return;
  $("identity-name").textContent = identity.id;
  showStatus($("identity-state"), displayStatus(identity), trainedModel(identity));
  $("identity-note").textContent = statusNote(identity, limits.min_photos, limits.video_enabled);
  show($("identity-error"), identity.status === "failed" && identity.error && asSentence(identity.error.message));
  $("identity-progress").hidden = !isBusy(identity);
  $("identity-progress").value = identity.progress;
  show($("identity-figures"), isBusy(identity) && trainingFigures(identity));
  showTraining(identity, limits);
  showPhotos(identity, limits);
  showVersions(identity);
  $("consent-note").textContent = isWithdrawn(identity)
    ? "This person has withdrawn consent."
    : `Granted. Reference: ${identity.consent}`;
  $("withdraw").hidden = isWithdrawn(identity);
  $("grant").hidden = !isWithdrawn(identity);
}

function trainingLabel(identity) {
  if (!identity.versions.some(({ release }) => release !== "preview")) return "Start training";
  return identity.photos_changed ? "Train on the new photos" : "Continue training";
}

function showTraining(identity, limits) {
  const canGenerate = Boolean(identity.model) && !isWithheld(identity) && !refusalOf(identity.identity);
  const isIdle = !isBusy(identity) && !isWithheld(identity);
  $("generate").hidden = !canGenerate;
  $("generate").disabled = isModelPending(identity);
  $("identity-review").hidden = !identity.model || isWithheld(identity);
  $("identity-review").href = reviewLink(identity.identity);
  $("cancel-training").hidden = !isBusy(identity);
  $("train").hidden = !isIdle;
  $("train").textContent = trainingLabel(identity);
  $("train").className = canGenerate ? "" : "main";
  $("train").disabled = identity.photos.length < limits.min_photos || isUploading(identity);
}

function showVersions(identity) {
  const { versions, standing } = identity;
  const current = versions.findIndex((version) => version.default);
  const item = ({ version, release, created_at: createdAt, decision }, index) => {
    const notes = [ago(createdAt), RELEASE_NOTES[release], decision !== "pending" && decision].filter(Boolean).join(" · ");
    const label = index < current ? "Roll back" : "Use";
    const use = () => change("training-problem", "POST", "/rollback", { version });
    const action =
      index === current
        ? element("span", { className: "tag ready", hidden: isWithheld(identity) || !standing.in_use }, "In use")
        : button(label, use, {
            ariaLabel: `${label} ${index < current ? "to " : ""}${version}`,
            disabled: isWithheld(identity) || decision === "rejected",
          });
    return element(
      "li",
      {},
      element("div", {}, element("code", {}, version), element("span", { className: "dim" }, notes)),
      action,
    );
  };
  $("versions-section").hidden = !versions.length;
  const key = [versions, standing, isWithheld(identity), versions.map((version) => ago(version.created_at))];
  replaceIfChanged($("versions"), key, () => versions.map(item).reverse());
}

// Send a request for the shown identity, and show its error in the element with the id `problemId`.
async function change(problemId, method, route, json) {
  const { number } = session;
  const id = shown.identity;
  show($(problemId));
  $("identity").ariaBusy = "true";
  try {
    const response = await callJson(pathOf(shown) + route, { method, json });
    if (number !== session.number) return;
    emit("identity-changed", { id, identity: response });
    if (json?.consent_status === "withdrawn" && response.pushed_to.length && shown?.identity === id)
      show($(problemId), `Copies of the adapter remain at ${response.pushed_to.join(", ")}.`);
  } catch (error) {
    if (shown?.identity === id) show($(problemId), errorMessage(error));
  } finally {
    $("identity").ariaBusy = "false";
  }
}

$("generate").addEventListener("click", () => emit("generate-with", shown.model));
$("train").addEventListener("click", () => change("training-problem", "POST", "/train"));
$("cancel-training").addEventListener("click", () => {
  // This button takes the place of the one that starts the training, so a double click would hit it.
  if (confirm(`Cancel the training of ${shown.id}?`)) change("training-problem", "POST", "/cancel");
});
$("withdraw").addEventListener("click", () => {
  if (!confirm(`Withdraw the consent of ${shown.id}? Training stops, and no more videos of this person are generated.`))
    return;
  change("consent-problem", "PUT", "/consent", { consent_status: "withdrawn" });
});
$("grant").addEventListener("submit", (event) => {
  event.preventDefault();
  change("consent-problem", "PUT", "/consent", { consent_status: "granted", consent: $("grant-consent").value.trim() });
});
$("delete-identity").addEventListener("click", () => deletePerson(shown, $("identity"), $("consent-problem")));
on("signed-out", () => {
  showIdentity(null);
  clear($("identity-name"), $("identity-error"), $("consent-note"), $("versions"));
});
