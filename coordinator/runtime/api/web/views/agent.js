// One agent: its current or past state, changes, pending work, history and live stream.
import { ask, isAlone, known, ofAgent, useApi, v1 } from "../api.js";
import { fileDifferences } from "../files.js";
import { Badge, Card, changed, Empty, Epoch, go, Heading, html, Loaded, Note, Pages, Problem, Table, Task, to, Undone } from "../parts.js";
import { Branch, brief, entriesOf, Message, Tree } from "../tree.js";
import { TurnList } from "../turns.js";
import { useEffect, useState } from "../vendor/hooks.js";
import { busyPath, busyRow, Cancel, Resume, Waiting, waitsFor } from "../waiting.js";
import { clock, number, plural, sentence, span } from "../words.js";
import { standing } from "./agents.js";

export const path = "agents/:kind/:name", under = "agents";

const PAGE = 100, COMPARED = 1000;
const inEpoch = (agent, epoch, page) => v1(["epochs", epoch, "state"], { agent, ...page });

/** Loads an agent at an epoch, or now. If it is not in memory, the newest epoch has its current state. */
function useAgent(agent, at, page, wanted = true) {
  const { stopped, recovery } = known.status;
  const live = useApi(wanted && !at && !stopped && ofAgent(agent, "state", page), { every: 2000 });
  const asleep = live.error?.code === "not-in-memory", away = stopped || asleep || live.error?.code === "not-connected";
  const epoch = at ?? (away ? recovery.epoch : null), stored = useApi(wanted && epoch && inEpoch(agent, epoch, page), { every: 0 });
  if (epoch === 0) return { error: { code: "no-agent", message: `no epoch has ${agent} yet` } };
  return epoch ? { ...stored, asleep, trouble: !asleep && live.error } : live;
}

function EpochChoice({ label, name, value, now = true }) {
  const newest = known.status.epochs.newest_committed;
  const lists = [useApi(v1("epochs", { limit: 200 }), { every: 10_000 }), useApi(v1("epochs", { named: 1, limit: 256 }), { every: 10_000 })];
  const epochs = new Map([[value], [String(newest)]].filter(([each]) => each && each !== "0"));
  for (const row of lists.flatMap((each) => each.data?.epochs ?? [])) if (row.state === "committed") epochs.set(String(row.epoch), row);
  return html`<label class="check"><span class="dim">${label}</span>
    <select aria-label=${label} value=${value ?? ""} onChange=${(event) => go(changed({ [name]: event.target.value, offset: "" }))}>
      ${now && html`<option value="">Now</option>`}
      ${[...epochs].sort(([a], [b]) => b - a).map(([epoch, row]) => html`<option key=${epoch} value=${epoch}>
        ${[`Epoch ${epoch}`, row && clock(row.started_at_ms), ...(row?.names ?? []), row?.undone && "undone"].filter(Boolean).join(" · ")}</option>`)}
    </select></label>`;
}

const Next = ({ offset = 0, count }) => html`<${Pages} name="offset" next=${+offset + PAGE < count && +offset + PAGE} words=${["First", "Next"]} />`;

function State({ found, query: { field, key, offset } }) {
  const fields = Object.entries(found.fields);
  const find = (event) => { event.preventDefault(); go(changed({ key: event.target.key.value, offset: "" })); };
  return html`${field && html`<form class="item line" onSubmit=${find}><a href=${changed({ field: "", key: "", offset: "" })}>All fields</a>
      ${!Array.isArray(found.fields[field]) && html`<input name="key" aria-label="Key" placeholder="Go to a key" defaultValue=${key} />`}</form>`}
    ${fields.length ? html`<div class="tree item">${fields.map(([name, value]) => html`
      <${Branch} key=${name} name=${name} value=${value} count=${found.counts[name]} first=${+(offset ?? 0)}
        more=${!field && html`<a href=${changed({ field: name })}>Browse all ${number(found.counts[name] ?? 0)}</a>`} />`)}</div>`
    : html`<${Empty} title="No saved state">The agent has no saved field with a value.<//>`}
    ${field && !key && html`<${Next} offset=${offset} count=${found.counts[field]} />`}`;
}

const Mailbox = ({ found, query: { offset } }) => !found.mailbox.length ? html`<${Empty} title="The mailbox is empty">Messages wait here until their turn has committed.<//>`
  : html`${found.mailbox.map((each, at) => html`<div class="item" key=${each.id}>
      <${Message} message=${each} note=${found.running && !at && !offset ? html`<${Badge} word="running" />` : `from ${each.source.replace(/^outside\/.*/, "outside")}`} /></div>`)}
    <${Next} offset=${offset} count=${found.mailbox_count} />`;

const Timers = ({ found, query: { offset } }) => !found.timers.length ? html`<${Empty} title="No timer is set" />`
  : html`${found.timers.map((each) => html`<div class="item" key=${each.id}>
      <${Message} message=${each} note=${[each.key, `in ${span(each.in_ms)}`, each.every && `every ${each.every}`].filter(Boolean).join(" · ")} /></div>`)}
    <${Next} offset=${offset} count=${found.timers_count} />`;

/** Computes a diff in the API's format. The API compares only epochs, not an epoch with the live state. */
function* differences(before, after, place = []) {
  const [had, has] = [before, after].map((each) => entriesOf(each));
  if (had && has && Array.isArray(before) === Array.isArray(after)) {
    const old = new Map(had), present = new Map(has);
    for (const key of new Set([...old.keys(), ...present.keys()])) yield* differences(old.get(key), present.get(key), [...place, key]);
  } else if (JSON.stringify(before) !== JSON.stringify(after)) {
    yield { kind: "state", path: place, before, after, change: before === undefined ? "added" : after === undefined ? "removed" : "changed" };
  }
}

const isTree = (row) => row.kind === "state" && row.path.length === 1 && /^b3:[0-9a-f]{64}$/.test(row.after);

const Files = ({ row, note }) => html`<${Card} title=${`Workspace ${row.path[0]}`} count=${row.workspace.files.length + row.workspace.more}>
  ${note && html`<${Note}>${note}<//>`}${fileDifferences(row.workspace)}<//>`;

/** Files are read from the store, so the newest epoch stands for the present. */
function FilesUntilNow({ agent, row, since, newest }) {
  const found = useApi(v1(["epochs", newest, "changes", since], { agent, field: row.path[0] }), { every: 0 });
  if (found.error && found.error.code !== "no-agent") return html`<${Problem} error=${found.error} />`;
  const stored = found.data?.changes[0] ?? { path: row.path, workspace: { files: [], more: 0 } };
  const note = stored.after !== row.after && `Files have changed after epoch ${newest}. They are shown when the next epoch has them.`;
  return (found.data || found.error) && stored.workspace && html`<${Files} row=${stored} note=${note} />`;
}

function Changes({ agent, query: { at, since: given, offset } }) {
  const { epoch: newest } = known.status.recovery;
  const earlier = useApi(!given && at && v1("epochs", { before: at, limit: 50 }), { every: 0 });
  const [first] = useState(newest), since = given ?? (at ? earlier.data?.epochs.find((each) => each.state === "committed")?.epoch : first || newest);
  const now = useAgent(agent, undefined, { limit: COMPARED }, !at), until = at ?? now.data?.epoch, live = !until && now.data;
  const between = useApi(since && until && v1(["epochs", until, "changes", since], { agent, limit: PAGE, offset }), { every: 0 });
  const then = useAgent(agent, since, { limit: COMPARED }, Boolean(since && live)), old = then.error?.code === "no-agent" ? { fields: {}, counts: {} } : then.data;
  // A field that does not fit into one page would seem to have lost and gained entries.
  const large = live && old ? Object.keys({ ...old.counts, ...live.counts }).filter((name) =>
    old.counts[name] > COMPARED || live.counts[name] > COMPARED || live.fields[name]?.left_out_bytes) : [];
  const changes = live && old && [...differences(old.fields, live.fields)].filter((each) => !large.includes(each.path[0]));
  const found = until ? between : changes ? { data: { count: changes.length, changes: changes.slice(+(offset ?? 0)).slice(0, PAGE) } } : { error: now.error ?? then.error };
  const side = (name) => (row) => row[name] === undefined ? "" : isTree(row) && row[name] ? html`<span class="mono dim" title=${row[name]}>${String(row[name]).slice(0, 15)}</span>`
    : row.kind === "state" ? html`<div class=${name}><${Tree} value=${row[name]} /></div>`
    : html`<span class="mono ${name}">${row[name].type} ${brief(row[name].body ?? row[name].question ?? row[name].payload ?? row[name])}</span>`;
  const tools = html`<${EpochChoice} label="From" name="since" value=${since && String(since)} now=${false} /><${EpochChoice} label="To" name="at" value=${at} />`;
  return html`<${Card} title="Changes" count=${found.data?.count} tools=${tools}>
    ${large.length > 0 && html`<${Note} tone="warn">Too large to compare with the present: ${large.join(", ")}. Choose two epochs.<//>`}
    ${!since && (!at || earlier.data) ? html`<${Empty} title="There is no earlier epoch to compare with" />` : html`<${Loaded} from=${found}>${({ changes: rows, count }) => html`
      <${Table} rows=${rows} id=${(row, index) => `${row.path}-${index}`} empty=${html`<${Empty} title="Nothing has changed">Choose an earlier epoch to look further back.<//>`} columns=${[
        ["Where", (row) => html`<span class="mono">${row.kind === "state" ? row.path.map((each, index) => index ? `[${brief(each)}]` : each).join("") : row.kind.replace("_", " ")}</span>`],
        ["Change", (row) => html`<${Badge} word=${row.change} />`, "wide"], ["Before", side("before")], ["After", side("after")],
      ]} /><${Next} offset=${offset} count=${count} />`}<//>`}
  <//>
  ${found.data?.changes.map((row) => row.workspace ? html`<${Files} row=${row} />`
    : live && isTree(row) && html`<${FilesUntilNow} agent=${agent} row=${row} since=${since} newest=${newest} />`)}`;
}

function History({ agent, query: { before } }) {
  const found = useApi(ofAgent(agent, "history", { limit: 50, before }));
  return html`<${Card} title="History"><${Loaded} from=${found}>${({ turns, more, kept }) => html`
    ${turns.length ? html`<${TurnList} turns=${turns.toReversed()} />` : html`<${Empty} title="No turns are recorded">
      ${kept === false ? "No history is kept." : "Each turn leaves a record here when it has ended."}<//>`}
    <${Pages} name="before" next=${more && turns[0]?.number} />`}<//><//>`;
}

/** What is streamed for the call that a turn belongs to. It stays when the turn has ended, until the next one begins. */
function Stream({ agent, turn: running }) {
  const [turn, setTurn] = useState(running), [{ items, error }, setHeard] = useState({ items: [] });
  useEffect(() => { if (running) setTurn(running); }, [running?.message]);
  const follows = turn && turn.message === running?.message;
  useEffect(() => {
    if (!turn) return undefined;
    const stop = new AbortController();
    (async () => {
      // Once the turn has ended, its last items are read without a wait.
      for (let after = "", heard = []; !stop.signal.aborted;) {
        const query = { wait: follows ? "5s" : "0s", after };
        const route = turn.source.startsWith("outside/") || !turn.token ? ofAgent(agent, ["streams", turn.message], query) : v1(["streams", turn.token], query);
        const page = await ask(route, { signal: stop.signal }).catch((failure) => ({ events: [], failure }));
        if (stop.signal.aborted) return;
        for (const { id, event, data } of page.events) {
          after = id;
          if (event === "restarted") heard = [];
          else heard.push(event === "missed" ? { left_out: plural(data.count, "item") } : data);
        }
        if (follows || page.events.length) setHeard({ items: [...heard], error: page.failure?.status === 404 ? null : page.failure });
        if (!follows && !page.events.length) return;
        await new Promise((done) => setTimeout(done, page.events.length ? 60 : 500));
      }
    })();
    return () => stop.abort();
  }, [turn?.message, follows]);
  return html`<${Card} title="Stream" tools=${turn && html`<${Task} token=${turn.token} /><${Badge} word=${follows ? "live" : "ended"} tone=${follows ? "busy" : "plain"} />`}>
    ${error && html`<${Problem} error=${error} />`}
    ${items.length ? html`<div class="item stream" role="log">${items.map((each) => typeof each === "string" ? each : html`<div class="mono dim">${brief(each, 2000)}</div>`)}</div>`
    : html`<${Empty} title=${follows ? "This turn has streamed nothing yet" : "No turn is running"}>What the agent gives to <code>ctx.stream</code> during a call appears here as it comes.<//>`}
  <//>`;
}

const PARTS = { state: State, mailbox: Mailbox, timers: Timers };

export function View({ kind, name, query }) {
  const agent = `${kind}/${name}`, { tab = "state", at, field, key, offset } = query, Part = Object.hasOwn(PARTS, tab) && PARTS[tab];
  const found = useAgent(agent, at, { limit: PAGE, ...(Part && { field, key, offset }) }), { data } = found;
  const busy = busyRow(useApi(busyPath(agent), { every: tab === "stream" ? 500 : 2000 }).data, agent);
  const word = !data || at ? "" : known.status.stopped || found.trouble ? "not running" : data.dead ? "stopped" : busy ? standing(busy) : found.asleep ? "asleep" : data.mailbox_count ? "waiting" : "idle";
  const about = data && html`<span class="meta">${!isAlone() && html`<span>on ${data.participant}</span>`}<span>state version ${data.state_version}</span>
    ${busy && html`<span>handles ${busy.turn.type}</span><${Task} token=${busy.turn.task} />${waitsFor(busy) && html`<span>waits for ${waitsFor(busy)}</span>`}`}</span>`;
  const epochs = [at, tab === "changes" && query.since].map((each) => useApi(each && v1(["epochs", each]), { every: 10_000 }).data);
  const counts = { mailbox: data?.mailbox_count, timers: data?.timers_count }, absent = found.error?.code === "no-agent";
  return html`<${Heading} title=${agent} up=${["Agents", to("agents")]} badges=${word && html`<${Badge} word=${word} />`} about=${about}>
      ${busy && html`<${Cancel} row=${busy} />`}${word === "stopped" && html`<${Resume} agent=${agent} />`}
    <//>
    ${data?.stop_reason && html`<${Note} tone="bad"><strong>It has stopped.</strong> ${data.stop_reason}<//>`}
    ${found.trouble && html`<${Problem} error=${found.trouble} />`}
    ${(!absent || known.status.stopped) && html`<${Waiting} agent=${agent} />`}
    <nav class="tabs" aria-label="Parts of the agent">${["state", "changes", "mailbox", "timers", "history", "stream"].map((each) => html`
      <a href=${to(["agents", kind, name], { tab: each === "state" ? "" : each, at })} aria-current=${each === tab ? "page" : null}>
        ${sentence(each)}${counts[each] > 0 && html`<span class="count">${number(counts[each])}</span>`}</a>`)}</nav>
    ${(Part || tab === "changes") && epochs.map((each) => html`<${Undone} record=${each} />`)}
    ${tab === "changes" && html`<${Changes} agent=${agent} query=${query} />`}
    ${tab === "history" && html`<${History} agent=${agent} query=${query} />`}
    ${tab === "stream" && html`<${Stream} agent=${agent} turn=${busy?.turn} />`}
    ${Part && html`<${Card} title=${sentence(tab)} tools=${html`${data?.epoch && !at && html`<span class="dim small">as in <${Epoch} number=${data.epoch} />${!found.asleep && ", without later turns"}</span>`}<${EpochChoice} label="At" name="at" value=${at} />`}>
      ${absent ? html`<${Empty} title=${at ? `Epoch ${at} does not have this agent` : known.status.stopped ? "The newest epoch does not have this agent" : "There is no such agent"}>${sentence(found.error.message)}.<//>`
      : html`<${Loaded} from=${found}>${() => html`<${Part} found=${data} query=${query} />`}<//>`}
    <//>`}`;
}
