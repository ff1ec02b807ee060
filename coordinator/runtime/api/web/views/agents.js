// All agents, a page at a time.
import { known, useApi, v1 } from "../api.js";
import { Agent, Badge, Card, changed, Empty, Heading, html, Loaded, Pages, Table, Task, to } from "../parts.js";
import { Cancel, waitsFor } from "../waiting.js";
import { plural } from "../words.js";

export const path = "agents", title = "Agents", icon = "M4 4h7v7H4zM13 4h7v7h-7zM4 13h7v7H4zM13 13h7v7h-7z";

const SHOWN = { "": ["All", {}], busy: ["In a turn", { busy: 1 }], awake: ["Awake", { asleep: 0 }], asleep: ["Asleep", { asleep: 1 }] };

export function standing(row) {
  if (row.stopped) return "stopped";
  if (row.waiting) return row.waiting.cause;
  if (known.status.stopped || row.participant_state === "left") return "not running";
  if (row.participant_state === "lost") return "lost";
  if (row.waits_for?.some((each) => each.what === "question")) return "waiting";
  return row.turn || row.waits_for?.length ? "running" : row.asleep ? "asleep" : "idle";
}

export const AgentTable = ({ rows, empty, query }) => html`<${Table} rows=${rows} id=${(row) => row.agent} empty=${empty} columns=${[
  ["Agent", (row) => html`<${Agent} id=${row.agent} query=${query} />`],
  ["State", (row) => html`<div class="row"><${Badge} word=${standing(row)} />${row.dead_letters > 0 && html`<${Badge} word=${plural(row.dead_letters, "dead letter")} tone="bad" />`}</div>`],
  ["Doing", (row) => html`<div class="meta">${row.turn && html`<span>${row.turn.type}</span><${Task} token=${row.turn.task} />`}${waitsFor(row) && html`<span>waits for ${waitsFor(row)}</span>`}</div>`, "wide"],
  ["Participant", (row) => row.participant, "wide dim"],
  ["", (row) => row.turn && html`<${Cancel} row=${row} />`, "number"],
]} />`;

/** `leads` returns the URL for a choice. */
export function KindChoice({ kind, leads }) {
  const hosts = useApi(v1("participants"), { every: 15_000 }).data?.participants ?? [];
  const kinds = [...new Set(hosts.flatMap((each) => [...Object.keys(each.shards ?? {}), ...Object.keys(each.agent_versions ?? {})]).concat(kind ?? []))].sort();
  return html`<select aria-label="Kind" value=${kind ?? ""} onChange=${(event) => location.assign(leads({ kind: event.target.value }))}>
    <option value="">All kinds</option>${kinds.map((each) => html`<option key=${each}>${each}</option>`)}
  </select>`;
}

export function View({ query: { kind, show = "", after } }) {
  const found = useApi(v1("agents", { ...SHOWN[show]?.[1], kind, after, limit: 50 }));
  const empty = show === "busy" && known.status.stopped ? html`<${Empty} title="Nothing runs"><a href=${to("tasks")}>The tasks</a> show what is left to do.<//>`
    : kind || show || after ? html`<${Empty} title="No such agents"><a href=${to("agents")}>Show all</a><//>`
    : html`<${Empty} title="No agents yet">They appear when your program declares them, or a message creates one.<//>`;
  return html`<${Heading} title="Agents"><${KindChoice} kind=${kind} leads=${(query) => changed({ ...query, after: "" })} /><//>
    <nav class="tabs" aria-label="Which agents">${Object.entries(SHOWN).map(([key, [words]]) => html`
      <a href=${changed({ show: key, after: "" })} aria-current=${key === show ? "page" : null}>${words}</a>`)}</nav>
    ${show === "busy" && html`<p class="dim">Turns that sleep while they wait are not listed here, but in <a href=${to("tasks", { state: "waiting" })}>their tasks</a>.</p>`}
    <${Card}><${Loaded} from=${found}>${(page) => html`
      <${AgentTable} rows=${page.agents} empty=${empty} /><${Pages} name="after" next=${page.after} words=${["First", "Next"]} />`}<//><//>`;
}
