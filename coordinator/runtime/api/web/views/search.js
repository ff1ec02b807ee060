// Agents by a part of their id, a task by its token, and what waits by the beginning of its token.
import { useApi, v1 } from "../api.js";
import { Card, Empty, Heading, html, Loaded, Pages, Table, Time, to } from "../parts.js";
import { Waiting } from "../waiting.js";
import { plural, span } from "../words.js";
import { AgentTable } from "./agents.js";

export const path = "search";

export function View({ query: { q, after } }) {
  const agents = useApi(q && v1("agents", { search: q, after, limit: 50 }), { every: 0 }), task = useApi(q && v1(["tasks", q]), { every: 0 });
  if (!q) return html`<${Heading} title="Search" /><${Card}><${Empty} title="What are you looking for?">Type a part of an agent's id, or the token of an input, a question or a step.<//><//>`;
  return html`<${Heading} title="Search" about=${`Results for “${q}”`} />
    ${(task.data || task.error?.status >= 500) && html`<${Card} title="Task"><${Loaded} from=${task}>${(found) => html`<${Table} rows=${[found]} columns=${[
      ["Token", (row) => html`<a href=${to(["tasks", row.token])}>${row.token}</a>`],
      ["Input", (row) => `${row.turns[0]?.message.type} to ${row.turns[0]?.agent}`, "wide"],
      ["Turns", (row) => plural(row.turns.length, "turn")],
      ["Took", (row) => span(row.ended_ms - row.began_ms), "number wide"],
      ["Began", (row) => html`<${Time} ms=${row.began_ms} />`, "number dim"],
    ]} />`}<//><//>`}
    ${/^[0-9a-f]{8,}$/.test(q) && html`<${Waiting} token=${q} />`}
    <${Card} title="Agents"><${Loaded} from=${agents}>${(page) => html`
      <${AgentTable} rows=${page.agents} empty=${html`<${Empty} title="No agent has that in its id">${!task.data && "A task is found by the whole token of its input."}<//>`} />
      <${Pages} name="after" next=${page.after} words=${["First", "Next"]} />`}<//><//>`;
}
