// Enrolment from a video: the camera, the upload's progress and the advice. The stills then appear among the photos.

import { errorMessage, putWithProgress } from "./api.js";
import { $, scrollToIfStacked, show } from "./dom.js";
import { emit, on } from "./events.js";
import { pathOf } from "./identity-text.js";

let shown = null; // The identity in the panel.
let limits = null;
// Each identity's latest video in this tab, as {status, fraction, controller, summary, advice, problem, file}.
const uploads = new Map();

export const isVideo = (file) => file.type.startsWith("video/") || /\.(mp4|m4v|mov|webm)$/i.test(file.name);
export const isSendingVideo = (identity) => uploads.get(identity.identity)?.status === "sending";
export const formatMegabytes = (bytes) => `${Number((bytes / 1e6).toPrecision(3))} MB`;

export function showSelfieVideo(identity, enrolmentLimits, isLocked) {
  shown = identity;
  limits = enrolmentLimits;
  $("selfie").hidden = isLocked || !limits.video_enabled;
  $("selfie-limits").textContent =
    `Up to ${limits.max_video_seconds} seconds and ${formatMegabytes(limits.max_video_bytes)}.`;
  showUpload();
}

function showUpload() {
  const { status, fraction, summary, advice, problem } = uploads.get(shown?.identity) ?? {};
  const isSending = status === "sending";
  $("selfie-record").hidden = $("selfie-choose").hidden = isSending;
  $("selfie-progress").hidden = $("selfie-cancel").hidden = !isSending;
  $("selfie-retry").hidden = status !== "failed";
  $("selfie-progress").value = fraction ?? 0;
  const activity = fraction < 1 ? `Uploading: ${Math.floor(100 * fraction)}%` : "Choosing the best pictures …";
  show($("selfie-status"), isSending ? activity : summary);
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
  emit("identity-changed", { id });
  if (result.summary && id === shown.identity) scrollToIfStacked($("selfie-status")); // The stills appear below it.
}

async function resultOf(identity, file, upload) {
  // The server would close the connection, and browsers then do not show its response.
  if (file.size > limits.max_video_bytes)
    return { problem: "This video is too large. Film yourself for about ten seconds." };
  const { signal } = upload.controller;
  const onProgress = (fraction) => {
    upload.fraction = fraction;
    showUpload();
  };
  try {
    return describe(await putWithProgress(`${pathOf(identity)}/video`, file, onProgress, signal));
  } catch (error) {
    // A phone does not save what it records for a page, so the file is kept for another attempt.
    return { status: "failed", file, problem: signal.aborted ? "The upload was cancelled." : errorMessage(error) };
  }
}

function describe({ accepted, message, photos }) {
  if (!accepted) return { problem: message };
  const rejected = photos.filter((photo) => !photo.accepted);
  const count = photos.length - rejected.length;
  const reasons = [...new Set(rejected.map((photo) => photo.message))].join(" ");
  const used = `Your video gave ${count} ${count > 1 ? "photos" : "photo"}. Remove any with closed eyes or a covered face.`;
  const leftOut = `${rejected.length} more ${rejected.length > 1 ? "were" : "was"} left out. ${reasons}`;
  return { summary: rejected.length ? `${used} ${leftOut}` : used, advice: message };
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
  shown = null;
});
