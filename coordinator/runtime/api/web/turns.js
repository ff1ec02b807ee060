// Records of turns, for an agent's history and for a task.
import { Agent, Badge, Epoch, Facts, html, Note, Said, Task, Time, toneOf } from "./parts.js";
import { brief, Message, Tree } from "./tree.js";
import { useState } from "./vendor/hooks.js";
import { asking, inBrackets, plural, span, unquoted, usage } from "./words.js";

export const stepName = (step) => step.kind === "question" ? typeof step.question === "string" ? step.question : asking(unquoted(step.arguments) || brief(step.question ?? "question"))
  : step.kind === "call" ? `${step.name} to ${step.target}` : step.name.replace(/ ?\(in step \w+\)$/, "");
export const Outcome = ({ turn }) => html`${turn.outcome !== "committed" && html`<${Badge} word=${turn.decided_by ? `${turn.outcome} by ${turn.decided_by}` : turn.outcome} tone=${toneOf(turn.outcome)} />`}${turn.undone && html`<${Badge} word="undone" />`}`;

const isShort = (value) => value !== undefined && typeof value !== "object" && String(value).length < 60;
const Part = ({ title, rows = [], children }) => rows.length > 0 && html`<div class="part"><h3>${title}</h3><div>${rows.map(children)}</div></div>`;

/** `[label, tone]` for a step's outcome. Only the record's `how`, not an error, proves that it had no effect. */
export function endOf({ kind, state, how }) {
  if (how === "in-doubt") return ["in doubt", "warn"];
  if (how === "recorded") return ["from the record", state === "failed" ? "bad" : "plain"];
  if (how === "resolved" || how === "settled") return [how, state === "done" ? "good" : "plain"];
  if (state === "failed") return kind === "step" && !how ? ["raised", "warn"] : ["failed", "bad"];
  if (state === "open") return kind === "question" ? ["waiting", "warn"] : ["open", "busy"];
  return state === "done" ? ["", { question: "warn", call: "plain" }[kind] ?? "good"] : [state, "plain"];
}

export function End({ step }) {
  const [word, tone] = endOf(step);
  return html`${word && html`<${Badge} word=${word} tone=${tone} />`}${step.runs > 1 && html`<${Badge} word="ran ${step.runs_exact ? "" : "at least "}${step.runs} times" />`}`;
}

const isModel = (step) => step.kind === "step" && /^model\b/.test(step.name);
const Words = ({ value }) => typeof value === "string" ? html`<p class="said">${value}</p>` : html`<${Tree} value=${value} />`;

function Step(step) {
  const model = isModel(step), asked = model && step.arguments !== "()" && unquoted(step.arguments), result = step.result ?? undefined;
  const about = [step.kind, step.summary ?? (step.answered_by && `answered by ${step.answered_by}`), step.began_ms && step.ended_ms && span(step.ended_ms - step.began_ms), usage(step.usage ?? {})];
  return html`<div class="step">
    <div class="row"><span class=${step.kind === "step" ? "mono" : ""}>${stepName(step)}${step.kind === "step" && !model && step.arguments && html`<span class="dim">${inBrackets(step.arguments)}</span>`}</span>
      ${!model && isShort(result) && html`<span class="dim">→</span><${Tree} value=${result} />`}<${End} step=${step} /></div>
    <div class="meta">${about.filter(Boolean).map((each) => html`<span>${each}</span>`)}</div>
    ${step.reason && html`<p class=${endOf(step)[1] === "bad" ? "reason" : "mono"}>${step.reason}</p>`}
    ${step.failed_with && html`<p class="mono dim">Before that: ${step.failed_with}</p>`}
    ${model ? html`<${Part} title="Asked" rows=${[asked]}>${() => asked ? html`<${Words} value=${asked} />` : html`<span class="dim">not recorded</span>`}<//>
      <${Part} title="Answered" rows=${result === undefined ? [] : [result]}>${() => html`<${Words} value=${result} />`}<//>`
    : result !== undefined && !isShort(result) && html`<${Tree} value=${result} />`}
  </div>`;
}

export const TurnDetail = ({ turn }) => html`<div class="stack">
  ${turn.undone && html`<${Note} tone="warn">${turn.taken_back ? "An undo has reverted this turn" : "A rollback has undone this turn"}. Its steps stay done.<//>`}
  ${turn.reason && html`<${Note} tone=${toneOf(turn.outcome) === "bad" ? "bad" : "warn"}><${Said} text=${turn.reason} /><//>`}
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
    turn.outcome !== "open" && ["Ended", html`<${Time} ms=${turn.at_ms} exact />`], ["Took", span(turn.took_ms)], turn.attempt > 1 && ["Attempt", turn.attempt], turn.epoch && ["After", html`<${Epoch} number=${turn.epoch} />`],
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
