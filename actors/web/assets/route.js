// What the page shows is in the address after "#", so that links, reload and back work.

import { keepToken } from "./api.js";
import { redraw } from "./dom.js";

/** The keys are run, tab, node, show, find, cause, of, search, previous, all, sort, descending, extremes,
 * wide, plot, x, y, colour, number, scale and outliers. */
export const route = () => Object.fromEntries(new URLSearchParams(location.hash.slice(1)));

export function href(changes, from = route()) {
  const pairs = Object.entries({ ...from, ...changes }).filter(([, value]) => value);
  return `#${new URLSearchParams(pairs)}`;
}

export function go(changes, { replace = false } = {}) {
  if (href(changes) === location.hash) return;
  history[replace ? "replaceState" : "pushState"](null, "", href(changes));
  redraw();
}

/** Moves the token out of the address bar.  Returns whether there was one. */
export function takeToken() {
  const { token } = route();
  if (token === undefined) return false;
  keepToken(token);
  go({ token: null }, { replace: true });
  return true;
}
