// Users' rules, each with its verdicts over time.
import { isFolderMode, request, useApi, v1 } from "../api.js";
import { formatList, formatTime } from "../format.js";
import {
  ActionButton,
  Badge,
  Card,
  Drawing,
  Empty,
  EpochLink,
  Facts,
  Heading,
  html,
  Loaded,
  Note,
  routeTo,
  Table,
  Time,
} from "../parts.js";
import { TaskTable } from "./tasks.js";

export const path = "rules";
export const title = "Rules";
export const icon = "M12 3 5 6v6c0 4 3 7 7 9 4-2 7-5 7-9V6zM9 12l2 2 4-4";

const TONES = { held: "good", broken: "bad", unknown: "warn" };
const verdictLabel = (state) => (state === "unknown" ? "not known" : state);
const State = ({ state }) => html`<${Badge} word=${verdictLabel(state)} tone=${TONES[state]} />`;
const epochs = ({ first, last }) => (first === last ? `${first}` : `${first} to ${last}`);

function VerdictTimeline({ verdicts }) {
  // Widths are logarithmic, so that one broken epoch is visible beside a million good ones.
  const weights = verdicts.map((verdict) => Math.log2(2 + verdict.last - verdict.first));
  const totalWeight = weights.reduce((a, b) => a + b);
  return html`
    <${Drawing} label="Verdicts over time" height=${72} minWidth=${verdicts.length * 12 + 40}>
      ${(width) => {
        let end = 20;
        let nextLabelX = 0;
        return verdicts.map((verdict, index) => {
          const x = end;
          const barWidth = ((width - 40) * weights[index]) / totalWeight;
          const labelled = x >= nextLabelX && x < width - 150;
          end += barWidth;
          if (labelled) {
            nextLabelX = x + 170;
          }
          return html`
            <a
              href=${routeTo(["epochs", verdict.first])}
              class=${TONES[verdict.state]}
              aria-label="${verdictLabel(verdict.state)} in epoch ${epochs(verdict)}"
            >
              <title>${verdictLabel(verdict.state)} in epoch ${epochs(verdict)}</title>
              <rect
                x=${x}
                y="16"
                width=${Math.max(2, barWidth - 2)}
                height="22"
                rx="4"
                style=${{ fill: "var(--tone)" }}
              />
            </a>
            ${labelled && html`<text x=${x} y="58">epoch ${verdict.first}, ${formatTime(verdict.since_ms)}</text>`}
          `;
        });
      }}
    <//>
  `;
}

/** A rule sees only epochs, so all tasks between two of them are suspects. */
function Suspects({ breach: { epoch, since_ms: since, until_ms: until } }) {
  const result = useApi(v1("tasks", { since_ms: since, until_ms: until, limit: 5, progress: 1 }), { every: 30_000 });
  return html`
    <div class="item line">
      <p>
        It was broken by the time of <${EpochLink} number=${epoch} />. These tasks were at
        work ${since ? "since it last held" : "before that"}.
      </p>
      ${result.data?.more && html`<a class="button" href=${routeTo("tasks", { since, until })}>All of them</a>`}
    </div>
    <${Loaded} from=${result}>
      ${({ tasks }) => html`
        <${TaskTable} rows=${tasks} empty=${html`<${Empty} title="No task of that time was found" />`} />
      `}
    <//>
  `;
}

function Rule({ rule }) {
  const withholdsOutputs = rule.otherwise === "hold" && rule.state !== "held";
  const violations = rule.verdicts.filter((verdict) => verdict.state !== "held");
  const release = async () =>
    `Outputs may leave up to epoch ${(await request(v1(["rules", rule.rule, "release"]), { method: "POST" })).through}`;
  return html`
    <${Card}
      title=${rule.rule}
      tools=${html`
        ${withholdsOutputs && html`
          <${ActionButton}
            label="Release outputs"
            prompt="Release the held outputs?"
            confirmLabel="Release"
            kind="danger"
            action=${release}
          >
            <p>
              They leave although ${rule.rule} is ${verdictLabel(rule.state)}, and cannot be taken back. Later outputs
              wait as before.
            </p>
          <//>
        `}
        <${State} state=${rule.state} />
      `}
    >
      ${rule.state !== "held" && (rule.says || withholdsOutputs) && html`
        <${Note} tone=${TONES[rule.state]}>${rule.says}${withholdsOutputs && html`<p>Outputs wait.</p>`}<//>
      `}
      ${rule.verdicts.length > 0 && html`<${VerdictTimeline} verdicts=${rule.verdicts} />`}
      <${Table}
        rows=${violations.toReversed().slice(0, 10)}
        columns=${[
          ["Verdict", (row) => html`<${State} state=${row.state} />`],
          ["Epochs", (row) => html`<a href=${routeTo(["epochs", row.first])}>${epochs(row)}</a>`],
          ["It says", (row) => row.says, "wide"],
          ["Since", (row) => html`<${Time} ms=${row.since_ms} />`, "number dim"],
        ]}
      />
      ${rule.breach && html`<${Suspects} breach=${rule.breach} />`}
      <footer>
        <${Facts} of=${[
          ["Last held in", rule.last_held && html`<${EpochLink} number=${rule.last_held} />`],
          ["Savepoint", rule.savepoint && html`<a href=${routeTo(["epochs", rule.savepoint])}>${rule.savepoint}</a>`],
          ["When it is broken", rule.otherwise],
          ["Released up to", rule.released_through && html`<${EpochLink} number=${rule.released_through} />`],
          !isFolderMode() && ["Checked by", formatList(rule.hosts) || "none"],
        ]} />
      </footer>
    <//>
  `;
}

export function View() {
  return html`
    <${Heading} title="Rules" about="Invariants that are checked over all agents in each epoch." />
    <${Loaded} from=${useApi(v1("rules"))}>
      ${({ rules }) =>
        rules.length
          ? rules.map((rule) => html`<${Rule} key=${rule.rule} rule=${rule} />`)
          : html`
              <${Card}>
                <${Empty} title="No rules">Your program declares them: <code>Participant(..., rules=[...])</code><//>
              <//>
            `}
    <//>
  `;
}
