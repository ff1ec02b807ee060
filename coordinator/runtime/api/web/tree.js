// Renders application values, as an expandable tree or on one line.
import { Agent, Facts, html } from "./parts.js";
import { useState } from "./vendor/hooks.js";
import { number, plural, size } from "./words.js";

const ENTRIES = 100, CHARACTERS = 400;
const isMap = (value) => value !== null && typeof value === "object" && !Array.isArray(value);
const has = (value, keys) => isMap(value) && Object.keys(value).sort().join() === keys;

const isBytes = (value) => has(value, "bytes") || has(value, "hex");

/** The API's placeholders for omitted values. */
function placeholder(value) {
  if (has(value, "left_out_bytes")) return `${size(value.left_out_bytes)}, left out as too large or secret`;
  return has(value, "opaque,size") ? `${value.opaque}, ${size(value.size)}, not loaded` : "";
}

/** `[key, value]` of a map or list; null for anything else. */
export function entriesOf(value, first = 0) {
  if (Array.isArray(value)) return value.map((each, index) => [first + index, each]);
  if (has(value, "pairs") && Array.isArray(value.pairs) && value.pairs.every((each) => each?.length === 2)) {
    return value.pairs.map(([key, each]) => [JSON.stringify(key), each]);
  }
  return isMap(value) && !placeholder(value) ? Object.entries(value) : null;
}

export function brief(value, room = 90) {
  const entries = entriesOf(value);
  if (!entries) {
    const text = placeholder(value) || JSON.stringify(value) || "";
    return text.length > room ? `${text.slice(0, Math.max(room, 12))}…` : text;
  }
  let text = "";
  for (const [key, each] of entries) {
    if (text.length >= room) { text += text ? ", …" : "…"; break; }
    text += `${text && ", "}${Array.isArray(value) ? "" : `${key}: `}${brief(each, room - text.length - 8)}`;
  }
  return Array.isArray(value) ? `[${text}]` : `{${text}}`;
}

function Leaf({ value }) {
  const [whole, setWhole] = useState(false);
  if (typeof value !== "string") return html`<span class=${typeof value === "object" ? "dim" : "literal"}>${brief(value)}</span>`;
  if (whole || value.length <= CHARACTERS) return html`<span class="string">"${value}"</span>`;
  return html`<span class="string">"${value.slice(0, CHARACTERS)}…</span> <button class="link" onClick=${() => setWhole(true)}>all ${number(value.length)} characters</button>`;
}

/** `count` is the number of entries on all pages, and `more` leads to them. */
export function Branch({ name, value, count, more, first, depth = 0 }) {
  // Bytes start collapsed, since a framework's binary state would push the conversation off screen.
  const entries = entriesOf(value, first), binary = entries?.length > 1 && entries.every(([, each]) => isBytes(each));
  const [open, setOpen] = useState(depth < 1 && !binary && !isBytes(value));
  const key = html`<span class="key">${String(name)}</span>`;
  if (!entries?.length) return html`<div class="leaf">${key}<span><${Leaf} value=${value} /></span></div>`;
  return html`<details open=${open} onToggle=${(event) => setOpen(event.currentTarget.open)}>
    <summary>${key}<span class="dim">${open || binary || count > entries.length ? plural(count ?? entries.length, "entry", "entries") : brief(value)}</span></summary>
    ${open && html`<div class="inside"><${Entries} entries=${entries} depth=${depth + 1} />${count > entries.length && more}</div>`}
  </details>`;
}

function Entries({ entries, depth }) {
  const [shown, setShown] = useState(ENTRIES);
  return html`${entries.slice(0, shown).map(([name, value]) => html`<${Branch} key=${name} name=${name} value=${value} depth=${depth} />`)}
    ${entries.length > shown && html`<button class="link" onClick=${() => setShown(shown * 4)}>${number(entries.length - shown)} more</button>`}`;
}

export function Tree({ value }) {
  const entries = entriesOf(value);
  return html`<div class="tree">${entries?.length ? html`<${Entries} entries=${entries} depth=${0} />` : html`<${Leaf} value=${value} />`}</div>`;
}

/** A one-line message that can be expanded. */
export function Message({ message, note, open: begun = false }) {
  const [open, setOpen] = useState(begun);
  return html`<details class="message" open=${open} onToggle=${(event) => setOpen(event.currentTarget.open)}>
    <summary><strong>${message.type}</strong><span class="dim mono cut">${open ? "" : brief(message.body)}</span><span class="dim small">${note}</span></summary>
    ${open && html`<${MessageBody} message=${message} />`}
  </details>`;
}

export const MessageBody = ({ message, query }) => html`<div class="stack">
  <${Tree} value=${message.body} />
  <${Facts} of=${[["From", html`<${Agent} id=${message.source} query=${query} />`], ["To", html`<${Agent} id=${message.target} query=${query} />`],
    ["Version", message.version], ["Id", html`<span class="mono">${message.id}</span>`]]} />
</div>`;
