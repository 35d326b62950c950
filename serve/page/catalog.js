// The models that the API key may use, the server's limits, and the names and faces under which people are displayed.

import { callJson, session } from "./api.js";
import { emit, on } from "./events.js";

const WITHHOLDING = ["not_consented", "blocked"]; // "not_consented" includes a deletion.

// `listed` is the API's list. `models` omits the people of whom no videos may be generated.
export const catalog = { listed: [], models: [], limits: null };
// An enrolled identity's run-wide id, which is random -> {id: the id that its tenant chose, avatarPath, isWithheld}.
const enrolled = new Map();
let announcedKey = "";

export async function loadCatalog() {
  const { number } = session;
  const [models, limits] = await Promise.all([callJson("models"), catalog.limits ?? callJson("limits")]);
  if (number !== session.number) return;
  Object.assign(catalog, { listed: models.data, limits });
  updateModels();
}

export const isWithdrawn = (identity) => identity.consent_status !== "granted";
export const isWithheld = (identity) => isWithdrawn(identity) || identity.blocked;

export function rememberEnrolled(identities) {
  for (const each of identities)
    enrolled.set(each.identity, { id: each.id, avatarPath: each.avatar_url, isWithheld: isWithheld(each) });
  updateModels();
}

// The list of models lags a few seconds behind a withdrawal, so the state of an enrolled identity counts too.
const isUsable = (model) => model.available && !enrolled.get(model.identity)?.isWithheld;

function updateModels() {
  catalog.models = catalog.listed.filter(isUsable);
  const key = JSON.stringify(catalog.listed.map((model) => [model, enrolled.get(model.identity)]));
  if (key === announcedKey) return;
  announcedKey = key;
  emit("models-changed");
}

export const modelOf = (identity) => catalog.models.find((model) => model.identity === identity);

const listedModel = (identity) => catalog.listed.find((model) => model.identity === identity);

// Return whether a person's delivered videos are hidden. Only their consent, a block or their deletion does that.
export const isModelWithheld = (identity) =>
  Boolean(enrolled.get(identity)?.isWithheld) || WITHHOLDING.includes(listedModel(identity)?.unavailable_because);

// Return the API's code if another reason, such as a review, keeps a person's model from being used.
export function refusalOf(identity) {
  const reason = listedModel(identity)?.unavailable_because;
  return reason && !WITHHOLDING.includes(reason) ? reason : undefined;
}

// Return the API's sentence about why a person's model may not be used, if there is one.
export const unavailableMessage = (identity) => listedModel(identity)?.unavailable_message;

// Return the models of the people who were trained by a batch run, or whom another tenant shares with the key.
// An admin also sees the blocked ones, in order to lift a block.
export function unenrolledModels(isAdmin) {
  const hidden = isAdmin ? ["not_consented"] : WITHHOLDING;
  return catalog.listed.filter(
    (model) => model.identity && !enrolled.has(model.identity) && !hidden.includes(model.unavailable_because),
  );
}

export const avatarPath = (model) =>
  enrolled.get(model.identity)?.avatarPath ?? `models/${encodeURIComponent(model.id)}/avatar`;

// An adapter's name is an identity, optionally followed by "@" and a version.
export const identityOf = (name) => name.split("@")[0];

export const displayName = (name) => name.replace(/^[^@]+/, (identity) => enrolled.get(identity)?.id ?? identity);

export const defaultVersion = (model) => model?.default_version;

on("signed-out", () => {
  Object.assign(catalog, { listed: [], models: [], limits: null });
  enrolled.clear();
  announcedKey = "";
});
