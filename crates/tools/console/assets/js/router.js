// Turns links and filter fields into changes of the URL, which holds all the state of a page.

import { find, findAll, on } from "./dom.js";
import { connect } from "./live.js";

const TYPING_PAUSE_MS = 120;

let typingTimer;

export function navigate(url) {
  const previousPath = location.pathname;
  history.pushState(null, "", url);

  showLocation(() => {
    scrollTo(0, 0);
    if (location.pathname !== previousPath) find("#main").focus({ preventScroll: true });
  });
}

/** Shows the page of the current URL. */
export function showLocation(onShown) {
  clearTimeout(typingTimer);

  connect(() => {
    // Updates leave the values of fields alone, because the user may be typing.
    const parameters = new URLSearchParams(location.search);
    for (const field of findAll("[data-parameter]")) {
      const value = parameters.get(field.dataset.parameter) ?? "";
      if (field.type === "checkbox") field.checked = value !== "";
      else field.value = value;
    }

    onShown?.();
  });
}

on("click", "a[href^='/']", (link, event) => {
  if (event.ctrlKey || event.metaKey || event.shiftKey || event.altKey) return;

  event.preventDefault();
  navigate(link.href);
});

on("input", "[data-parameter]", (field) => {
  const url = new URL(location);
  const isSet = field.type === "checkbox" ? field.checked : field.value !== "";

  if (isSet) url.searchParams.set(field.dataset.parameter, field.value);
  else url.searchParams.delete(field.dataset.parameter);
  url.searchParams.delete("page");
  history.replaceState(null, "", url);

  clearTimeout(typingTimer);
  typingTimer = setTimeout(connect, TYPING_PAUSE_MS);
});
