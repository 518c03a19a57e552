// The cards that answer at a glance: is it fine, how far is it, what does it cost, is it busy.

import { h } from "./dom.js";
import { bytes, cores, counted, dollars, number, secondsBetween, sentence, span, sum } from "./format.js";
import { givenUp, tally } from "./health.js";
import { useLastLines } from "./logs.js";
import { plain } from "./terminal.js";
import { icon, legend, meter, stack } from "./widgets.js";

export const summary = (status, isFresh, isBrief) =>
  h("div.cards", { class: isBrief && "brief" }, health(status, isFresh), progress(status), spend(status), usage(status));

const card = (title, figure, ...details) =>
  h("section.card", { "aria-label": title }, h("h2", title), h("p.figure", figure), ...details);

const note = (...parts) => h("p.note", parts.filter(Boolean).join(" · "));

function health(status, isFresh) {
  const [tone, text] = isFresh ? verdict(status) : ["unknown", "Not known"];
  const restarts = sum(status.nodes, (node) => node.restarts);
  return card("Health", h("span.verdict", { class: tone, role: "status" }, icon(tone), text),
    legend(status.nodes, { more: restarts > 0 && h("span", `${counted(restarts, "restart")} so far`) }));
}

function verdict({ run, tones, nodes, ...status }) {
  const jobs = nodes.filter((node) => node.is_job);
  const failed = jobs.filter((job) => job.result === "failed").length;
  const count = (tone) => tones.get(tone) ?? 0;
  if (!status.isLive && run.state !== "ended") return ["unknown", "Not known"];
  if (run.spend?.is_spent) return ["bad", "Budget spent"];
  if (failed && failed === count("bad")) return ["bad", `${counted(failed, "job")} failed`];
  if (count("bad")) return ["bad", `${counted(count("bad"), "node")} failing`];
  if (run.left) return ["bad", `${counted(run.left, "machine")} left`];
  if (status.refusal) return ["bad", "No machines"];
  if (status.unfetched.length || run.incomplete) return ["warn", "Outputs missing"];
  if (jobs.length && jobs.length === count("done") + run.cancelled) return count("done") ? ["done", "Succeeded"] : ["off", "Cancelled"];
  if (run.state === "ended") return ["off", "Ended"];
  if (run.state !== "running") return ["busy", sentence(run.state)];
  if (status.stalled) return ["warn", "Stalled"];
  if (count("warn")) return ["warn", `${counted(count("warn"), "node")} restarted`];
  if (count("idle")) return ["idle", `${counted(count("idle"), "node")} idle`];
  if (count("ok") && (jobs.length || !count("busy"))) return ["ok", "Healthy"];
  if (count("busy")) return ["busy", "In progress"];
  return count("wait") ? ["wait", "Queued"] : ["off", "Nothing runs"];
}

function progress(status) {
  const jobs = status.nodes.filter((node) => node.is_job);
  if (!jobs.length) {
    const running = status.nodes.filter((node) => node.state === "running").length;
    const figure = status.isLive || status.run.state === "ended" ? number(running) : "?";
    return card("Nodes", [figure, h("small", ` of ${number(status.run.wanted ?? status.nodes.length)} running`)],
      stack(status.tones), note(counted(status.groups.length, "group")));
  }
  const done = jobs.filter((job) => job.result === "succeeded");
  return card("Jobs", [number(done.length), h("small", ` of ${number(jobs.length)} succeeded`, givenUp(status.run).map(([word, count]) => `, ${number(count)}\u00a0${word}`))],
    stack(tally(jobs), "jobs"), (status.isLive && latestLine(status, jobs)) || pace(status, jobs));
}

/** Once no job waits for its turn, a job's own output tells best how far it is. */
function latestLine({ run }, jobs) {
  const job = jobs.find((each) => each.state === "running");
  if (!job || jobs.some((each) => each.group === job.group && each.state !== "running")) return null;
  const line = useLastLines(run.id, job, 1)?.at(-1);
  return line && h("p.note.latest", { title: `The latest line of ${job.node}` }, plain(line.text));
}

/** Returns the group that is most of the work, with its median.  A sweep counts before a single step. */
function mainGroup(groups) {
  const timed = groups.flatMap(([group, jobs]) => {
    const durations = jobs.filter((job) => job.result === "succeeded" && job.duration != null).map((job) => job.duration);
    const median = durations.sort((a, b) => a - b)[durations.length >> 1];
    return durations.length ? [{ group, median, isSweep: jobs.length > 1, work: median * jobs.length }] : [];
  });
  return timed.sort((a, b) => b.isSweep - a.isSweep || b.work - a.work)[0];
}

function pace({ at, isLive }, jobs) {
  const open = jobs.filter((job) => !job.result);
  const groups = [...Map.groupBy(jobs, (job) => job.group)];
  const unfinished = groups.filter(([, members]) => members.some((job) => !job.result));
  const main = mainGroup(isLive && open.length ? unfinished : groups);
  if (!main) return null;
  const { group, median } = main;
  const running = open.filter((job) => job.state === "running");
  // The jobs that have ended say nothing about the rest if those take much longer.
  const late = running.filter((job) => secondsBetween(job.started_at, at) > 2 * median + 5);
  const canTell =
    late.length < running.length / 2 && open.length > running.length && open.every((job) => job.group === group);
  return note(`median ${span(median)} a job${groups.length > 1 ? ` in ${group}` : ""}`, canTell && `about ${span((median * open.length) / running.length)} left`);
}

function spend({ run, listsProviders }) {
  const cost = run.spend;
  if (!cost) return null;
  const limit = cost.budget_total;
  const share = limit ? cost.total / limit : 0;
  const most = cost.budget_per_hour == null ? "" : ` (limit ${dollars(cost.budget_per_hour)})`;
  // Without a reconciler, the total counts each machine until its latest shutdown.
  const total = cost.unpriced && !cost.total ? "Not known" : [cost.ends_in != null && h("small", "up to "), dollars(cost.total)];
  return card("Estimated spend", [total, limit != null && h("small", ` of ${dollars(limit)}`)],
    limit != null && meter(share, cost.is_spent ? "bad" : share >= 0.8 ? "warn" : ""),
    note(
      cost.machines ? `${dollars(cost.per_hour)}/h${most}` : !cost.unpriced && "no machine is rented",
      ...Object.entries(listsProviders ? cost.by_provider : {}).map(([name, spent]) => `${dollars(spent)} on ${name}`),
      cost.unpriced && `${counted(cost.unpriced, "machine")} of unknown price`,
      cost.disks_per_day > 0 && `${dollars(cost.disks_per_day)} a day for disks once stopped`,
      cost.stops_in != null && `budget lasts ${span(cost.stops_in)}`));
}

function usage({ nodes }) {
  const used = nodes.map((node) => node.usage).filter(Boolean);
  if (!used.length) return null;
  const gpus = used.filter((each) => each.gpu != null);
  const cpu = cores(sum(used, (each) => each.cpu));
  const memory = `${bytes(sum(used, (each) => each.memory))} memory`;
  if (!gpus.length) return card("Use", [cpu, h("small", " CPU cores")], note(memory));
  const mean = sum(gpus, (each) => each.gpu) / gpus.length;
  return card("Use", [`${Math.round(mean)}%`, h("small", gpus.length > 1 ? " GPU on average" : " GPU")],
    meter(mean / 100), note(`${cpu} CPU cores`, memory));
}
