// Retries or cancels many tasks, after a preview.
import { request, useApi, v1 } from "./api.js";
import { formatList, formatNumber, plural } from "./format.js";
import { ApiText, ConfirmDialog, ErrorNote, html, Loaded, Note, routeTo, useAction } from "./parts.js";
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

/** The tasks of other pages have no title here, so they come last. */
const previewNames = (tokens, titles) => [
  ...tokens.filter((token) => titles.has(token)).map((token) => titles.get(token)),
  ...tokens.filter((token) => !titles.has(token)),
];

const timerName = ({ agent, type, key }) => `${type}${key && ` (${key})`} of ${agent}`;

function DeletedTimers({ preview: { timers, timer_count: count = null } }) {
  if (count === null) {
    return html`<${Note} tone="warn">Which timers this would delete is not known, since no epoch could show them.<//>`;
  }
  if (!count) {
    return html`<p>No timer would be deleted.</p>`;
  }
  return html`
    <${Note} tone="warn">
      <strong>This deletes ${plural(count, "timer")}:</strong>
      <div class="timers">${timers.map((timer) => html`<p>${timerName(timer)}</p>`)}</div>
      ${count > timers.length && html`<p>and ${formatNumber(count - timers.length)} more</p>`}
    <//>
  `;
}

/** The timers that have the selected labels, and will still fire. */
function LeftTimers({ preview: { left_timers: timers, left_timer_count: count } }) {
  if (!count) {
    return null;
  }
  const remedy = (task) =>
    task ? html`<a href=${routeTo(["tasks", task])}>cancel its own task</a>` : "only its agent can end it";
  return html`
    <${Note} tone="warn">
      <strong>This leaves ${plural(count, "timer")} with these labels:</strong>
      <div class="timers">${timers.map((timer) => html`<p>${timerName(timer)}: ${remedy(timer.task)}</p>`)}</div>
      ${count > timers.length && html`<p>and ${formatNumber(count - timers.length)} more</p>`}
    <//>
  `;
}

/** The timers that cancelling one task would delete. */
export function CancelPreview({ token }) {
  const { data, error } = useApi(v1(["tasks", "cancel"]), { body: { tokens: [token], dry_run: true }, every: 0 });
  return html`<${Loaded} from=${{ data: data && { preview: data }, error }}>${DeletedTimers}<//>`;
}

/** `selection` has either filters or `tokens`. `scope` describes it on the button. `titles` names tasks by token. */
export function BulkButton({ action, selection, scope, titles, onDone }) {
  const { verb, past, effect } = ACTIONS[action];
  const [run, busy, error] = useAction();
  const [preview, setPreview] = useState();
  const post = (body) => request(v1(["tasks", action]), { body });
  async function prepare() {
    const result = await post({ ...selection, dry_run: true });
    if (!result.tasks.length && !result.left_timer_count) {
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
        <p>${formatList(previewNames(preview.tasks, titles))}</p>
        <p>${effect}</p>
        ${danger && html`<${DeletedTimers} preview=${preview} /><${LeftTimers} preview=${preview} />`}
        ${preview.unanswered.map((why) => html`<${Note} tone="warn">Some may be missing: <${ApiText} text=${why} /><//>`)}
        ${failure}
      <//>
    `}
  `;
}
