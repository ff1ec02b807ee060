// The sources, each with the position and lag of its splits.
import { useApi, v1 } from "../api.js";
import { formatNumber } from "../format.js";
import { Badge, Card, Empty, Heading, html, Loaded, Note, Table } from "../parts.js";

export const path = "sources";
export const title = "Sources";
export const icon = "M3 7h9M3 12h17M3 17h9M16 8l4 4-4 4";

const TONES = { reading: "good", paused: "warn", unavailable: "bad", stopped: "bad" };

function Source({ name, splits }) {
  const details = [...new Set(splits.map((split) => split.detail).filter(Boolean))];
  return html`
    <${Card} title=${name}>
      ${details.map((detail) => html`<${Note} key=${detail}>${detail}<//>`)}
      ${splits.some((split) => split.state === "stopped") && html`
        <${Note}>To accept the loss and read what is left: <code>cleancut sources continue ${name}</code><//>
      `}
      <${Table}
        rows=${splits}
        id=${(split) => `${split.agent} ${split.participant}`}
        columns=${[
          ["Split", (split) => split.split || html`<span class="dim">all</span>`, "wide"],
          ["State", (split) => html`<${Badge} word=${split.state} tone=${TONES[split.state]} />`],
          ["Worker", (split) => split.participant],
          ["Position", (split) => split.position, "number"],
          ["Records", (split) => formatNumber(split.records), "number"],
          ["Lag", (split) => (split.lag === null ? "unknown" : formatNumber(split.lag)), "number"],
        ]}
      />
    <//>
  `;
}

function Sources({ splits, unknown }) {
  const names = [...new Set(splits.map((split) => split.source))];
  return html`
    ${unknown.length > 0 && html`<${Note}>Splits may be missing: ${unknown.join(", ")} did not report.<//>`}
    ${names.map(
      (name) => html`<${Source} key=${name} name=${name} splits=${splits.filter((split) => split.source === name)} />`,
    )}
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
