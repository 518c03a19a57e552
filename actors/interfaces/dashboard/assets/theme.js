// Light or dark: as the system has it, until the user chooses.

import { h, redraw } from "./dom.js";

const root = document.documentElement;
root.dataset.theme = localStorage.getItem("theme") ?? "";

export function themeButton() {
  const isDark = root.dataset.theme ? root.dataset.theme === "dark" : matchMedia("(prefers-color-scheme: dark)").matches;
  const onclick = () => {
    root.dataset.theme = isDark ? "light" : "dark";
    localStorage.setItem("theme", root.dataset.theme);
    redraw();
  };
  return h("button.quiet", { onclick, "aria-label": `Switch to the ${isDark ? "light" : "dark"} theme` }, isDark ? "Light" : "Dark");
}
