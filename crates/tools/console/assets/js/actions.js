// The dialogs that change the cluster. src/actions.rs renders them and runs their steps.

import { find, on, parse, toast } from "./dom.js";
import { enhanceEditor } from "./editor.js";
import { post } from "./session.js";
import { openShell } from "./shell.js";

const dialog = find("#action");
const form = find("form", dialog);

/** The action and object of the open dialog. */
let target;

/** Cancels the request in flight. */
let inFlight;

/** Resolves to the function that disposes of the dialog's editor or terminal, if it has one. */
let component;

let hasUnsavedEdits = false;

const isBusy = () => form.ariaBusy === "true";
const formFields = () => Object.fromEntries(new FormData(form));

async function runStep(step, fields) {
  inFlight?.abort();
  inFlight = new AbortController();
  const { signal } = inFlight;

  form.ariaBusy = "true";
  find("[role=alert]", form)?.replaceChildren();
  const reply = await post("/api/action", { ...target, step, form: fields }, signal);
  if (signal.aborted) return;
  form.ariaBusy = "false";

  if (reply.dialog) {
    showDialog(reply.dialog);
  } else if (reply.done) {
    dialog.close();
    toast(reply.done);
  } else if (dialog.open) {
    find("[role=alert]", form).textContent = reply.error;
  } else {
    toast(reply.error, "failing");
  }
}

function showDialog(html) {
  replaceContent(parse(html));
  if (!dialog.open) dialog.showModal();
  target.uid = find("#action-title").dataset.uid;

  // The focus never starts on the button that confirms, so a repeated Enter cannot press it.
  const focused = find("[autofocus]", form) ?? find("[data-close]", form);
  focused.focus();
  if (focused.type === "number") focused.select();

  if (find("textarea", form)) component = enhanceEditor(find("textarea", form));
  else if (find(".shell", form)) component = openShell(find(".shell", form));
  else if (find("[data-continue]", form)) runStep("confirm", formFields());
}

function replaceContent(...nodes) {
  component?.then((dispose) => dispose?.());
  component = null;
  form.replaceChildren(...nodes);
}

on("click", "[data-action]", (button) => {
  target = JSON.parse(button.dataset.request);
  runStep("open", target.form);
});

on("click", "[data-preview]", async (checkbox, event) => {
  if (isBusy()) return event.preventDefault();

  await runStep("preview", formFields());
  form.elements[checkbox.name]?.focus();
});

// The second half of a double click must not press a button of the next dialog.
on("click", "#action button", (_, event) => event.detail > 1 && event.preventDefault());

form.addEventListener("submit", (event) => {
  event.preventDefault();
  if (!isBusy()) runStep(event.submitter.value, formFields());
});

on("input", "#action [name=yaml]", () => (hasUnsavedEdits = true));
addEventListener("beforeunload", (event) => hasUnsavedEdits && event.preventDefault());

const mayClose = () => !hasUnsavedEdits || confirm("Discard your changes?");
dialog.addEventListener("cancel", (event) => mayClose() || event.preventDefault());

// A browser lets a page reject only one "cancel" in a row, so Escape must not cause one.
document.addEventListener("keydown", (event) => {
  if (event.key !== "Escape" || event.defaultPrevented || !hasUnsavedEdits) return;

  event.preventDefault();
  if (mayClose()) dialog.close();
});

// Closing stops a drain or a shell, and removes revealed Secret values from the page. The "close"
// event would arrive a frame later, when the next action may have started.
new MutationObserver(() => {
  if (dialog.open) return;

  inFlight.abort();
  replaceContent();
  hasUnsavedEdits = false;
}).observe(dialog, { attributeFilter: ["open"] });
