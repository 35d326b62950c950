// Whether each person's adapter is ready. The server decides that, and the page only shows it.

import { RETRY_MS, asSentence, callJson } from "./api.js";
import { element, replaceIfChanged } from "./dom.js";
import { emit, on } from "./events.js";

// Each verdict takes about 30 requests to the run's storage, so an unchanged one is requested less and less often.
const MIN_AGE_MS = 60000; // The selected person's verdict gets no older than this.
const MAX_AGE_MS = 1800000;
const AGE_SHARE = 0.1; // A verdict is reused for this share of the time for which it had not changed.
const entries = new Map(); // A model's id -> {key, verdict, loadedAt, changedAt, retryAt}.
const models = new WeakMap(); // An element that waits to become visible -> its person's model and the maximum age.

const keyOf = (model) => JSON.stringify([model.versions, model.releases, model.decisions, model.default_version]);

function entryOf(model) {
  if (entries.get(model.id)?.key !== keyOf(model)) entries.set(model.id, { key: keyOf(model), retryAt: 0 });
  return entries.get(model.id);
}

export const verdictOf = (model) => model && entryOf(model).verdict;

export function verdictStatus(model) {
  const { state = "loading", decision } = verdictOf(model) ?? {};
  return decision === "approved" && ["flagged", "not_measured"].includes(state) ? "ready" : state;
}

// A key may use thousands of people, so only the visible ones' verdicts are fetched.
const observer = new IntersectionObserver((changes) => {
  for (const { target } of changes.filter((change) => change.isIntersecting)) {
    observer.unobserve(target);
    const { model, maxAgeMs } = models.get(target);
    if (model) load(model, maxAgeMs);
  }
});

// Fetch a model's verdict once `target` is visible, unless it is recent or there is no model.
export function refreshVerdict(target, model, maxAgeMs = MAX_AGE_MS) {
  models.set(target, { model, maxAgeMs });
  observer.observe(target);
}

// Return a model whose verdict is about one version, given by its hash or an alias. Without one, it is the default's.
export function withVersion(model, name) {
  if (!model || !name) return model;
  const version = model.aliases[name]?.version ?? name;
  return { ...model, id: `${model.id}@${version}`, default_version: version };
}

// Fetch the verdict on the version that videos use. If the last training has another version, `notes` say so.
async function fetchVerdict({ id, default_version: served }) {
  const get = (name) => callJson(`models/${encodeURIComponent(name)}/verdict`);
  const last = await get(id);
  if (!served || !last.version || last.version === served) return last;
  const notes = last.problems.filter(({ code }) => ["not_served", "training_failed", "unfinished"].includes(code));
  return { ...(await get(`${id}@${served}`)), notes };
}

function isRecent({ verdict, loadedAt, changedAt }, maxAgeMs) {
  if (!verdict) return false;
  const ageMs = Math.max(verdict.state === "unfinished" ? RETRY_MS : MIN_AGE_MS, AGE_SHARE * (loadedAt - changedAt));
  return Date.now() - loadedAt < Math.min(ageMs, maxAgeMs);
}

async function load(model, maxAgeMs) {
  const entry = entryOf(model);
  if (Date.now() < entry.retryAt || isRecent(entry, maxAgeMs)) return;
  entry.retryAt = Infinity;
  try {
    const verdict = await fetchVerdict(model);
    if (JSON.stringify(verdict) !== JSON.stringify(entry.verdict)) entry.changedAt = Date.now();
    Object.assign(entry, { verdict, loadedAt: Date.now(), retryAt: 0 });
    emit("verdict-loaded");
  } catch (error) {
    entry.retryAt = Date.now() + Math.max(error.retryMs || 0, RETRY_MS); // A later poll tries again.
  }
}

// Show the evidence and the problems of a model's verdict in `target`, or hide it if there is no verdict.
export function showVerdict(target, model) {
  refreshVerdict(target.parentElement, model, MIN_AGE_MS);
  const verdict = verdictOf(model) || null;
  target.hidden = !verdict;
  replaceIfChanged(target, verdict, () => (verdict ? paragraphs(verdict) : []));
}

function paragraphs({ version, decision, standing, clips, quality, verified, problems, hints, notes = [] }) {
  const paragraph = (className, text) => element("p", { className }, text);
  const advice = ({ message, action }) => `${asSentence(message)} ${asSentence(action)}`;
  const kind = quality === "fast" ? "test clips in fast mode" : "test clips";
  const share = clips ? ` ${verified} of its ${clips} ${kind} were verified as this person.` : "";
  const notInUse = decision === "rejected" ? "A reviewer has rejected" : "These results are for";
  const lead = version === standing.in_use ? "Videos use" : notInUse;
  return [
    ...(version ? [paragraph("dim", `${lead} version ${version}.${share}`)] : []),
    ...problems.map((problem) => paragraph("warning", advice(problem))),
    ...[...hints, ...notes].map((note) => paragraph("dim", advice(note))),
  ];
}

on("signed-out", () => {
  observer.disconnect();
  entries.clear();
});
