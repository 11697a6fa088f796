/*
 * Live updates: reloads each element that has a data-interval attribute (in seconds).
 *
 * Polling stops while the tab is hidden, updates are paused or jobs are selected. After an error, the old content stays
 * and the next poll retries. The pages also work without this script.
 */
"use strict";

(() => {
  const POLL_INTERVAL_MS = 250;
  const PAUSED_STORAGE_KEY = "brooq.paused";
  const SESSION_EXPIRED = "Your session has expired. Reload the page to sign in.";
  const ERROR_MESSAGES = new Map([
    [0, "Server unreachable."],
    [401, SESSION_EXPIRED],
    [403, SESSION_EXPIRED],
    [404, "Not found."],
    [503, "Database unavailable."],
  ]);

  const statusBar = document.getElementById("live");
  const statusLabel = document.getElementById("live-status");
  const pauseButton = document.getElementById("live-pause");
  const failures = new Map(); // element ID -> error message
  const nextRefresh = new WeakMap(); // element -> time of its next refresh
  let paused = loadPaused();

  function loadPaused() {
    try {
      return sessionStorage.getItem(PAUSED_STORAGE_KEY) === "yes";
    } catch {
      return false;
    }
  }

  function savePaused() {
    try {
      sessionStorage.setItem(PAUSED_STORAGE_KEY, paused ? "yes" : "no");
    } catch {
      // Storage is disabled, so the setting applies only to this page.
    }
  }

  const partials = () => [...document.querySelectorAll("[data-interval]")];
  const hasSelection = (partial) => partial.querySelector("input[name=id]:checked") !== null;

  function poll() {
    if (paused || document.hidden) return;
    const now = performance.now();
    for (const partial of partials()) {
      const interval = Number(partial.dataset.interval) * 1000;
      if (!nextRefresh.has(partial)) nextRefresh.set(partial, now + interval);
      if (now < nextRefresh.get(partial) || hasSelection(partial)) continue;
      nextRefresh.set(partial, now + interval);
      window.htmx.trigger(partial, "brooq:refresh");
    }
  }

  function refreshAll() {
    for (const partial of partials()) nextRefresh.set(partial, 0);
    poll();
  }

  function currentStatus() {
    if (paused) return ["paused", "Paused"];
    for (const message of failures.values()) return ["failed", `${message} Retrying…`];
    return partials().some(hasSelection) ? ["paused", "Paused while jobs are selected"] : ["live", "Live"];
  }

  function renderStatus() {
    const [state, text] = currentStatus();
    statusBar.dataset.state = state;
    document.documentElement.classList.toggle("stale", state === "failed");
    if (statusLabel.textContent !== text) statusLabel.textContent = text; // screen readers announce every assignment
    pauseButton.textContent = paused ? "Resume updates" : "Pause updates";
  }

  function showError(partial, message) {
    failures.set(partial.id, message);
    renderStatus();
  }

  function showTime(text) {
    const date = new Date(text);
    if (!Number.isNaN(date.getTime())) document.getElementById("live-updated").textContent = date.toISOString().slice(11, 19);
  }

  function addListeners() {
    const { body } = document;
    body.addEventListener("htmx:beforeSwap", ({ detail }) => {
      // A full page means that the request was redirected to the sign-in form.
      if (detail.xhr.status !== 200 || detail.xhr.getResponseHeader("Brooq-Part") !== null) return;
      detail.shouldSwap = false;
      showError(detail.elt, SESSION_EXPIRED);
    });
    body.addEventListener("htmx:afterSwap", ({ detail }) => {
      failures.delete(detail.elt.id);
      showTime(detail.xhr.getResponseHeader("Date"));
      renderStatus();
    });
    body.addEventListener("htmx:responseError", ({ detail }) => {
      const { status } = detail.xhr;
      showError(detail.elt, ERROR_MESSAGES.get(status) ?? `Request failed (HTTP ${status}).`);
    });
    for (const name of ["htmx:sendError", "htmx:timeout"]) {
      body.addEventListener(name, ({ detail }) => showError(detail.elt, ERROR_MESSAGES.get(0)));
    }
    body.addEventListener("change", renderStatus);
    document.addEventListener("visibilitychange", () => document.hidden || refreshAll());
    pauseButton.addEventListener("click", () => {
      paused = !paused;
      savePaused();
      refreshAll();
      renderStatus();
    });
  }

  function selectAll(event) {
    if (event.target.id !== "select-all") return;
    for (const box of document.querySelectorAll("input[name=id]")) box.checked = event.target.checked;
  }

  /* The checkbox needs JavaScript, so the server renders it hidden. */
  function showSelectAll() {
    const checkbox = document.getElementById("select-all");
    if (checkbox) checkbox.closest("label").hidden = false;
  }

  /* On a narrow screen, the current node of a graph or the current tab may be out of view. Of "failed or dead", show the last. */
  function scrollToCurrent() {
    for (const container of document.querySelectorAll(".graph, .tabs")) {
      const current = [...container.querySelectorAll("[aria-current]")].at(-1)?.getBoundingClientRect();
      const visible = container.getBoundingClientRect();
      if (!current) continue;
      if (current.right > visible.right) container.scrollLeft = current.left - visible.left - (visible.width - current.width) / 2;
      if (current.bottom > visible.bottom) container.scrollTop = current.top - visible.top - visible.height / 2;
    }
  }

  function reloadWhenAvailable(errorPanel) {
    errorPanel.querySelector(".retry").hidden = false;
    setInterval(async () => {
      if (document.hidden) return;
      const response = await fetch(location.href, { method: "HEAD" }).catch(() => null);
      if (response?.ok) location.reload();
    }, Number(errorPanel.dataset.retry) * 1000);
  }

  const errorPanel = document.querySelector("[data-retry]");
  if (errorPanel) reloadWhenAvailable(errorPanel);
  document.body.addEventListener("change", selectAll);
  showSelectAll();
  scrollToCurrent();
  if (!statusBar || !window.htmx || !window.Idiomorph) return;

  /* Preserve expanded sections, checkboxes and typed text across refreshes. */
  window.Idiomorph.defaults.callbacks.beforeAttributeUpdated = (name, element) =>
    !(
      (name === "open" && element.tagName === "DETAILS") ||
      (name === "checked" && element.tagName === "INPUT") ||
      (name === "value" && element.classList.contains("keep-value")) ||
      (name === "hidden" && element.classList.contains("select-all"))
    );

  addListeners();
  document.body.addEventListener("htmx:afterSwap", showSelectAll);
  document.getElementById("live-updated").textContent = statusBar.dataset.rendered;
  statusBar.hidden = false;
  renderStatus();
  setInterval(poll, POLL_INTERVAL_MS);
})();
