// The verdict at the top of the page. It shows the reply to KV.DIAGNOSE, and has no rules of its own.

import { html, panel } from "./dom.js";
import { toLines } from "./format.js";

/** The tone and the title for each severity. */
const VERDICTS = {
  critical: ["bad", "The cluster needs attention"],
  warning: ["warn", "The cluster is degraded"],
  info: ["info", "The cluster serves"],
};

/** @type {(text: string) => (Node | string)[]} */
const withCode = (text) =>
  toLines(text)
    .split("`")
    .map((part, at) => (at % 2 ? html("code", part) : part));

/** @type {(tone: string, title: string, ...details: Node[]) => HTMLElement} */
export function banner(tone, title, ...details) {
  const mark = html("i", { good: "✓", info: "i" }[tone] ?? "!");
  return html(`div.card.banner.${tone}`, mark, html("div", html("h1", title), ...details));
}

/** @type {(problem: import("./api.js").Problem) => Node} */
function renderProblem({ severity, summary, effects, steps }) {
  const items = steps.map(({ text, commands }) =>
    html("li", ...withCode(text), ...commands.map((command) => html("pre", toLines(command)))),
  );
  return html(
    `div.problem.${VERDICTS[severity][0]}`,
    html("p", html("b", ...withCode(summary)), " ", ...withCode(effects.join(" "))),
    items.length > 0 && html("ul", ...items),
  );
}

/** @type {(cluster: import("./api.js").Cluster) => Node} */
export const renderHealth = ({ problems, members }) =>
  panel(problems, (all) => {
    if (all.length > 0) {
      const [tone, title] = VERDICTS[all[0].severity];
      return banner(tone, title, ...all.map(renderProblem));
    }
    const count = members?.value?.length;
    const up = count === 1 ? "The node is" : `All ${count ?? "the"} nodes are`;
    return banner("good", "All is well", html("p.muted", `${up} up and ready.`));
  });
