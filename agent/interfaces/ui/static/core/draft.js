// @ts-check
/** Editing of a stored text. The editor shows a diff before saving and never silently overwrites a concurrent change. */

import { Failure } from "./api.js";
import { differenceView } from "./difference.js";
import { h } from "./dom.js";
import { editor, faultsOf } from "./editor.js";
import { clock } from "./format.js";

/** @typedef {import("./dom.js").Content} Content */
/** @typedef {import("./editor.js").Fault} Fault */
/** @typedef {import("./page.js").Page} Page */
/** @typedef {{text: string, index: number}} Stored `index`: the ModifyIndex, or 0 if the object does not exist. */
/**
 * @typedef {Stored & {base: string, saved?: string}} Draft `base` and `index`: the stored version that the edit started from;
 *   `saved`: text that was saved but has not been read back yet.
 */

/**
 * Return the current draft, or the stored text if there are no edits. When a saved text is read back, it becomes the base
 * of any edits that were made in the meantime.
 * @param {Page} page @param {Stored} stored @returns {Draft}
 */
export function draftOf(page, stored) {
  const { state } = page;
  const began = { ...stored, base: stored.text };
  if (state.draft?.saved !== undefined && state.draft.index !== stored.index) {
    state.draft = state.draft.text === state.draft.saved ? null : { ...began, text: state.draft.text };
  }
  return state.draft ?? began;
}

/** Return true if the user has edited the text since it was loaded or last saved. @param {Draft} draft */
function isChanged({ text, base, saved = base }) {
  return text !== saved;
}

/** Return true if leaving the screen would lose edits. @param {Page} page */
export function isUnsaved({ state: { draft } }) {
  return Boolean(draft) && isChanged(draft);
}

/**
 * @param {Page} page
 * @param {{
 *   label: string,
 *   stored: Stored,
 *   faults?: Fault[],
 *   folded?: string,
 *   isHeld?: boolean,
 *   isReadOnly?: boolean,
 *   changed?: (text: string) => void,
 *   more?: Content,
 *   save: (text: string, index: number) => Promise<boolean>,
 * }} options `folded`: the title of a collapsed editor, for text that repeats a form above it; `isHeld`: saving is blocked
 *   for now; `more`: extra content to review before saving; `save`: returns false on a write conflict.
 */
export function drafting(page, { label, stored, faults = [], folded, isHeld = false, isReadOnly, changed, more, save }) {
  const draft = draftOf(page, stored);
  const isOutdated = draft.index !== stored.index && !page.state.isSaving; // during a save, the newer version may be this draft
  const written = editor({
    label,
    value: draft.text,
    faults: [...faults, ...faultsOf(page.state.refusal ?? "")],
    isReadOnly,
    change: (text) => write(page, stored, text, changed),
  });
  return [
    folded ? h("details", null, h("summary", null, folded), written) : written,
    isOutdated && conflict(page, draft, stored),
    isChanged(draft) && [h("h2", null, "Unsaved changes"), differenceView(draft.saved ?? draft.base, draft.text), more],
    !isReadOnly && buttons(page, stored, { isDone: !isChanged(draft) && (stored.index > 0 || draft.saved !== undefined), isHeld: isHeld || isOutdated || faults.length > 0, save }),
  ];
}

/**
 * Replace the text of the draft.
 * @param {Page} page @param {Stored} stored @param {string} text @param {(text: string) => void} [changed]
 */
export function write(page, stored, text, changed) {
  page.change({ draft: { ...draftOf(page, stored), text }, refusal: null, saved: null });
  changed?.(text);
}

/**
 * Render the buttons that save or discard the draft. The save button never gets `disabled`, because it would lose focus.
 * @param {Page} page @param {Stored} stored
 * @param {{isDone: boolean, isHeld: boolean, save: (text: string, index: number) => Promise<boolean>}} options
 */
function buttons(page, stored, { isDone, isHeld, save }) {
  const { isSaving, saved } = page.state;
  const isIdle = isDone || isHeld || isSaving;
  const act = async () => {
    const { text, index } = draftOf(page, stored); // may be newer than the rendered draft
    if (isIdle || page.state.isSaving) return;
    page.change({ isSaving: true, refusal: null });
    try {
      // On a conflict, the blocking query delivers the newer version, and the editor then shows the conflict.
      if (await save(text, index)) page.change({ draft: { ...draftOf(page, stored), saved: text }, saved: new Date() });
    } catch (error) {
      if (!(error instanceof Failure)) throw error;
      page.change({ refusal: error.message });
    } finally {
      page.change({ isSaving: false });
    }
  };
  return h(
    "p",
    { class: "buttons" },
    h("button", { type: "button", class: "main", "aria-disabled": String(Boolean(isIdle)), onclick: act }, isSaving ? "Saving…" : "Save"),
    !isDone && !isSaving && h("button", { type: "button", onclick: () => page.change({ draft: null, refusal: null }) }, "Discard changes"),
    h("span", { role: "status" }, saved && `Saved at ${clock(saved)}`),
  );
}

/** @param {Page} page @param {Draft} draft @param {Stored} stored */
function conflict(page, draft, stored) {
  const keep = () => page.change({ draft: { ...draft, base: stored.text, index: stored.index } });
  return h(
    "div",
    { class: "notice warning", role: "alert" },
    h("p", null, stored.index ? "Someone else changed this while you were editing. Their change:" : "Someone else deleted this while you were editing."),
    stored.index > 0 && differenceView(draft.base, stored.text),
    h("p", { class: "buttons" },
      h("button", { type: "button", onclick: keep }, "Keep my version"),
      h("button", { type: "button", onclick: () => page.change({ draft: null }) }, "Use their version"),
    ),
  );
}
