// The progress of a task, and the buttons that control it. `status` is the response of /v1/task-status.
import { request, v1 } from "./api.js";
import { formatNumber, plural } from "./format.js";
import { ActionButton, AgentLink, ApiText, Card, html, Note } from "./parts.js";

/** Each count with its text and tone, in the order of the bar. */
const PARTS = [
  ["done", "done", "good"],
  ["failed", "failed", "bad"],
  ["cancelled", "cancelled", "warn"],
  ["running", "running", "busy"],
  ["queued", "queued", "plain"],
  ["timers", "in timers", "plain"],
];

const FAILED_OUTCOMES = ["dead-letter", "dropped", "rejected", "stopped"];
const REASONS_MAX = 3;

const sum = (values) => values.reduce((total, value) => total + (value ?? 0), 0);

/** The counts as far as the history has them. A stopped program has no status. */
export const recordedCounts = ({ outcomes, turns }) => ({
  done: outcomes.committed ?? 0,
  failed: sum(FAILED_OUTCOMES.map((outcome) => outcomes[outcome])),
  cancelled: outcomes.cancelled,
  queued: turns.filter((turn) => turn.outcome === "open").length,
});

/** The most common errors. Most failures of a batch have the same cause. */
function Reasons({ failures }) {
  const groups = new Map();
  for (const { reason, agent } of failures) {
    groups.set(reason, [...(groups.get(reason) ?? []), agent]);
  }
  return [...groups]
    .sort((a, b) => b[1].length - a[1].length)
    .slice(0, REASONS_MAX)
    .map(
      ([reason, agents]) => html`
        <p class="small brief"><${AgentLink} id=${agents[0]} />${agents.length > 1 && " and others"}: ${reason}</p>
      `,
    );
}

export function Progress({ counts, status }) {
  const parts = PARTS.filter(([key]) => counts[key]);
  const total = sum(parts.map(([key]) => counts[key]));
  const text = `${formatNumber(counts.done)} of ${plural(total, "message")} done`;
  const legend = html`
    <div class="legend">
      ${parts.map(
        ([key, word, tone]) => html`<span class=${tone}><i class="dot" />${formatNumber(counts[key])} ${word}</span>`,
      )}
    </div>
  `;
  return html`
    <${Card} title="Progress" tools=${legend}>
      <div class="item">
        <p><strong>${text}</strong>${!status?.finished && html`<span class="dim">, of those known so far</span>`}</p>
        <div
          class="progress"
          role="progressbar"
          aria-label=${text}
          aria-valuemin="0"
          aria-valuemax=${total}
          aria-valuenow=${sum([counts.done, counts.failed, counts.cancelled])}
        >
          ${parts.map(
            ([key, , tone]) => html`<i key=${key} class=${tone} style=${{ flexGrow: String(counts[key]) }} />`,
          )}
        </div>
        ${status && html`<${Reasons} failures=${status.failures} />`}
      </div>
      ${status?.unanswered.map(
        (why) => html`<${Note} tone="warn">The counts may be incomplete: <${ApiText} text=${why} /><//>`,
      )}
    <//>
  `;
}

export function Controls({ status: { token, state, finished, failures } }) {
  if (state === "cancelled") {
    return null;
  }
  const post = (action) => request(v1(["tasks", token, action]), { body: {} });
  const change = (action) => async () => `The task is ${(await post(action)).state}.`;
  const retry = async () => `Retried ${plural((await post("retry")).retried, "message")}.`;
  return html`
    ${failures.length > 0 && html`
      <${ActionButton}
        key="retry"
        label="Retry failed"
        prompt="Retry all failed messages of this task?"
        action=${retry}
      >
        <p>Their agents will handle them again. Finished steps are not repeated.</p>
      <//>
    `}
    ${state === "paused" && html`
      <${ActionButton} key="resume" label="Resume" kind="primary" action=${change("resume")} />
    `}
    ${state !== "paused" && !finished && html`<${ActionButton} key="pause" label="Pause" action=${change("pause")} />`}
    ${!finished && html`
      <${ActionButton}
        key="cancel"
        label="Cancel task"
        kind="danger"
        prompt="Cancel this task?"
        action=${change("cancel")}
      >
        <p>Its running turns are interrupted, and its messages and timers are dropped.</p>
        <p>What it has already done stays done. It cannot be resumed.</p>
      <//>
    `}
  `;
}
