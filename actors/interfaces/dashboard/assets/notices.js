// What the user must know about a run as a whole.

import { counted, dollars, quoted, secondsBetween, sentence, span } from "./format.js";
import { notice } from "./widgets.js";

const SILENCES = {
  "unattended": "The reconciler is gone.",
  "not answering": "The reconciler does not answer.",
  "damaged": "The stored state of this run is damaged.",
  "needs upgrade": "Another version has started this run.",
};

export function notices(status) {
  const { run } = status;
  const isSilent = run.state in SILENCES;
  return [
    isSilent && silence(status),
    run.state === "ended" && notice("off", "This run has ended.", ...afterEnd(run)),
    status.is_warm && status.finished && run.state === "running" && run.spare > 0 && warmth(status),
    run.spend?.is_spent &&
      notice("bad", "The budget has stopped the run.", "To go on, raise `budget.total` and start it again."),
    run.spend?.rentals_ended && !run.spend.is_spent && run.state === "running" && !status.finished &&
      notice("warn", "The budget has ended the rentals.", "The free providers go on. To rent again, raise `budget.total` and `apply`."),
    run.left > 0 && notice("bad", `${counted(run.left, "machine")} could not be removed.`,
      run.pid ? "The reconciler keeps trying." : "Run `cluster-reconciler gc` to find what is left."),
    !isSilent && stranded(run.spend?.disks?.filter((disk) => disk.is_stranded) ?? []),
    status.refusal && notice("bad", "The run gets no machines.", sentence(status.refusal)),
    status.stalled && notice("warn", "A change has stalled.", status.stalled),
    status.leaving && !status.finished && leaving(status.leaving),
    [...status.unfetched, ...(isSilent ? [] : status.warnings)].map((text) => notice("warn", null, text)),
  ];
}

/** Without a reconciler, the warnings name these machines instead. */
function stranded(disks) {
  const lines = disks.map(({ node, machine, per_day: price }) => `${node} (machine ${machine}): ${price ? `${dollars(price)} a day` : "price unknown"}`);
  return disks.length > 0 && notice("warn", "Stopped machines bill until their results are fetched.", lines.join("\n"));
}

/** What happens if the user leaves now.  Only a loss of outputs is worth a warning's colour. */
function leaving({ safe, lines: [verdict, ...rest], lose_outputs: lost }) {
  const tone = safe === "now" ? "ok" : lost.length ? "warn" : "off";
  return notice(tone, sentence(verdict), ["", ...rest.map(sentence)].join("\n"));
}

/** `idle_timeout` keeps machines, which may cost money although nothing runs. */
function warmth({ run, at, nodes }) {
  const left = nodes.reduce((most, node) => (node.is_pool && node.until ? Math.max(most, secondsBetween(at, node.until)) : most), 0);
  const price = run.spend?.per_hour ? `, at ${dollars(run.spend.per_hour)} per hour` : "";
  return notice("warn", "The jobs have ended.", `The run keeps ${counted(run.spare, "idle machine")} for ${span(left)} for the next \`up\`${price}.`);
}

/** The warnings say what to do, and what the machines cost meanwhile. */
function silence({ run, warnings, nodes: all }) {
  const hasOthers = !run.finishes_jobs || all.some((node) => !node.is_job && !node.is_pool);
  const [jobs, nodes] = run.finishes_jobs ? [" Jobs that have started run to their end.", "Services"] : ["", "Its nodes"];
  const left = jobs + (run.unattended_left && hasOthers ? ` ${nodes} go on for at most ${span(run.unattended_left)}.` : "");
  const text = `This is the last stored state, and nothing restarts a node that fails.${left}`;
  return notice("bad", SILENCES[run.state], [text, ...warnings.filter(Boolean).map(sentence)].join("\n"));
}

const afterEnd = (run) =>
  run.succeeded + run.cancelled < run.jobs && run.file
    ? ["To run only the jobs that are left:", `cluster-reconciler up -d --resume ${quoted(run.file)}`]
    : ["Its results and logs remain."];
