// Lets a reader step through the timelines that generator/timelines.py has drawn.

/**
 * @param {ParentNode} parent
 * @param {string} selector
 * @returns {Element[]}
 */
function within(parent, selector) {
  return [...parent.querySelectorAll(selector)];
}

/** @typedef {{ step: number, isSafeguardRemoved: boolean }} Position */

/**
 * Returns where the reader has left a timeline in this tab, for example to read its code.
 *
 * @param {Element} timeline
 * @returns {Position}
 */
function loadPosition(timeline) {
  const start = { step: 0, isSafeguardRemoved: false };
  try {
    return JSON.parse(sessionStorage.getItem(timeline.id) ?? "null") ?? start;
  } catch {
    // The browser refuses storage if its user blocks cookies.
    return start;
  }
}

/**
 * @param {Element} timeline
 * @param {Position} position
 */
function savePosition(timeline, position) {
  try {
    sessionStorage.setItem(timeline.id, JSON.stringify(position));
  } catch {
    // Without storage, the timeline begins at its first step on each visit.
  }
}

/** @param {Element} timeline */
function startTimeline(timeline) {
  const runs = within(timeline, ".run");
  const [removal] = timeline.getElementsByTagName("input");
  let current = 0;

  /** @param {number} wanted The step, from 0. The other run may have fewer steps. */
  function show(wanted) {
    const shown = runs[Number(removal.checked)];
    const steps = within(shown, ".step");
    current = Math.max(0, Math.min(wanted, steps.length - 1));
    runs.forEach((run) => run.toggleAttribute("hidden", run !== shown));
    steps.forEach((step, at) => step.toggleAttribute("hidden", at !== current));
    for (const selector of [".chart g", ".step-buttons button"]) {
      within(shown, selector).forEach((part, at) => {
        part.classList.toggle("current", at === current);
        part.classList.toggle("later", at > current);
      });
    }
    within(shown, ".back")[0].ariaDisabled = String(current === 0);
    within(shown, ".next")[0].ariaDisabled = String(current === steps.length - 1);
    savePosition(timeline, { step: current, isSafeguardRemoved: removal.checked });
  }

  for (const run of runs) {
    for (const selector of [".chart g", ".step-buttons button"]) {
      within(run, selector).forEach((part, at) => part.addEventListener("click", () => show(at)));
    }
    within(run, ".back")[0].addEventListener("click", () => show(current - 1));
    within(run, ".next")[0].addEventListener("click", () => show(current + 1));
  }
  removal.addEventListener("change", () => show(current));
  timeline.addEventListener("keydown", (event) => {
    // With these keys, an arrow moves through the browser's history.
    if (!(event instanceof KeyboardEvent) || event.altKey || event.ctrlKey || event.metaKey) {
      return;
    }
    if (["ArrowLeft", "ArrowRight"].includes(event.key)) {
      // Otherwise mdBook would turn the page.
      event.stopPropagation();
      show(event.key === "ArrowLeft" ? current - 1 : current + 1);
    }
  });
  // A click anywhere in the figure then gives it the focus, and with that the arrow keys.
  timeline.setAttribute("tabindex", "-1");
  within(timeline, ".switch, .stepper").forEach((part) => part.removeAttribute("hidden"));
  const position = loadPosition(timeline);
  removal.checked = position.isSafeguardRemoved;
  show(position.step);
}

within(document, ".timeline").forEach(startTimeline);
