// Turns a line of output into what a terminal would show: colours stay, other control sequences go,
// and of a progress bar's carriage returns the last state remains.

const CONTROL =
  /\x1b\[([0-?]*)[ -/]*([@-~])|\x1b\][^\x07\x1b]*(?:\x07|\x1b\\)?|\x1b[ -/]*[0-~]?|[\x00-\x08\x0b-\x1f\x7f\u202a-\u202e\u2066-\u2069]/g;
const COLOURS = [null, "red", "green", "yellow", "blue", "magenta", "cyan", null];

/** Pieces of the form {text, look}, where `look` names CSS classes. */
export function pieces(line) {
  let shown = [], pen = {}, from = 0, overwrites = false;
  const write = (text) => {
    if (!text) return;
    if (overwrites) shown = [];
    overwrites = false;
    shown.push({ text, look: [pen.colour, pen.weight].filter(Boolean).join(" ") });
  };
  for (const found of line.matchAll(CONTROL)) {
    write(line.slice(from, found.index));
    from = found.index + found[0].length;
    if (found[2] === "m") pen = styled(pen, found[1].split(";").map(Number));
    else if (found[0] === "\r" || found[2] === "G") overwrites = true;
    else if (found[0] === "\b" && shown.length) {
      shown.at(-1).text = shown.at(-1).text.slice(0, -1);
      if (!shown.at(-1).text) shown.pop();
    }
  }
  write(line.slice(from));
  return shown;
}

export const plain = (text) =>
  text.split("\n").map((line) => pieces(line).map((piece) => piece.text).join("")).join("\n");

function styled(before, codes) {
  let pen = { ...before };
  while (codes.length) {
    const code = codes.shift();
    if (code === 0) pen = {};
    else if (code === 1 || code === 2 || code === 22) pen.weight = { 1: "bold", 2: "faint" }[code];
    else if (code === 38 || code === 48) codes.splice(0, codes[0] === 5 ? 2 : 4);
    else if ((code >= 30 && code <= 39) || (code >= 90 && code <= 97)) pen.colour = COLOURS[code % 10];
  }
  return pen;
}
