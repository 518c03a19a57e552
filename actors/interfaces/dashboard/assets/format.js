// Numbers, amounts and times in words.

export const number = (value) => value.toLocaleString("en-US").replaceAll(",", "\u202f");

/** Six digits, as `results` prints them. */
export function figure(value) {
  if (Number.isSafeInteger(value)) return String(value);
  const rounded = Number(value.toPrecision(6));
  return Math.abs(rounded) < 1e-4 || Math.abs(rounded) >= 1e6 ? rounded.toExponential() : String(rounded);
}

export const counted = (count, noun) => `${number(count)} ${noun}${count === 1 ? "" : "s"}`;

export const sum = (items, valueOf) => items.reduce((total, item) => total + (valueOf(item) ?? 0), 0);

export const sentence = (text) => text[0].toUpperCase() + text.slice(1);

export function dollars(amount) {
  const maximumFractionDigits = amount < 0.01 ? 4 : amount < 1 ? 3 : 2;
  return `$${amount.toLocaleString("en-US", { minimumFractionDigits: 2, maximumFractionDigits })}`;
}

/** In decimal units, as `status` prints them. */
export function bytes(size) {
  const power = Math.min(4, Math.floor(Math.log10(Math.max(1, size)) / 3));
  const value = size / 1000 ** power;
  return `${value.toFixed(power && value < 10 ? 1 : 0)} ${["B", "kB", "MB", "GB", "TB"][power]}`;
}

export const cores = (count) => count.toFixed(count < 10 ? 2 : 0);

/** The two largest units, such as "2h 5m". */
export function span(seconds) {
  const whole = Math.max(0, Math.round(seconds));
  for (const [size, unit, part, partUnit] of [[86400, "d", 3600, "h"], [3600, "h", 60, "m"], [60, "m", 1, "s"]]) {
    const rest = Math.floor((whole % size) / part);
    if (whole >= size) return `${Math.floor(whole / size)}${unit}${rest ? ` ${rest}${partUnit}` : ""}`;
  }
  return seconds > 0 && seconds < 1 ? "<1s" : `${whole}s`;
}

export const secondsBetween = (start, end) => (new Date(end) - new Date(start)) / 1000;

/** Local time, with the date unless it is today. */
export function clock(time) {
  const date = new Date(time);
  const isToday = date.toDateString() === new Date().toDateString();
  return (isToday ? "" : `${date.toDateString().slice(4, 10)} `) + date.toTimeString().slice(0, 8);
}

export function some(names, most = 3) {
  const more = names.length - most;
  return names.slice(0, most).join(", ") + (more > 0 ? ` and ${number(more)} more` : "");
}

/** A task's row of its matrix. */
export const valuesOf = (node) => Object.entries(node.values ?? {}).map(([name, value]) => `${name}=${value}`).join(" ");

/** The text as one argument of a shell command. */
export const quoted = (text) => (/^[\w./-]+$/.test(text) ? text : `'${text.replaceAll("'", "'\\''")}'`);
