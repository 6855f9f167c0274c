// Lets a reader step through the timelines that generator/timelines.py has drawn.

/**
 * @param {ParentNode} parent
 * @param {string} selector
 * @returns {Element[]}
 */
function within(parent, selector) {
  return [...parent.querySelectorAll(selector)];
}

/** @param {Element} timeline */
function startTimeline(timeline) {
  const runs = within(timeline, ".run");
  const [removal] = within(timeline, ".switch input");
  let current = 0;

  /** @param {number} wanted The step, from 0. The other run may have fewer steps. */
  function show(wanted) {
    const shown = runs[Number(removal.matches(":checked"))];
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
  show(0);
}

within(document, ".timeline").forEach(startTimeline);
