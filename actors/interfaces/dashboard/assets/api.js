// Requests to the dashboard's server, with the token of this tab.

const TIME_LIMIT_MS = 30_000;
let channel = null;

export class ApiError extends Error {
  /** `status` is 0 if the server has not answered. */
  constructor(status, message) {
    super(message);
    this.status = status;
  }
}

export const hasToken = () => Boolean(sessionStorage.getItem("token"));

/** The random name of the channel on which the tabs pass the token on.  Every link has it. */
export const channelName = () => sessionStorage.getItem("channel");

/** What no header can carry is no token. */
export function keepToken(token, name = crypto.randomUUID()) {
  sessionStorage.setItem("token", token.replace(/[^!-~]/g, "?"));
  sessionStorage.setItem("channel", name);
}

/** Gives the token to new tabs that ask for it, or asks the open tabs for it and then calls `onReceived`.
 *
 * Only pages of this port and browser profile can use the channel, and they must know its name.  That keeps
 * out a page that another server has left open on this port, which could read localStorage or a cookie. */
export function shareToken(name, onReceived) {
  channel?.close();
  if (!name) return;
  channel = new BroadcastChannel(name);
  channel.onmessage = ({ data: token }) => {
    if (hasToken() && !token) channel.postMessage(sessionStorage.getItem("token"));
    if (hasToken() || !token) return;
    keepToken(token, name);
    onReceived();
  };
  if (!hasToken()) channel.postMessage(null);
}

export const runPath = (run, part = "") => `runs/${encodeURIComponent(run)}${part && `/${part}`}`;

export function get(path, query = {}) {
  const pairs = Object.entries(query).flatMap(([name, values]) =>
    [values].flat().filter(Boolean).map((value) => [name, value]),
  );
  return request(pairs.length ? `${path}?${new URLSearchParams(pairs)}` : path, {});
}

export const post = (path, body) =>
  request(path, { method: "POST", body: JSON.stringify(body) }, { "Content-Type": "application/json" });

async function request(path, options, headers = {}) {
  let response, text;
  try {
    response = await fetch(`/api/${path}`, {
      ...options,
      headers: { ...headers, Authorization: `Bearer ${sessionStorage.getItem("token")}` },
      signal: AbortSignal.timeout(TIME_LIMIT_MS),
    });
    text = await response.text();
  } catch {
    throw new ApiError(0, "The dashboard's server does not answer.");
  }
  if (response.ok) return JSON.parse(text);
  const isJson = response.headers.get("Content-Type")?.includes("json");
  throw new ApiError(response.status, isJson ? JSON.parse(text).error : text || response.statusText);
}
