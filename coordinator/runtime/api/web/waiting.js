// What waits for people, with the means to decide it. The overview, an agent and the search show these.
import { ask, ofAgent, useApi, v1 } from "./api.js";
import { Form } from "./form.js";
import { Act, Agent, Badge, Card, here, html, Loaded, Pages, Said, Task, Time } from "./parts.js";
import { Message, Tree } from "./tree.js";
import { inBrackets, plural, sentence, span } from "./words.js";

const PAGE = 20;
const notYet = (done) => done.durable === false ? " It is durable with the next epoch." : "";
const Item = ({ agent, ms, more, children }) => html`<article class="item">
  <div class="meta"><${Agent} id=${agent} />${more}<${Time} ms=${ms} /></div>${children}
</article>`;

function Question({ row }) {
  const send = async (json) => {
    await ask(v1(["questions", row.token, "answer"]), { body: `{"answer":${json}}` });
    return `${row.agent} has its answer.`;
  };
  const more = html`<${Task} token=${row.input_token} />${row.expires_in_ms !== null && html`<span>expires in ${span(row.expires_in_ms)}</span>`}`;
  return html`<${Item} agent=${row.agent} ms=${row.claimed_at_ms} more=${more}>
    ${typeof row.question === "string" ? html`<p class="lead">${row.question}</p>` : html`<${Tree} value=${row.question} />`}
    <${Form} key=${Boolean(row.answer_schema)} schema=${row.answer_schema} name="answer" send=${send} />
  <//>`;
}

function Doubt({ row }) {
  const settle = async (body) => {
    await ask(v1(["effects", row.token, "settle"]), { body });
    return `The step ${row.name} of ${row.agent} is settled.`;
  };
  // Of the steps that have diverged, only one that is left over has this way out, and its reason says so.
  const diverged = row.standing === "diverged", again = (!diverged || row.why.includes("--did-not-happen")) && html`
    <${Act} label=${diverged ? "Do the new step" : "It did not happen"} asks="Do the step now?" yes="Do it" does=${() => settle({ did_not_happen: true })}>
      <p>${row.agent} goes on, and does the step that it wants. If that has happened before, it happens twice.</p><//>`;
  return html`<${Item} agent=${row.agent} ms=${row.claimed_at_ms} more=${html`<${Badge} word=${row.standing} />`}>
    <p class="lead mono">${row.name}${inBrackets(row.arguments)}</p>
    <p class="dim"><${Said} text=${sentence(row.why || "it was begun, and nobody knows whether it was done")} /></p>
    ${!row.why.includes(row.token) && html`<p class="dim small">Token <span class="mono">${row.token}</span></p>`}
    ${diverged ? html`${"result" in row && html`<${Tree} value=${row.result} />`}
      <div class="row"><${Act} label="Take the recorded result" kind="primary" does=${() => settle({ take_recorded: true })} />${again}</div>`
    : html`<${Form} key=${Boolean(row.result_schema)} schema=${row.result_schema} name="result" label="It happened" send=${(json) => settle(`{"result":${json}}`)} beside=${again} />`}
  <//>`;
}

function Letter({ row }) {
  const decide = async (how, done) => `The message ${done}.${notYet(await ask(v1(["dead-letters", how]), { body: { ids: [row.id] } }))}`;
  return html`<${Item} agent=${row.agent} ms=${row.at_ms} more=${html`<span>${plural(row.attempts, "attempt")}</span>`}>
    <p class="lead reason">${row.reason}</p>
    <${Message} message=${row} />
    <div class="row">
      <${Act} label="Retry" does=${() => decide("retry", "is given to its agent again")} />
      <${Act} label="Drop" kind="danger" asks="Drop this dead letter?" does=${() => decide("drop", "is dropped")}>
        <p>${row.agent} will never handle this ${row.type}.</p><//>
    </div>
  <//>`;
}

export const Resume = ({ agent }) => html`<${Act} label="Resume" does=${async () => `${agent} runs again.${notYet(await ask(ofAgent(agent, "resume"), { body: {} }))}`} />`;

// An agent's row, if it is in a turn.
export const busyPath = (agent) => v1("agents", { busy: 1, kind: agent.split("/")[0], search: agent, limit: 5 });
export const busyRow = (found, agent) => found?.agents.find((each) => each.agent === agent);

export function waitsFor(row) {
  const words = ({ what, count, which }) => ({ question: "an answer", sleep: "its sleep to end", call: which.join(", ") })[what] ?? plural(count, what);
  return row.waiting ? `a decision on ${row.waiting.step}` : (row.waits_for ?? []).map(words).join(", ");
}

export function Cancel({ row: { agent, turn } }) {
  // The turn may have ended while the dialog was open, and the order must not hit the next one.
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

const KINDS = [
  { title: "Questions", route: "questions", rows: "questions", Row: Question },
  { title: "Steps in doubt", route: "effects", rows: "effects", Row: Doubt, query: { in_doubt: 1 } },
  { title: "Dead letters", route: "dead-letters", rows: "dead_letters", Row: Letter },
];

/** A card for each kind that has something, and `none` if none has. With `token`, only what begins so. */
export function Waiting({ agent, token, totals = [], none }) {
  const lists = KINDS.map(({ route, query }) => useApi(v1(route, { ...query, agent, limit: token ? 1000 : PAGE, before: here().query[route] })));
  const cards = KINDS.map(({ title, route, rows, Row }, at) => {
    const { data, error } = lists[at], found = (data?.[rows] ?? []).filter((row) => !token || (row.token ?? row.id).startsWith(token));
    if (!found.length && !error && !data?.unanswered?.length && !here().query[route]) return null;
    // The oldest first, so that nothing moves under the pointer when more comes.
    return html`<${Card} key=${route} title=${title} count=${totals[at] || found.length}><${Loaded} from=${lists[at]}>${() => html`
      ${found.toReversed().map((row) => html`<${Row} key=${row.token ?? row.id} row=${row} />`)}
      ${!token && html`<${Pages} name=${route} next=${data.before} />`}`}<//><//>`;
  });
  return cards.some(Boolean) ? cards : lists.every((each) => each.data) && none;
}
