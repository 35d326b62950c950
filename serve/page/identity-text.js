// The state of an enrolled identity, and the words that describe it in the list and in its panel.

import { asSentence } from "./api.js";
import { isWithdrawn, isWithheld, modelOf, refusalOf, unavailableMessage } from "./catalog.js";
import { verdictOf, verdictStatus } from "./verdicts.js";

const STATUS_LABELS = {
  created: "Needs training",
  queued: "Queued",
  training: "Training",
  loading: "…",
  ready: "Ready",
  flagged: "Flagged",
  not_measured: "Not measured",
  unfinished: "Unfinished",
  failed: "Failed",
  cancelled: "Cancelled",
  withdrawn: "Withdrawn",
  blocked: "Blocked",
  not_approved: "Awaits approval",
  rejected: "Rejected",
};
// The names of the job's stages -> what a customer is told. Other stages get the general description.
const STAGE_LABELS = {
  check: "Checking and captioning the photos",
  "photo clips": "Preparing the photos",
  sft: "Learning the face",
  "trained clips": "Generating practice clips",
  pairs: "Comparing the practice clips",
  hpo: "Improving likeness and motion",
  "validation clips": "Choosing the best result",
  publish: "Publishing the result",
};

export const isBusy = (identity) => identity.status === "queued" || identity.status === "training";

// The list of models can lag a few seconds behind an identity's first version.
export const isModelPending = (identity) =>
  Boolean(identity.model) && !isWithheld(identity) && !modelOf(identity.identity) && !refusalOf(identity.identity);

// The path of an identity's routes. The run-wide id is used because an admin may see one `id` in several tenants.
export const pathOf = (identity) => `identities/${encodeURIComponent(identity.identity)}`;

// The status "ready" only says that a training has ended. From then on, the verdict on this model is shown.
export const trainedModel = (identity) => (identity?.status === "ready" ? modelOf(identity.identity) : undefined);

export const reviewLink = (identity) => `review#search=${encodeURIComponent(identity)}`;

export function displayStatus(identity) {
  if (identity.blocked) return "blocked";
  if (isWithdrawn(identity)) return "withdrawn";
  if (identity.status !== "ready") return identity.status;
  return refusalOf(identity.identity) ?? verdictStatus(trainedModel(identity));
}

// Show a status in a tag. One that judges the test clips of `model` also names their mode, unless that is standard.
export function showStatus(tag, status, model) {
  const quality = ["ready", "flagged"].includes(status) ? verdictOf(model)?.quality : status === "rejected" && model?.test_clip_quality;
  tag.className = `tag ${status}`;
  tag.textContent = STATUS_LABELS[status] + (quality === "fast" ? " (fast mode)" : "");
}

// Say what is happening to an identity, or what the user should do next.
export function statusNote(identity, minPhotos, takesVideo) {
  if (identity.blocked) return "The operator has blocked all training and videos of this person.";
  if (isWithdrawn(identity)) return "Consent was withdrawn, so this person is neither trained nor shown in videos.";
  if (isBusy(identity))
    return activity(identity) + (identity.model && !refusalOf(identity.identity) ? " Videos use the current version until the new one is trained." : "");
  const missing = minPhotos - identity.photos.length;
  const photos = `${missing}${identity.photos.length ? " more" : ""} ${missing > 1 ? "photos" : "photo"}`;
  if (missing > 0) return `Add ${takesVideo ? "a selfie video or " : ""}${photos} to start training.`;
  if (refusalOf(identity.identity)) return unavailableMessage(identity.identity);
  if (identity.status === "created")
    return "There are enough photos to start training. More photos can improve the likeness.";
  if (identity.status !== "ready")
    return identity.model ? "Videos still use the earlier version." : "Training can be started again.";
  if (identity.photos_changed) return "The photos have changed. Train on them to get a new version.";
  const { in_use: inUse, action } = identity.standing;
  if (inUse && action) return `Videos still use version ${inUse}. ${asSentence(action)}`;
  const newest = identity.versions.at(-1);
  if (newest?.release === "held" && !newest.default)
    return "The newest version validated worse, so videos still use an earlier one.";
  return "The training has ended, and videos can be generated.";
}

function activity({ waiting_for: waitingFor, status, stage, progress }) {
  if (waitingFor) return asSentence(waitingFor.message);
  if (status === "queued") return "Training starts soon.";
  return `${progress} % done. ${STAGE_LABELS[stage] ?? "Training"}.`;
}

// Describe a training in numbers, as in "Step 30 of 60 · 1 min 5 s elapsed · an estimated 4 min left".
export function trainingFigures(identity) {
  const { stage, step, steps, hpo_round: round, elapsed_seconds: elapsed, remaining_seconds: remaining } = identity;
  return [
    round > 1 && `Round ${round}`,
    steps && `${stage?.endsWith("clips") ? "Clip" : "Step"} ${step} of ${steps}`,
    elapsed !== null && `${exactDuration(elapsed)} elapsed`,
    remaining !== null && `an estimated ${roughDuration(remaining)} left`,
  ]
    .filter(Boolean)
    .join(" · ");
}

function exactDuration(seconds) {
  const minutes = Math.floor(seconds / 60);
  if (minutes >= 60) return `${Math.floor(minutes / 60)} h ${minutes % 60} min`;
  return `${minutes ? `${minutes} min ` : ""}${Math.floor(seconds % 60)} s`;
}

function roughDuration(seconds) {
  const minutes = Math.max(1, Math.round(seconds / 60));
  return minutes < 120 ? `${minutes} min` : `${Math.round(minutes / 60)} h`;
}
