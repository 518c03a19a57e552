// The causes for which nodes fail, idle or wait.  Each is said once, however many nodes have it.

import { h } from "./dom.js";
import { counted, dollars, number, span, sum } from "./format.js";
import { excerpt, useLastLines } from "./logs.js";
import { go, href } from "./route.js";
import { showRows } from "./rows.js";
import { icon } from "./widgets.js";

const MOST = 4;
const WITH_OUTPUT = 2;
const NAMED = 3;

export function problems(status) {
  const { problems: all } = status;
  if (!all.length) return null;
  return h("section.box.problems", { "aria-label": "Causes" },
    all.slice(0, MOST).map((problem, index) => entry(status, problem, index < WITH_OUTPUT)),
    all.length > MOST && h("p.more", `${counted(all.length - MOST, "more cause")} in the list of nodes`));
}

function entry({ run }, { key, tone, nodes }, withOutput) {
  const [first] = nodes;
  const hasFailed = tone === "bad" || tone === "warn";
  const lines = hasFailed && withOutput && useLastLines(run.id, first, 4, { ofFailure: true });
  const showAll = () => {
    go({ tab: null, find: null, show: null, cause: first.node });
    showRows();
  };
  return h("article.problem", { key, class: tone },
    icon(tone),
    h("div",
      h("h3", h("span.count", headline(tone, nodes)), " ", h("span.cause", causeOf(tone, nodes))),
      h("p.names",
        nodes.slice(0, NAMED).map(({ node }) => h("a", { key: node, href: href({ node }) }, node)),
        nodes.length > NAMED && h("button.link", { onclick: showAll }, `Show all ${number(nodes.length)}`))),
    lines?.length > 0 && excerpt(lines, `Last output of ${first.node}`));
}

function headline(tone, nodes) {
  if (nodes.every((node) => node.result === "failed")) return `${counted(nodes.length, "job")} failed`;
  return `${counted(nodes.length, "node")} ${{ bad: "failing", warn: "restarted", idle: "idle", wait: "queued" }[tone]}`;
}

function causeOf(tone, nodes) {
  if (tone !== "idle") return nodes.length > 1 ? nodes[0].why.replace(/^waits /, "each waits ") : nodes[0].why;
  const rate = sum(nodes, (node) => node.price);
  const longest = nodes.reduce((most, node) => Math.max(most, node.usage?.idle_for ?? 0), 0);
  const time = `no work for ${nodes.length > 1 ? "up to " : ""}${span(longest)}`;
  return rate ? `${time}, at ${dollars(rate)} per hour` : time;
}
