// The people who match the filters, the reviewer's place among them, and the decisions that can be undone.

import { callJson, errorMessage } from "./api.js";
import { $, option, show } from "./dom.js";
import { keepOnly, mediaOf } from "./review-media.js";
import { showPerson } from "./review-person.js";

const PAGE_SIZE = 10;
const SUMMARY_MS = 60000; // The summary reads every person's folder. In between, the page counts by itself.
const FILTERS = { search: "search", decision: "decision-filter", measured: "clips-filter", owner: "owner-filter" };

// Decided people stay in `people`, so that the reviewer can go back. `versions` holds those chosen by hand.
const newQueue = () => ({ people: [], index: 0, lastId: null, hasMore: true, loading: null, versions: new Map() });
let queue = newQueue();
const undoable = []; // The decisions of this visit, each as {person, version as it was before, decision}.
let summary = null;
let summaryAt = -Infinity;
let loadedModel = null; // The version whose clips have all arrived.
let isSaving = false;

const versionOf = (person) =>
  person?.versions.find(({ version }) => version === (queue.versions.get(person.identity) ?? person.version));
const currentPerson = () => queue.people[queue.index];

// Start again from the first person who matches the filters. Throws as `call` does.
export async function startQueue() {
  queue = newQueue();
  await moveTo(0);
}

async function loadPage(target) {
  const values = Object.entries(FILTERS).map(([name, id]) => [name, $(id).value]);
  const query = new URLSearchParams([...values, ["after", target.lastId], ["limit", PAGE_SIZE]].filter(([, value]) => value));
  const page = await callJson(`reviews?${query}`);
  const known = new Set(target.people.map(({ identity }) => identity));
  target.people.push(...page.data.filter(({ identity }) => !known.has(identity)));
  Object.assign(target, { lastId: page.last_id, hasMore: page.has_more });
}

async function loadUpTo(target, index) {
  while (index >= target.people.length && target.hasMore) {
    target.loading ??= loadPage(target).finally(() => (target.loading = null));
    await target.loading;
  }
}

async function moveTo(index) {
  const target = queue;
  await loadUpTo(target, index);
  if (target !== queue) return;
  queue.index = Math.max(0, Math.min(index, queue.people.length));
  $("reason").value = "";
  render();
  prepareNext().catch(() => {}); // Moving on repeats a failed request, and shows its error.
}

export const move = (step) => showingErrors(() => moveTo(queue.index + step));

export function chooseVersion(version) {
  queue.versions.set(currentPerson().identity, version);
  move(0);
}

// Wait for the current clips, and then download the next person's while the reviewer looks.
async function prepareNext() {
  const target = queue;
  const model = versionOf(currentPerson())?.model;
  const isComplete = model && (await mediaOf(model).done);
  const isCurrent = () => target === queue && model === versionOf(currentPerson())?.model;
  if (!isCurrent()) return;
  loadedModel = isComplete ? model : null;
  if (model && !isComplete) show($("problem"), "Some files could not be loaded. Reload the page before you approve.");
  renderButtons();
  await loadUpTo(target, target.index + 1);
  const next = versionOf(target.people[target.index + 1]);
  if (next && isCurrent()) mediaOf(next.model);
  if (Date.now() - summaryAt > SUMMARY_MS) await loadSummary();
}

async function loadSummary() {
  summaryAt = Date.now();
  const decided = undoable.length;
  const loaded = await callJson("reviews/summary");
  if (decided !== undoable.length || isSaving) return loadSummary(); // It may lack that decision.
  summary = loaded;
  const chosen = $("owner-filter").value;
  $("owner-filter").replaceChildren(option("", "Any owner"), ...summary.owners.filter(Boolean).map((name) => option(name, name)));
  $("owner-filter").value = chosen;
  $("owner-filter").hidden = summary.owners.length < 2;
  renderCount();
}

function render() {
  const person = currentPerson();
  const neighbours = queue.people.slice(Math.max(0, queue.index - 1), queue.index + 2);
  keepOnly(neighbours.map((each) => versionOf(each).model));
  $("person").hidden = !person;
  show($("nobody"), !person && (queue.people.length ? "You have reached the end of this list." : "Nobody matches these filters."));
  if (person) showPerson(person, versionOf(person), mediaOf(versionOf(person).model));
  renderButtons();
  renderCount();
}

function renderButtons() {
  const version = versionOf(currentPerson());
  const allows = (decision) => !isSaving && Boolean(version?.allowed_decisions.includes(decision));
  $("approve").disabled = !allows("approved") || loadedModel !== version.model; // Nobody approves unseen clips.
  $("approve").title = version && !version.allowed_decisions.includes("approved") ? "This key cannot approve this version." : "";
  $("reject").disabled = !allows("rejected");
  $("undo").disabled = isSaving || !undoable.length;
  $("previous").disabled = queue.index === 0;
  $("next").disabled = !version;
}

function renderCount() {
  if (!summary) return;
  const { pending, approved, rejected } = summary;
  $("left").textContent = `${pending.toLocaleString("en")} of ${(pending + approved + rejected).toLocaleString("en")} left`;
}

// Send a decision, and return the person's new state. If another reviewer was faster, show their decision and throw.
async function save(person, version, change) {
  const path = `models/${encodeURIComponent(version.model)}/decision`;
  try {
    return replacePerson(person, await callJson(path, { method: "PUT", json: change }));
  } catch (error) {
    if (error.code !== "decision_changed") throw error;
    const { data } = await callJson(`reviews?limit=100&search=${encodeURIComponent(person.identity)}`);
    replacePerson(person, data.find(({ identity }) => identity === person.identity) ?? person);
    await moveTo(queue.index);
    throw error;
  }
}

function replacePerson(person, updated) {
  const stateOf = (each) => each.versions.find(({ version }) => version === each.version).decision;
  if (summary) {
    summary[stateOf(person)] -= 1;
    summary[stateOf(updated)] += 1;
  }
  queue.people = queue.people.map((each) => (each.identity === updated.identity ? updated : each));
  return updated;
}

export const decide = (decision) =>
  whileSaving(async () => {
    const target = queue;
    const person = currentPerson();
    const version = versionOf(person);
    const saved = await save(person, version, { decision, reason: $("reason").value.trim(), replaces: version.decision });
    undoable.push({ person: saved, version, decision });
    $("last").textContent = `${person.name} is ${decision}.`;
    const successor = saved.versions.find((each) => each.version === saved.version && each.decision === "pending");
    queue.versions.set(person.identity, (successor ?? version).version);
    if (target === queue && currentPerson() === saved) await moveTo(queue.index + (successor ? 0 : 1));
  });

export const undo = () =>
  whileSaving(async () => {
    const { person, version, decision: replaces } = undoable.at(-1);
    // An owner who cannot approve cannot bring back an admin's approval either.
    const earlier = version.allowed_decisions.includes(version.decision) ? version.decision : "pending";
    const saved = await save(person, version, { decision: earlier, reason: version.reason ?? "", replaces }).catch((error) => {
      if ([403, 404, 409].includes(error.status)) undoable.pop(); // No retry would succeed.
      throw error;
    });
    undoable.pop();
    $("last").textContent = `${person.name} is ${earlier} again.`;
    if (!queue.people.includes(saved)) queue.people.splice(queue.index, 0, saved); // The filters have changed.
    queue.versions.set(saved.identity, version.version);
    await moveTo(queue.people.indexOf(saved));
  });

async function whileSaving(change) {
  isSaving = true;
  renderButtons();
  await showingErrors(change);
  isSaving = false;
  renderButtons();
}

export async function showingErrors(action) {
  show($("problem"));
  try {
    await action();
  } catch (error) {
    show($("problem"), errorMessage(error));
  }
}
