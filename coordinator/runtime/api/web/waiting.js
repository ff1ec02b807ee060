// Items that need an operator's decision, with their controls. Used by the overview, agent and search views.
import { ask, known, ofAgent, useApi, v1 } from "./api.js";
import { Form, isApproval } from "./form.js";
import { Act, Agent, Badge, Card, here, html, isOperator, Loaded, Note, Pages, Said, Task, Time } from "./parts.js";
import { entriesOf, Message, Tree } from "./tree.js";
import { useRef } from "./vendor/hooks.js";
import { inBrackets, number, plural, sentence, span } from "./words.js";

const PAGE = 20, SEARCHED = 1000;
const notYet = (done) => done.durable === false ? " A crash before the next epoch would undo this." : "";
const idOf = (row) => row.token ?? row.id;
const Item = ({ row, more, children }) => html`<article class="item">
  <div class="meta"><${Agent} id=${row.agent} /><${Task} token=${row.task ?? row.input_token} />${more}<${Time} ms=${row.claimed_at_ms ?? row.at_ms} /></div>${children}
</article>`;
const Quoted = ({ children }) => html`<pre class="commands wraps">${children}</pre>`;

/** The call that an adapter's question is about, with all its arguments; undefined for another question. */
function toolCall({ question, answer_schema: schema }) {
  if (typeof question?.tool !== "string" || !isApproval(schema)) return undefined;
  const named = entriesOf(question.arguments)?.map(([name, value]) => `${name}=${JSON.stringify(value)}`);
  return `${question.tool}(${named?.join(", ") ?? question.arguments ?? ""})`;
}

function Question({ row, decide }) {
  const send = async (json) => {
    await decide(["questions", row.token, "answer"], `{"answer":${json}}`);
    return `${row.agent} has its answer.`;
  };
  const call = toolCall(row), shown = (value) => typeof value === "string" ? html`<p class="lead">${value}</p>` : html`<${Tree} value=${value} />`;
  function confirms(json) {
    const given = JSON.parse(json), reason = isApproval(row.answer_schema) && given.reason, word = reason ? "No" : { true: "Yes", false: "No" }[json];
    const why = reason && html`<p>It is told why: ${reason}</p>`;
    if (call && given === true) return { asks: `Allow ${row.question.tool}?`, yes: "Allow it", says: html`<p>${row.agent} will call</p><${Quoted}>${call}<//>` };
    if (call) return { asks: `Refuse ${row.question.tool}?`, yes: "Refuse it", says: html`<p>${row.agent} will not call</p><${Quoted}>${call}<//>${why}` };
    return { asks: word ? `Answer “${word}”?` : "Give this answer?", yes: "Send the answer", says: html`${shown(row.question)}${!word && html`<${Quoted}>${json}<//>`}${why}
      <p>${row.agent} acts on your answer at once. You cannot change it afterwards.</p>` };
  }
  return html`<${Item} row=${row} more=${row.expires_in_ms !== null && html`<span>expires in ${span(row.expires_in_ms)}</span>`}>
    ${call ? html`<p class="lead">May it call <code>${call}</code>?</p>${row.question.reason && shown(row.question.reason)}` : shown(row.question)}
    <${Form} key=${Boolean(row.answer_schema)} schema=${row.answer_schema} name="answer" confirms=${confirms} send=${send} />
  <//>`;
}

function Doubt({ row, decide }) {
  const settle = async (body) => {
    await decide(["effects", row.token, "settle"], body);
    return `${row.agent} has your decision on ${row.name}.`;
  };
  const begun = `${row.name}${inBrackets(row.arguments)}`, call = row.call ?? begun, diverged = row.standing === "diverged";
  // If no turn is waiting, as for a dead letter, the decision is only recorded.
  const when = row.waits ? "now" : "if it handles this message again";
  const again = (!diverged || row.left_over) && html`
    <${Act} label=${diverged ? "Run the new step" : "It did not happen"} asks=${row.waits ? "Make this call now?" : "Allow this call again?"} yes=${row.waits ? "Call it" : "Allow it"} danger
      does=${() => settle({ did_not_happen: true })}>
      <p>${row.agent} will call this ${when}:</p><${Quoted}>${call}<//>
      <p>${diverged ? html`<code>${begun}</code> stays done, so both will have happened.` : "If it has happened after all, it then happens twice."}</p><//>`;
  const confirms = (json) => ({ asks: "Are you sure that it happened?", yes: "Yes, it happened", says: html`<p>${row.agent} will not call this again:</p><${Quoted}>${begun}<//>
    <p>It counts as done${json !== "null" && html`, with the result <code>${json}</code>`}. If it has not happened, it never will.</p>` });
  const why = sentence(row.why || `\`${row.name}\` was begun, and it may or may not have happened`).replace(/\.?$/, ".");
  return html`<${Item} row=${row} more=${html`<${Badge} word=${row.standing} />`}>
    <p class="lead mono">${begun}</p>
    <p><${Said} text=${why} />${isOperator() && !known.status.stopped && " Check, then choose below."}</p>
    <p class="dim small">Token <span class="mono">${row.token}</span></p>
    ${diverged ? html`${"result" in row && html`<${Tree} value=${row.result} />`}
      <div class="row"><${Act} label="Take the recorded result" kind="primary" asks="Continue with the recorded result?" yes="Take it" does=${() => settle({ take_recorded: true })}>
        <p>Nothing is called for this step. ${row.agent} continues with the result of</p><${Quoted}>${begun}<//><//>${again}</div>`
    : html`<${Form} key=${Boolean(row.result_schema)} schema=${row.result_schema} name="result" label="It happened" confirms=${confirms} send=${(json) => settle(`{"result":${json}}`)} beside=${again} />`}
  <//>`;
}

function Letter({ row, decide }) {
  const order = async (how, done) => `The message ${done}.${notYet(await decide(["dead-letters", how], { ids: [row.id] }))}`;
  return html`<${Item} row=${row} more=${html`<span>${plural(row.attempts, "attempt")}</span>`}>
    <p class="lead reason">${row.reason}</p>
    <${Message} message=${row} />
    ${row.traceback && html`<details class="message"><summary><strong>Traceback</strong></summary><pre class="commands" tabindex="0">${row.traceback}</pre></details>`}
    <div class="row">
      <${Act} label="Retry" asks="Try this message again?" does=${() => order("retry", "is given to its agent again")}>
        <p>${row.target} will handle this ${row.type} again, and call the steps that are not done yet.</p><${Tree} value=${row.body} /><//>
      <${Act} label="Drop" kind="danger" asks="Drop this message?" does=${() => order("drop", "is dropped")}>
        <p>${row.target} will never handle this ${row.type}. Steps that it has done stay done.</p><${Tree} value=${row.body} /><//>
    </div>
  <//>`;
}

export const Resume = ({ agent }) => html`<${Act} label="Resume" does=${async () => `${agent} runs again.${notYet(await ask(ofAgent(agent, "resume"), { body: {} }))}`} />`;

// An agent's row, if it is in a turn.
export const busyPath = (agent) => v1("agents", { busy: 1, agent, search: agent });
export const busyRow = (found, agent) => found?.agents.find((each) => each.agent === agent);

export function waitsFor(row) {
  const words = ({ what, count, which }) => ({ question: "an answer", sleep: "its sleep to end", call: which.join(", ") })[what] ?? plural(count, what);
  return row.waiting ? `a decision on ${row.waiting.step}` : (row.waits_for ?? []).map(words).join(", ");
}

export function Cancel({ row: { agent, turn } }) {
  // The turn may have ended while the dialog was open, and the next one must not be cancelled instead.
  async function cancel() {
    if (busyRow(await ask(busyPath(agent)), agent)?.turn.message !== turn.message) return "That turn has ended meanwhile.";
    const done = await ask(ofAgent(agent, "cancel"), { body: turn.token && turn.source.startsWith("outside/") ? { token: turn.token } : {} });
    return done.cancelled ? `The turn of ${agent} is cancelled.` : "That turn has ended meanwhile.";
  }
  return html`<${Act} key=${turn.message} label="Cancel turn" kind="danger" asks="Cancel this turn?" does=${cancel}>
    <p>${agent} stops handling ${turn.type}. The turn is undone, and is not tried again. Steps that it has done stay done.</p><//>`;
}

export const Running = ({ row }) => html`<article class="item line">
  <div><${Agent} id=${row.agent} /><div class="meta"><span>${row.turn.type}</span>${waitsFor(row) && html`<span>waits for ${waitsFor(row)}</span>`}</div></div>
  <${Cancel} row=${row} />
</article>`;

// Questions come last, since there may be so many that nobody would see what is below them.
const KINDS = [
  { title: "Steps in doubt", route: "effects", rows: "effects", Row: Doubt, query: { in_doubt: 1 } },
  { title: "Dead letters", route: "dead-letters", rows: "dead_letters", Row: Letter },
  { title: "Questions", route: "questions", rows: "questions", Row: Question },
];

/** One page, the oldest first, so that nothing moves under the pointer when more comes. */
function Rows({ kind: { route, Row }, rows, next }) {
  const box = useRef(), shown = useRef({ rows: [] }), typed = useRef(new Set());
  // In a full page each new row would push out an old one, perhaps while somebody reads or answers it.
  const inUse = box.current?.matches(":hover, :focus-within, :has(dialog)") || shown.current.rows.some((row) => typed.current.has(idOf(row)));
  const held = next && rows.length && inUse ? shown.current.rows : [], fresh = new Map(rows.map((row) => [idOf(row), row]));
  const time = (row) => row.claimed_at_ms ?? row.at_ms, kept = held.filter((row) => fresh.has(idOf(row)) || time(row) <= time(rows.at(-1)));
  shown.current = kept.length ? { rows: kept.map((row) => fresh.get(idOf(row)) ?? row), next: kept.at(-1).cursor } : { rows, next };
  const decide = (row) => async (path, body) => {
    typed.current.delete(idOf(row));
    const done = await ask(v1(path), { body });
    shown.current.rows = shown.current.rows.filter((each) => idOf(each) !== idOf(row));
    return done;
  };
  return html`<div ref=${box} class="rows">${shown.current.rows.toReversed().map((row) => html`
      <div key=${idOf(row)} onInput=${() => typed.current.add(idOf(row))}><${Row} row=${row} decide=${decide(row)} /></div>`)}
    ${kept.length > 0 && !kept.some((row) => idOf(row) === idOf(rows[0])) && html`<footer class="dim small">Newer ones appear when you leave this list.</footer>`}
    <${Pages} name=${route} next=${shown.current.next} /></div>`;
}

/** One card per non-empty category, or `none`. `only` filters the rows, `size` pages them, and `totals` are keyed by route. */
export function Waiting({ agent, only, totals = {}, none, size = Infinity }) {
  const lists = KINDS.map(({ route, query }) => useApi(v1(route, { ...query, agent, limit: only ? SEARCHED : PAGE, before: here().query[route] })));
  const cards = KINDS.map((kind, at) => {
    const { data, error } = lists[at], all = data?.[kind.rows] ?? [], found = only ? all.filter(only) : all, before = here().query[kind.route];
    if (!found.length && !error && !data?.unanswered?.length && !data?.more && !before) return null;
    const count = totals[kind.route] ? number(totals[kind.route]) : (only || !(before || data?.more)) && found.length;
    return html`<${Card} key=${kind.route} title=${kind.title} count=${count}><${Loaded} from=${lists[at]}>${() => html`
      ${only && data.more && !found.length && html`<${Note}>None of these ${number(all.length)} fits. Older ones have not been searched.<//>`}
      <${Rows} key=${before} kind=${kind} rows=${found.slice(0, size)} next=${found.length > size ? found[size - 1].cursor : data.before} />`}<//><//>`;
  });
  return cards.some(Boolean) ? cards : lists.every((each) => each.data) && none;
}
