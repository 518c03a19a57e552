// All about one node, or about a recorded job of any run, beside the run.

import { actionButton, cancelButton, restart } from "./actions.js";
import { h } from "./dom.js";
import { bytes, cores, dollars, secondsBetween, span, valuesOf } from "./format.js";
import { oldCodeOf, staleOf, waitOf } from "./health.js";
import { excerpt, useLastLines } from "./logs.js";
import { checkpointAge, timeOf } from "./nodes.js";
import { recordedJob } from "./results.js";
import { go, href, route } from "./route.js";
import { plain } from "./terminal.js";
import { history } from "./timeline.js";
import { empty, icon, nodeBadge } from "./widgets.js";

const DETAILS = { gpus: "GPUs", time_left: "Time left", directory: "Directory", container: "Container" };
let opener = null;

export function closePanel() {
  go({ node: null });
  queueMicrotask(() => (opener?.isConnected ? opener : document.querySelector(".rows"))?.focus({ preventScroll: true }));
}

/** The list keeps the focus while it is in view, so that the arrow keys go from node to node. */
function takeFocus(element, isNew) {
  if (!isNew) return;
  opener = document.activeElement === document.body ? null : document.activeElement;
  if (!opener?.matches(".rows") || !opener.checkVisibility({ visibilityProperty: true })) element.focus({ preventScroll: true });
}

export function panel(status, name) {
  const node = status.nodes.find((each) => each.node === name);
  const recorded = !node && route().all && recordedJob(status, name);
  return h("aside.panel", { "aria-label": `Node ${name}`, tabindex: -1, after: takeFocus },
    h("header",
      h("h2", recorded?.title ?? name),
      node ? nodeBadge(node) : recorded?.state,
      h("span.buttons",
        node && status.run.state === "running" && node.result !== "cancelled" && actionButton(node.result ? "Run again" : "Restart", restart(name)),
        node && cancelButton(status, node),
        h("button", { onclick: closePanel }, "Close"))),
    node ? about(status, node) : recorded ? listOf(recorded.facts) : empty(route().all ? "The table has no such job now." : "The run has no such node now."));
}

function about(status, node) {
  const ofFailure = node.tone === "bad" || node.tone === "warn";
  const lines = useLastLines(status.run.id, node, 15, { ofFailure });
  const wait = node.error && waitOf(node, status.at);
  return [
    node.why && h("div.notice", { class: node.tone }, icon(node.tone), h("p", node.why, wait && h("span.next", `Waits for ${wait}`))),
    h("h3", "Last output", h("a", { href: href({ tab: "logs", of: node.node, node: null, search: null, previous: null }) }, "All output")),
    lines?.length ? excerpt(lines, "Last output") : h("p.note", lines ? "None." : "Loading…"),
    h("h3", "Timeline"),
    history(status, node.node),
    h("h3", "Details"),
    listOf(facts(status, node)),
  ];
}

const listOf = (pairs) => h("dl", pairs.map(([title, value]) => (value || value === 0) && h("div", h("dt", title), h("dd", value))));

function facts(status, node) {
  const known = (value, format) => value != null && format(value);
  const { usage } = node;
  const failedAgo = (at) => `${span(secondsBetween(at, status.at))} ago: ${plain(node.last_failure ?? "")}`;
  return [
    ["Values", valuesOf(node)],
    [node.result ? "Ran for" : "Age", known(timeOf(node, status), span)],
    ["Code", oldCodeOf(node)],
    ["Stale", staleOf(node)],
    ["Restarts", node.restarts],
    ["Exit code", node.exit_code],
    ["Last failure", !node.error && known(node.last_failure_at, failedAgo)],
    ["GPU use", known(usage?.gpu, (use) => `${Math.round(use)}%`)],
    ["GPU memory", known(usage?.gpu_memory, bytes)],
    ["CPU use", known(usage?.cpu, (use) => `${cores(use)} cores`)],
    ["Memory", known(usage?.memory, bytes)],
    ["Last output", known(usage?.silent_for, (seconds) => `none for ${span(seconds)}`)],
    ["Price", known(node.price, (price) => `${dollars(price)} per hour`)],
    ["Cost", known(node.cost, dollars)],
    ["Provider", node.provider],
    ["Runs on", node.runs_on],
    ["Host", node.host],
    ["Address", node.address !== node.host && node.address],
    ["Ports", node.ports.join(", ")],
    ["Outputs", node.outputs],
    ["Checkpoint", known(checkpointAge(node, status), (age) => `${span(age)} ago, in ${node.checkpoint}`)],
    ["Missing outputs", node.pruned ? "" : node.missing_outputs.join(", ")],
    ...Object.entries(DETAILS).map(([key, title]) => [title, node.details[key]]),
  ];
}
