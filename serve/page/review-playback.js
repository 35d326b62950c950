// Plays and pauses all test clips together, and says so if the browser does not start them by itself.

import { $ } from "./dom.js";
import { emit } from "./events.js";

let state = "playing"; // Or "paused" by the reviewer, or "blocked" by the browser.

export const isPlaybackBlocked = () => state === "blocked";

function setState(next) {
  state = next;
  $("play-label").textContent = state === "playing" ? "Pause clips" : "Play clips";
  $("play").classList.toggle("main", isPlaybackBlocked());
  $("autoplay-blocked").hidden = !isPlaybackBlocked();
  emit("evidence-changed");
}

// Each person's clips start by themselves.
export const resetPlayback = () => setState("playing");

// Start a clip that has a source, unless the others stand still. Its tile names any other failure than a block.
export function joinPlayback(video) {
  if (state !== "playing") return;
  video.play().catch(({ name }) => name === "NotAllowedError" && video.isConnected && block());
}

const loadedClips = () => $("clips").querySelectorAll("video[src]");

function block() {
  for (const video of loadedClips()) video.pause();
  setState("blocked");
}

export function togglePlaying() {
  setState(state === "playing" ? "paused" : "playing");
  for (const video of loadedClips()) state === "playing" ? joinPlayback(video) : video.pause();
}

$("play").addEventListener("click", togglePlaying);
