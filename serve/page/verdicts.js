// Whether each person's adapter is ready. The server decides that, and the page only shows it.

import { RETRY_MS, asSentence, callJson } from "./api.js";
import { element, replaceIfChanged } from "./dom.js";
import { emit, on } from "./events.js";

const MAX_AGE_MS = 60000; // Each verdict reads the run's storage, so a settled one is rarely requested again.
const entries = new Map(); // A model's id -> {key, verdict, expiresAt}.
const models = new WeakMap(); // An element that waits to become visible -> its person's model.

const keyOf = (model) => JSON.stringify([model.versions, model.releases, model.default_version]);

function entryOf(model) {
  if (entries.get(model.id)?.key !== keyOf(model)) entries.set(model.id, { key: keyOf(model), expiresAt: 0 });
  return entries.get(model.id);
}

export const verdictOf = (model) => model && entryOf(model).verdict;

export const verdictStatus = (model) => verdictOf(model)?.state ?? "loading";

// A key may use thousands of people, so only the visible ones' verdicts are fetched.
const observer = new IntersectionObserver((changes) => {
  for (const { target } of changes.filter((change) => change.isIntersecting)) {
    observer.unobserve(target);
    if (models.get(target)) load(models.get(target));
  }
});

// Fetch a model's verdict once `target` is visible, unless it is recent or there is no model.
export function refreshVerdict(target, model) {
  models.set(target, model);
  observer.observe(target);
}

async function load(model) {
  const entry = entryOf(model);
  if (Date.now() < entry.expiresAt) return;
  entry.expiresAt = Infinity;
  try {
    entry.verdict = await callJson(`models/${encodeURIComponent(model.id)}/verdict`);
    entry.expiresAt = Date.now() + (entry.verdict.state === "unfinished" ? RETRY_MS : MAX_AGE_MS);
    emit("verdict-loaded");
  } catch (error) {
    entry.expiresAt = Date.now() + Math.max(error.retryMs || 0, RETRY_MS); // A later poll tries again.
  }
}

// Show the evidence and the problems of a model's verdict in `target`, or hide it if there is no verdict.
export function showVerdict(target, model) {
  refreshVerdict(target.parentElement, model);
  const verdict = verdictOf(model) || null;
  target.hidden = !verdict;
  replaceIfChanged(target, verdict, () => (verdict ? paragraphs(verdict) : []));
}

function paragraphs({ clips, verified, problems }) {
  const warnings = problems.map(({ message, action }) =>
    element("p", { className: "warning" }, `${asSentence(message)} ${asSentence(action)}`.replaceAll("`", "")),
  );
  const share = element("p", { className: "dim" }, `${verified} of ${clips} test clips were verified as this person.`);
  return clips ? [share, ...warnings] : warnings;
}

on("signed-out", () => {
  observer.disconnect();
  entries.clear();
});
