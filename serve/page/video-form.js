// The form that requests a video.

import { adapterFields, selectAdapters, selectedModel } from "./adapter-picker.js";
import { ApiError, callWithRetries, errorMessage } from "./api.js";
import { catalog, loadCatalog } from "./catalog.js";
import { $, clear, option, scrollToIfStacked, show } from "./dom.js";
import { emit, on } from "./events.js";
import {
  followContinuation,
  isWaitingForSource,
  sourceFields,
  startFromPhoto,
  startFromText,
  startFromVideo,
} from "./first-frame.js";
import "./prompt-field.js";
import { showSnippets } from "./snippets.js";
import { addVideo } from "./video-list.js";
import { WITHHELD_NOTE, isRefusal, styles } from "./video-text.js";

// Request field -> the id of its input. An empty input uses the server's default.
const INPUTS = {
  num_frames: "frames",
  fps: "fps",
  size: "size",
  num_inference_steps: "steps",
  guidance_scale: "guidance",
  seed: "seed",
  n: "takes",
  candidates: "candidates",
  steering: "steering",
  negative_prompt: "negative",
};
const TEXT_FIELDS = ["size", "negative_prompt"];
const FIXED_IN_FAST_MODE = ["num_inference_steps", "guidance_scale", "negative_prompt"];

let isSubmitting = false;

// Fit the form to the server's limits and defaults.
export function showLimits() {
  const { defaults, num_frames: lengths, max_inference_steps, max_takes, max_candidates, qualities } = catalog.limits;
  const describe = (frames) => `${frames} (${(frames / defaults.fps).toFixed(1)} s)`;
  const others = lengths.filter((frames) => frames !== defaults.num_frames);
  $("frames").replaceChildren(
    option("", describe(defaults.num_frames)),
    ...others.map((frames) => option(frames, describe(frames))),
  );
  $("steps").max = max_inference_steps;
  $("takes").max = max_takes;
  $("candidates").max = max_candidates;
  $("quality-row").hidden = !qualities.includes("fast");
  $("quality").value = defaults.quality;
  showQuality();
}

// Return the server's defaults for the selected quality, and whether that quality accepts a negative prompt.
function qualitySettings() {
  const { limits } = catalog;
  const { negative_prompt: acceptsNegativePrompt, ...defaults } = limits.by_quality[$("quality").value];
  return { defaults: { ...limits.defaults, ...defaults }, acceptsNegativePrompt };
}

function showQuality() {
  const { defaults, acceptsNegativePrompt } = qualitySettings();
  const isFast = $("quality").value === "fast";
  for (const [field, id] of Object.entries(INPUTS))
    if (field in defaults && id !== "frames") $(id).placeholder = defaults[field];
  for (const field of FIXED_IN_FAST_MODE) {
    $(INPUTS[field]).disabled = isFast;
    if (isFast) $(INPUTS[field]).value = "";
  }
  $("negative-row").hidden = !acceptsNegativePrompt;
  $("quality-hint").hidden = !isFast;
}

const requestPath = () => (sourceFields().video ? "videos/extensions" : "videos");

function requestBody() {
  const { model, ...adapters } = adapterFields();
  const body = { model, prompt: $("prompt").value, ...adapters, ...sourceFields() };
  if (!$("quality-row").hidden) body.quality = $("quality").value;
  for (const [field, id] of Object.entries(INPUTS)) {
    const value = $(id).value.trim();
    if (value !== "") body[field] = TEXT_FIELDS.includes(field) ? value : Number(value);
  }
  if (selectedModel().identity && $("strict").checked) body.require_verified = true;
  return body;
}

// After a lost connection, the request may or may not have arrived. The Idempotency-Key makes retrying safe.
function createVideo(json) {
  const key = [...crypto.getRandomValues(new Uint8Array(16))]
    .map((byte) => byte.toString(16).padStart(2, "0"))
    .join("");
  const options = { method: "POST", headers: { "Idempotency-Key": key }, json };
  return callWithRetries(requestPath(), options, (error) => !(error instanceof ApiError));
}

// Open the collapsed section that contains an invalid field, so that the browser can highlight the field.
function reveal(field) {
  const section = field.closest("details");
  if (section) section.open = true;
}

function updateSubmitButton() {
  $("make").disabled = isSubmitting || isWaitingForSource();
}

async function submit(event) {
  event.preventDefault();
  if ($("make").disabled) return; // The keyboard shortcut ignores the button.
  show($("problem"));
  isSubmitting = true;
  updateSubmitButton();
  try {
    const video = await createVideo(requestBody());
    addVideo(video);
    followContinuation(video);
    scrollToIfStacked($("stage"));
  } catch (error) {
    // The API names an enrolled person by the run-wide id, which the user never sees.
    show($("problem"), isRefusal(error) ? WITHHELD_NOTE : errorMessage(error));
    if (error.status === 403 || error.status === 404) loadCatalog().catch(() => {}); // The person leaves the picker.
    const field = $(INPUTS[error.param]);
    if (field) {
      reveal(field);
      field.focus();
    }
  } finally {
    isSubmitting = false;
    updateSubmitButton();
  }
}

// The seed is left out, because it would give the same video again.
function copySettings(video) {
  startFromText();
  if (!$("quality-row").hidden) $("quality").value = video.quality;
  const clipFrames = video.num_frames - (video.extended_from?.num_frames ?? 1) + 1;
  const requested = { ...video, seed: null, num_frames: clipFrames, steering: video.steering_requested };
  const { defaults } = qualitySettings();
  for (const [field, id] of Object.entries(INPUTS))
    $(id).value = requested[field] === defaults[field] ? "" : (requested[field] ?? "");
  showQuality();
  $("prompt").value = video.prompt;
  $("strict").checked = video.require_verified;
  selectAdapters(video.model, { people: video.people, adapters: styles(video), scale: video.lora_scale ?? 1 });
}

function continueVideo(video) {
  copySettings(video);
  startFromVideo(video.id, Number(video.seconds));
  $("prompt").focus();
}

function useAgain(video) {
  const { input_reference: photo, extended_from: earlier } = video;
  copySettings(video);
  if (photo) startFromPhoto(photo.file_id);
  else if (earlier) startFromVideo(earlier.id, earlier.num_frames / video.fps);
  $("more").open = true; // Show the restored settings.
  $("prompt").focus();
}

$("form").addEventListener("submit", submit);
$("form").addEventListener("invalid", (event) => reveal(event.target), true);
for (const name of ["input", "change"]) $("form").addEventListener(name, () => emit("request-changed"));
$("code").addEventListener("toggle", () => emit("request-changed"));
$("quality").addEventListener("change", showQuality);
$("prompt").addEventListener("keydown", (event) => {
  if (event.key === "Enter" && (event.ctrlKey || event.metaKey)) $("form").requestSubmit();
});
on("continue", continueVideo);
on("use-again", useAgain);
on("signed-out", () => {
  $("form").reset();
  clear($("python"), $("curl"), ...document.querySelectorAll(".budget"));
  show($("problem"));
});
on("request-changed", () => {
  updateSubmitButton();
  if ($("code").open && selectedModel()) showSnippets(requestPath(), requestBody());
});
