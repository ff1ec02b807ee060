// Previews and runs the undo of a task or, with `redo`, reverts its agent's last undo.
import { ask, known, ofAgent, useApi, v1 } from "../api.js";
import { fileDifferences } from "../files.js";
import { Act, Agent, Badge, Card, changed, go, Heading, html, isOperator, Loaded, Note, Said, Table, Task, Time, to } from "../parts.js";
import { brief, Tree } from "../tree.js";
import { useState } from "../vendor/hooks.js";
import { listed, plural, sentence } from "../words.js";

export const path = "tasks/:token/undo", under = "tasks";

const side = (name) => (row) => row[name] === undefined ? "" : html`<div class=${name}><${Tree} value=${row[name]} /></div>`;
const change = ["Change", (row) => html`<${Badge} word=${row.change} />`, "wide"];
const Rows = ({ title, rows, columns }) => rows.length > 0 && html`<${Card} title=${title} count=${rows.length}><${Table} rows=${rows} columns=${columns} /><//>`;
const ofAll = (report, name) => report.agents.flatMap((each) => each[name].map((row) => ({ ...row, agent: each.agent })));
const extent = (report) => JSON.stringify(report.agents.map((each) => [each.agent, each.messages.map((message) => message.id)]));

function Details({ report, redo }) {
  const agent = ["Agent", (row) => html`<${Agent} id=${row.agent} />`], task = ["Task", (row) => html`<${Task} token=${row.origin} />`];
  return html`<${Rows} title=${redo ? "Messages that are reinstated" : "Messages that are undone"} rows=${ofAll(report, "messages")}
      columns=${[agent, ["Message", (row) => row.type], task, ["Handled", (row) => html`<${Time} ms=${row.at_ms} />`, "dim wide"]]} />
    <${Rows} title="Already done: any effects outside workspaces remain" rows=${ofAll(report, "world")}
      columns=${[agent, ["What", (row) => html`${row.kind} <span class="mono">${row.name}</span><div class="dim small breaks">${row.detail}</div>`], task]} />
    <${Rows} title="Conflicts: changed by somebody else, and left alone" rows=${ofAll(report, "conflicts")}
      columns=${[agent, ["Workspace", (row) => row.workspace], ["Path", (row) => html`<span class="mono breaks">${row.path}</span>`]]} />
    <${Rows} title="State" rows=${ofAll(report, "state")} columns=${[agent,
      ["Where", (row) => html`<span class="mono">${row.path.map((each, index) => index ? `[${brief(each)}]` : each).join("")}</span>`],
      change, ["Now", side("before")], ["Afterwards", side("after")]]} />
    <${Rows} title="Timers" rows=${ofAll(report, "timers")} columns=${[agent, ["Message", (row) => row.type], ["Key", (row) => row.key], change]} />
    ${report.agents.map((each) => html`
      ${Object.entries(each.files).map(([field, found]) => html`<${Card} title="Workspace ${field} of ${each.agent}" count=${found.files.length + found.more}>${fileDifferences(found)}<//>`)}
      ${each.more > 0 && html`<${Note}>Of ${each.agent}, these lists leave out ${plural(each.more, "row")}.<//>`}`)}`;
}

function Preview({ agent, token, redo, alone, overwrite, again }) {
  const route = ofAgent(agent, redo ? "redo" : "undo"), order = { alone, overwrite, ...(!redo && { before: token }) }, word = redo ? "Redo" : "Undo";
  const found = useApi(route, { body: { ...order, check: true }, every: 0 });
  // A retry reuses the idempotency key, so the command runs once even if a response is lost.
  const [attempt] = useState(() => ({ token: `page-${crypto.getRandomValues(new Uint32Array(3)).join("-")}`, open: false }));
  return html`<${Loaded} from=${found}>${(report) => {
    const names = listed(report.agents.map((each) => each.agent)), busy = report.agents.filter((each) => each.busy).map((each) => each.agent);
    const tasks = new Set(ofAll(report, "messages").map((each) => each.origin)), others = [...tasks].filter((each) => each && each !== token);
    async function carryOut() {
      if (!attempt.open && extent(await ask(route, { body: { ...order, check: true } })) !== extent(report)) {
        again();
        return "Nothing was done, because more has happened meanwhile. This is the new preview.";
      }
      const done = await ask(route, { body: { ...order, token: attempt.token, when_busy: busy.length ? "cancel" : "refuse" } }).catch((error) => {
        attempt.open = error.status !== 409;
        throw error;
      });
      go(to(["tasks", token]));
      const conflicts = ofAll(done, "conflicts").map((row) => row.path);
      return `${redo ? "Redone" : "Undone"} at ${names}.${conflicts.length ? ` Left alone: ${listed(conflicts)}.` : ""}`;
    }
    return html`<${Card} title="What would happen"><div class="item">
      <p>The state and timers of ${names} become as they were before ${redo ? "the last undo" : "this task"}. Only their own changes to files are reverted. Other agents keep running.</p>
      ${others.length > 0 && html`<${Note} tone="warn">This ${redo ? "brings" : "also takes"} back ${plural(others.length, "other task")}: ${listed(others)}.<//>`}
      ${redo && !tasks.has(token) && html`<${Note} tone="warn">Task ${token} is not among these messages. A redo takes back only the last undo.<//>`}
      ${busy.length > 0 && html`<${Note} tone="warn">The running turn of ${listed(busy)} is cancelled first.<//>`}
      ${report.ties.map((tie) => html`<${Note} tone="warn"><${Said} text=${sentence(tie.why)} /><//>`)}
      ${(alone || report.ties.length > 0 || report.agents.length > 1) && html`<label class="check">
        <input type="checkbox" checked=${alone} onChange=${() => go(changed({ alone: alone ? "" : 1 }), { replace: true })} />
        <span>Change only ${agent}, and leave the others as they are</span></label>`}
      ${(overwrite || ofAll(report, "conflicts").length > 0) && html`<label class="check">
        <input type="checkbox" checked=${overwrite} onChange=${() => go(changed({ overwrite: overwrite ? "" : 1 }), { replace: true })} />
        <span>Also revert files that somebody else has changed since</span></label>`}
      ${(alone || !report.ties.length) && html`<div class="row"><${Act} label=${word} kind="primary danger" asks="${word} this at ${names}?" does=${carryOut}>
        <p>External effects are not reverted.</p><//></div>`}
    </div><//><${Details} report=${report} redo=${redo} />`;
  }}<//>`;
}

export function View({ token, query: { redo, alone, overwrite } }) {
  const task = useApi(v1(["tasks", token]), { every: 0 }), [round, setRound] = useState(0);
  const obstacle = !isOperator() ? "This requires the operator role." : known.status.stopped && "Only the running program can do this.";
  return html`<${Heading} title="${redo ? "Redo" : "Undo"} task ${token}" up=${["Task", to(["tasks", token])]} />
    ${obstacle ? html`<${Note}>${obstacle}<//>` : html`<${Loaded} from=${task}>${({ turns }) => html`
      <${Preview} key="${round} ${redo} ${alone} ${overwrite}" agent=${turns[0].agent} token=${token} redo=${Boolean(redo)} alone=${Boolean(alone)} overwrite=${Boolean(overwrite)} again=${() => setRound(round + 1)} />`}<//>`}`;
}
