// A JSON document whose objects and arrays fold, with the JSONPath of the chosen line.
//
// JSON.parse would round large integers and reorder members, so each token keeps its text.

import { fold, html, paged } from "./dom.js";
import { indentJson, plural, toLines } from "./format.js";

/**
 * `text` is a scalar, or an opening bracket. `name` is the quoted name of an object's member.
 * `lines` counts the value and all that it contains.
 * @typedef {{name?: string, text: string, children: JsonValue[], lines: number}} JsonValue
 */

/** A value of up to this many lines starts unfolded. So does the root. */
const OPEN_LINES_MAX = 30;

/** @type {(compact: string) => JsonValue} */
function parse(compact) {
  const tokens = compact.match(/"[^"\\]*(?:\\.[^"\\]*)*"|[[\]{}]|[^[\]{},:"\s]+/gs) ?? [];
  let at = 0;
  /** @type {(name?: string) => JsonValue} */
  function read(name) {
    /** @type {JsonValue} */
    const value = { name, text: tokens[at++] ?? "", children: [], lines: 1 };
    if (value.text !== "{" && value.text !== "[") return value;
    while (at < tokens.length && tokens[at] !== "}" && tokens[at] !== "]") {
      const child = read(value.text === "{" ? tokens[at++] : undefined);
      value.children.push(child);
      value.lines += child.lines;
    }
    at++;
    return value;
  }
  return read();
}

/**
 * What a member or an element adds to the path of its parent.
 * @type {(value: JsonValue, index: number) => string}
 */
function pathStep({ name }, index) {
  if (name === undefined) return `[${index}]`;
  return /^"[a-z_]\w*"$/i.test(name) ? `.${name.slice(1, -1)}` : `[${toLines(name)}]`;
}

/** @type {(value: JsonValue, path: string, label: string) => HTMLElement} */
function renderValue({ text, children, lines }, path, label) {
  const brackets = { "{": ["{", "}", "member"], "[": ["[", "]", "element"] }[text];
  const isFolding = children.length > 0;
  const shown = brackets ? brackets.slice(0, 2).join(isFolding ? "…" : "") : toLines(text);
  const kind = brackets ? "muted" : text.startsWith('"') ? "string" : "literal";
  const line = html(
    isFolding ? "summary.line" : "div.line",
    html("code", label && `${label}: `, html(`span.${kind}`, shown)),
    isFolding && brackets && html("span.size", plural(children.length, brackets[2])),
  );
  line.dataset.path = path;
  line.tabIndex = 0;
  if (!isFolding) return line;
  return fold(line, path === "$" || lines <= OPEN_LINES_MAX, () =>
    paged(children, (child, at) =>
      renderValue(child, path + pathStep(child, at), toLines(child.name ?? `${at}`)),
    ),
  );
}

/** @type {(compact: string) => HTMLElement} */
export function renderDocument(compact) {
  const path = html("code.path", "$");
  const outline = html("div.outline", renderValue(parse(compact), "$", ""));
  /** @type {(event: Event) => void} */
  const choose = ({ target }) => {
    const line = /** @type {Element} */ (target).closest("[data-path]");
    if (!line) return;
    outline.querySelector("[aria-current]")?.removeAttribute("aria-current");
    line.ariaCurrent = "true";
    path.textContent = line.getAttribute("data-path");
  };
  for (const type of ["click", "focusin"]) outline.addEventListener(type, choose);
  const text = fold(html("summary.muted", "As text"), false, () =>
    html("pre", toLines(indentJson(compact))),
  );
  return html("div.document", html("p", html("span.muted", "Path "), path), outline, text);
}
