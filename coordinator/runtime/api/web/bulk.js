// Retries or cancels many tasks, after a preview.
import { request, v1 } from "./api.js";
import { formatList, plural } from "./format.js";
import { ApiText, ConfirmDialog, ErrorNote, html, Note, useAction } from "./parts.js";
import { useState } from "./vendor/hooks.js";

const ACTIONS = {
  retry: {
    verb: "Retry",
    past: "Retried",
    effect: "Their failed messages are handled again. Finished steps are not repeated.",
  },
  cancel: {
    verb: "Cancel",
    past: "Cancelled",
    effect: "Their turns are interrupted, and their messages and timers are dropped. What is done stays done.",
  },
};

/** `selection` has either filters or `tokens`. `scope` describes it on the button. */
export function BulkButton({ action, selection, scope, onDone }) {
  const { verb, past, effect } = ACTIONS[action];
  const [run, busy, error] = useAction();
  const [preview, setPreview] = useState();
  const post = (body) => request(v1(["tasks", action]), { body });
  async function prepare() {
    const result = await post({ ...selection, dry_run: true });
    if (!result.tasks.length) {
      return `No task to ${action} was found. ${result.unanswered.join(" ")}`;
    }
    return setPreview(result);
  }
  async function execute() {
    // Only the previewed tasks, although more may match by now.
    const { tasks, unanswered } = await post({ tokens: preview.tasks });
    onDone();
    return `${past} ${plural(tasks.length, "task")}. ${unanswered.join(" ")}`;
  }
  const danger = action === "cancel";
  const failure = error && html`<${ErrorNote} error=${error} />`;
  return html`
    <button type="button" class=${danger ? "danger" : ""} aria-busy=${busy} onClick=${() => run(prepare)}>
      ${verb} ${scope}
    </button>
    ${!preview && failure}
    ${preview && html`
      <${ConfirmDialog}
        prompt="${verb} ${plural(preview.tasks.length, "task")}?"
        confirmLabel="${verb} ${plural(preview.tasks.length, "task")}"
        danger=${danger}
        busy=${busy}
        action=${() => run(execute)}
        onClose=${() => setPreview()}
      >
        <p>${formatList(preview.tasks)}</p>
        <p>${effect}</p>
        ${preview.unanswered.map((why) => html`<${Note} tone="warn">Some may be missing: <${ApiText} text=${why} /><//>`)}
        ${failure}
      <//>
    `}
  `;
}
