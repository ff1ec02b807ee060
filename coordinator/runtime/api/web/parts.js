// Components and hooks shared by the views.
import { address, isAlone, known, refresh } from "./api.js";
import { useEffect, useLayoutEffect, useRef, useState } from "./vendor/hooks.js";
import htm from "./vendor/htm.js";
import { h } from "./vendor/preact.js";
import { ago, clock, listed, sentence } from "./words.js";

// Text only ever becomes a text node. Characters that a reader cannot see (controls, direction marks) are spelled out.
const UNSEEN = /[\u0000-\u0008\u000b-\u001f\u007f-\u009f\u00ad\u061c\u200b\u200e\u200f\u2028-\u202e\u2060-\u2069\ufeff\ufff9-\ufffb]/g;
const seen = (child) => Array.isArray(child) ? child.map(seen)
  : typeof child === "string" ? child.replace(UNSEEN, (each) => `\\u${each.charCodeAt(0).toString(16).padStart(4, "0")}`) : child;
export const html = htm.bind((type, props, ...children) => h(type, props, ...seen(children)));

// --- addresses ---

export const to = (parts, query) => `#${address([parts].flat(), query)}`;
export const toAgent = (agent, query) => to(["agents", ...agent.split("/")], query);

export function here() {
  const [path, query = ""] = location.hash.replace(/^#\/?/, "").split(/\?(.*)/s);
  const decoded = (part) => { try { return decodeURIComponent(part); } catch { return part; } };
  return { parts: path.split("/").filter(Boolean).map(decoded), query: Object.fromEntries(new URLSearchParams(query)) };
}

/** This view's address with other parameters. */
export const changed = (query) => to(here().parts, { ...here().query, ...query });
export const go = (hash, { replace = false } = {}) => location[replace ? "replace" : "assign"](hash);

export const Agent = ({ id, query }) => id.startsWith("outside/") ? html`<span class="dim">outside</span>` : html`<a href=${toAgent(id, query)}>${id}</a>`;
export const Epoch = ({ number }) => number ? html`<a href=${to(["epochs", number])}>epoch ${number}</a>` : "the start";
export const Task = ({ token }) => token && html`<a href=${to(["tasks", token])} title=${token}>task ${token.length > 24 ? `${token.slice(0, 12)}…` : token}</a>`;

// --- basic components ---

const TONES = {
  good: "committed done member up matched added answered resolved settled",
  busy: "started sealed running fencing restoring joining leaving open migrated",
  warn: "in-doubt diverged cancelled expired undone missing changed waiting paused superseded",
  bad: "aborted failed lost down stopped dead-letter rejected refused unclaimed removed dropped",
};
export const toneOf = (word) => Object.keys(TONES).find((tone) => TONES[tone].split(" ").includes(word)) ?? "plain";
export const Badge = ({ word, tone = toneOf(word) }) => html`<span class="badge ${tone}">${word.replace(/^(in|dead)-/, "$1 ")}</span>`;
export const Savepoints = ({ names }) => names.map((name) => html`<span class="badge accent name">${name}</span>`);
export const Icon = ({ path }) => html`<svg class="icon" viewBox="0 0 24 24" aria-hidden="true"><path d=${path} /></svg>`;
export const Time = ({ ms, exact }) => ms ? html`<time title=${new Date(ms).toISOString()}>${exact ? clock(ms) : ago(ms)}</time>` : "";
/** Renders an API message, formatting the commands between backticks. */
export const Said = ({ text }) => text.split("`").map((part, index) => index % 2 ? html`<code>${part}</code>` : seen(part));

export function Heading({ title, up, badges, about, children }) {
  useEffect(() => { document.title = `${title} · ${known.status?.cluster ?? "Cleancut"}`; }, [title]);
  return html`<header class="heading">
    <div>
      ${up && html`<a class="up" href=${up[1]}>${up[0]}</a>`}
      <div class="row"><h1>${title}</h1>${badges}</div>
      ${about && html`<p class="dim">${about}</p>`}
    </div>
    <div class="row">${children}</div>
  </header>`;
}

export const Card = ({ title, count, tools, children }) => html`<section class="card" aria-label=${title}>
  ${title && html`<header><h2>${title} ${count ? html`<span class="count">${count}</span>` : ""}</h2><div class="row">${tools}</div></header>`}
  ${children}
</section>`;

export const Empty = ({ title, children }) => html`<div class="empty"><strong>${title}</strong>${children && html`<p>${children}</p>`}</div>`;
export const Note = ({ tone = "plain", children }) => html`<div class="note ${tone}" role=${tone === "bad" ? "alert" : null}>${children}</div>`;
export const Undone = ({ record }) => record?.undone && html`<${Note} tone="warn"><strong>Epoch ${record.epoch} was undone.</strong> An earlier epoch has been restored since, so the current state does not derive from this one.<//>`;
export const Problem = ({ error }) => html`<${Note} tone="bad">
  <strong><${Said} text=${sentence(error.message)} /></strong>${error.hint && html`<p><${Said} text=${sentence(error.hint)} /></p>`}
<//>`;

export const Facts = ({ of, tiles }) => html`<dl class=${tiles ? "tiles" : "facts"}>
  ${of.filter((each) => each && each[1] !== "" && each[1] !== null && each[1] !== undefined).map(([name, value, more]) => html`
    <div key=${name}><dt>${name}</dt><dd>${value}</dd>${more && html`<dd class="dim small">${more}</dd>`}</div>`)}
</dl>`;

/** Renders a `useApi` result with the child function. Errors and unresponsive participants are always shown. */
export const Loaded = ({ from: { data, error }, children }) => html`
  ${error && html`<${Problem} error=${error} />`}
  ${[...new Set(data?.unanswered?.map((each) => each.why))].map((why) => html`<${Note} tone="warn">
    <strong>Something may be missing here.</strong> ${listed(data.unanswered.filter((each) => each.why === why).map((each) => each.participant))}: <${Said} text=${why} /><//>`)}
  ${data ? children(data) : !error && html`<div class="loading" role="status" aria-label="Loading"><i /><i /><i /></div>`}`;

/** `columns` are [title, cell of a row, class]. A cell of class "wide" is left out on a phone, and "Participant" for one folder. */
export function Table({ rows, columns: all, empty, id = (_, index) => index }) {
  const columns = all.filter(([title]) => title !== "Participant" || !isAlone());
  return !rows.length ? empty : html`<div class="scroll"><table>
    <thead><tr>${columns.map(([title, , more]) => html`<th class=${more}>${title}</th>`)}</tr></thead>
    <tbody>${rows.map((row, index) => html`<tr key=${id(row, index)}>${columns.map(([, cell, more]) => html`<td class=${more}>${cell(row)}</td>`)}</tr>`)}</tbody>
  </table></div>`;
}

/** Links to the first page and the next one. The cursor is the parameter `name` of the address. */
export const Pages = ({ name, next, words = ["Newest", "Older"] }) => (here().query[name] || next) ? html`<footer class="row"
  onClick=${({ target }) => target.href && target.closest(".card").scrollIntoView()}>
  ${here().query[name] && html`<a class="button" href=${changed({ [name]: "" })}>${words[0]}</a>`}
  ${next ? html`<a class="button" href=${changed({ [name]: next })}>${words[1]}</a>` : ""}
</footer>` : "";

export const Commands = ({ lines }) => html`<pre class="commands" tabindex="0">${lines.join("\n")}</pre>`;

/** `[ref, width]`: how many pixels the element with that ref has. */
export function useRoom() {
  const box = useRef(), [room, setRoom] = useState(0);
  useLayoutEffect(() => {
    const observer = new ResizeObserver(([entry]) => setRoom(Math.floor(entry.contentRect.width)));
    observer.observe(box.current);
    return () => observer.disconnect();
  }, []);
  return [box, room];
}

const SCALE_MIN = 0.7;

/** A drawing that fills its card. Below `least` pixels it shrinks, then scrolls. The child function gets the width. */
export function Drawing({ label, height, least = 640, children }) {
  const [box, room] = useRoom(), width = Math.max(least, room), scale = Math.max(SCALE_MIN, room / width);
  return html`<div class="scroll drawing" ref=${box}><svg role="group" aria-label=${label} viewBox="0 0 ${width} ${height}" width=${width * scale} height=${height * scale}>
    <defs>${["plain", "accent", "warn"].map((tone) => html`
      <marker id="tip-${tone}" class=${tone} viewBox="0 0 10 10" refX="9" refY="5" markerWidth="9" markerHeight="9" markerUnits="userSpaceOnUse" orient="auto"><path d="M0 1 10 5 0 9z" /></marker>`)}</defs>
    ${children(width)}
  </svg></div>${room > 0 && room < width * SCALE_MIN && html`<footer class="dim small">Scroll sideways to see the rest.</footer>`}`;
}

// --- actions ---

export const isOperator = () => known.me.role === "operator";
export const tell = (words) => dispatchEvent(new CustomEvent("told", { detail: words }));

/** Returns `[run, busy, error]`. `run(work)` runs one action at a time, and displays the message that it returns. */
export function useWork() {
  const [state, setState] = useState({}), busy = useRef(false);
  async function run(work) {
    if (busy.current) return false;
    busy.current = true;
    setState({ busy: true });
    const error = await Promise.resolve().then(work).then((words) => { if (words) tell(words); }, (failure) => failure);
    busy.current = false;
    setState({ error });
    refresh();
    return !error;
  }
  return [run, state.busy, state.error];
}

/** A dialog that is open until it calls `closed`. `does` gets the values of its inputs, and returns whether it may close. */
export function Confirm({ asks, yes, danger, busy, does, closed, children }) {
  const dialog = useRef();
  useLayoutEffect(() => dialog.current.showModal(), []);
  async function submit(event) {
    event.preventDefault();
    if (await does(Object.fromEntries(new FormData(event.target)))) dialog.current?.close();
  }
  // The second half of a double click may land on this dialog, and confirms nothing.
  return html`<dialog ref=${dialog} onClose=${closed} aria-label=${asks}><form onSubmit=${submit}>
    <h2>${asks}</h2>
    ${children}
    <div class="row end">
      <button type="button" onClick=${() => dialog.current.close()}>Close</button>
      <button class=${danger ? "primary danger" : "primary"} aria-busy=${busy} onClick=${(event) => { if (event.detail > 1) event.preventDefault(); }}>${yes}</button>
    </div>
  </form></dialog>`;
}

/** A button for operators. With `asks`, a dialog with the children comes first, and `does` gets the values of its inputs. */
export function Act({ label, does, asks, yes = label, kind = "", danger = kind.includes("danger"), offline = false, children }) {
  const [run, busy, error] = useWork(), [open, setOpen] = useState(false);
  if (!isOperator()) return null;
  const stopped = known.status.stopped && !offline;
  // The second half of a double click may land on the next row, which has moved up.
  const press = async (event) => event.detail > 1 || ((asks || !(await run(does))) && setOpen(true));
  return html`<button type="button" class=${kind} onClick=${press} disabled=${stopped} aria-busy=${busy} title=${stopped ? "Only the running program can do this" : null}>${label}</button>
    ${open && html`<${Confirm} asks=${asks ?? "That did not work"} yes=${asks ? yes : "Try again"} danger=${danger} busy=${busy}
      does=${(values) => run(() => does(values))} closed=${() => setOpen(false)}>${children}${error && html`<${Problem} error=${error} />`}<//>`}`;
}
