// A conversation's saved lines as a transcript. They are read from its state, so this also works for a past epoch.
import { jsonText } from "./numbers.js";
import { Card, Empty, html, Loaded, Pagination } from "./parts.js";

export const LINES_PER_PAGE = 100;

/** Whether the fields of an agent's state are those of a conversation. */
export const isConversation = (fields = {}) => "lines" in fields && "unfinished" in fields;

function authorOf({ role, tool, speaker, declined }) {
  if (role === "call") {
    return `Call of ${tool}`;
  }
  if (role === "result") {
    return declined ? `Declined: ${tool}` : `Result of ${tool}`;
  }
  return role === "user" ? "User" : `Assistant${speaker ? ` (${speaker})` : ""}`;
}

function Line({ line }) {
  const text = typeof line.text === "string" ? line.text : jsonText(line.text ?? line);
  return html`
    <div class="item transcript-line" data-role=${line.role}>
      <div class="dim small">${authorOf(line)}</div>
      <div class="transcript-text">${text}</div>
    </div>
  `;
}

function Lines({ data, offset }) {
  // A graph keeps its lines in a keyed field, by number.
  const stored = data.fields.lines ?? [];
  const lines = stored.pairs?.map(([, line]) => line) ?? Object.values(stored);
  const next = offset + lines.length;
  if (!lines.length) {
    return html`<${Empty} title="No saved messages">A message appears here once its turn has committed.<//>`;
  }
  return html`
    ${lines.map((line) => html`<${Line} line=${line} />`)}
    <${Pagination} name="offset" next=${next < data.counts.lines && next} labels=${["First", "Next"]} />
  `;
}

/** `result` is a page of the agent's field `lines`. */
export function Transcript({ result, offset, tools }) {
  return html`
    <${Card} title="Transcript" tools=${tools}>
      <${Loaded} from=${result}>${(data) => html`<${Lines} data=${data} offset=${+(offset ?? 0)} />`}<//>
    <//>
  `;
}
