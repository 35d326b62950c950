// The people who match the filters, the reviewer's place among them, and the decisions that can be undone.

import { callJson, errorMessage } from "./api.js";
import { $, option, show } from "./dom.js";
import { on } from "./events.js";
import { keepOnly, mediaOf } from "./review-media.js";
import { clearEvidence, isSeen, showPerson } from "./review-person.js";
import { ensureName, release, reserve, reviewerName } from "./review-session.js";

const PAGE_SIZE = 10;
const SUMMARY_MS = 60000; // The summary reads every person's folder. In between, the page counts by itself.
const RENEWAL_MS = 60000;
const GLANCE_MS = 500; // An earlier decision is the second half of a double tap, and was meant for the previous person.
const DRAFT_STORAGE = "magicid.draft";
const FILTERS = { search: "search", decision: "decision-filter", measured: "clips-filter", owner: "owner-filter" };

// Decided people stay in `people`, so that the reviewer can go back. `versions` holds those chosen by hand.
// The pending people are divided among the reviewers, so that queue grows by one reserved person at a time.
const newQueue = () => ({
  people: [],
  index: 0,
  versions: new Map(),
  isDivided: $("decision-filter").value === "pending" && !$("search").value.trim(),
  following: null, // The person whom a divided queue will probably get next.
  withOthers: false,
  lastId: null,
  hasMore: true,
  loading: null,
});
let queue = newQueue();
const undoable = []; // The decisions of this visit, each as {person, version as it was before, seen}.
let summary = null;
let summaryAt = -Infinity;
let shownModel = null;
let glanceTimer = null;
let isSaving = false;

const versionOf = (person) =>
  person?.versions.find(({ version }) => version === (queue.versions.get(person.identity) ?? person.version));
const currentPerson = () => queue.people[queue.index];
const stateOf = (person) => person.versions.find(({ version }) => version === person.version).decision;
const nextPerson = () => queue.people[queue.index + 1] ?? queue.following;

// Start again from the first person who matches the filters. Throws as `call` does.
export async function startQueue() {
  queue = newQueue();
  if (!queue.isDivided) release();
  await moveTo(0);
}

// Reserve people from `start` on, but none whom the reviewer has passed over, except `kept`.
function reserveFrom(target, start, kept) {
  const passed = target.people.filter((person) => person !== kept && stateOf(person) === "pending");
  return reserve({
    start: start?.identity,
    skip: passed.map(({ identity }) => identity),
    owner: $("owner-filter").value || null,
    measured: $("clips-filter").value ? $("clips-filter").value === "true" : null,
  });
}

async function loadReserved(target) {
  const { data, with_others } = await reserveFrom(target, target.following ?? target.people.at(-1));
  const [person, following] = data;
  Object.assign(target, { following, withOthers: with_others, hasMore: Boolean(person) });
  if (!person) return;
  target.versions.delete(person.identity); // They may return with a new version.
  target.people.push(person);
}

// Keep the shown person from other reviewers, or warn that it is too late.
async function renewReservation() {
  const person = currentPerson();
  if (!queue.isDivided || queue.loading || document.hidden || !person || stateOf(person) !== "pending") return;
  const reserved = await reserveFrom(queue, person, person).catch(() => null); // The next renewal tries again.
  if (!reserved || person !== currentPerson() || isSaving || reserved.data[0]?.identity === person.identity) return;
  show($("problem"), `Another reviewer has opened or decided ${person.name} meanwhile. Press → to move on.`);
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
    target.loading ??= (target.isDivided ? loadReserved : loadPage)(target).finally(() => (target.loading = null));
    await target.loading;
  }
}

async function moveTo(wanted) {
  const target = queue;
  const index = Math.min(wanted, target.people.length);
  const isReturn = index < target.people.length;
  target.hasMore ||= target.isDivided; // Another reviewer may have left.
  await loadUpTo(target, index);
  if (target !== queue) return;
  queue.index = Math.max(0, index);
  $("reason").value = "";
  render();
  if (isReturn) renewReservation();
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
  if (model) await mediaOf(model).done;
  const isCurrent = () => target === queue && model === versionOf(currentPerson())?.model;
  if (!isCurrent()) return;
  if (!target.isDivided) await loadUpTo(target, target.index + 1);
  const next = versionOf(nextPerson());
  if (next && isCurrent()) mediaOf(next.model);
  if ((!model && target.isDivided) || Date.now() - summaryAt > SUMMARY_MS) await loadSummary();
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
  const model = versionOf(person)?.model;
  keepOnly([queue.people[queue.index - 1], person, nextPerson()].map((each) => versionOf(each)?.model));
  if (model !== shownModel) {
    shownModel = model;
    clearTimeout(glanceTimer);
    glanceTimer = setTimeout(() => {
      glanceTimer = null;
      renderButtons();
    }, GLANCE_MS);
  }
  $("person").hidden = !person;
  show($("nobody"), !person && describeEnd());
  if (person) showPerson(person, versionOf(person), mediaOf(model));
  else clearEvidence();
  renderButtons();
  renderCount();
}

function describeEnd() {
  if (queue.withOthers) return "Other reviewers have the remaining people open. Press → to check again, or search for a person.";
  return queue.people.length ? "You have reached the end of this list." : "Nobody matches these filters.";
}

function renderButtons() {
  const version = versionOf(currentPerson());
  const allows = (decision) => !isSaving && !glanceTimer && Boolean(version?.allowed_decisions.includes(decision));
  $("approve").disabled = !allows("approved") || !isSeen();
  $("approve").title = version && !version.allowed_decisions.includes("approved") ? "This key cannot approve this version." : "";
  $("reject").disabled = !allows("rejected");
  $("undo").disabled = isSaving || !undoable.length;
  $("previous").disabled = queue.index === 0;
  $("next").disabled = !version && !queue.isDivided;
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
    return replacePerson(person, await callJson(path, { method: "PUT", json: { ...change, reviewer: reviewerName() } }));
  } catch (error) {
    if (error.code !== "decision_changed") throw error;
    await returnTo(replacePerson(person, (await loadPerson(person.identity)) ?? person), version);
    throw error;
  }
}

async function loadPerson(wanted) {
  const { data } = await callJson(`reviews?limit=100&search=${encodeURIComponent(wanted)}`);
  return data.find(({ identity }) => identity === wanted);
}

// Keep a typed reason across a reload, such as one that renews a sign-on.
function storeDraft() {
  const person = currentPerson();
  const reason = $("reason").value;
  if (!person) return;
  if (!reason) return sessionStorage.removeItem(DRAFT_STORAGE);
  sessionStorage.setItem(DRAFT_STORAGE, JSON.stringify({ identity: person.identity, version: versionOf(person).version, reason }));
}

// Return to the version about which the reviewer was typing a reason, if there is one. Throws as `call` does.
export async function restoreDraft() {
  const draft = JSON.parse(sessionStorage.getItem(DRAFT_STORAGE));
  if (!draft) return;
  const person = queue.people.find(({ identity }) => identity === draft.identity) ?? (await loadPerson(draft.identity));
  sessionStorage.removeItem(DRAFT_STORAGE);
  if (!person?.versions.some(({ version }) => version === draft.version)) return;
  await returnTo(person, draft);
  $("reason").value = draft.reason;
}

async function returnTo(person, { version }) {
  if (!queue.people.includes(person)) queue.people.splice(queue.index, 0, person); // The filters have changed.
  queue.versions.set(person.identity, version);
  await moveTo(queue.people.lastIndexOf(person));
}

function replacePerson(person, updated) {
  if (summary) {
    summary[stateOf(person)] -= 1;
    summary[stateOf(updated)] += 1;
  }
  queue.people = queue.people.map((each) => (each.identity === updated.identity ? updated : each));
  return updated;
}

const describeUse = ({ standing }) => (standing.in_use ? `Videos use ${standing.in_use}.` : "No version is in use.");

// After a conflict, U would undo the previous person's decision, although the reviewer means this one.
const forgetUndo = () => undoable.splice(0);

export const decide = (decision) =>
  whileSaving(async () => {
    const target = queue;
    const person = currentPerson();
    const version = versionOf(person);
    if (!(await ensureName())) return;
    const change = { decision, reason: $("reason").value.trim(), seen: version.history.length };
    const saved = await save(person, version, change).catch((error) => {
      if (error.code === "decision_changed") forgetUndo();
      throw error;
    });
    const seen = version.history.length + 1;
    const copies = saved.pushed_to.length ? ` Copies of this version remain at ${saved.pushed_to.join(", ")}.` : "";
    $("last").textContent = `${person.name} is ${decision}. ${describeUse(saved)}${copies}`;
    if (saved.versions.find(({ model }) => model === version.model).history.length !== seen) {
      forgetUndo();
      await returnTo(saved, version);
      return show($("problem"), "Another reviewer has also decided about this version. Both decisions are listed above.");
    }
    undoable.push({ person: saved, version, seen });
    const replacement = saved.versions.find((each) => each.version === saved.version && each.decision === "pending");
    queue.versions.set(person.identity, (replacement ?? version).version);
    if (target === queue && currentPerson() === saved) await moveTo(queue.index + (replacement ? 0 : 1));
  });

export const undo = () =>
  whileSaving(async () => {
    const { person, version, seen } = undoable.at(-1);
    // An owner who cannot approve cannot bring back an admin's approval either.
    const earlier = version.allowed_decisions.includes(version.decision) ? version.decision : "pending";
    const reason = (version.reason ?? "").slice(0, $("reason").maxLength); // It may join several rejections' reasons.
    const saved = await save(person, version, { decision: earlier, reason, seen }).catch((error) => {
      if ([403, 404, 409].includes(error.status)) undoable.pop(); // No retry would succeed.
      throw error;
    });
    undoable.pop();
    // An earlier decision of this visit is in force again, unless another reviewer's came in between.
    const restored = undoable.findLast((each) => each.version.model === version.model && each.seen === version.history.length);
    if (restored) restored.seen = seen + 1;
    $("last").textContent = `${person.name} is ${earlier} again. ${describeUse(saved)}`;
    await returnTo(saved, version);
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

on("evidence-changed", renderButtons);
addEventListener("pagehide", storeDraft);
setInterval(renewReservation, RENEWAL_MS);
document.addEventListener("visibilitychange", renewReservation);
