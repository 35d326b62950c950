// An identity's photos: the drop zone, the uploads and the feedback on each photo.
// The API has the thumbnails of stored photos. The browser draws those of the other files that were chosen in this tab.

import { ApiError, callWithRetries, errorMessage, session } from "./api.js";
import { isWithheld, modelOf } from "./catalog.js";
import { $, button, clear, element, replaceIfChanged, show } from "./dom.js";
import { emit, on } from "./events.js";
import { animateButton } from "./first-frame.js";
import { isBusy, pathOf } from "./identity-text.js";
import { withImage } from "./images.js";
import { formatMegabytes, isSendingVideo, isVideo, sendVideo, showSelfieVideo, videosOf } from "./selfie-video.js";
import { takeDown } from "./takedown.js";

const MAX_NAME_LENGTH = 90; // The API allows 100 characters, which leaves room for a number.
const THUMBNAIL_PX = 128;
const LABELS = {
  waiting: "Waiting",
  checking: "Checking",
  accepted: "Accepted",
  rejected: "Rejected",
  failed: "Not uploaded",
};

let shown = null; // The identity in the panel.
let limits = null;
// The files that were chosen in this tab, as {identity, name, file, status, message, thumbnail}. An accepted one is
// "stored" once the identity lists it.
let uploads = [];
// Photos are sent one at a time, so that each is compared with the photos that were accepted before it.
let queue = Promise.resolve();

const uploadsOf = (identity) => uploads.filter((upload) => upload.identity === identity.identity);
const photoPath = (identity, name) => `${pathOf(identity)}/photos/${encodeURIComponent(name)}`;
const secondsOf = (stillName) => (parseInt(stillName.split("-").at(-1), 10) / 1000).toFixed(1);
const isLocked = (identity) => isBusy(identity) || isWithheld(identity);

export const isUploading = (identity) =>
  isSendingVideo(identity) || uploadsOf(identity).some(({ status }) => status === "waiting" || status === "checking");

export function showPhotos(identity, enrolmentLimits) {
  if (identity.identity !== shown?.identity) show($("photo-problem"));
  shown = identity;
  limits = enrolmentLimits;
  const local = uploadsOf(identity);
  const stored = identity.photos.map(({ name, caption, code, message, video, thumbnail_url: thumbnailPath }) => {
    const upload = local.find((each) => each.name === name);
    if (upload) upload.status = "stored";
    const thumbnail = thumbnailPath && upload?.thumbnail; // It fills the gap until the API's thumbnail has arrived.
    const stillLabel = video && `Video ${videosOf(identity).indexOf(video) + 1}, ${secondsOf(name)} s`;
    return { name, status: "accepted", code, message, caption, stillLabel, thumbnail, thumbnailPath };
  });
  const photos = [...stored, ...local.filter(({ status }) => status !== "stored")];
  showSelfieVideo(identity, limits, isLocked(identity));
  $("photo-count").textContent = `${stored.length} of at most ${limits.max_photos}`;
  $("photo-limits").textContent =
    `At least ${limits.min_photos} photos of this person alone, each up to ${formatMegabytes(limits.max_photo_bytes)}`;
  $("drop").hidden = isLocked(identity);
  $("photos-locked").hidden = !isBusy(identity);
  const key = [
    identity.identity,
    isLocked(identity),
    modelOf(identity.identity)?.can_animate,
    photos.map((photo) => ({ ...photo, thumbnail: Boolean(photo.thumbnail) })),
  ];
  replaceIfChanged($("photos"), key, () => photos.map(photoItem));
}

function photoItem({ name, status, code, message, caption, stillLabel, thumbnail, thumbnailPath }) {
  const note = message || caption;
  const text = element("div", { className: "about" }, element("span", { className: "name" }, stillLabel || name));
  if (!stillLabel) text.append(element("span", { className: `tag ${status}` }, LABELS[status]));
  if (code === "odd_photo") text.append(element("span", { className: "tag odd" }, "Someone else?"));
  if (note) text.append(element("p", { className: message ? `feedback ${status}` : "dim" }, note));
  const picture = withImage(element("span", { className: "picture" }, thumbnail ?? ""), thumbnailPath);
  const item = element("li", { className: stillLabel ? "still" : "" }, picture, text);
  const identity = shown;
  const model = modelOf(identity.identity);
  if (status === "accepted" && model?.can_animate) item.append(animateButton(model.id, name));
  if (status === "accepted" && !isBusy(identity)) {
    item.append(button("Remove", () => remove(identity, name), { className: "quiet", ariaLabel: `Remove ${name}` }));
  } else if (status === "rejected" || status === "failed") {
    if (status === "failed" && !isLocked(identity))
      text.append(button("Retry", () => retry(identity, name), { ariaLabel: `Retry ${name}` }));
    item.append(button("Dismiss", () => forget(identity, name), { className: "quiet", ariaLabel: `Dismiss ${name}` }));
  }
  return item;
}

function add(files) {
  const identity = shown;
  for (const file of files) {
    const upload = { identity: identity.identity, name: unusedName(identity, file.name), file };
    const message = isVideo(file) && videoProblem(identity, files);
    if (message) {
      uploads.push({ ...upload, status: "rejected", message });
    } else if (isVideo(file)) {
      sendVideo(file);
    } else {
      uploads.push(upload);
      enqueue(identity, upload);
    }
  }
  emit("identity-changed", { id: identity.identity });
}

// Return the reason why a video among these files is not uploaded, if there is one.
function videoProblem(identity, files) {
  if (!limits.video_enabled) return "Videos are not accepted here. Upload photos instead.";
  // Phones export a Live Photo as a photo and a video.
  if (!files.every(isVideo)) return "A video beside photos is left out. To use it, upload it by itself.";
  return isSendingVideo(identity) ? "Upload one video at a time." : null;
}

function retry(identity, name) {
  const upload = uploadsOf(identity).find((each) => each.name === name);
  enqueue(identity, upload);
  emit("identity-changed", { id: identity.identity });
}

function enqueue(identity, upload) {
  const { number } = session;
  Object.assign(upload, { status: "waiting", message: null });
  queue = queue.then(() => number === session.number && send(identity, upload));
}

// Return a valid name that no other photo has. The same name would replace a photo, and phones reuse file names.
function unusedName(identity, fileName) {
  const taken = new Set([...identity.photos, ...uploadsOf(identity)].map(({ name }) => name));
  const base = [...fileName.replace(/[\p{C}\p{Z}/\\]/gu, " ").trim()].slice(-MAX_NAME_LENGTH).join("") || "photo";
  let name = base;
  for (let count = 2; taken.has(name); count++) name = `${base} (${count})`;
  return name;
}

async function send(identity, upload) {
  const { file } = upload;
  const { number } = session;
  const isTooLarge = file.size > limits.max_photo_bytes;
  upload.status = "checking";
  if (!isTooLarge) upload.thumbnail = await thumbnailOf(file);
  if (number !== session.number) return;
  showPhotos(shown, limits);
  // The server would close the connection, and browsers then do not show its response.
  const result = isTooLarge
    ? { status: "rejected", message: "This file is too large. Upload a smaller copy of the photo." }
    : await verdictOf(photoPath(identity, upload.name), file);
  if (number !== session.number) return;
  if (upload.status !== "stored") Object.assign(upload, result);
  emit("identity-changed", { id: identity.identity });
}

async function verdictOf(path, file) {
  const isTransient = (error) =>
    !(error instanceof ApiError) || error.status === 503 || (error.status === 429 && error.retryMs);
  try {
    const { accepted, message } = await callWithRetries(path, { method: "PUT", body: file }, isTransient);
    return { status: accepted ? "accepted" : "rejected", message };
  } catch (error) {
    return { status: "failed", message: errorMessage(error) };
  }
}

// Return a small canvas with the photo, or nothing if the browser cannot decode its format, as is common with HEIC.
async function thumbnailOf(file) {
  const bitmap = await createImageBitmap(file, { resizeWidth: THUMBNAIL_PX, resizeQuality: "medium" }).catch(
    () => null,
  );
  if (!bitmap) return undefined;
  const canvas = element("canvas", { width: bitmap.width, height: bitmap.height });
  canvas.getContext("2d").drawImage(bitmap, 0, 0);
  bitmap.close();
  return canvas;
}

async function remove(identity, name) {
  show($("photo-problem"));
  try {
    await takeDown("photo", photoPath(identity, name));
    forget(identity, name);
  } catch (error) {
    show($("photo-problem"), errorMessage(error));
  }
}

function forget(identity, name) {
  uploads = uploads.filter((upload) => upload.identity !== identity.identity || upload.name !== name);
  emit("identity-changed", { id: identity.identity });
}

$("files").addEventListener("change", () => {
  add([...$("files").files]);
  $("files").value = ""; // Otherwise choosing the same file again would send no event.
});
// The whole view takes drops. Without that, a near miss would make the browser leave the page to show the file.
$("enrolment").addEventListener("dragover", (event) => {
  if (!event.dataTransfer.types.includes("Files")) return;
  event.preventDefault();
  $("drop").classList.add("over");
});
$("enrolment").addEventListener("dragleave", () => $("drop").classList.remove("over"));
$("enrolment").addEventListener("drop", (event) => {
  if (!event.dataTransfer.files.length) return;
  event.preventDefault();
  $("drop").classList.remove("over");
  if (!$("identity").hidden && !isLocked(shown)) add([...event.dataTransfer.files]);
});
on("signed-out", () => {
  shown = null;
  uploads = [];
  clear($("photos"));
});
