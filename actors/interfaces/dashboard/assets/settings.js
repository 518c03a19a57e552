// Short labels for the values of a setting.  Different values never get the same label.

import { plain } from "./terminal.js";

/** result_table.py judges alike. */
export const NUMBER = /^[+-]?(\d+\.?\d*|\.\d+)(e[+-]?\d+)?$/i;
const INTEGER = /^[+-]?\d+$/;
/** A number of at most so many characters stays as it was written. */
const WRITTEN_MAX = 8;
const DIGITS = [3, 4, 5, 6, 7, 8, 10, 12];
const LENGTHS = [16, 20, 24, 32, 48];
/** A text is cut only if that saves so many characters. */
const SAVED_MIN = 5;

/** Maps each of these different values to its label. */
export function labelsOf(values) {
  const numbers = values.filter((value) => NUMBER.test(value));
  const texts = values.filter((value) => !NUMBER.test(value));
  const labels = [...rounded(numbers), ...shortened(texts.map(plain))];
  return new Map([...numbers, ...texts].map((value, index) => [value, labels[index]]));
}

const countOf = (values) => new Set(values).size;

function rounded(numbers) {
  const amounts = countOf(numbers.map(Number));
  for (const digits of DIGITS) {
    const labels = numbers.map((text) => roundedTo(digits, text));
    // 3.16e-4 and 0.000316 are different texts, but would read as the same value.
    if (countOf(labels) === numbers.length && countOf(labels.map(Number)) === amounts) return labels;
  }
  return numbers;
}

function roundedTo(digits, text) {
  const value = Number(text);
  if (text.length <= WRITTEN_MAX || INTEGER.test(text) || !value || !Number.isFinite(value)) return text;
  const size = Math.abs(value);
  const label = size < 1e-4 ? value.toExponential(digits - 1) : value.toPrecision(Math.max(digits, size.toFixed().length));
  return label.length < text.length ? label : text;
}

/** Keeps both ends of each long text, or else the part in which the texts begin to differ. */
function shortened(texts) {
  let shared = 0;
  while (texts.length > 1 && texts.every((text) => shared < text.length && text[shared] === texts[0][shared])) shared++;
  const ends = (text, length) => `${text.slice(0, length / 2 - 1)}…${text.slice(-length / 2)}`;
  const middle = (text, length) => {
    const start = Math.min(shared, text.length - length + 1);
    const rest = start > 0 ? `…${text.slice(start)}` : text;
    return rest.length > length ? `${rest.slice(0, length - 1)}…` : rest;
  };
  for (const length of LENGTHS) {
    for (const cut of [ends, middle]) {
      const labels = texts.map((text) => (text.length >= length + SAVED_MIN ? cut(text, length) : text));
      if (countOf(labels) === texts.length) return labels;
    }
  }
  return texts;
}

/** Returns the settings that differ between jobs.  A step without any settings does not count. */
export function variedOf({ rows, settings }) {
  const trials = rows.filter((row) => settings.some((name) => row[name] != null));
  return settings.filter((name) => trials.some((row) => row[name] !== trials[0][name]));
}
