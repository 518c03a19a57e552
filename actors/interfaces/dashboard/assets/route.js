// What the page shows is in the address after "#", so that links, reload and back work.

import { channelName, keepToken, shareToken } from "./api.js";
import { redraw } from "./dom.js";

/** The keys are run, tab, node, show, find, cause, of, search, previous, all, sort, descending, extremes,
 * wide, plot, x, y, colour, number, scale, outliers and channel. */
export const route = () => Object.fromEntries(new URLSearchParams(location.hash.slice(1)));

export function href(changes, from = route()) {
  const pairs = Object.entries({ ...from, ...changes, channel: channelName() }).filter(([, value]) => value);
  return `#${new URLSearchParams(pairs)}`;
}

export function go(changes, { replace = false } = {}) {
  if (href(changes) === location.hash) return;
  history[replace ? "replaceState" : "pushState"](null, "", href(changes));
  redraw();
}

/** Moves the token out of the address bar, and returns whether there was one.  A new tab gets it from an open tab. */
export function takeToken() {
  const { token, channel } = route();
  if (token !== undefined) keepToken(token);
  shareToken(channelName() ?? channel, redraw);
  if (channelName()) go({ token: null }, { replace: true });
  return token !== undefined;
}
