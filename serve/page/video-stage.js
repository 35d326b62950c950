// The stage, which plays the selected video and shows its facts and actions.

import { call, errorMessage } from "./api.js";
import { catalog, identityOf, modelOf } from "./catalog.js";
import { $, button, clear, element, replaceIfChanged, show } from "./dom.js";
import { emit, on } from "./events.js";
import { takeDown } from "./takedown.js";
import {
  WITHHELD_NOTE,
  facts,
  isOpen,
  isRefusal,
  showStatus,
  showsWithheldPerson,
  statusNote,
  unavailableNote,
} from "./video-text.js";

let clip = { id: null, url: null }; // The downloaded video. The player cannot send the API key itself.

// Show a video, or hide the stage if there is none. `refresh` is called after the video is cancelled.
export function showStage(video, delayReason, refresh) {
  $("stage").hidden = !video;
  if (!video) return clearStage();
  showStatus($("state"), video);
  $("state-note").textContent = statusNote(video);
  $("progress").hidden = !isOpen(video);
  $("progress").value = video.progress;
  $("words").textContent = video.prompt;
  const unknownWords = video.unknown_words.map((word) => `"${word}"`).join(", ");
  show($("words-warning"), unknownWords && `The model does not know ${unknownWords}, so the video may be distorted.`);
  $("facts").replaceChildren(
    ...facts(video).flatMap(([name, value]) => [element("dt", {}, name), element("dd", {}, String(value))]),
  );
  const waitingNote = video.status === "queued" ? delayReason : "";
  const isWithheld = showsWithheldPerson(video);
  show($("unavailable-note"), !isWithheld && unavailableNote(video));
  if (clip.id !== video.id || isWithheld) releaseClip();
  replaceIfChanged($("screen"), [video.id, video.status, waitingNote, isWithheld], () => [
    isWithheld ? element("p", {}, WITHHELD_NOTE) : screenContent(video, waitingNote, refresh),
  ]);
  showActions(video, refresh);
}

function screenContent(video, waitingNote, refresh) {
  if (video.status === "failed") return element("p", {}, "No video was generated.");
  const ring = element("div", { className: video.status === "queued" ? "ring waits" : "ring" });
  const placeholder = element("div", {}, ring, waitingNote && element("p", {}, waitingNote));
  if (video.status === "completed") loadClip(video, placeholder, refresh);
  return placeholder;
}

// Replace the placeholder with the player, unless the user has selected another video in the meantime.
async function loadClip(video, placeholder, refresh) {
  try {
    const blob = await (await call(`videos/${video.id}/content`)).blob();
    if (!placeholder.isConnected) return;
    releaseClip();
    clip = { id: video.id, url: URL.createObjectURL(blob) };
    const playback = { controls: true, loop: true, muted: true, autoplay: true, playsInline: true };
    placeholder.replaceWith(element("video", { id: "player", src: clip.url, ...playback }));
    showActions(video, refresh);
  } catch (error) {
    if (!placeholder.isConnected) return;
    clear($("screen")); // The next poll tries again.
    $("screen").append(element("p", {}, isRefusal(error) ? WITHHELD_NOTE : errorMessage(error)));
  }
}

function showActions(video, refresh) {
  const path = `videos/${video.id}`;
  const showError = (error) => ($("state-note").textContent = errorMessage(error));
  const cancel = () => call(`${path}/cancel`, { method: "POST" }).then(refresh, showError);
  const download = () => element("a", { href: clip.url, download: `${video.id}.mp4` }).click();
  const remove = () => confirm("Delete this video permanently?") && takeDown("video", path).catch(showError);
  const isDownloaded = clip.id === video.id;
  const canRepeat = !showsWithheldPerson(video) && !unavailableNote(video);
  const canExtend = video.lora.some(({ name }) => modelOf(identityOf(name))?.can_extend);
  replaceIfChanged($("acts"), [video.id, video.status, isDownloaded, canRepeat, canExtend], () =>
    [
      isDownloaded && button("Download", download),
      video.status === "completed" && canExtend && canRepeat && continueButton(video),
      isOpen(video) && button("Cancel", cancel),
      canRepeat && button("Use again", () => emit("use-again", video)),
      !isOpen(video) && button("Delete", remove, { className: "danger" }),
    ].filter(Boolean),
  );
}

function continueButton(video) {
  const { num_frames: lengths, max_total_frames: maxFrames } = catalog.limits;
  let title = "";
  if (!video.verified) title = "Only a video that passed face verification can be continued";
  else if (video.num_frames + lengths[0] - 1 > maxFrames) title = "This video has reached the maximum length";
  return button("Continue", () => emit("continue", video), { title, disabled: Boolean(title) });
}

function releaseClip() {
  if (clip.url) URL.revokeObjectURL(clip.url);
  clip = { id: null, url: null };
}

function clearStage() {
  releaseClip();
  $("stage").hidden = true;
  clear($("screen"), $("acts"), $("facts"), $("words"), $("words-warning"), $("unavailable-note"));
}

on("signed-out", clearStage);
