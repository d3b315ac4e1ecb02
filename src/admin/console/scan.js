// One SCAN through a database, whose keys the list and the tree share.

import { runInDatabase } from "./api.js";
import { fromText } from "./format.js";

/** Keys per SCAN. The step grows while few match, but stays short enough not to stall a node. */
const [STEP_MIN, STEP_MAX, MATCHES_PER_STEP] = [100, 25600, 1000];

/**
 * Text without a wildcard is a prefix.
 * @type {(text: string) => string}
 */
function toPattern(text) {
  return /[*?[]/.test(text) ? fromText(text) : `${fromText(text).replace(/[*?[\]\\]/g, "\\$&")}*`;
}

export class KeyScan {
  /**
   * The matches so far, in the order in which they were found.
   * @type {Set<string>}
   */
  keys = new Set();

  /** About how many keys were searched. */
  searched = 0;

  isComplete = false;

  #cursor = "0";
  #step = STEP_MIN;

  /** @type {Promise<void> | null} */
  #running = null;

  /**
   * @param {string} db
   * @param {string} text A prefix or a pattern, as the user has typed it.
   */
  constructor(db, text) {
    this.db = db;
    this.pattern = toPattern(text);
  }

  /**
   * Takes the next step, or waits for the one that is running.
   * @returns {Promise<void>}
   */
  advance() {
    this.#running ??= this.#scan().finally(() => {
      this.#running = null;
    });
    return this.#running;
  }

  async #scan() {
    const scan = ["SCAN", this.#cursor, "MATCH", this.pattern, "COUNT", `${this.#step}`];
    const [{ value, error }] = await runInDatabase(this.db, [scan]);
    if (error) throw new Error(error.startsWith("NOPERM") ? "This user may not list keys." : error);
    const [cursor, keys] = value;
    [this.#cursor, this.isComplete] = [cursor, cursor === "0"];
    this.searched += this.#step;
    for (const key of keys) this.keys.add(key);
    if (keys.length < MATCHES_PER_STEP) this.#step = Math.min(2 * this.#step, STEP_MAX);
  }
}
