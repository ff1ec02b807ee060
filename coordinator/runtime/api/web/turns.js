// Records of turns, for an agent's history and for a task.
import { Agent, Badge, Epoch, Facts, html, Note, Task, Time } from "./parts.js";
import { brief, Message, Tree } from "./tree.js";
import { useState } from "./vendor/hooks.js";
import { inBrackets, plural, span, usage } from "./words.js";

export const stepName = (step) => step.kind === "question" ? typeof step.question === "string" ? step.question : step.arguments.replace(/^(['"])(.*)\1$/s, "$2") || brief(step.question ?? "question")
  : step.kind === "call" ? `${step.name} to ${step.target}` : step.name.replace(/ ?\(in step \w+\)$/, "");
export const Outcome = ({ turn }) => html`${turn.outcome !== "committed" && html`<${Badge} word=${turn.outcome} />`}${turn.undone && html`<${Badge} word="undone" />`}`;

const isShort = (value) => value !== undefined && typeof value !== "object" && String(value).length < 60;
const Part = ({ title, rows = [], children }) => rows.length > 0 && html`<div class="part"><h3>${title}</h3><div>${rows.map(children)}</div></div>`;

const Step = (step) => html`<div class="step">
  <div class="row"><span class=${step.kind === "step" ? "mono" : ""}>${stepName(step)}${step.kind === "step" && step.arguments && html`<span class="dim">${inBrackets(step.arguments)}</span>`}</span>
    ${isShort(step.result) && html`<span class="dim">→</span><${Tree} value=${step.result} />`}
    ${step.state !== "done" && html`<${Badge} word=${step.state} />`}</div>
  <div class="meta">${[step.kind, step.began_ms && step.ended_ms && span(step.ended_ms - step.began_ms), step.attempt > 1 && `attempt ${step.attempt}`, step.answered_by && `answered by ${step.answered_by}`, usage(step.usage ?? {})]
    .filter(Boolean).map((each) => html`<span>${each}</span>`)}</div>
  ${step.reason && html`<p class="reason">${step.reason}</p>`}
  ${step.failed_with && html`<p class="reason">The attempt before: ${step.failed_with}</p>`}
  ${step.result !== undefined && step.result !== null && !isShort(step.result) && html`<${Tree} value=${step.result} />`}
</div>`;

export const TurnDetail = ({ turn }) => html`<div class="stack">
  ${turn.undone && html`<${Note} tone="warn">A rollback has undone this turn. Its steps stay done.<//>`}
  ${turn.reason && html`<${Note} tone=${["cancelled", "open"].includes(turn.outcome) ? "warn" : "bad"}>${turn.reason}<//>`}
  <${Part} title="Message" rows=${[turn.message]}>${(each) => html`<${Tree} value=${each.body} />`}<//>
  <${Part} title="Steps" rows=${turn.steps}>${Step}<//>
  <${Part} title="Changed" rows=${turn.fields}>${(each) => html`<code>${each}</code> `}<//>
  <${Part} title="Sent" rows=${turn.sends}>${(each) => html`<${Message} message=${each} note="to ${each.target}" />`}<//>
  <${Part} title="Timers" rows=${turn.timers}>${(each) => html`<${Message} message=${each} note="in ${span(each.in_ms)}" />`}<//>
  <${Part} title="Timers cancelled" rows=${turn.cancelled_timers}>${(each) => html`<code>${each}</code> `}<//>
  <${Part} title="Outputs" rows=${turn.outputs}>${(each) => html`<div class="step"><span class="dim">to ${each.sink}</span><${Tree} value=${each.payload} /></div>`}<//>
  <${Part} title="Reply" rows=${turn.reply === undefined ? [] : [turn.reply]}>${(each) => html`<${Tree} value=${each} />`}<//>
  ${turn.left_out > 0 && html`<p class="dim">The record had no room for ${plural(turn.left_out, "further step or message", "further steps and messages")}.</p>`}
  <${Facts} of=${[["Agent", html`<${Agent} id=${turn.agent} query=${{ tab: "history" }} />`], ["From", html`<${Agent} id=${turn.message.source} />`],
    turn.outcome !== "open" && ["Ended", html`<${Time} ms=${turn.at_ms} exact />`], ["Took", span(turn.took_ms)], ["Attempt", turn.attempt], turn.epoch && ["After", html`<${Epoch} number=${turn.epoch} />`],
    turn.origin && ["Part of", html`<${Task} token=${turn.origin} />`], ["Usage", usage(turn.usage ?? {})]]} />
</div>`;

function TurnRow({ turn }) {
  const [open, setOpen] = useState(false);
  const did = [turn.steps.length && plural(turn.steps.length, "step"), turn.sends.length && plural(turn.sends.length, "send"), span(turn.took_ms)].filter(Boolean);
  return html`<details class="item message ${turn.undone ? "undone" : ""}" onToggle=${(event) => setOpen(event.currentTarget.open)}>
    <summary><span class="dim small"><${Time} ms=${turn.at_ms} exact /></span><strong>${turn.message.type}</strong><${Outcome} turn=${turn} />
      <span class="dim mono cut">${turn.part > 1 ? `part ${turn.part}` : turn.message.body === null ? "" : brief(turn.message.body)}</span><span class="dim small wide">${did.join(" · ")}</span><span class="small wide"><${Task} token=${turn.origin} /></span></summary>
    ${open && html`<${TurnDetail} turn=${turn} />`}
  </details>`;
}

export const TurnList = ({ turns }) => turns.map((turn) => html`<${TurnRow} key=${turn.number} turn=${turn} />`);
