// Keeps data up to date while the user is signed in and the tab is visible.

import { RETRY_MS, errorMessage, session } from "./api.js";
import { $ } from "./dom.js";
import { on } from "./events.js";

export class Poller {
  #load;
  #apply;
  #timer = 0;
  #round = 0;
  #problem = "";

  // `load()` fetches the data. `apply(data)` displays it and returns the milliseconds until the next poll.
  constructor(load, apply) {
    this.#load = load;
    this.#apply = apply;
    on("signed-out", () => this.#stop());
    document.addEventListener("visibilitychange", () => this.#round && !document.hidden && this.refresh());
  }

  // Poll now. The result of a poll that is still in flight is discarded, because it may predate the user's change.
  async refresh() {
    if (session.key === null) return;
    const round = this.#stop();
    try {
      const data = await this.#load();
      if (round !== this.#round) return;
      if ($("load").textContent === this.#problem) $("load").textContent = "";
      this.schedule(this.#apply(data));
    } catch (error) {
      if (round !== this.#round) return;
      $("load").textContent = this.#problem = errorMessage(error);
      this.schedule(Math.max(error.retryMs || 0, RETRY_MS));
    }
  }

  schedule(waitMs) {
    this.#stop();
    this.#timer = setTimeout(() => document.hidden || this.refresh(), waitMs);
  }

  #stop() {
    clearTimeout(this.#timer);
    return ++this.#round;
  }
}
