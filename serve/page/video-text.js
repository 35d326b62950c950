// The words that describe a video, in its card and on the stage.

import { asSentence } from "./api.js";
import { catalog, displayName, identityOf, isModelWithheld, refusalOf, unavailableMessage } from "./catalog.js";

const STATUS_LABELS = {
  queued: "Queued",
  in_progress: "In progress",
  completed: "Done",
  failed: "Failed",
  cancelled: "Cancelled",
};
const NOT_STEERED = {
  no_face: "no face was found",
  no_photos: "there are no photos to steer toward",
  blend: "the video is a blend of people",
  other_recogniser: "the run used a different face model",
  unavailable: "the server lacks the face models",
};

export const WITHHELD_NOTE = "A person in this video has withdrawn consent, or was blocked or deleted.";

// Return whether an API error says that a video's people may not be shown.
export const isRefusal = (error) => error.code === "not_consented" || error.code === "identity_blocked";

export const showsWithheldPerson = (video) => (video.lora ?? []).some(({ name }) => isModelWithheld(identityOf(name)));

// Return why no new videos of a video's people can be generated, although this one stays, or "" if they can.
export function unavailableNote(video) {
  const refused = (video.lora ?? []).map(({ name }) => identityOf(name)).filter(refusalOf);
  return refused.map((name) => `The model of ${displayName(name)} is unavailable. ${unavailableMessage(name)}`).join(" ");
}

export const isOpen = (video) => video.status === "queued" || video.status === "in_progress";

// A video's `lora` lists its named people, or else the person in `model`, and then its styles.
export const styles = (video) => (video.lora ?? []).slice(video.people?.filter(Boolean).length || 1);

const personName = (name) => (name ? displayName(identityOf(name)) : "a stranger");

export function title(video) {
  const people = video.people?.length ? video.people : [video.model.split(":")[1] ?? "Base model"];
  return [...people, ...styles(video).map(({ name }) => name)].map(personName).join(" + ");
}

// The API reports a cancelled video as failed.
const displayStatus = (video) => (video.error?.code === "cancelled" ? "cancelled" : video.status);

export function showStatus(tag, video) {
  tag.className = `tag ${displayStatus(video)}`;
  tag.textContent = STATUS_LABELS[displayStatus(video)];
}

export function statusNote(video) {
  if (video.status === "queued") {
    const attempt = video.attempt > 1 ? `, attempt ${video.attempt}` : "";
    return (video.queue_position ? `${video.queue_position} ahead in the queue` : "next in the queue") + attempt;
  }
  if (video.status === "in_progress") return `${video.progress} %`;
  if (video.status === "failed") return displayStatus(video) === "cancelled" ? "" : asSentence(video.error.message);
  let warning = "";
  if (video.verified === false) warning = ", but may not look like the person";
  else if (video.duplicate_face) warning = ", but shows the same face more than once";
  return `in ${Math.max(1, video.completed_at - video.created_at)} s${warning}`;
}

// Return the [name, value] pairs that are known for a video.
export function facts(video) {
  const all = {
    Tenant: video.tenant,
    Person: title(video),
    Version: video.lora_version,
    Adapters: styles(video)
      .map(({ name, scale }) => `${displayName(name)} (${scale.toFixed(2)})`)
      .join(", "),
    "Starts from": video.input_reference?.file_id ?? (video.extended_from && "an earlier video"),
    Likeness: likeness(video),
    Steering: steering(video),
    Candidates: video.candidates > 1 ? video.candidates_made : null,
    Quality: video.quality === "fast" || catalog.limits.qualities.includes("fast") ? video.quality : null,
    Length: `${video.seconds} s`,
    Size: video.size,
    Seed: video.seed,
    "Kept until": video.expires_at && new Date(1000 * video.expires_at).toLocaleDateString(),
  };
  return Object.entries(all).filter(([, value]) => (value ?? "") !== "");
}

function steering({ steering, steering_status: status, steered_toward: people }) {
  if (status === "applied") return `${steering} toward ${people.map(personName).join(" and ")}`;
  return status in NOT_STEERED ? `not applied: ${NOT_STEERED[status]}` : null;
}

function likeness(video) {
  const describe = (score) => {
    const verdict = { true: "verified, ", false: "not verified, " }[score.verified] ?? "";
    const copy = score.duplicate_face ? ", duplicate face" : "";
    return `${video.people.length ? `${personName(score.name)} ` : ""}${verdict}${score.likeness.toFixed(2)}${copy}`;
  };
  return (video.likenesses ?? [])
    .filter((score) => score.likeness !== null)
    .map(describe)
    .join("; ");
}
