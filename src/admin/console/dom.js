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
 * focus and scroll position, so `content` must have no listeners.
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

/**
 * A part that folds under its `summary`. Its content is built when it is first unfolded.
 * @type {(summary: HTMLElement, isOpen: boolean, render: () => Node) => HTMLDetailsElement}
 */
export function fold(summary, isOpen, render) {
  const details = /** @type {HTMLDetailsElement} */ (html("details", summary));
  details.open = isOpen;
  if (isOpen) details.append(render());
  else details.addEventListener("toggle", () => details.append(render()), { once: true });
  return details;
}

const PAGE_SIZE = 100;

/**
 * The first items, and a button for the next ones.
 * @template T
 * @param {T[]} items
 * @param {(item: T, at: number) => Node} render
 * @returns {HTMLElement}
 */
export function paged(items, render) {
  const more = html("button.small");
  const list = html("div", more);
  let shown = 0;
  const addPage = () => {
    more.before(...items.slice(shown, shown + PAGE_SIZE).map((item) => render(item, shown++)));
    const left = items.length - shown;
    more.textContent = `Show ${Math.min(left, PAGE_SIZE)} more of ${left}`;
    if (left === 0) more.remove();
  };
  more.addEventListener("click", addPage);
  addPage();
  return list;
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
