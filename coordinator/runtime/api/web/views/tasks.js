// All tasks, a page at a time, by state, kind, time, token and labels.
import { useApi, v1 } from "../api.js";
import { Agent, Badge, Card, changed, Empty, go, Heading, html, Loaded, Pages, Problem, Said, Table, Time, to } from "../parts.js";
import { useState } from "../vendor/hooks.js";
import { asking } from "../words.js";
import { KindChoice } from "./agents.js";

export const path = "tasks", title = "Tasks", icon = "M10 6h10M10 12h10M10 18h10M3.5 6l1.2 1.2L7 5M3.5 12l1.2 1.2L7 11M4 18h2";

const STATES = { "": "All", waiting: "Waiting for a person", running: "Running", paused: "Paused", failed: "Failed", cancelled: "Cancelled", done: "Done", undone: "Undone" };
const DAYS = { today: ["Today", 0], yesterday: ["Yesterday", -1, 0], week: ["Last 7 days", -6], month: ["Last 30 days", -29] };
const LABEL = "label.";

/** A new filter begins at the first page. */
const filtered = (query) => changed({ ...query, before: "" });
const midnight = (days) => days === undefined ? undefined : new Date().setHours(24 * days, 0, 0, 0);
const localTime = (ms) => +ms ? new Date(ms - 60_000 * new Date(+ms).getTimezoneOffset()).toJSON()?.slice(0, 19) : "";

export const Labels = ({ of = {}, leads = (query) => to("tasks", query) }) => Object.entries(of).map(([name, value]) => html`
  <a class="badge plain cut label" href=${leads({ [LABEL + name]: value })} title="Tasks with this label">${name}=${value}</a>`);

export const TaskTable = ({ rows, empty, leads }) => html`<div class="tasks"><${Table} rows=${rows} id=${(row) => row.token} empty=${empty} columns=${[
  ["Task", (row) => html`<a href=${to(["tasks", row.token])}>${row.token}</a>${row.agent && html`<div class="dim small">${row.type} to ${row.agent}</div>`}`],
  ["State", (row) => html`<div class="row"><${Badge} word=${row.state} />${row.at && row.at !== row.agent && html`<span class="dim small">at <${Agent} id=${row.at} /></span>`}</div>
    ${row.reason && html`<div class="small brief"><${Said} text=${asking(row.reason)} /></div>`}`],
  ["Labels", (row) => html`<div class="row"><${Labels} of=${row.labels} leads=${leads} /></div>`, "wide"],
  ["Last change", (row) => html`<${Time} ms=${row.changed_ms} />`, "number dim"],
]} /></div>`;

function Filters({ query, labels }) {
  const [error, setError] = useState(), between = query.when === "between" || Boolean(query.since || query.until);
  function submit(event) {
    event.preventDefault();
    const { prefix, label } = event.target, [, name, value] = /^(.+?)\s*[=:]\s*(.+)$/.exec(label.value.trim()) ?? [];
    if (label.value.trim() && !name) return setError({ message: "A label has a name and a value, such as customer=ann." });
    setError();
    label.value = "";
    return go(filtered({ prefix: prefix.value.trim(), ...(name && { [LABEL + name]: value }) }));
  }
  const instant = (name, words) => html`<label class="instant"><span class="dim">${words}</span><input type="datetime-local" step="1" defaultValue=${localTime(query[name])}
    onChange=${(event) => go(filtered({ when: "between", [name]: Math.max(0, +new Date(event.target.value)) || "" }), { replace: true })} /></label>`;
  return html`<form class="row bottom filters" onSubmit=${submit}>
      <label><span class="dim">Kind</span><${KindChoice} kind=${query.kind} leads=${filtered} /></label>
      <label><span class="dim">When</span><select aria-label="When" value=${between ? "between" : query.when ?? ""} onChange=${(event) => go(filtered({ when: event.target.value, since: "", until: "" }))}>
        <option value="">Any time</option>${Object.entries(DAYS).map(([key, [words]]) => html`<option value=${key}>${words}</option>`)}<option value="between">From … until …</option>
      </select></label>
      ${between && [instant("since", "From"), instant("until", "Until")]}
      <label><span class="dim">Token begins with</span><input name="prefix" key=${query.prefix} defaultValue=${query.prefix} autocapitalize="off" spellcheck=${false} /></label>
      <label><span class="dim">Label</span><input name="label" placeholder="name=value" autocapitalize="off" spellcheck=${false} /></label>
      <button>Filter</button>
    </form>
    ${error && html`<${Problem} error=${error} />`}
    ${labels.length > 0 && html`<div class="row">${labels.map(([key, value]) => html`
      <a class="badge accent cut label" href=${filtered({ [key]: "" })} title="Remove this filter">${key.slice(LABEL.length)}=${value} ×</a>`)}</div>`}`;
}

export function View({ query }) {
  const { state = "", kind, prefix, before } = query, [, first, last] = Object.hasOwn(DAYS, query.when) ? DAYS[query.when] : [];
  const labels = Object.entries(query).filter(([key]) => key.startsWith(LABEL));
  const found = useApi(v1("tasks", {
    state, kind, prefix, before, limit: 50, ...Object.fromEntries(labels), since_ms: query.since ?? midnight(first), until_ms: query.until ?? midnight(last),
  }), { every: 5000 });
  const empty = found.data?.more ? html`<${Empty} title="None so far">Older tasks have not been searched yet.<//>`
    : Object.keys(query).length ? html`<${Empty} title="No such task was found"><a href=${to("tasks")}>Show all</a><//>`
    : html`<${Empty} title="No tasks yet">Each input to an agent begins one.<//>`;
  return html`<${Heading} title="Tasks" about="A task is all the work caused by one input. The most recently changed come first. Tasks older than the history are not listed, even if they are still waiting." />
    <nav class="tabs" aria-label="Which tasks">${Object.entries(STATES).map(([key, words]) => html`
      <a href=${filtered({ state: key })} aria-current=${key === state ? "page" : null}>${words}</a>`)}</nav>
    <${Filters} query=${query} labels=${labels} />
    <${Card}><${Loaded} from=${found}>${(page) => html`<${TaskTable} rows=${page.tasks} empty=${empty} leads=${filtered} /><${Pages} name="before" next=${page.before} />`}<//><//>`;
}
