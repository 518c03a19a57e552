// The one modal dialog.  The browser keeps the focus in it, and gives it back afterwards.

import { h, redraw } from "./dom.js";

let view = null, shown = null;

/** `content` gets the run's status each time the dialog is drawn. */
export function openDialog(content) {
  view = content;
  redraw();
}

export const closeDialog = () => document.querySelector("dialog")?.close();

export const dialog = (status) =>
  view && h("dialog", {
    "aria-labelledby": "dialog-title",
    // The event comes late, so the next dialog may have been asked for since.
    onclose: ({ target }) => view === shown && !target.open && openDialog(null),
    after: (element, isNew) => {
      if ((isNew || view !== shown) && !element.open) element.showModal();
      shown = view;
    },
  }, view(status));

export const dialogTitle = (text) => h("h2", { id: "dialog-title" }, text);
