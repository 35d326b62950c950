// Deletes a photo or a video, and offers to delete the videos that still show it.

import { call, callJson, errorMessage } from "./api.js";
import { emit } from "./events.js";

const MAX_LISTED = 5;
const MAX_PROMPT_LENGTH = 60;

// `kind` is "photo" or "video". Throws as `call` does if the item at `path` cannot be deleted.
export async function takeDown(kind, path) {
  const { id, shown_in: others, unlisted_videos: unlisted } = await callJson(path, { method: "DELETE" });
  const deleted = kind === "video" ? [id] : [];
  if (unlisted) alert(`Videos that your key cannot access still show the ${kind}. Ask the operator to delete them.`);
  try {
    if (!others.length || !confirm(await question(kind, others))) return;
    for (const other of others) {
      // The cascade also finds a video that was continued while the user read the question.
      await call(`videos/${other}?cascade=true`, { method: "DELETE" }).catch((error) => {
        if (error.status !== 404) throw error;
      });
      deleted.push(other);
    }
  } catch (error) {
    const remaining = others.filter((other) => !deleted.includes(other));
    alert(`${errorMessage(error)} These videos may still show the ${kind}:\n\n${await describeAll(remaining)}`);
  } finally {
    emit("videos-deleted", deleted);
  }
}

async function describeAll(ids) {
  const lines = await Promise.all(ids.slice(0, MAX_LISTED).map(describe));
  if (ids.length > MAX_LISTED) lines.push(`and ${ids.length - MAX_LISTED} more`);
  return lines.join("\n");
}

async function question(kind, ids) {
  const [subject, object] =
    ids.length > 1 ? [`${ids.length} videos still show`, "them"] : ["1 video still shows", "it"];
  return `The ${kind} was deleted, but ${subject} it:\n\n${await describeAll(ids)}\n\nDelete ${object} too?`;
}

const describe = (id) =>
  callJson(`videos/${id}`).then(
    ({ prompt, seconds }) => `${prompt.slice(0, MAX_PROMPT_LENGTH)} (${Number(seconds).toFixed(1)} s)`,
    () => id,
  );
