// Shows one version of a person: its decision, its verdict, the photos and all test clips.

import { asSentence, errorMessage } from "./api.js";
import { $, ago, element, option, show } from "./dom.js";
import { emit } from "./events.js";
import { faceTile } from "./review-faces.js";
import { isPlaybackBlocked, joinPlayback, resetPlayback } from "./review-playback.js";

const LABELS = {
  pending: "Pending",
  approved: "Approved",
  rejected: "Rejected",
  ready: "Verdict: ready",
  flagged: "Verdict: flagged",
  not_measured: "Verdict: not measured",
  unfinished: "Verdict: unfinished",
  failed: "Verdict: failed",
};

const SHORT_FINDINGS = {
  failed: "Failed",
  no_face: "No face",
  not_verified: "Not verified",
  skin_colour: "Skin colour",
  hair_colour: "Hair colour",
  wrong_traits: "Wrong traits",
  several_faces: "Another face",
};
const DECODING_MS = 20000; // Some browsers report no error for a clip that they never show.

// `loading` and `unseen` hold the names of the photos and clips that have not appeared yet, or cannot be shown.
let shown = { media: null, isListed: false, loading: new Set(), unseen: new Set() };

// Whether the reviewer has every photo and clip before them, or has agreed to decide without the others.
// A clip that the browser has not started shows only its first frame.
export const isSeen = () =>
  shown.isListed && !shown.loading.size && !isPlaybackBlocked() && (!shown.unseen.size || $("accept-unseen").checked);

const describeDecision = ({ decision, reviewer, decided_at, reason }) =>
  `${LABELS[decision]} by ${reviewer ?? "an unknown reviewer"}${decided_at ? `, ${ago(decided_at)}` : ""}${reason ? `: ${reason}` : ""}`;

function showTag(tag, state) {
  tag.className = `tag ${state ?? ""}`;
  tag.textContent = LABELS[state] ?? "";
}

export function showPerson(person, version, media) {
  $("name").textContent = person.name;
  showTag($("decision"), version.decision);
  $("mode-tag").hidden = person.test_clip_quality !== "fast";
  const facts = [person.owner, version.in_use ? "in use" : "not in use", ...version.history.map(describeDecision).reverse()];
  $("about").textContent = facts.filter(Boolean).join(" · ");
  const label = (each) => [each.version, each.release !== "final" && each.release, each.decision].filter(Boolean);
  $("version").replaceChildren(...person.versions.map((each) => option(each.version, label(each).join(" · "))));
  $("version").value = version.version;
  $("version").hidden = person.versions.length < 2;
  if (media === shown.media) return;
  clearEvidence(media);
  scrollTo(0, 0);
  showEvidence(version, shown);
}

export function clearEvidence(media = null) {
  shown = { media, isListed: false, loading: new Set(), unseen: new Set() };
  // A browser has a limited number of decoders, and frees those of removed clips late.
  for (const video of $("clips").querySelectorAll("video")) {
    video.removeAttribute("src");
    video.load();
  }
  showTag($("verdict-tag"));
  for (const id of ["remarks", "photos", "clips"]) $(id).replaceChildren();
  show($("photos-notice"));
  $("play").hidden = true;
  resetPlayback();
  showUnseen();
}

function showUnseen() {
  const names = [...shown.unseen].sort(new Intl.Collator("en", { numeric: true }).compare);
  show($("unseen-names"), names.length && asSentence(`${new Intl.ListFormat("en-GB").format(names)} cannot be shown`));
  $("unseen").hidden = !names.length;
  emit("evidence-changed");
}

async function showEvidence(version, view) {
  const { media } = view;
  const remark = (text) => view === shown && $("remarks").append(remarkItem(text));
  const list = await media.list.catch((error) => void remark(errorMessage(error)));
  if (!list || view !== shown) return;
  const photoItems = list.photo_urls.map((path, index) => photoItem(view, index + 1, path, list.photo_face_boxes[path]));
  $("photos").replaceChildren(...photoItems);
  $("clips").replaceChildren(...list.data.map((clip, index) => clipItem(view, index + 1, clip)));
  show($("photos-notice"), list.photos_notice);
  $("play").hidden = !list.data.some(({ url }) => url);
  view.isListed = true;
  showUnseen();
  if (!list.data.length) remark("This version has no test clips. If its training has just ended, they will follow.");
  else if (!version.measured) remark("Not all of this version's test clips exist yet.");
  const verdict = await media.verdict;
  if (!verdict || view !== shown) return;
  showTag($("verdict-tag"), verdict.state);
  const findings = [...verdict.problems, ...verdict.hints].filter(({ code }) => !["no_clips", "unfinished"].includes(code));
  if (findings.length) remark(findings.map(({ message }) => asSentence(message)).join(" "));
}

// A long remark takes one line until it is opened, so that the faces stay on the first screen.
const remarkItem = (text) => element("details", { className: "warning" }, element("summary", { title: text }, text));

// Load a file into an <img> or a <video>, and return its tile. A notice covers it unless the browser can show it.
function loadTile(view, name, picture, path, frames) {
  const notice = element("div", { className: "missing" }, "Loading …");
  const tile = faceTile(picture, frames);
  let timer;
  const settle = (problem) => {
    clearTimeout(timer);
    if (view !== shown) return;
    show(notice, problem);
    view.loading.delete(name);
    view.unseen[problem ? "add" : "delete"](name);
    if (problem) $("accept-unseen").checked = false;
    showUnseen();
  };
  const reportUnplayable = () => settle(`This browser cannot show ${name}.`);
  view.loading.add(name);
  picture.addEventListener("error", reportUnplayable);
  for (const event of ["load", "loadeddata"]) picture.addEventListener(event, () => settle());
  if (!path) settle("This clip failed.");
  view.media.urlOf(path)?.then(
    (src) => {
      if (view !== shown) return;
      timer = setTimeout(reportUnplayable, DECODING_MS);
      picture.src = src;
      if (picture.matches("video")) joinPlayback(picture);
    },
    (error) => settle(errorMessage(error)),
  );
  tile.append(notice);
  return tile;
}

function photoItem(view, number, path, boxes) {
  const tile = loadTile(view, `photo ${number}`, element("img", { alt: "A photo of the person" }), path, boxes ? [boxes] : []);
  return element("li", {}, tile, element("span", { className: "number" }, "Photo"));
}

function swatches(photoSkin, skin) {
  if (!photoSkin || !skin) return "";
  const title = "The skin in the photos (left) and in this clip (right)";
  const pair = element("span", { className: "swatches", role: "img", title, ariaLabel: title });
  pair.style.background = `linear-gradient(to right, lab(${photoSkin.join(" ")}) 50%, lab(${skin.join(" ")}) 50%)`;
  return pair;
}

function clipItem(view, number, { prompt, likeness, findings, url, face_boxes, skin, photo_skin }) {
  const video = element("video", { muted: true, loop: true, preload: "auto", playsInline: true, ariaLabel: prompt });
  const tile = loadTile(view, `clip ${number}`, video, url, face_boxes);
  const caption = likeness === null ? prompt : `${prompt} · likeness ${likeness.toFixed(2)}`;
  const messages = findings.map(({ message }) => asSentence(message));
  const label = [number, ...findings.map(({ code }) => SHORT_FINDINGS[code] ?? code)].join(" · ");
  const item = element(
    "li",
    { className: findings.length ? "noticed" : "", title: [caption, ...messages].join("\n") },
    tile,
    element("span", { className: "number" }, label),
    element("p", { className: "dim" }, caption),
    ...messages.map((message) => element("p", { className: "finding" }, message)),
  );
  tile.append(swatches(photo_skin, skin));
  tile.addEventListener("click", () => item.classList.toggle("enlarged") && item.scrollIntoView({ block: "center" }));
  return item;
}

$("accept-unseen").addEventListener("change", showUnseen);
$("whole").addEventListener("change", () => $("review").classList.toggle("whole", $("whole").checked));
