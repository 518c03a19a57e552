// The page of one run.

import { actionButton, down, rerun } from "./actions.js";
import { h } from "./dom.js";
import { events } from "./events.js";
import { clock, secondsBetween, span } from "./format.js";
import { groups } from "./groups.js";
import { logs } from "./logs.js";
import { filtered, nodeTable } from "./nodes.js";
import { notices } from "./notices.js";
import { problems } from "./problems.js";
import { results } from "./results.js";
import { href, route } from "./route.js";
import { summary } from "./summary.js";
import { timeline } from "./timeline.js";

export const TABS = [
  { title: "Nodes", view: (status) => filtered(status, nodeTable) },
  { title: "Timeline", tab: "timeline", view: (status) => filtered(status, timeline) },
  { title: "Logs", tab: "logs", view: logs },
  { title: "Events", tab: "events", view: events },
  { title: "Results", tab: "results", view: results, needsJobs: true, needsRoom: true },
];

export function runPage(status, isFresh) {
  const current = TABS.find(({ tab }) => tab === route().tab) ?? TABS[0];
  return [
    heading(status),
    h("div.notices", { role: "status" }, notices(status)),
    summary(status, isFresh, current.needsRoom),
    h("nav.tabs", { "aria-label": "Views" }, TABS.filter((each) => status.run.jobs || !each.needsJobs || each === current).map((each) =>
      h("a", { href: href({ tab: each.tab }), "aria-current": each === current ? "page" : null }, each.title))),
    current === TABS[0] && [problems(status), groups(status)],
    h("section.box", { key: current.title }, current.view(status)),
  ];
}

function heading({ run, at, isLive, nodes, differences }) {
  const age = run.started_at && (isLive ? `up ${span(secondsBetween(run.started_at, at))}` : `started ${clock(run.started_at)}`);
  const file = run.file.split("/").slice(-2).join("/") || "Python program";
  return h("header.heading",
    h("h1", run.name),
    h("p.note",
      [run.state, age].filter(Boolean).join(" · "), " · ", h("span", { title: run.file }, file),
      differences.length > 0 && h("span", { title: differences.join("\n") }, " · differs from the file")),
    h("span.buttons",
      run.state === "running" && nodes.some((node) => node.result === "failed") && actionButton("Rerun failed jobs", rerun),
      ["starting", "running", "unattended"].includes(run.state) && actionButton("End run", down)));
}
