// The dialogs that change the cluster. src/actions.rs renders them and runs their steps.

import { find, on, parse, toast } from "./dom.js";
import { sessionToken } from "./session.js";

const dialog = find("#action");
const form = find("form", dialog);

/** The action and object of the open dialog. */
let target;

/** Cancels the request in flight. */
let inFlight;

let hasUnsavedEdits = false;

const isBusy = () => form.ariaBusy === "true";
const formFields = () => Object.fromEntries(new FormData(form));

async function post(body, signal) {
  try {
    const headers = {
      Authorization: `Bearer ${sessionToken()}`,
      "Content-Type": "application/json",
    };
    const response = await fetch("/api/action", { method: "POST", headers, body, signal });
    return response.ok ? await response.json() : { error: await response.text() };
  } catch {
    return { error: "The console did not respond. Check that 'ironclad ui' is still running." };
  }
}

async function runStep(step, fields) {
  inFlight?.abort();
  inFlight = new AbortController();
  const { signal } = inFlight;

  form.ariaBusy = "true";
  find("[role=alert]", form)?.replaceChildren();
  const reply = await post(JSON.stringify({ ...target, step, form: fields }), signal);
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
  form.replaceChildren(parse(html));
  if (!dialog.open) dialog.showModal();

  // The focus never starts on the button that confirms, so a repeated Enter cannot press it.
  const focused = find("[autofocus]", form) ?? find("[data-close]", form);
  focused.focus();
  if (focused.type === "number") focused.select();
}

on("click", "[data-action]", (button) => {
  const { action, key } = button.dataset;
  target = { action, ...button.closest("[data-resource]").dataset };
  runStep("open", { key });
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

on("input", "#action textarea", () => (hasUnsavedEdits = true));
addEventListener("beforeunload", (event) => hasUnsavedEdits && event.preventDefault());

dialog.addEventListener("cancel", (event) => {
  if (hasUnsavedEdits && !confirm("Discard your changes?")) event.preventDefault();
});

// Closing stops a drain, and removes revealed Secret values from the page. The "close" event would
// arrive a frame later, when the next action may have started.
new MutationObserver(() => {
  if (dialog.open) return;

  inFlight.abort();
  form.replaceChildren();
  hasUnsavedEdits = false;
}).observe(dialog, { attributeFilter: ["open"] });
