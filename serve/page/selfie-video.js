// Enrolment from a video: the camera, the upload's progress and the advice. The stills then appear among the photos.

import { ApiError, errorMessage, pause, putWithProgress } from "./api.js";
import { $, element, replaceIfChanged, scrollToIfStacked, show } from "./dom.js";
import { emit, on } from "./events.js";
import { pathOf } from "./identity-text.js";

const MAX_ATTEMPTS = 15; // Their pauses add up to about five minutes, which outlasts a restart.
const MAX_PAUSE_MS = 30_000;
const FILM_AGAIN_CODES = ["too_dark", "low_resolution", "too_few_stills", "head_not_turned"];
const TRANSIENT_STATUSES = [408, 429, 502, 503, 504];

let shown = null; // The identity in the panel.
let limits = null;
// Each identity's latest video in this tab, as {status, fraction, isWaiting, controller, summary, advice, problem, file}.
const uploads = new Map();
const retakes = new Map(); // For each identity, the id of the video that its next video replaces.

export const isVideo = (file) => file.type.startsWith("video/") || /\.(mp4|m4v|mov|webm)$/i.test(file.name);
export const isSendingVideo = (identity) => uploads.get(identity.identity)?.status === "sending";
export const formatMegabytes = (bytes) => `${Number((bytes / 1e6).toPrecision(3))} MB`;

// Return the ids of the videos that an identity's photos come from, oldest first.
export const videosOf = (identity) => [...new Set(identity.photos.map(({ video }) => video).filter(Boolean))];
const retakeOf = (identity) => videosOf(identity).find((video) => video === retakes.get(identity.identity)) ?? "";
const countPhotos = (count) => `${count} ${count === 1 ? "photo" : "photos"}`;

export function showSelfieVideo(identity, enrolmentLimits, isLocked) {
  shown = identity;
  limits = enrolmentLimits;
  $("selfie").hidden = isLocked || !limits.video_enabled;
  $("selfie-limits").textContent =
    `Up to ${limits.max_video_seconds} seconds and ${formatMegabytes(limits.max_video_bytes)}.`;
  showUpload();
  showRetakeChoice();
}

function showRetakeChoice() {
  const identity = shown;
  const choices = videosOf(identity).map((video, index) => {
    const count = identity.photos.filter((photo) => photo.video === video).length;
    return [video, `Replace the ${countPhotos(count)} of video ${index + 1}`];
  });
  $("selfie-retake").hidden = !choices.length || isSendingVideo(identity);
  replaceIfChanged($("selfie-choices"), [identity.identity, choices], () =>
    [...choices, ["", "Add to the photos"]].map(([value, text]) => {
      const onchange = () => retakes.set(identity.identity, value);
      return element("label", {}, element("input", { type: "radio", name: "retake", value, onchange }), text);
    }),
  );
  for (const input of $("selfie-choices").querySelectorAll("input")) input.checked = input.value === retakeOf(identity);
}

function showUpload() {
  const { status, fraction, isWaiting, summary, advice, problem } = uploads.get(shown?.identity) ?? {};
  const isSending = status === "sending";
  $("selfie-record").hidden = $("selfie-choose").hidden = isSending;
  $("selfie-progress").hidden = $("selfie-cancel").hidden = !isSending;
  $("selfie-retry").hidden = status !== "failed";
  $("selfie-progress").value = fraction ?? 0;
  const activity = fraction < 1 ? `Uploading: ${Math.floor(100 * fraction)}%` : "Choosing the best pictures …";
  const waiting = "The endpoint is busy or restarting. The upload will start again by itself …";
  show($("selfie-status"), isSending ? (isWaiting ? waiting : activity) : summary);
  show($("selfie-advice"), advice);
  show($("selfie-problem"), problem);
}

// Upload a video of the identity in the panel.
export async function sendVideo(file) {
  const id = shown.identity;
  const upload = { status: "sending", fraction: 0, controller: new AbortController() };
  uploads.set(id, upload);
  const pending = resultOf(shown, file, upload);
  emit("identity-changed", { id });
  const result = await pending;
  if (uploads.get(id) !== upload) return; // The user has signed out.
  uploads.set(id, result);
  if (result.summary) retakes.set(id, result.retake);
  emit("identity-changed", { id });
  if (result.summary && id === shown.identity) scrollToIfStacked($("selfie-status")); // The stills appear below it.
}

async function resultOf(identity, file, upload) {
  // The server would close the connection, and browsers then do not show its response.
  if (file.size > limits.max_video_bytes)
    return { problem: "This video is too large. Film yourself for about ten seconds." };
  const retake = retakeOf(identity);
  try {
    return describe(await putPatiently(`${pathOf(identity)}/video${retake && `?replaces=${retake}`}`, file, upload));
  } catch (error) {
    const problem = upload.controller.signal.aborted ? "The upload was cancelled." : errorMessage(error);
    // A phone does not save what it records for a page, so the file is kept for another attempt.
    return { status: "failed", file, problem };
  }
}

// Upload a video, and repeat that while the endpoint is busy or unreachable. A repetition adds no still twice.
async function putPatiently(path, file, upload) {
  const { signal } = upload.controller;
  const update = (changes) => {
    Object.assign(upload, changes);
    showUpload();
  };
  for (let attempt = 1; ; attempt++) {
    try {
      return await putWithProgress(path, file, (fraction) => update({ fraction }), signal);
    } catch (error) {
      const isTransient = !(error instanceof ApiError) || TRANSIENT_STATUSES.includes(error.status);
      if (signal.aborted || !isTransient || attempt === MAX_ATTEMPTS) throw error;
      update({ fraction: 0, isWaiting: true });
      // The random part keeps phones that were rejected together from returning together.
      const backoffMs = Math.min(MAX_PAUSE_MS, 1000 * 2 ** (attempt - 1)) * (0.75 + Math.random() / 2);
      await pause(Math.max(error.retryMs || 0, backoffMs), signal);
      update({ isWaiting: false });
    }
  }
}

function describe({ accepted, message, advice, video, replaced, photos }) {
  if (!accepted) return { problem: message };
  const rejected = photos.filter((photo) => !photo.accepted);
  const reasons = [...new Set(rejected.map((photo) => photo.message))].join(" ");
  const instead = replaced.length ? ` in place of the earlier ${replaced.length}` : "";
  const used =
    `Your video gave ${countPhotos(photos.length - rejected.length)}${instead}. ` +
    "Remove any with closed eyes or a covered face.";
  const leftOut = `${rejected.length} more ${rejected.length > 1 ? "were" : "was"} left out. ${reasons}`;
  return {
    summary: rejected.length ? `${used} ${leftOut}` : used,
    advice: advice.map((each) => each.message).join("\n\n"),
    retake: advice.some(({ code }) => FILM_AGAIN_CODES.includes(code)) ? video : "",
  };
}

for (const [opener, input] of [
  [$("selfie-record"), $("selfie-camera")],
  [$("selfie-choose"), $("selfie-file")],
]) {
  opener.addEventListener("click", () => input.click());
  input.addEventListener("change", () => {
    if (input.files.length) sendVideo(input.files[0]);
    input.value = ""; // Otherwise choosing the same file again would send no event.
  });
}
$("selfie-retry").addEventListener("click", () => sendVideo(uploads.get(shown.identity).file));
$("selfie-cancel").addEventListener("click", () => uploads.get(shown.identity).controller.abort());
on("signed-out", () => {
  for (const upload of uploads.values()) upload.controller?.abort();
  uploads.clear();
  retakes.clear();
  shown = null;
});
