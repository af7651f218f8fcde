// Reloads the element with the attribute `data-refresh` every two seconds, until a new version of
// the page no longer has one. It waits while the page is hidden, while text is selected, and while
// the keyboard focus is inside the element.
"use strict";

const EVERY_MS = 2000;

function isInUse(live) {
  const selection = document.getSelection();
  return (
    document.hidden ||
    (selection !== null && !selection.isCollapsed) ||
    live.querySelector(":focus-visible") !== null
  );
}

// Swaps the elements, keeping which details are open and how far logs are scrolled.
function replace(live, fresh) {
  const twin = (element) => fresh.querySelector("#" + CSS.escape(element.id));
  for (const details of live.querySelectorAll("details[id]")) {
    twin(details)?.toggleAttribute("open", details.open);
  }
  const scrolled = [...live.querySelectorAll("[id]")]
    .filter((element) => element.scrollTop !== 0)
    .map((element) => [twin(element), element.scrollTop]);
  live.replaceWith(fresh);
  for (const [element, top] of scrolled) element?.scrollTo(0, top);
}

async function refresh() {
  const live = document.querySelector("[data-refresh]");
  if (live === null) return;
  try {
    if (!isInUse(live)) {
      const response = await fetch(location.href, { cache: "no-store" });
      if (!response.ok) throw new Error(String(response.status));
      const page = new DOMParser().parseFromString(await response.text(), "text/html");
      const fresh = page.querySelector("[data-refresh]");
      if (!isInUse(live)) {
        if (fresh === null) replace(document.querySelector("main"), page.querySelector("main"));
        else replace(live, fresh);
        document.title = page.title;
      }
      document.body.classList.remove("stale");
    }
  } catch {
    // The node does not respond, or the session has ended: mark the page as out of date.
    document.body.classList.add("stale");
  }
  setTimeout(refresh, EVERY_MS);
}

setTimeout(refresh, EVERY_MS);
