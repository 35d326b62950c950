// The photo that the video form animates or the video that it continues, and the lists of photos to choose from.

import { fixAdapters, hasSeveralPeople, selectedModel } from "./adapter-picker.js";
import { callJson } from "./api.js";
import { $, button, clear, element } from "./dom.js";
import { emit, on } from "./events.js";
import { withImage } from "./images.js";
import { isOpen } from "./video-text.js";

// {model: the id of its person's model, fields: its part of the request, nextId: its unfinished continuation}
let source = null;

// Return the request's field `input_reference` or `video`, if it has one.
export const sourceFields = () => source?.fields ?? {};

// Start from a photo of the selected person.
export function startFromPhoto(name) {
  const path = `models/${encodeURIComponent(selectedModel().id)}/photos/${encodeURIComponent(name)}/thumbnail`;
  // A name can be reused for another photo, so an earlier download must not be shown.
  setSource({ input_reference: { file_id: name } }, `Starts from ${name}`, `${path}?v=${Date.now()}`);
}

export function startFromVideo(id, seconds) {
  setSource({ video: { id } }, `Continues after ${seconds.toFixed(1)} s`, `videos/${id}/content?variant=thumbnail`);
}

export const isWaitingForSource = () => Boolean(source?.nextId);

// Make a new continuation of the source the next source, so that continuing twice gives a longer video.
export function followContinuation(video) {
  if (!video.extended_from || video.extended_from.id !== sourceFields().video?.id) return;
  source.nextId = video.id;
  $("source-text").textContent = "Waiting for the longer video";
}

function advanceSource(videos) {
  if (!isWaitingForSource()) return;
  const next = videos.find(({ id }) => id === source.nextId);
  if (next && isOpen(next)) return;
  if (next?.status === "completed" && next.verified) return startFromVideo(next.id, Number(next.seconds));
  source.nextId = null;
  $("source-text").textContent = "Continues the earlier video, because the new one cannot be continued";
  emit("request-changed");
}

export const startFromText = () => setSource(null);

function setSource(fields, text, picturePath) {
  showSource(fields, text, picturePath);
  emit("request-changed");
}

function showSource(fields, text = "", picturePath = null) {
  if (sourceFields().video && !fields?.video) $("size").value = $("fps").value = ""; // These were the video's.
  source = fields && { model: selectedModel().id, fields };
  $("source").hidden = !source;
  $("source-text").textContent = text;
  $("source-picture").replaceChildren(withImage(element("span"), picturePath));
  $("make").textContent = fields?.video ? "Continue video" : fields ? "Animate photo" : "Generate video";
  $("size").disabled = $("fps").disabled = Boolean(fields?.video);
  fixAdapters(Boolean(fields?.video));
}

export const animateButton = (model, name) =>
  button("Animate", () => emit("animate", { model, name }), { ariaLabel: `Animate ${name}` });

// Fill a list with the photos of a model's person, or empty it if the key cannot animate them.
export async function showModelPhotos(list, model) {
  const key = model?.can_animate ? `${model.id}@${model.default_version}` : "";
  if (list.dataset.shows === key) return;
  clear(list);
  list.dataset.shows = key;
  const photos = key && (await callJson(`models/${encodeURIComponent(model.id)}/photos`).catch(() => null));
  if (list.dataset.shows !== key) return;
  if (!photos) return clear(list); // The next call tries again.
  const item = ({ file_id: name, thumbnail_url: path }) =>
    element("li", {}, withImage(element("span", { className: "picture" }), path), animateButton(model.id, name));
  list.replaceChildren(...photos.data.map(item));
}

function showChoices() {
  const model = selectedModel();
  if (source && (source.model !== model?.id || (source.fields.input_reference && hasSeveralPeople()))) startFromText();
  $("start-photos").hidden = Boolean(source) || hasSeveralPeople();
  showModelPhotos($("start-photos"), model);
}

$("source-remove").addEventListener("click", startFromText);
on("request-changed", showChoices);
on("videos-loaded", advanceSource);
on("videos-deleted", (ids) => ids.includes(sourceFields().video?.id) && startFromText());
on("identity-changed", ({ id }) => {
  if (id !== selectedModel()?.identity) return;
  clear($("start-photos"));
  showChoices();
});
on("signed-out", () => {
  showSource(null);
  clear($("start-photos"));
});
