// Renders application values, as an expandable tree or on one line.
import { formatBytes, formatNumber, plural } from "./format.js";
import { ExactNumber, isNumeral, jsonText } from "./numbers.js";
import { AgentLink, Facts, html } from "./parts.js";
import { readableBody } from "./records.js";
import { useState } from "./vendor/hooks.js";

const ENTRIES = 100;
const CHARACTERS = 400;
export const isScalar = (value) => typeof value !== "object" || value instanceof ExactNumber;
const isMap = (value) => value !== null && !isScalar(value) && !Array.isArray(value);
const hasExactKeys = (value, keys) => isMap(value) && Object.keys(value).sort().join() === keys;

/** What the encoding of a pydantic model adds to its fields. */
const BOOKKEEPING = ["__unset__", "__values__"];
export const isBookkeeping = (key) => BOOKKEEPING.includes(key);

const isBytes = (value) => hasExactKeys(value, "bytes") || hasExactKeys(value, "hex");

/** The API's placeholders for omitted values. */
function placeholder(value) {
  if (hasExactKeys(value, "left_out_bytes")) {
    return `${formatBytes(value.left_out_bytes)}, left out as too large or secret`;
  }
  return hasExactKeys(value, "opaque,size") ? `${value.opaque}, ${formatBytes(value.size)}, not loaded` : "";
}

/** `[key, value]` of a map or list; null for anything else. */
export function entriesOf(value, first = 0) {
  if (Array.isArray(value)) {
    return value.map((item, index) => [first + index, item]);
  }
  if (hasExactKeys(value, "pairs") && Array.isArray(value.pairs) && value.pairs.every((pair) => pair?.length === 2)) {
    return value.pairs.map(([key, item]) => [jsonText(key), item]);
  }
  return isMap(value) && !placeholder(value) ? Object.entries(value).filter(([key]) => !isBookkeeping(key)) : null;
}

/** Formats a value on one line of roughly `maxLength` characters at most. */
export function summarize(value, maxLength = 90) {
  const entries = entriesOf(value);
  if (!entries) {
    const text = placeholder(value) || jsonText(value) || "";
    const isNumber = isScalar(value) && isNumeral(String(value));
    // A number without its last digits or its exponent would be another number.
    return text.length > maxLength && !isNumber ? `${text.slice(0, Math.max(maxLength, 12))}…` : text;
  }
  let text = "";
  for (const [key, item] of entries) {
    if (text.length >= maxLength) {
      text += text ? ", …" : "…";
      break;
    }
    text += `${text && ", "}${Array.isArray(value) ? "" : `${key}: `}${summarize(item, maxLength - text.length - 8)}`;
  }
  return Array.isArray(value) ? `[${text}]` : `{${text}}`;
}

function Leaf({ value }) {
  const [expanded, setExpanded] = useState(false);
  if (typeof value !== "string") {
    return html`<span class=${isScalar(value) ? "literal" : "dim"}>${summarize(value)}</span>`;
  }
  if (expanded || value.length <= CHARACTERS) {
    return html`<span class="string">"${value}"</span>`;
  }
  return html`
    <span class="string">"${value.slice(0, CHARACTERS)}…</span>${" "}
    <button class="link" onClick=${() => setExpanded(true)}>all ${formatNumber(value.length)} characters</button>
  `;
}

/** `count` is the number of entries on all pages, and `more` is a link to the rest. */
export function Branch({ name, value, count: storedCount, more, first, depth = 0 }) {
  const count = storedCount && storedCount - (isMap(value) ? Object.keys(value).filter(isBookkeeping).length : 0);
  // Bytes start collapsed, since a framework's binary state would push the conversation off screen.
  const entries = entriesOf(value, first);
  const binary = entries?.length > 1 && entries.every(([, item]) => isBytes(item));
  const [open, setOpen] = useState(depth < 1 && !binary && !isBytes(value));
  const key = html`<span class="key">${String(name)}</span>`;
  if (!entries?.length) {
    return html`<div class="leaf">${key}<span><${Leaf} value=${value} /></span></div>`;
  }
  return html`
    <details open=${open} onToggle=${(event) => setOpen(event.currentTarget.open)}>
      <summary>
        ${key}
        <span class="dim">
          ${open || binary || count > entries.length
            ? plural(count ?? entries.length, "entry", "entries")
            : summarize(value)}
        </span>
      </summary>
      ${open && html`
        <div class="inside"><${Entries} entries=${entries} depth=${depth + 1} />${count > entries.length && more}</div>
      `}
    </details>
  `;
}

function Entries({ entries, depth }) {
  const [shown, setShown] = useState(ENTRIES);
  return html`
    ${entries
      .slice(0, shown)
      .map(([name, value]) => html`<${Branch} key=${name} name=${name} value=${value} depth=${depth} />`)}
    ${entries.length > shown && html`
      <button class="link" onClick=${() => setShown(shown * 4)}>${formatNumber(entries.length - shown)} more</button>
    `}
  `;
}

export function Tree({ value }) {
  const entries = entriesOf(value);
  return html`
    <div class="tree">
      ${entries?.length ? html`<${Entries} entries=${entries} depth=${0} />` : html`<${Leaf} value=${value} />`}
    </div>
  `;
}

/** A one-line message that can be expanded. */
export function Message({ message, note, open: initiallyOpen = false }) {
  const [open, setOpen] = useState(initiallyOpen);
  return html`
    <details class="message" open=${open} onToggle=${(event) => setOpen(event.currentTarget.open)}>
      <summary>
        <strong>${message.type}</strong>
        <span class="dim mono cut">${open ? "" : summarize(readableBody(message))}</span>
        <span class="dim small">${note}</span>
      </summary>
      ${open && html`<${MessageBody} message=${message} />`}
    </details>
  `;
}

export const MessageBody = ({ message, query }) => html`
  <div class="stack">
    <${Tree} value=${readableBody(message)} />
    <${Facts} of=${[
      ["From", html`<${AgentLink} id=${message.source} query=${query} />`],
      ["To", html`<${AgentLink} id=${message.target} query=${query} />`],
      ["Version", message.version],
      ["Id", html`<span class="mono">${message.id}</span>`],
    ]} />
  </div>
`;
