// Users' rules, each with its verdicts over time.
import { ask, isAlone, useApi, v1 } from "../api.js";
import { Act, Badge, Card, Drawing, Empty, Epoch, Facts, Heading, html, Loaded, Note, Table, Time, to } from "../parts.js";
import { clock, listed } from "../words.js";
import { TaskTable } from "./tasks.js";

export const path = "rules", title = "Rules", icon = "M12 3 5 6v6c0 4 3 7 7 9 4-2 7-5 7-9V6zM9 12l2 2 4-4";

const TONES = { held: "good", broken: "bad", unknown: "warn" };
const word = (state) => state === "unknown" ? "not known" : state;
const State = ({ state }) => html`<${Badge} word=${word(state)} tone=${TONES[state]} />`;
const epochs = ({ first, last }) => first === last ? `${first}` : `${first} to ${last}`;

function Line({ verdicts }) {
  // One broken epoch must be seen beside a million good ones.
  const weights = verdicts.map((each) => Math.log2(2 + each.last - each.first)), all = weights.reduce((a, b) => a + b);
  return html`<${Drawing} label="Verdicts over time" height=${72} least=${verdicts.length * 12 + 40}>${(width) => {
    let end = 20, free = 0;
    return verdicts.map((each, at) => {
      const x = end, wide = (width - 40) * weights[at] / all, labelled = x >= free && x < width - 150;
      end += wide;
      if (labelled) free = x + 170;
      return html`<a href=${to(["epochs", each.first])} class=${TONES[each.state]} aria-label="${word(each.state)} in epoch ${epochs(each)}">
        <title>${word(each.state)} in epoch ${epochs(each)}</title>
        <rect x=${x} y="16" width=${Math.max(2, wide - 2)} height="22" rx="4" style=${{ fill: "var(--tone)" }} /></a>
        ${labelled && html`<text x=${x} y="58">epoch ${each.first}, ${clock(each.since_ms)}</text>`}`;
    });
  }}<//>`;
}

/** A rule sees only epochs, so all tasks between two of them are suspects. */
function Suspects({ breach: { epoch, since_ms: since, until_ms: until } }) {
  const found = useApi(v1("tasks", { since_ms: since, until_ms: until, limit: 5 }), { every: 30_000 });
  return html`<div class="item line"><p>It was broken by the time of <${Epoch} number=${epoch} />. These tasks were at work ${since ? "since it last held" : "before that"}.</p>
      ${found.data?.more && html`<a class="button" href=${to("tasks", { since, until })}>All of them</a>`}</div>
    <${Loaded} from=${found}>${({ tasks }) => html`<${TaskTable} rows=${tasks} empty=${html`<${Empty} title="No task of that time was found" />`} />`}<//>`;
}

function Rule({ rule }) {
  const holds = rule.otherwise === "hold" && rule.state !== "held", lately = rule.verdicts.filter((each) => each.state !== "held");
  const release = async () => `Outputs may leave up to epoch ${(await ask(v1(["rules", rule.rule, "release"]), { method: "POST" })).through}`;
  return html`<${Card} title=${rule.rule} tools=${html`
    ${holds && html`<${Act} label="Release outputs" asks="Release the held outputs?" yes="Release" kind="danger" does=${release}>
      <p>They leave although ${rule.rule} is ${word(rule.state)}, and cannot be taken back. Later outputs wait as before.</p><//>`}
    <${State} state=${rule.state} />`}>
    ${rule.state !== "held" && (rule.says || holds) && html`<${Note} tone=${TONES[rule.state]}>${rule.says}${holds && html`<p>Outputs wait.</p>`}<//>`}
    ${rule.verdicts.length > 0 && html`<${Line} verdicts=${rule.verdicts} />`}
    <${Table} rows=${lately.toReversed().slice(0, 10)} columns=${[
      ["Verdict", (row) => html`<${State} state=${row.state} />`], ["Epochs", (row) => html`<a href=${to(["epochs", row.first])}>${epochs(row)}</a>`],
      ["It says", (row) => row.says, "wide"], ["Since", (row) => html`<${Time} ms=${row.since_ms} />`, "number dim"],
    ]} />
    ${rule.breach && html`<${Suspects} breach=${rule.breach} />`}
    <footer><${Facts} of=${[
      ["Last held in", rule.last_held && html`<${Epoch} number=${rule.last_held} />`],
      ["Savepoint", rule.savepoint && html`<a href=${to(["epochs", rule.savepoint])}>${rule.savepoint}</a>`],
      ["When it is broken", rule.otherwise], ["Released up to", rule.released_through && html`<${Epoch} number=${rule.released_through} />`], !isAlone() && ["Checked by", listed(rule.hosts) || "none"],
    ]} /></footer><//>`;
}

export function View() {
  return html`<${Heading} title="Rules" about="Invariants that are checked over all agents in each epoch." /><${Loaded} from=${useApi(v1("rules"))}>${({ rules }) => rules.length
    ? rules.map((rule) => html`<${Rule} key=${rule.rule} rule=${rule} />`)
    : html`<${Card}><${Empty} title="No rules">Your program declares them: <code>Participant(..., rules=[...])</code><//><//>`}<//>`;
}
