// A task (all turns caused by one input), as a tree on a time axis.
import { useApi, v1 } from "../api.js";
import { Agent, Badge, Card, changed, Empty, Facts, Heading, html, isOperator, Loaded, Note, Said, Time, to, toneOf } from "../parts.js";
import { End, endOf, Outcome, stepName, TurnDetail } from "../turns.js";
import { Waiting } from "../waiting.js";
import { number, plural, sentence, span } from "../words.js";
import { Labels } from "./tasks.js";

export const path = "tasks/:token", under = "tasks";

const STEPS = 20, AGENTS = 5, INDENT_MAX = 10, PAUSES = 4, PAUSE_MS = 60_000;

/** Round tick marks for an axis of this length. */
function ticks(ms) {
  const steps = [1, 2, 5, 10, 20, 50, 100, 200, 500, ...[1, 2, 5, 10, 20, 30, 60, 120, 300, 600, 1800, 3600, 7200, 21_600, 43_200].map((each) => each * 1000)];
  const step = steps.find((each) => ms / each <= 5) ?? Math.ceil(ms / 5 / 86_400_000) * 86_400_000;
  return Array.from({ length: Math.floor((ms * 0.92) / step) + 1 }, (_, at) => at * step);
}

/** Finds idle periods long enough to dwarf everything else, such as the days until a timer fires. */
function pausesOf(task) {
  const instants = task.turns.flatMap((turn) => [turn.began_ms, turn.began_ms + turn.took_ms, ...turn.steps.flatMap((step) => [step.began_ms, step.ended_ms])])
    .filter(Boolean).sort((a, b) => a - b);
  const longest = instants.slice(1).map((until, at) => ({ from: instants[at], ms: until - instants[at] })).sort((a, b) => b.ms - a.ms).slice(0, PAUSES);
  let rest = task.ended_ms - task.began_ms;
  const long = longest.map((each) => each.ms > PAUSE_MS && each.ms > 5 * (rest -= each.ms));
  return longest.slice(0, long.lastIndexOf(true) + 1);
}

function Tree({ task, chosen }) {
  const pauses = pausesOf(task), busy = Math.max(1, pauses.reduce((left, each) => left - each.ms, task.ended_ms - task.began_ms));
  // Each pause is drawn as long as a quarter of all the rest.
  const drawn = (at) => pauses.reduce((sum, { from, ms }) => sum - Math.max(0, Math.min(1, (at - from) / ms)) * (ms - busy / 4), at - task.began_ms);
  const share = (at) => Math.max(0, Math.min(100, (100 * drawn(at)) / (busy * (1 + pauses.length / 4))));
  const between = (from, until) => ({ left: `${share(from)}%`, width: `${Math.max(0, share(until) - share(from))}%` });
  const marks = (pauses.length ? [0] : ticks(busy)).map((each) => [{ left: `${share(task.began_ms + each)}%` }, each ? span(each) : "0", ""])
    .concat(pauses.map(({ from, ms }) => [between(from, from + ms), span(ms), "pause"]));
  const indent = (depth) => ({ paddingLeft: `${Math.min(depth, INDENT_MAX) * 18}px` });
  const bar = (from, until, tone) => html`<span class="track">${marks.map(([style, , kind]) => html`<i class=${kind} style=${style} />`)}
    ${from ? html`<b class=${tone} style=${between(from, until ?? task.ended_ms)} />` : ""}</span>`;
  return html`<div class="lanes">
    <div class="axis"><span>Turn</span><span class="track">${marks.map(([style, words, kind]) => html`<em class=${kind} style=${style}>${words}</em>`)}</span><span>Took</span></div>
    ${task.turns.map((turn) => {
      const id = `${turn.message.id.slice(0, 8)}-${turn.outcome === "open" ? "open" : turn.number}`, open = id === chosen;
      // A turn that is not running has waited since the one that caused it.
      const began = turn.outcome === "open" ? Math.min(turn.began_ms, task.turns[turn.parent]?.at_ms ?? Infinity) : turn.began_ms, ended = turn.began_ms + turn.took_ms;
      const steps = turn.steps.filter((step, at) => at < STEPS || step.how === "in-doubt" || (step.kind === "question" && step.state === "open"));
      return html`<div key=${id} class="${turn.undone ? "undone" : ""} ${open ? "chosen" : ""}">
        <a class="lane" href=${changed({ turn: open ? "" : id })} aria-expanded=${open}>
          <span class="name ${turn.depth ? "caused" : ""}" style=${indent(turn.depth)}><strong>${turn.agent}</strong><span class="dim cut">${turn.message.type}${turn.part > 1 ? `, part ${turn.part}` : ""}</span><${Outcome} turn=${turn} /></span>
          ${bar(began, ended, turn.outcome === "committed" ? "accent" : toneOf(turn.outcome))}<span>${span(ended - began)}</span>
        </a>
        ${steps.map((step) => html`<div class="substep">
          <span class="name" style=${indent(turn.depth + (turn.depth ? 1.6 : 0.8))}><span class="cut">${stepName(step)}</span><${End} step=${step} />
            ${turn.undone && step.kind === "step" && step.state === "done" && step.how !== "recorded" && html`<${Badge} word="stays done" tone="good" />`}</span>
          ${bar(step.began_ms, step.ended_ms ?? (step.state === "open" ? null : step.began_ms), endOf(step)[1])}
          <span>${step.began_ms && step.ended_ms ? span(step.ended_ms - step.began_ms) : ""}</span>
        </div>`)}
        ${turn.steps.length > steps.length && !open && html`<div class="substep"><span class="name" style=${indent(turn.depth + (turn.depth ? 1.6 : 0.8))}>and ${plural(turn.steps.length - steps.length, "more step")}</span></div>`}
        ${open && html`<div class="detail"><${TurnDetail} turn=${turn} /></div>`}
      </div>`;
    })}
  </div>`;
}

const LEGEND = [["accent", "turn"], ["good", "step"], ["plain", "call or record"], ["warn", "question or doubt"], ["bad", "failure"]];

export function View({ token, query }) {
  const found = useApi(v1(["tasks", token])), first = found.data?.turns[0], undone = found.data?.state === "undone";
  const troubled = found.data?.turns.filter((each) => ["open", "dead-letter"].includes(each.outcome) || each.steps.some((step) => step.how === "in-doubt")) ?? [];
  // Those who need a person come first: the others may only wait for them.
  const needs = (turn) => Number(turn.outcome !== "open" || Boolean(turn.reason) || turn.steps.some((step) => step.kind === "question" && step.state === "open"));
  const agents = [...new Set(troubled.toSorted((a, b) => needs(b) - needs(a)).map((each) => each.agent))];
  // An agent may have work of other tasks, too. Rows from older data name no task.
  const ours = (row) => (row.task ?? row.input_token) ? (row.task ?? row.input_token) === token
    : troubled.some((each) => each.agent === row.agent && (each.outcome === "open" || each.message.id === row.message)) && !row.id;
  const about = first && html`${first.message.type} to <${Agent} id=${first.agent} />, <${Time} ms=${found.data.began_ms} exact />`;
  return html`<${Heading} title="Task ${token}" up=${["Tasks", to("tasks")]} about=${about}
      badges=${found.data?.state && html`<${Badge} word=${found.data.state} /><${Labels} of=${found.data.labels} />`}>
      ${first && isOperator() && html`<a class="button" href=${to(["tasks", token, "undo"], undone ? { redo: 1 } : {})}>${undone ? "Redo" : "Undo"}…</a>`}<//>
    ${found.error?.status === 404 ? html`<${Card}><${Empty} title="This task was not found"><${Said} text="${sentence(found.error.message)}. ${sentence(found.error.hint)}." /><//><//>`
    : html`<${Loaded} from=${found}>${(task) => {
      const { input_tokens: read = 0, output_tokens: written = 0, cost = 0 } = task.usage ?? {};
      const failed = task.turns.filter((each) => ["dead-letter", "rejected", "stopped", "cancelled"].includes(each.outcome) && !each.undone).length, steps = task.turns.filter((each) => !each.undone).flatMap((each) => each.steps);
      return html`<${Facts} tiles of=${[
        [task.turns.some((each) => each.outcome === "open") ? "So far" : "Took", span(task.ended_ms - task.began_ms), plural(steps.length, "step")],
        ["Turns", number(task.turns.length), `of ${plural(new Set(task.turns.map((each) => each.agent)).size, "agent")}${failed ? `, ${failed} failed or cancelled` : ""}`],
        ["Model tokens", number(read + written), `${number(read)} in, ${number(written)} out`],
        ["Cost", String(+cost.toPrecision(4)), "as its steps report it"],
      ]} />
      ${agents.slice(0, AGENTS).map((agent) => html`<${Waiting} key=${agent} agent=${agent} only=${ours} />`)}
      ${agents.length > AGENTS && html`<${Note}>More may wait at ${agents.slice(AGENTS).map((agent, at) => html`${at > 0 && ", "}<${Agent} id=${agent} />`)}.<//>`}
      ${task.more && html`<${Note} tone="warn">The task has more turns than these ${number(task.turns.length)}.<//>`}
      <${Card} title="What came of it" tools=${html`<div class="legend">${LEGEND.map(([tone, word]) => html`<span class=${tone}><i class="dot" />${word}</span>`)}</div>`}>
        <${Tree} task=${task} chosen=${query.turn} /><//>`;
    }}<//>`}`;
}
