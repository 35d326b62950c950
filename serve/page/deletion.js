// Deletes a person, and says what the deletion could not remove.

import { callJson, errorMessage, session } from "./api.js";
import { $, show } from "./dom.js";
import { emit, on } from "./events.js";
import { pathOf } from "./identity-text.js";

// `person` has a run-wide `identity` and a displayed `id`. An error appears in the element `problem` of their `panel`.
export async function deletePerson(person, panel, problem) {
  if (!confirm(`Delete ${person.id} permanently, with all photos, versions and videos?`)) return;
  const { number } = session;
  show(problem);
  panel.ariaBusy = "true";
  try {
    const deleted = await callJson(pathOf(person), { method: "DELETE" });
    if (number !== session.number) return;
    show($("deletion-note"), describe(person.id, deleted));
    emit("identity-changed", { id: person.identity, isDeleted: true });
  } catch (error) {
    if (number === session.number) show(problem, `${person.id}: ${errorMessage(error)}`);
  } finally {
    panel.ariaBusy = "false";
  }
}

function describe(name, deleted) {
  const sentences = [
    deleted.status === "pending" ? `${name} can no longer be used, and the deletion will finish by itself.` : `${name} was deleted.`,
    deleted.videos_elsewhere && "Videos from a batch remain in a folder or bucket, which the operator must clear.",
    deleted.photos_elsewhere && "Another person has the same photo files, and needs their own deletion.",
    deleted.pushed_to.length && `Copies of the adapter remain at ${deleted.pushed_to.join(", ")}.`,
  ];
  return sentences.filter(Boolean).join(" ");
}

on("signed-out", () => show($("deletion-note")));
