// The sources, each with the position, rate and lag of its splits, and the records that could not be read.
import { useApi, v1 } from "../api.js";
import { formatNumber, plural } from "../format.js";
import {
  agentRoute,
  Badge,
  Card,
  Empty,
  ErrorNote,
  Heading,
  html,
  Loaded,
  Note,
  routeTo,
  Table,
  Time,
} from "../parts.js";
import { readableBody } from "../records.js";
import { summarize } from "../tree.js";
import { useRef } from "../vendor/hooks.js";

export const path = "sources";
export const title = "Sources";
export const icon = "M3 7h9M3 12h17M3 17h9M16 8l4 4-4 4";

const TONES = { reading: "good", paused: "warn", unavailable: "bad", stopped: "bad" };
// The counts come from heartbeats, so a rate over a single poll would jump.
const RATE_WINDOW_MS = 15_000;
const RATE_WINDOW_MIN_MS = 2000;
const UNREADABLE = "+unreadable";
const UNREADABLE_SPLITS_SHOWN = 4;
const UNREADABLE_RECORDS_SHOWN = 5;

const idOf = (split) => `${split.agent} ${split.participant}`;

/** Returns a function that gives a split's records per second since some recent listing, or null without one. */
function useRates(splits) {
  const samples = useRef([]).current;
  if (samples.at(-1)?.splits !== splits) {
    const started = splits.filter((each) => each.state !== "starting");
    samples.push({ splits, at: performance.now(), counts: new Map(started.map((each) => [idOf(each), each.records])) });
  }
  const now = samples.at(-1).at;
  while (samples.length > 2 && now - samples[0].at > RATE_WINDOW_MS) {
    samples.shift();
  }
  return (split) => {
    // A starting worker reports no records at first, and a restore lowers the count. Neither is a rate.
    const isComparable = ({ counts }) => counts.has(idOf(split)) && counts.get(idOf(split)) <= split.records;
    const first = samples[samples.findLastIndex((sample) => !isComparable(sample)) + 1];
    if (!first || now - first.at < RATE_WINDOW_MIN_MS) {
      return null;
    }
    return (1000 * (split.records - first.counts.get(idOf(split)))) / (now - first.at);
  };
}

const formatRate = (rate) => (rate === null ? "…" : formatNumber(rate < 10 ? +rate.toFixed(1) : Math.round(rate)));

function Bytes({ value }) {
  if (value === null || value === undefined) {
    return html`<span class="dim">none</span>`;
  }
  const text = typeof value === "string" ? value : summarize(value);
  return html`<span class="mono breaks">${text.length > 80 ? `${text.slice(0, 80)}…` : text}</span>`;
}

/** The newest dead letters of one split. */
function UnreadableRecords({ agent, count }) {
  const letters = useApi(v1("dead-letters", { agent, limit: UNREADABLE_RECORDS_SHOWN }));
  // A letter with the rest of a batch has several records, and one that is too large to list has none.
  const withRecord = (letter) => {
    const body = readableBody(letter);
    return { ...letter, record: body?.record ?? body?.records?.[0] ?? {} };
  };
  const rows = (letters.data?.dead_letters ?? []).map(withRecord);
  return html`
    <${Note} tone="warn">
      <strong>${plural(count, "unreadable record")}.</strong>${" "}
      ${count > rows.length && rows.length > 0 && "These are the newest. "}
      <a href=${agentRoute(agent)}>Retry or drop</a>
    <//>
    ${letters.error && html`<${ErrorNote} error=${letters.error} />`}
    <${Table}
      rows=${rows}
      id=${(row) => row.id}
      columns=${[
        ["Split", (row) => row.record.split, "wide"],
        ["Position", (row) => row.record.position, "wide"],
        ["Key", (row) => html`<${Bytes} value=${row.record.key} />`],
        ["Value", (row) => html`<${Bytes} value=${row.record.value} />`, "wide"],
        ["Error", (row) => html`<span class="reason breaks">${row.reason}</span>`],
        ["When", (row) => html`<${Time} ms=${row.at_ms} />`, "wide number"],
      ]}
    />
  `;
}

function Unreadable({ kind }) {
  const keepers = useApi(v1("agents", { kind, search: UNREADABLE, limit: 1000 }));
  const rows = (keepers.data?.agents ?? []).filter((row) => row.dead_letters > 0);
  const others = rows.length - UNREADABLE_SPLITS_SHOWN;
  return html`
    ${keepers.error && html`<${ErrorNote} error=${keepers.error} />`}
    ${rows
      .slice(0, UNREADABLE_SPLITS_SHOWN)
      .map((row) => html`<${UnreadableRecords} key=${row.agent} agent=${row.agent} count=${row.dead_letters} />`)}
    ${others > 0 && html`
      <${Note} tone="warn">
        <a href=${routeTo("agents", { kind })}>Unreadable records in ${plural(others, "more split")}</a>
      <//>
    `}
  `;
}

function Source({ name, splits, rateOf }) {
  const details = [...new Set(splits.map((split) => split.detail).filter(Boolean))];
  const risks = [...new Set(splits.map((split) => split.risk).filter(Boolean))];
  return html`
    <${Card} title=${name}>
      ${details.map((detail) => html`<${Note} key=${detail}>${detail}<//>`)}
      ${risks.map((risk) => html`<${Note} key=${risk} tone="warn"><strong>Records may be lost:</strong> ${risk}<//>`)}
      ${splits.some((split) => split.state === "stopped") && html`
        <${Note}>To accept the loss and read what is left: <code>cleancut sources continue ${name}</code><//>
      `}
      <${Table}
        rows=${splits}
        id=${idOf}
        columns=${[
          ["Split", (split) => split.split || html`<span class="dim">all</span>`, "breaks"],
          ["State", (split) => html`<${Badge} word=${split.state} tone=${TONES[split.state]} />`],
          ["Worker", (split) => split.participant, "wide"],
          ["Position", (split) => split.position, "number"],
          ["Records", (split) => formatNumber(split.records), "wide number"],
          ["Per second", (split) => formatRate(rateOf(split)), "number"],
          ["Lag", (split) => (split.lag === null ? "unknown" : formatNumber(split.lag)), "number"],
        ]}
      />
      <${Unreadable} kind=${`source.${name}`} />
    <//>
  `;
}

function Sources({ splits, unknown }) {
  const names = [...new Set(splits.map((split) => split.source))];
  const rateOf = useRates(splits);
  return html`
    ${unknown.length > 0 && html`<${Note}>Splits may be missing: ${unknown.join(", ")} did not report.<//>`}
    ${names.map((name) => {
      const own = splits.filter((split) => split.source === name);
      return html`<${Source} key=${name} name=${name} splits=${own} rateOf=${rateOf} />`;
    })}
    ${names.length === 0 && html`
      <${Card}>
        <${Empty} title="No running worker reports a source">
          Your program declares them: <code>Participant(sources=[KafkaSource(...)])</code>
        <//>
      <//>
    `}
  `;
}

export function View() {
  return html`
    <${Heading} title="Sources" about="The streams and queues that feed the agents." />
    <${Loaded} from=${useApi(v1("sources"))}>${(list) => html`<${Sources} ...${list} />`}<//>
  `;
}
