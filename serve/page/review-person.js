// Shows one version of a person: its decision, its verdict, the photos and all test clips.

import { asSentence, errorMessage } from "./api.js";
import { $, ago, element, option } from "./dom.js";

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

let shownMedia = null;

function showTag(tag, state) {
  tag.className = `tag ${state ?? ""}`;
  tag.textContent = LABELS[state] ?? "";
}

export function showPerson(person, version, media) {
  $("name").textContent = person.name;
  showTag($("decision"), version.decision);
  const decided = version.reviewer && `last decision by ${version.reviewer}, ${ago(version.decided_at)}`;
  const facts = [person.owner, version.in_use ? "in use" : "not in use", decided, version.reason];
  $("about").textContent = facts.filter(Boolean).join(" · ");
  const label = (each) => [each.version, each.release !== "final" && each.release, each.decision].filter(Boolean);
  $("version").replaceChildren(...person.versions.map((each) => option(each.version, label(each).join(" · "))));
  $("version").value = version.version;
  $("version").hidden = person.versions.length < 2;
  if (media === shownMedia) return;
  shownMedia = media;
  showTag($("verdict-tag"));
  for (const id of ["remarks", "photos", "clips"]) $(id).replaceChildren();
  scrollTo(0, 0);
  showEvidence(version, media);
}

async function showEvidence(version, media) {
  const remark = (text) => media === shownMedia && $("remarks").append(element("p", { className: "warning" }, text));
  const list = await media.list.catch((error) => void remark(errorMessage(error)));
  if (!list || media !== shownMedia) return;
  $("photos").replaceChildren(...list.photo_urls.map((path) => photoItem(media.urlOf(path))));
  $("clips").replaceChildren(...list.data.map((clip) => clipItem(clip, media.urlOf(clip.url))));
  if (!list.data.length) remark("This version has no test clips. If its training has just ended, they will follow.");
  else if (!version.measured) remark("Not all of this version's test clips exist yet.");
  const verdict = await media.verdict;
  if (!verdict || media !== shownMedia) return;
  showTag($("verdict-tag"), verdict.state);
  const findings = [...verdict.problems, ...verdict.hints].filter(({ code }) => !["no_clips", "unfinished"].includes(code));
  if (findings.length) remark(findings.map(({ message }) => asSentence(message)).join(" "));
}

const placeholder = (text) => element("div", { className: "missing" }, text);

function photoItem(url) {
  const photo = element("img", { alt: "A photo of the person" });
  url.then(
    (src) => Object.assign(photo, { src }),
    (error) => photo.replaceWith(placeholder(errorMessage(error))),
  );
  return element("li", {}, photo);
}

function clipItem({ prompt, likeness, findings }, url) {
  const screen = placeholder(url ? "Loading …" : "This clip failed.");
  const item = element(
    "li",
    {},
    screen,
    element("p", { className: "dim" }, likeness === null ? prompt : `${prompt} · likeness ${likeness.toFixed(2)}`),
    ...findings.map(({ message }) => element("p", { className: "finding" }, asSentence(message))),
  );
  const enlarge = () => item.classList.toggle("enlarged") && item.scrollIntoView({ block: "center" });
  const playing = { muted: true, loop: true, autoplay: true, playsInline: true, ariaLabel: prompt, onclick: enlarge };
  url?.then(
    (src) => screen.replaceWith(element("video", { ...playing, src })),
    (error) => screen.replaceChildren(errorMessage(error)),
  );
  return item;
}

export function togglePlaying() {
  const videos = [...$("clips").querySelectorAll("video")];
  const isPlaying = videos.some((video) => !video.paused);
  for (const video of videos) isPlaying ? video.pause() : video.play();
}

$("size").addEventListener("change", () => ($("review").dataset.size = $("size").value));
$("whole").addEventListener("change", () => $("review").classList.toggle("whole", $("whole").checked));
