// Downloads the test clips and photos of the version under review, and of the one that comes next.

import { RETRY_MS, SIGN_ON_EXPIRED, call, pause } from "./api.js";

const AT_ONCE = 4; // A browser opens six connections, and a decision must not wait for one.
const ATTEMPTS = 6;
const loads = new Map(); // A model name with its exact version -> its `Media`.

// The server may have to encode a clip, so it may ask for patience.
async function fetchPatiently(path, signal) {
  for (let attempt = 1; ; attempt++) {
    try {
      return await call(path.replace(/^\/v1\//, ""), { signal });
    } catch (error) {
      if (error.status === SIGN_ON_EXPIRED) {
        // The download continues after the next sign-in, so that the reviewer need not decide without it.
        do await pause(RETRY_MS, signal);
        while (document.hidden && !signal.aborted);
        attempt = 0;
        continue;
      }
      const isTransient = !error.status || error.status === 429 || error.status > 500;
      if (signal.aborted || attempt === ATTEMPTS || !isTransient) throw error;
      await pause(error.retryMs || 500 * attempt, signal);
    }
  }
}

// `list` resolves to the route's list of test clips, with those that have findings first. `done` resolves once every
// download has ended.
class Media {
  #controller = new AbortController();
  #files = new Map(); // A file's path -> the promise of its blob URL.

  constructor(model) {
    const path = `models/${encodeURIComponent(model)}`;
    this.list = this.#json(`${path}/test-clips`).then((list) => this.#download(list));
    this.verdict = this.list.then(() => this.#json(`${path}/verdict`)).catch(() => null);
    this.done = this.list.then(() => Promise.allSettled(this.#files.values())).catch(() => {});
  }

  urlOf(path) {
    return this.#files.get(path);
  }

  release() {
    this.#controller.abort();
    for (const file of this.#files.values()) file.then(URL.revokeObjectURL, () => {});
  }

  async #json(path) {
    return (await fetchPatiently(path, this.#controller.signal)).json();
  }

  #download(list) {
    list.data.sort((first, second) => second.findings.length - first.findings.length);
    const [firstPhoto, ...otherPhotos] = list.photo_urls;
    const paths = [firstPhoto, ...list.data.map(({ url }) => url), ...otherPhotos].filter(Boolean);
    const waiting = paths.map((path) => {
      const turn = { path };
      this.#files.set(path, new Promise((resolve, reject) => Object.assign(turn, { resolve, reject })));
      return turn;
    });
    const work = async () => {
      while (waiting.length) {
        const { path, resolve, reject } = waiting.shift();
        await fetchPatiently(path, this.#controller.signal)
          .then(async (response) => resolve(URL.createObjectURL(await response.blob())))
          .catch(reject);
      }
    };
    for (let worker = 0; worker < AT_ONCE; worker++) work();
    return list;
  }
}

export function mediaOf(model) {
  if (!loads.has(model)) loads.set(model, new Media(model));
  return loads.get(model);
}

// Free the memory of all versions but these, and stop their downloads.
export function keepOnly(models) {
  for (const [model, media] of loads) {
    if (models.includes(model)) continue;
    media.release();
    loads.delete(model);
  }
}
