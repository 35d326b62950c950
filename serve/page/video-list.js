// The list of videos, which is kept up to date by polling.

import { API_URL, call, list } from "./api.js";
import { showBudget } from "./budget.js";
import { $, ago, button, element } from "./dom.js";
import { emit, on } from "./events.js";
import { Poller } from "./poller.js";
import { showStage } from "./video-stage.js";
import { isOpen, showStatus, showsWithheldPerson, statusNote, title } from "./video-text.js";

const BUSY_POLL_MS = 1000;
const IDLE_POLL_MS = 10000;
const PAGE_SIZE = 24;
const LOADING = "The model is not loaded yet. Generation starts as soon as it is.";

const initialState = () => ({
  videos: [],
  selectedId: null,
  limit: PAGE_SIZE,
  hasMore: false,
  delayReason: "",
  budgetKey: null,
});
let state = initialState();
const cards = new Map(); // A video's id -> the elements of its card, and the object URL of its thumbnail.
const poller = new Poller(load, apply);

export const refreshVideos = () => poller.refresh();

// Show and select a video that the user has just created.
export function addVideo(video) {
  state.videos = [video, ...state.videos.filter(({ id }) => id !== video.id)];
  state.selectedId = video.id;
  render();
  poller.schedule(video.other_takes.length ? 0 : BUSY_POLL_MS);
}

async function load() {
  const { items: videos, hasMore } = await list("videos", state.limit);
  const statuses = new Set(videos.map((video) => video.status));
  const delayReason = statuses.has("queued") && !statuses.has("in_progress") ? await queueDelayReason() : "";
  const budgetKey = videos.map((video) => `${video.id} ${isOpen(video)}`).join();
  if (budgetKey !== state.budgetKey) await showBudget(); // A video was added or has finished.
  return { videos, hasMore, delayReason, budgetKey };
}

function apply(loaded) {
  Object.assign(state, loaded);
  if (!state.videos.some(({ id }) => id === state.selectedId)) state.selectedId = state.videos[0]?.id;
  render();
  emit("videos-loaded", state.videos);
  return state.videos.some(isOpen) ? BUSY_POLL_MS : IDLE_POLL_MS;
}

// Return why queued videos are not starting, or "" if /readyz reports no problem.
async function queueDelayReason() {
  const response = await fetch(new URL("../readyz", API_URL), { cache: "no-store" }).catch(() => null);
  if (response?.status !== 503) return "";
  const { error } = await response.json().catch(() => ({}));
  return !error || ["no_replica", "starting"].includes(error.code) ? LOADING : `Videos are delayed: ${error.message}.`;
}

function render() {
  const { videos } = state;
  const count = (status) => videos.filter((video) => video.status === status).length;
  const counts = Object.entries({ queued: count("queued"), "in progress": count("in_progress") });
  $("load").textContent = counts
    .filter(([, number]) => number)
    .map(([label, number]) => `${number} ${label}`)
    .join(" · ");
  $("nothing").hidden = videos.length > 0;
  const isAdmin = videos.some((video) => video.tenant); // Only admins see tenants.
  $("history-title").textContent = isAdmin ? "All videos" : "Your videos";
  $("older").hidden = !state.hasMore;
  // The stage comes first, so that its video does not wait for a connection behind the cards' thumbnails.
  showStage(
    videos.find(({ id }) => id === state.selectedId),
    state.delayReason,
    refreshVideos,
  );
  for (const id of cards.keys()) if (!videos.some((video) => video.id === id)) removeCard(id);
  for (const [index, video] of videos.entries()) {
    const { item } = updateCard(video);
    if ($("cards").children[index] !== item) $("cards").insertBefore(item, $("cards").children[index] ?? null);
  }
}

function createCard(video) {
  const span = (className, ...children) => element("span", { className }, ...children);
  const card = { picture: span("picture"), title: span(""), tag: span("tag"), note: span("line") };
  const select = () => {
    state.selectedId = video.id;
    render();
  };
  card.button = button("", select, { className: "card" });
  card.button.append(card.picture, span("who", card.title, card.tag), span("line", video.prompt), card.note);
  card.item = element("li", {}, card.button);
  cards.set(video.id, card);
  return card;
}

function updateCard(video) {
  const card = cards.get(video.id) ?? createCard(video);
  const notes = [
    video.tenant,
    isOpen(video) ? statusNote(video) : ago(video.created_at),
    video.verified === false && "not verified",
    video.duplicate_face && "duplicate face",
  ];
  showStatus(card.tag, video);
  card.title.textContent = title(video);
  card.note.textContent = notes.filter(Boolean).join(" · ");
  card.button.ariaPressed = String(video.id === state.selectedId);
  if (video.status === "in_progress") {
    const bar = card.picture.querySelector("progress") ?? element("progress", { max: 100, ariaLabel: "progress" });
    bar.value = video.progress;
    card.picture.replaceChildren(bar);
  } else if (video.status !== "completed" || showsWithheldPerson(video)) {
    releaseThumbnail(card);
    card.picture.replaceChildren(element("span", { className: "dim", ariaHidden: "true" }, isOpen(video) ? "…" : "×"));
  } else if (!card.isThumbnailRequested) {
    loadThumbnail(video.id, card);
  }
  return card;
}

async function loadThumbnail(id, card) {
  card.isThumbnailRequested = true;
  try {
    const blob = await (await call(`videos/${id}/content?variant=thumbnail`)).blob();
    if (!card.isThumbnailRequested) return; // The card was removed, or its person withdrew consent.
    card.thumbnailUrl = URL.createObjectURL(blob);
    card.picture.replaceChildren(element("img", { src: card.thumbnailUrl, alt: "" }));
  } catch {
    card.isThumbnailRequested = false; // The next poll tries again.
  }
}

function releaseThumbnail(card) {
  if (card.thumbnailUrl) URL.revokeObjectURL(card.thumbnailUrl);
  Object.assign(card, { thumbnailUrl: null, isThumbnailRequested: false });
}

function removeCard(id) {
  releaseThumbnail(cards.get(id));
  cards.get(id).item.remove();
  cards.delete(id);
}

$("older").addEventListener("click", () => {
  state.limit += PAGE_SIZE;
  refreshVideos();
});
on("videos-deleted", refreshVideos);
on("models-changed", () => state.videos.length && render());
on("signed-out", () => {
  state = initialState();
  for (const id of cards.keys()) removeCard(id);
});
