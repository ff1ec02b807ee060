// Finds the agents of a kind by their state, with fields as columns. The search is in the address, so it can be shared.
import { appState, request, v1 } from "./api.js";
import { formatList, plural } from "./format.js";
import { AgentLink, ApiText, Card, Empty, EpochLink, html, Loaded, navigate, Note, routeWith, Table, Time } from "./parts.js";
import { summarize } from "./tree.js";
import { useEffect, useState } from "./vendor/hooks.js";

const WHERE = "where.";
const PAGE_SIZE = 50;
const DEFAULT_COLUMNS = 6;
const FIND = v1(["agents", "find"]);

/** A changed search begins at the first page. */
const searchWith = (query) => routeWith({ ...query, after: "", page_of: "" });
const conditionsIn = (query) => Object.entries(query).filter(([key]) => key.startsWith(WHERE));

/** The filtered fields come first, and are all shown. */
const defaultColumns = (filtered, known) =>
  [...new Set([...filtered, ...known])].slice(0, Math.max(DEFAULT_COLUMNS, filtered.length));

/** Fetches a page of rows from one epoch. A response may be short although more follow. */
async function search({ kind, fields, epoch, page_of: pageOf, after, as_saved: asSaved, ...rest }, signal) {
  const ask = (body) => request(FIND, { body: { kind, text: true, as_saved: Boolean(asSaved), ...body }, signal });
  const where = Object.fromEntries(conditionsIn(rest).map(([key, text]) => [key.slice(WHERE.length), text]));
  const found = { ...(await ask({ epoch: pageOf ?? epoch, limit: 1 })), agents: [], unreadable: [], more: true, after };
  found.columns = fields?.split(",").filter(Boolean) ?? defaultColumns(Object.keys(where), found.known_fields);
  while (found.more && found.agents.length + found.unreadable.length < PAGE_SIZE) {
    const limit = PAGE_SIZE - found.agents.length;
    const page = await ask({ where, fields: found.columns, epoch: String(found.epoch), after: found.after, limit });
    found.agents.push(...page.agents);
    found.unreadable.push(...page.unreadable);
    found.more = page.more;
    found.after = page.after;
  }
  return found;
}

/** Returns `[{data, error}, repeat]`. A search takes an epoch, so it is never polled. */
function useSearch(query) {
  const [result, setResult] = useState({});
  const [round, setRound] = useState(0);
  useEffect(() => {
    const stop = new AbortController();
    setResult({});
    search(query, stop.signal)
      .then(
        (data) => ({ data }),
        (error) => ({ error }),
      )
      .then((outcome) => stop.signal.aborted || setResult(outcome));
    return () => stop.abort();
  }, [JSON.stringify(query), round]);
  return [result, () => setRound(round + 1)];
}

function Conditions({ query, known = [] }) {
  function add(event) {
    event.preventDefault();
    const { field, equals } = event.target;
    navigate(searchWith({ [WHERE + field.value.trim()]: equals.value.trim() }));
    event.target.reset();
  }
  return html`
    <form class="row bottom filters" onSubmit=${add}>
      <label><span class="dim">Field</span><input name="field" list="fields" required autocomplete="off" /></label>
      <datalist id="fields">${known.map((name) => html`<option value=${name} />`)}</datalist>
      <label><span class="dim">Equals</span><input name="equals" required pattern=".*\\S.*" autocapitalize="off" /></label>
      <button>Filter</button>
    </form>
    ${conditionsIn(query).length > 0 && html`
      <div class="row">
        ${conditionsIn(query).map(
          ([key, text]) => html`
            <a class="badge accent cut label" href=${searchWith({ [key]: "" })} title="Remove this filter">
              ${key.slice(WHERE.length)}=${text} ×
            </a>
          `,
        )}
      </div>
    `}
  `;
}

function ColumnPicker({ found: { columns, known_fields: known, epoch } }) {
  function toggle(name) {
    const chosen = columns.includes(name) ? columns.filter((other) => other !== name) : [...columns, name];
    // An empty parameter would bring the default columns back.
    navigate(routeWith({ fields: chosen.join() || ",", page_of: epoch }));
  }
  return html`
    <div class="item line" role="group" aria-label="Columns">
      <div class="row column-picker">
        <span class="dim">Columns</span>
        ${[...new Set([...known, ...columns])].map(
          (name) => html`
            <label class="check">
              <input type="checkbox" checked=${columns.includes(name)} onChange=${() => toggle(name)} />${name}
            </label>
          `,
        )}
      </div>
    </div>
  `;
}

const Unreadable = ({ rows, query }) => html`
  <${Note} tone="warn">
    <strong>${plural(rows.length, "agent")} could not be read, and may match:</strong>${" "}
    ${formatList(rows.map((row) => row.agent))}
    <p><${ApiText} text=${rows[0].why} /></p>
    ${!query.as_saved && html`<a href=${searchWith({ as_saved: 1 })}>Read older state versions as they were saved</a>`}
  <//>
`;

const cell = (value) => (typeof value === "string" ? html`<div class="brief">${value}</div>` : summarize(value));

function emptyTitle(found) {
  if (found.unreadable.length > 0) return "None among those that could be read";
  return found.more ? "None so far" : "No such agents";
}

const Rows = ({ found, query }) => html`
  <${ColumnPicker} found=${found} />
  ${found.unreadable.length > 0 && html`<${Unreadable} rows=${found.unreadable} query=${query} />`}
  <${Table}
    rows=${found.agents}
    id=${(row) => row.agent}
    empty=${html`<${Empty} title=${emptyTitle(found)} />`}
    columns=${[
      ["Agent", (row) => html`<${AgentLink} id=${row.agent} query=${query.epoch && { at: found.epoch }} />`],
      ...found.columns.map((name) => [name, (row) => cell(row.fields[name])]),
    ]}
  />
  ${(query.after || found.more) && html`
    <footer class="row">
      ${query.after && html`<a class="button" href=${routeWith({ after: "" })}>First</a>`}
      ${found.more && html`<a class="button" href=${routeWith({ after: found.after, page_of: found.epoch })}>Next</a>`}
    </footer>
  `}
`;

/** `query.epoch` is an epoch that the user has chosen. `query.page_of` keeps all pages of one search in its epoch. */
export function Find({ query }) {
  const [result, repeat] = useSearch(query);
  const { data, error } = result;
  const searchNow = () => (query.epoch || query.page_of ? navigate(searchWith({ epoch: "" })) : repeat());
  const tools = html`
    ${data && html`
      <span class="dim small">as in <${EpochLink} number=${data.epoch} />, <${Time} ms=${data.taken_at_ms} exact /></span>
    `}
    ${error?.code === "not-ready" && html`<a class="button" href=${searchWith({ epoch: "latest" })}>Use the last epoch</a>`}
    ${!appState.status.stopped && html`<button type="button" onClick=${searchNow}>Refresh</button>`}
  `;
  return html`
    <${Conditions} query=${query} known=${data?.known_fields} />
    <${Card} title="Matches" tools=${tools}>
      <${Loaded} from=${result}>${() => html`<${Rows} found=${data} query=${query} />`}<//>
    <//>
  `;
}
