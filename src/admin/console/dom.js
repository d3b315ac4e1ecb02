// Builds the page's elements. Strings only ever become text nodes, never markup.

/** @typedef {Node | string | number | null | undefined | false} Child */

/** @type {(children: Child[]) => (Node | string)[]} */
const present = (children) =>
  children.flatMap((child) => (typeof child === "number" ? `${child}` : child || []));

/**
 * An HTML element. `name` is a tag and its classes, as in "div.card".
 * @type {(name: string, ...children: Child[]) => HTMLElement}
 */
export function html(name, ...children) {
  const [tag, ...classes] = name.split(".");
  const element = document.createElement(tag);
  element.classList.add(...classes);
  element.append(...present(children));
  return element;
}

/** @type {(tag: string, attributes: Record<string, string | number>, ...c: Child[]) => Element} */
export function svg(tag, attributes, ...children) {
  const element = document.createElementNS("http://www.w3.org/2000/svg", tag);
  for (const [name, value] of Object.entries(attributes)) element.setAttribute(name, `${value}`);
  element.append(...present(children));
  return element;
}

/** @type {(id: string) => HTMLElement} */
export const byId = (id) => /** @type {HTMLElement} */ (document.getElementById(id));

/** @type {(id: string) => HTMLInputElement} */
export const inputById = (id) => /** @type {HTMLInputElement} */ (byId(id));

/**
 * Makes `content` the only child of an element. What has not changed stays, with its selection,
 * focus and scroll position.
 * @type {(id: string, content?: Node | null) => void}
 */
export function show(id, content) {
  const old = byId(id).firstChild;
  if (old && content) patch(old, content);
  else byId(id).replaceChildren(...(content ? [content] : []));
}

/** @type {(old: ChildNode, next: Node) => void} */
function patch(old, next) {
  if (old.isEqualNode(next)) return;
  const isAlike = old.cloneNode().isEqualNode(next.cloneNode());
  if (isAlike && old.childNodes.length === next.childNodes.length) {
    for (const [at, child] of [...next.childNodes].entries()) patch(old.childNodes[at], child);
  } else {
    old.replaceWith(next);
  }
}

/** @type {(text: string) => HTMLElement} */
export const note = (text) => html("p.note", text);

/** @type {(tone: string, text: string) => HTMLElement} */
export const badge = (tone, text) => html(`span.badge.${tone}`, text);

/** @type {(heads: string[], rows: Child[][]) => HTMLElement} */
export function table(heads, rows) {
  const head = html("thead", html("tr", ...heads.map((text) => html("th", text))));
  const body = rows.map((row) => {
    const cells = row.map((cell) => html("td", cell));
    for (const [at, cell] of cells.entries()) cell.dataset.label = heads[at];
    return html("tr", ...cells);
  });
  // On a phone, each row of a wide table becomes a block of labelled values.
  const name = heads.length > 4 ? "table.wide" : "table";
  return html("div.scroll", html(name, head, html("tbody", ...body)));
}

/** @type {(share: number, tone: string) => HTMLElement} */
export function meter(share, tone) {
  const bar = html("div");
  bar.style.width = `${Math.min(100, Math.round(share * 100) || 0)}%`;
  return html(`div.meter.${tone}`, bar);
}

/** @type {(entries: [tone: string, name: string, value: string][]) => HTMLElement} */
export function legend(entries) {
  const items = entries.map(([tone, name, value]) =>
    html(`span.swatch.${tone}`, `${name} `, html("b", value)),
  );
  return html("div.legend", ...items);
}

/**
 * Renders a reply's value, or says why there is none.
 * @template T
 * @param {import("./api.js").Reply<T> | undefined} reply
 * @param {(value: T) => Node} render
 * @returns {Node}
 */
export function panel(reply, render) {
  if (!reply) return note("Loading…");
  if (reply.value !== undefined) return render(reply.value);
  return note(
    reply.error?.startsWith("NOPERM") ? "Not permitted for this user." : `${reply.error}`,
  );
}
