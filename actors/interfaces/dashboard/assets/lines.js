// The geometry of the curves: their axes, their paths, and the point nearest to the pointer.

import { figure } from "./format.js";
import { axis } from "./plot.js";

/** The width and height of the box in which paths are drawn.  The browser stretches it. */
export const BOX = 2000;
const LOSS = /loss|error|perplexity|ppl|norm/i;
/** A value is an outlier at this multiple of the usual peak.  A high loss has diverged, but a high
 * reward may be the winner's, so other numbers get much more room. */
const LOSS_FACTOR = 3, OTHER_FACTOR = 1000;
const SHORT = new Intl.NumberFormat("en-US", { notation: "compact", maximumSignificantDigits: 7 });
const REACH_PX = 30;

const boundsOf = (values) => (values.length ? [values.reduce((a, b) => Math.min(a, b)), values.reduce((a, b) => Math.max(a, b))] : []);

/** Returns the values that the axis must cover if diverging curves may leave the plot. */
function withoutOutliers(curves, name) {
  const peakOf = (values) => Math.max(...boundsOf(values).map(Math.abs));
  const peaks = curves.map(peakOf).filter((peak) => peak > 0).sort((a, b) => a - b);
  const usual = peaks[Math.floor(peaks.length / 3)] ?? Infinity;
  const [floor, ceiling] = [-OTHER_FACTOR * usual, (LOSS.test(name) ? LOSS_FACTOR : OTHER_FACTOR) * usual];
  const reach = peakOf(curves.filter((values) => values.every((value) => value >= floor && value <= ceiling)).flat());
  return curves.flat().filter((value) => Math.abs(value) <= reach);
}

/** Places the curves.  Each point gets `x` and `y` as shares of the plot, from its top left corner.
 * `y` is NaN for a value that the axis cannot show.  Without `isLog`, the values decide the scale. */
export function layOut({ curves, number: name }, { isLog, showsOutliers }) {
  const canShow = (value) => Number.isFinite(value) && (!isLog || value > 0);
  const shown = curves.map(({ values }) => values.filter(canShow));
  const [all, usual] = [shown.flat(), withoutOutliers(shown, name)];
  const left = axis(boundsOf(curves.flatMap(({ steps }) => steps)), SHORT.format, { isLog: false, margin: 0.015, isWhole: curves.every(({ steps }) => steps.every(Number.isInteger)) });
  const bounds = boundsOf(showsOutliers ? all : usual);
  // An axis of a single value would place the outliers on that value too.
  const up = axis(bounds[0] === bounds[1] ? boundsOf(all) : bounds, figure, { isLog });
  const lines = curves.map(({ node, steps, values }) => {
    const points = values.map((value, index) => ({ step: steps[index], value, x: left.at(steps[index]), y: canShow(value) ? 1 - up.at(value) : NaN }));
    return { node, points, ...pathsOf(points) };
  });
  return { left, up, lines, hasOutliers: usual.length < all.length };
}

export const isPlaced = (point) => Boolean(point) && !Number.isNaN(point.y);
export const isInside = (point) => point.y >= 0 && point.y <= 1;

/** Browsers drop a path with huge coordinates. */
const drawnY = (point) => Math.max(-5, Math.min(6, point.y));

/** Returns where the line from a point in the plot to a point beyond it crosses the edge. */
export function crossing(from, to) {
  const y = to.y < 0 ? 0 : 1;
  return { x: from.x + ((to.x - from.x) * (y - from.y)) / (drawnY(to) - from.y), y };
}

/** Returns the `path` of a line with its gaps, and the `dots` of points that have no neighbour. */
function pathsOf(points) {
  let path = "", dots = "";
  points.forEach((point, index) => {
    if (!isPlaced(point)) return;
    const spot = `${Math.round(BOX * point.x)} ${Math.round(BOX * drawnY(point))}`;
    if (isPlaced(points[index - 1])) path += `L${spot}`;
    else if (isPlaced(points[index + 1])) path += `M${spot}`;
    else dots += `M${spot}h0.01`;
  });
  return { path, dots };
}

/** Returns the `node` and `step` nearest to a mouse event, or null if no line is within reach. */
export function nearest(lines, { clientX, clientY, currentTarget }) {
  const { left, top, width, height } = currentTarget.querySelector("svg").getBoundingClientRect();
  let found = null, least = REACH_PX ** 2;
  for (const { node, points, end } of lines) {
    // Of a line that is wholly outside the plot, only the mark at its end is visible.
    const toEnd = end && (clientX - left - width * end.x) ** 2 + (clientY - top - height * end.y) ** 2;
    if (toEnd < least) [least, found] = [toEnd, { node, step: points.at(-1).step }];
    points.forEach((from, index) => {
      const to = isPlaced(points[index + 1]) ? points[index + 1] : from;
      const x = clientX - left - width * from.x, y = clientY - top - height * drawnY(from);
      const dx = width * (to.x - from.x), dy = height * (drawnY(to) - drawnY(from));
      if (x < -REACH_PX || x > dx + REACH_PX) return;
      const along = Math.max(0, Math.min(1, (x * dx + y * dy) / (dx * dx + dy * dy) || 0));
      const distance = (x - along * dx) ** 2 + (y - along * dy) ** 2;
      if (distance < least) [least, found] = [distance, { node, step: (along < 0.5 ? from : to).step }];
    });
  }
  return found;
}
