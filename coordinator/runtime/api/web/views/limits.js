// The limits on steps, each with its use and its queue by tenant.
import { ask, useApi, v1 } from "../api.js";
import { Act, Badge, Card, Empty, Facts, Heading, html, Loaded, Note, Table, to } from "../parts.js";
import { number, plural, sentence, span } from "../words.js";

export const path = "limits", title = "Limits", icon = "M4 18a9 9 0 1 1 16 0M12 14l4-5";

const REASONS = {
  concurrency: "all slots are in use",
  rate: "the request rate is reached",
  tokens: "the token rate is reached",
  "retry-after": "the service has asked for a pause",
  paused: "the limit is paused",
  worker: "their worker does not answer",
  recovery: "a new leader is counting the running steps",
};

const figures = (quota) => Object.entries(quota).filter(([, figure]) => figure).map((pair) => pair.join(" ")).join(", ");
const oldest = (use) => use.waiting ? span(use.oldest_wait_ms) : "none";

/** For a task's page: the limits for which its steps wait. */
export const LimitWaits = ({ waits = [] }) => waits.map((wait) => html`<${Note} key=${wait.limit} tone="warn">
  Waiting for limit <a href=${to("limits")}>${wait.limit}</a>: ${wait.steps
    ? `${plural(wait.steps, "step")}, for up to ${span(wait.oldest_wait_ms)}` : "in its backlog"}.
  ${" "}${sentence(REASONS[wait.blocked_by] ?? "the permit is on its way")}.<//>`);

function Use({ limit: { use, quota, per, fair_by: fairBy } }) {
  const against = (amount, most) => {
    if (!most) return number(amount);
    return per ? `${number(amount)} (${most} per ${per})` : `${number(amount)} of ${most}`;
  };
  const label = [per, fairBy].filter(Boolean).join("/");
  return html`
    ${label && html`<${Table} rows=${use.tenants} id=${(row) => row.tenant} columns=${[
      [sentence(label), (row) => row.tenant || html`<span class="dim">no label</span>`, "wide"],
      ["Running", (row) => number(row.running), "number"],
      ["Waiting", (row) => number(row.waiting), "number"],
      ["Backlog", (row) => number(row.backlog), "number"],
      ["Oldest wait", oldest, "number"],
    ]} />`}
    <footer><${Facts} of=${[
      ["Running", against(use.running, quota.concurrency)],
      ["Requests", quota.rate && against(use.requests, quota.rate)],
      ["Model tokens", quota.tokens && against(use.tokens, quota.tokens)],
      ["Waiting", number(use.waiting)],
      ["Backlog", number(use.backlog)],
      ["Oldest wait", oldest(use)],
      ["Because", REASONS[use.blocked_by]],
    ]} /></footer>`;
}

function Limit({ limit }) {
  const name = limit.limit;
  const send = (action) => async () => {
    await ask(v1(["limits", name, action]), { method: "POST" });
    return `Limit ${name} is ${action}d`;
  };
  const tools = limit.paused
    ? html`<${Act} key="resume" label="Resume" does=${send("resume")} /><${Badge} word="paused" tone="warn" />`
    : html`<${Act} key="pause" label="Pause" asks="Pause ${name}?" does=${send("pause")}>
        <p>Running steps finish. All others that need this limit wait until it is resumed.</p><//>`;
  return html`<${Card} title=${name} tools=${tools}>
    ${figures(limit.quota) !== figures(limit.in_code) && html`<${Note}>
      An operator has changed this limit. The code has ${figures(limit.in_code)}.<//>`}
    ${limit.use
      ? html`<${Use} limit=${limit} />`
      : html`<${Empty} title=${figures(limit.quota)}>Its use is known only while a leader answers.<//>`}<//>`;
}

export function View() {
  const none = html`<${Card}><${Empty} title="No step has used a limit">
    Your program declares them: <code>@limited(Limit("model", concurrency=20))</code><//><//>`;
  return html`<${Heading} title="Limits" about="Quotas that the steps of all workers share." />
    <${Loaded} from=${useApi(v1("limits"))}>${({ limits }) => limits.length
      ? limits.map((limit) => html`<${Limit} key=${limit.limit} limit=${limit} />`)
      : none}<//>`;
}
