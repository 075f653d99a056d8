// The entry point. The imported modules register their own event handlers.

import "./actions.js";
import "./keyboard.js";
import { find, on, toast } from "./dom.js";
import { showLocation } from "./router.js";
import { signIn } from "./session.js";

on("click", "#skip", () => find("#main").focus());
on("click", "#show-help", () => find("#help").showModal());

// On a phone, the sidebar is a drawer that any other click closes.
on("click", "body", (_, { target }) => {
  const menu = find("#menu");
  menu.ariaExpanded = menu.contains(target) && menu.ariaExpanded !== "true";
});

// As with Escape, the dialog may ask first.
on("click", "[data-close]", (button) => {
  const dialog = button.closest("dialog");
  if (dialog.dispatchEvent(new Event("cancel", { cancelable: true }))) dialog.close();
});

on("click", "[data-copy]", (button) => {
  navigator.clipboard.writeText(button.previousElementSibling.textContent).then(
    () => toast("Copied"),
    () => toast("The browser denied access to the clipboard.", "failing"),
  );
});

async function start() {
  await signIn();
  showLocation();
}

// Signing in from another tab also signs this one in.
addEventListener("storage", ({ key }) => key === "token" && showLocation());
addEventListener("popstate", start);
start();
