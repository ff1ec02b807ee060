// A task (all turns caused by one input): its progress, what needs a person, and its turns on a time axis.
import { known, useApi, v1 } from "../api.js";
import { Agent, Badge, Card, changed, Empty, Facts, Heading, html, isOperator, Loaded, Pages, Problem, Said, Time, to, toneOf } from "../parts.js";
import { Controls, Progress, recordedCounts } from "../progress.js";
import { End, endOf, Outcome, stepName, TurnDetail } from "../turns.js";
import { Waiting } from "../waiting.js";
import { number, plural, sentence, span } from "../words.js";
import { LimitWaits } from "./limits.js";
import { Labels } from "./tasks.js";

export const path = "tasks/:token", under = "tasks";

const TURNS = 100, ITEMS = 5, STEPS = 20, AGENTS = 5, INDENT_MAX = 10, PAUSES = 4, PAUSE_MS = 60_000;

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

/** The task's steps in doubt, dead letters and questions. */
function Attention({ token, task, status, paged }) {
  const isTroubled = (turn) =>
    ["open", "dead-letter"].includes(turn.outcome) || turn.steps.some((step) => step.how === "in-doubt");
  const troubled = task?.turns.filter(isTroubled) ?? [];
  function ours(row) {
    if (row.task ?? row.input_token) return (row.task ?? row.input_token) === token;
    // Rows from older data name no task.
    const isItsTurn = (turn) => turn.agent === row.agent && (turn.outcome === "open" || turn.message.id === row.message);
    return !row.id && troubled.some(isItsTurn);
  }
  const rows = [...status?.failures ?? [], ...status?.questions ?? [], ...troubled];
  const agents = [...new Set(rows.map((row) => row.agent))];
  // Asking by agent finds old rows too, but costs three requests for each agent.
  if (agents.length > AGENTS || (paged && status?.state !== "done")) return html`<${Waiting} only=${ours} size=${ITEMS} />`;
  return agents.map((agent) => html`<${Waiting} key=${agent} agent=${agent} only=${ours} size=${ITEMS} />`);
}

function Totals({ task, running, paged }) {
  const { input_tokens: read, output_tokens: written, cost } = task.usage;
  const steps = task.turns.filter((turn) => !turn.undone).flatMap((turn) => turn.steps);
  const agents = new Set(task.turns.map((turn) => turn.agent));
  return html`<${Facts} tiles of=${[
    [running ? "So far" : "Took", span(task.ended_ms - task.began_ms), !paged && plural(steps.length, "step")],
    ["Turns", number(paged ? task.turn_count : task.turns.length), !paged && `of ${plural(agents.size, "agent")}`],
    ["Model tokens", number(read + written), `${number(read)} in, ${number(written)} out`],
    ["Cost", cost >= 100 ? number(+cost.toFixed(2)) : String(+cost.toPrecision(4)), "as its steps report it"],
  ]} />`;
}

function Turns({ task: { turns, after }, chosen }) {
  // The axis covers this page. On that of a whole batch, each turn would be a dot.
  const page = {
    turns,
    began_ms: Math.min(...turns.map((turn) => turn.began_ms)),
    ended_ms: Math.max(...turns.map((turn) => turn.began_ms + turn.took_ms)),
  };
  const legend = html`<div class="legend">${LEGEND.map(([tone, word]) => html`
    <span class=${tone}><i class="dot" />${word}</span>`)}</div>`;
  return html`<${Card} title="What came of it" tools=${legend}>
    ${turns.length ? html`<${Tree} task=${page} chosen=${chosen} />` : html`<${Empty} title="No later turns" />`}
    <${Pages} name="after" next=${after} words=${["First turns", "Later turns"]} /><//>`;
}

export function View({ token, query }) {
  const history = useApi(v1(["tasks", token], { limit: TURNS, after: query.after }));
  const live = useApi(!known.status.stopped && v1(["task-status", token]));
  const task = history.data;
  const status = live.data;
  const paged = Boolean(task?.more || query.after);
  const { state, labels } = status ?? task ?? {};
  const counts = status?.counts ?? (task && recordedCounts(task));
  const running = status ? !status.finished : counts?.queued > 0;
  const first = !query.after && task?.turns[0];
  const about = first && html`${first.message.type} to <${Agent} id=${first.agent} />, <${Time} ms=${task.began_ms} exact />`;
  const undone = state === "undone";
  const heading = html`<${Heading} title="Task ${token}" up=${["Tasks", to("tasks")]} about=${about}
      badges=${state && html`<${Badge} word=${state} /><${Labels} of=${labels} />`}>
    ${status && html`<${Controls} status=${status} />`}
    ${task && isOperator() && html`
      <a class="button" href=${to(["tasks", token, "undo"], undone ? { redo: 1 } : {})}>${undone ? "Redo" : "Undo"}…</a>`}<//>`;
  // A task that has not had a turn yet has a status, but no history.
  const unrecorded = history.error?.status === 404;
  if (unrecorded && !status) {
    const reason = `${sentence(history.error.message)}. ${sentence(history.error.hint)}.`;
    return html`${heading}<${Card}><${Empty} title="This task was not found"><${Said} text=${reason} /><//><//>`;
  }
  return html`${heading}
    ${live.error && live.error.status !== 404 && !history.error && html`<${Problem} error=${live.error} />`}
    ${counts && html`<${Progress} counts=${counts} status=${status} />`}
    ${task && html`<${Totals} task=${task} running=${running} paged=${paged} />`}
    <${LimitWaits} waits=${status?.limits} />
    <${Attention} token=${token} task=${task} status=${status} paged=${paged} />
    ${!unrecorded && html`<${Loaded} from=${history}>${() => html`<${Turns} task=${task} chosen=${query.turn} />`}<//>`}`;
}
