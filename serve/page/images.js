// Faces and photo thumbnails. An <img> cannot send the API key, so each image is fetched and displayed as a blob.

import { call } from "./api.js";
import { element } from "./dom.js";
import { on } from "./events.js";

const downloads = new Map(); // An image's path -> a promise of its object URL, or of null if it is unavailable.
const paths = new WeakMap(); // An element that waits to become visible -> the path of its image.

// A key may use thousands of people, so only the visible images are fetched.
const observer = new IntersectionObserver((entries) => {
  for (const { target } of entries.filter((entry) => entry.isIntersecting)) {
    observer.unobserve(target);
    fill(target, paths.get(target));
  }
});

async function download(path) {
  try {
    // The API's own paths start at the root, but a gateway may serve the page below a prefix.
    return URL.createObjectURL(await (await call(path.replace(/^\/v1\//, ""))).blob());
  } catch {
    downloads.delete(path); // The next element with this image tries again.
    return null;
  }
}

async function fill(target, path) {
  if (!downloads.has(path)) downloads.set(path, download(path));
  const url = await downloads.get(path);
  if (url) target.replaceChildren(element("img", { src: url, alt: "" }));
}

// Return `target`, whose content is replaced by the image at the API path `path`, if there is one.
export function withImage(target, path) {
  if (downloads.has(path)) fill(target, path);
  else if (path) {
    paths.set(target, path);
    observer.observe(target);
  }
  return target;
}

// Create a circle with a person's face. Without a face it shows the name's first letter, and without a name a dash.
export function avatar(name, path) {
  if (!name) return element("span", { className: "face base", ariaHidden: "true" }, "–");
  const hue = [...name].reduce((sum, letter) => sum + letter.codePointAt(0), 0) % 6;
  const circle = element("span", { className: `face hue-${hue}`, ariaHidden: "true" }, [...name][0].toUpperCase());
  return withImage(circle, path);
}

on("signed-out", () => {
  observer.disconnect();
  for (const pending of downloads.values()) pending.then((url) => url && URL.revokeObjectURL(url));
  downloads.clear();
});
