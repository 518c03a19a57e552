// The list of the user's runs.

import { h } from "./dom.js";
import { clock, counted, dollars, number, sum } from "./format.js";
import { givenUp, isAttended, isTrouble } from "./health.js";
import { href } from "./route.js";
import { badge, empty, meter } from "./widgets.js";

export function runsPage(runs) {
  const rate = sum(runs, (run) => run.spend?.per_hour);
  const byName = Map.groupBy(runs, (run) => run.name);
  return [
    h("header.heading",
      h("h1", "Runs"),
      h("p.note", `${number(runs.filter((run) => run.state !== "ended").length)} active`, rate > 0 && ` · ${dollars(rate)} per hour`)),
    h("section.box", runs.length
      ? h("ul.runs", runs.toSorted((a, b) => order(a) - order(b)).map((run) => entry(run, byName.get(run.name).length > 1)))
      : empty("There are no runs. Start one with `cluster-reconciler up -d`, and it appears here.")),
  ];
}

function order(run) {
  const tones = flagsOf(run).map(([tone]) => tone);
  return run.state === "ended" ? 3 : tones.includes("bad") ? 0 : tones.some(isTrouble) ? 1 : 2;
}

/** Pairs of a tone and its words.  A run with trouble does not also say that all is well. */
function flagsOf(run) {
  const { failing, restarted, idle, idle_per_hour: waste } = isAttended(run) ? run.trouble : {};
  const flags = [
    failing && ["bad", `${counted(failing, "node")} failing`],
    restarted && ["warn", `${counted(restarted, "node")} restarted`],
    idle && ["idle", `${counted(idle, "node")} idle${waste ? ` at ${dollars(waste)}/h` : ""}`],
  ].filter(Boolean);
  const state = stateOf(run);
  const spare = isAttended(run) && run.spare ? [["wait", counted(run.spare, "idle machine")]] : [];
  const cancelled = givenUp(run).map(([word, count]) => ["off", `${number(count)} ${word}`]);
  return [...(flags.length && state[0] !== "bad" && run.state === "running" ? flags : [state, ...flags]), ...cancelled, ...spare];
}

function stateOf(run) {
  if (run.state === "unattended") return ["bad", "no reconciler"];
  if (run.left) return ["bad", `${counted(run.left, "machine")} left`];
  if (run.state !== "ended" && !isAttended(run)) return ["bad", run.state];
  if (run.failed) return ["bad", `${run.state}, ${number(run.failed)} failed`];
  if (run.incomplete) return ["warn", `${run.state}, outputs missing`];
  if (run.state === "ended") return run.succeeded && run.succeeded + run.cancelled === run.jobs ? ["done", "succeeded"] : ["off", "ended"];
  return [run.state === "running" && (run.jobs || run.running === run.wanted) ? "ok" : "busy", run.state];
}

function entry(run, sharesName) {
  const [done, all, words] = run.jobs ? [run.succeeded, run.jobs, "jobs succeeded"] : [run.running, run.wanted, "nodes running"];
  const isKnown = done != null && all != null && (run.jobs || isAttended(run));
  const { spend } = run;
  return h("li", { key: run.id },
    h("a", { href: href({ run: run.id }, {}) },
      h("div", h("strong", { title: run.file }, run.name), sharesName && h("p.note", run.file)),
      h("span.flags", flagsOf(run).map((flag) => badge(...flag))),
      h("span.far", isKnown && [meter(done / (all || 1), run.jobs ? "done" : "ok"), `${number(done)} of ${number(all)} ${words}`]),
      h("span", spend && [dollars(spend.total), spend.per_hour > 0 && h("span.note", ` · ${dollars(spend.per_hour)}/h`)]),
      h("span.note", run.started_at && `started ${clock(run.started_at)}`)));
}
