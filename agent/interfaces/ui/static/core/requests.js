// @ts-check
/** A live tap of completed requests on all agents' sidecars. It runs while the screen is open and the tab is visible. */

import { Failure, lines } from "./api.js";
import { redraw } from "./redraw.js";
import { pause, seen, whenLeft } from "./tab.js";

/**
 * @typedef {Record<string, any> & {id: number, by: string[]}} Seen a tap record from the API; `by`: the services whose
 *   sidecars reported the request
 */

const KEPT_MAX = 500;
const PAIRED_WITHIN = 100; // both sidecars report a request at almost the same time
const RETRY_MS = 3000;

let ids = 0;

/** A live list of the requests that match a filter, newest first. */
export class Look {
  /** @type {Seen[]} */
  requests = [];
  dropped = 0;
  /** @type {string[]} */
  missing = [];
  problem = "";
  isPaused = false;
  #over = new AbortController();

  /** @param {import("./api.js").Query} filter */
  constructor(filter) {
    this.filter = filter;
    void this.#run();
  }

  get isOver() {
    return this.#over.signal.aborted;
  }

  end() {
    this.#over.abort();
  }

  async #run() {
    const over = this.#over.signal;
    while (!over.aborted) {
      await seen(over);
      const asking = new AbortController();
      over.addEventListener("abort", () => asking.abort(), { signal: asking.signal });
      whenLeft(() => asking.abort(), asking.signal);
      try {
        for await (const line of lines("/v1/mesh/tap", { query: this.filter, signal: asking.signal })) this.#take(JSON.parse(line));
      } catch (error) {
        if (error instanceof Failure) this.problem = error.message;
        else if (/** @type {Error} */ (error).name !== "AbortError") throw error;
      }
      asking.abort();
      redraw();
      await pause(RETRY_MS, over);
    }
  }

  /** @param {any} line */
  #take(line) {
    if (line.Error) this.problem = line.Error;
    else if (line.Missing) this.missing = line.Missing;
    else if (line.Dropped) this.dropped += line.Dropped;
    else if (!this.isPaused) {
      this.problem = "";
      this.#add({ ...line, id: (ids += 1), by: [line.Direction] });
    }
    redraw();
  }

  /** Add a record. The caller's and the destination's records of the same request are merged. @param {Seen} one */
  #add(one) {
    const other = this.requests.findIndex((known, at) => at < PAIRED_WITHIN && isSame(known, one));
    if (other < 0) {
      this.requests.unshift(one);
      if (this.requests.length > KEPT_MAX) this.requests.pop();
      return;
    }
    const known = this.requests[other];
    const [caller, called] = one.Direction === "outbound" ? [one, known] : [known, one];
    this.requests[other] = { ...caller, Decision: called.Decision, id: known.id, by: ["outbound", "inbound"] };
  }
}

/** @param {Seen} one @param {Seen} other */
function isSame(one, other) {
  if (!one.RequestId || one.RequestId !== other.RequestId || one.by.length > 1 || one.Direction === other.Direction) return false;
  const [caller, called] = one.Direction === "outbound" ? [one, other] : [other, one];
  return caller.Service === called.Source;
}
