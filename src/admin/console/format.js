// Numbers and byte strings for people. A "binary" string has one character per byte.

/** Stands for a figure that is not known. */
export const UNKNOWN = "–";

/** @type {(value: number | null | undefined, step: number, units: string[]) => string} */
function scaled(value, step, units) {
  if (value == null || Number.isNaN(value)) return UNKNOWN;
  let [rest, at] = [value, 0];
  for (; Math.abs(rest) >= 999.5 && at < units.length - 1; at++) rest /= step;
  // A rare event must not read as none.
  if (Math.abs(rest) < 0.1) return `${Number(rest.toPrecision(1))}${units[at]}`;
  return `${Number(rest.toFixed(Math.abs(rest) < 100 ? 1 : 0))}${units[at]}`;
}

/** @typedef {(value: number | null | undefined) => string} Format */

/** @type {Format} */
export const count = (value) => scaled(value, 1000, ["", "k", "M", "G"]);

/** @type {Format} */
export const bytes = (value) => scaled(value, 1000, [" B", " kB", " MB", " GB", " TB", " PB"]);

/** @type {Format} */
export function seconds(value) {
  if (value == null || value < 120) return scaled(value && value * 1e6, 1000, [" µs", " ms", " s"]);
  if (value < 7200) return `${Math.round(value / 60)} min`;
  return value < 172800 ? `${Math.round(value / 3600)} h` : `${Math.round(value / 86400)} d`;
}

/**
 * The reply to PTTL.
 * @type {Format}
 */
export const timeLeft = (ms) =>
  ms === -1 ? "never" : seconds(ms != null && ms >= 0 ? ms / 1e3 : null);

/** The reply to TYPE for a JSON document. */
export const DOCUMENT = "ReJSON-RL";

/** @type {(type: string | undefined) => string} */
export const typeName = (type) => (type === DOCUMENT ? "JSON" : (type ?? UNKNOWN));

/** @type {(number: number, noun: string) => string} */
export const plural = (number, noun) => `${count(number)} ${noun}${number === 1 ? "" : "s"}`;

/** @type {(values: (number | null | undefined)[]) => number} */
export const sum = (values) => values.map((value) => value || 0).reduce((a, b) => a + b, 0);

/**
 * Orders the names of nodes, n2 before n10.
 * @type {(one: string, other: string) => number}
 */
export const byNumber = (one, other) => Number(one.slice(1)) - Number(other.slice(1));

/** @type {(text: string) => string} */
export const toBinary = (text) =>
  Array.from(new TextEncoder().encode(text), (byte) => String.fromCharCode(byte)).join("");

/** @type {(binary: string) => string} */
const escapeBytes = (binary) =>
  Array.from(binary, (one) => `\\x${one.charCodeAt(0).toString(16).padStart(2, "0")}`).join("");

/**
 * Decodes UTF-8, and writes what `escaped` matches as \xNN. Other data keeps only its ASCII.
 * @type {(binary: string, escaped: RegExp) => string}
 */
function decode(binary, escaped) {
  const raw = Uint8Array.from(binary, (one) => one.charCodeAt(0));
  try {
    const text = new TextDecoder("utf-8", { fatal: true, ignoreBOM: true }).decode(raw);
    return text.replace(escaped, (one) => escapeBytes(toBinary(one)));
  } catch {
    return binary.replace(/[^ -~]|\\(?=x)/g, escapeBytes);
  }
}

/**
 * The text of a key. Invalid UTF-8, invisible characters and a backslash that would read as an
 * escape are written as \xNN, so that `fromText` gives the same bytes again.
 * @type {(binary: string) => string}
 */
export const toText = (binary) => decode(binary, /[\p{Cc}\p{Cf}]|\\(?=x)/gu);

/**
 * The text of a value, in which line ends and tabs stay as they are.
 * @type {(binary: string) => string}
 */
export const toLines = (binary) => decode(binary, /(?![\n\t]|\r\n)[\p{Cc}\p{Cf}]/gu);

/** @type {(text: string) => string} */
export const fromText = (text) =>
  toBinary(text).replace(/\\x([\da-f]{2})/gi, (_, hex) => String.fromCharCode(parseInt(hex, 16)));

/**
 * Indents compact JSON. Parsing it would round large integers and reorder members.
 * @type {(compact: string) => string}
 */
export function indentJson(compact) {
  let depth = 0;
  /** @type {(change: number) => string} */
  const newline = (change) => {
    depth += change;
    return `\n${"  ".repeat(depth)}`;
  };
  return compact.replace(/"(?:[^"\\]|\\.)*"|\[\]|\{\}|[[\]{},:]/g, (token) => {
    if (token.length > 1) return token;
    if (token === ":") return ": ";
    return "]}".includes(token) ? newline(-1) + token : token + newline(token === "," ? 0 : 1);
  });
}
