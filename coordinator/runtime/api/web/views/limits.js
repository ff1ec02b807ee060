// The limits on steps, each with its use and its queue by tenant.
import { request, useApi, v1 } from "../api.js";
import { capitalize, formatDuration, formatNumber, formatSum, plural } from "../format.js";
import { ActionButton, Badge, Card, Empty, Facts, Heading, html, Loaded, Note, routeTo, Table } from "../parts.js";

export const path = "limits";
export const title = "Limits";
export const icon = "M4 18a9 9 0 1 1 16 0M12 14l4-5";

const REASONS = {
  concurrency: "all slots are in use",
  rate: "the request rate is reached",
  tokens: "the token rate is reached",
  "retry-after": "the service has asked for a pause",
  paused: "the limit is paused",
  worker: "their worker does not answer",
  recovery: "a new leader is counting the running steps",
};

const formatQuota = (quota) =>
  Object.entries(quota)
    .filter(([, figure]) => figure)
    .map((pair) => pair.join(" "))
    .join(", ");

const oldest = (use) => (use.waiting ? formatDuration(use.oldest_wait_ms) : "none");

/** For a task's page: the limits for which its steps wait. */
export const LimitWaits = ({ waits = [] }) =>
  waits.map(
    (wait) => html`
      <${Note} key=${wait.limit} tone="warn">
        Waiting for
        limit <a href=${routeTo("limits")}>${wait.limit}</a>: ${wait.steps
          ? `${plural(wait.steps, "step")}, for up to ${formatDuration(wait.oldest_wait_ms)}`
          : "in its backlog"}. ${capitalize(REASONS[wait.blocked_by] ?? "the permit is on its way")}.
      <//>
    `,
  );

function Use({ limit: { use, quota, per, fair_by: fairBy } }) {
  const formatUse = (amount, allowed) => {
    if (!allowed) {
      return formatSum(amount);
    }
    return per ? `${formatSum(amount)} (${allowed} per ${per})` : `${formatSum(amount)} of ${allowed}`;
  };
  const label = [per, fairBy].filter(Boolean).join("/");
  return html`
    ${label && html`
      <${Table}
        rows=${use.tenants}
        id=${(row) => row.tenant}
        columns=${[
          [capitalize(label), (row) => row.tenant || html`<span class="dim">no label</span>`, "wide"],
          ["Running", (row) => formatNumber(row.running), "number"],
          ["Waiting", (row) => formatNumber(row.waiting), "number"],
          ["Backlog", (row) => formatNumber(row.backlog), "number"],
          ["Oldest wait", oldest, "number"],
        ]}
      />
    `}
    <footer>
      <${Facts} of=${[
        ["Running", formatUse(use.running, quota.concurrency)],
        ["Requests", quota.rate && formatUse(use.requests, quota.rate)],
        ["Model tokens", quota.tokens && formatUse(use.tokens, quota.tokens)],
        ["Waiting", formatNumber(use.waiting)],
        ["Backlog", formatNumber(use.backlog)],
        ["Oldest wait", oldest(use)],
        ["Because", REASONS[use.blocked_by]],
      ]} />
    </footer>
  `;
}

function Limit({ limit }) {
  const name = limit.limit;
  const send = (action) => async () => {
    await request(v1(["limits", name, action]), { method: "POST" });
    return `Limit ${name} is ${action}d`;
  };
  const tools = limit.paused
    ? html`
        <${ActionButton} key="resume" label="Resume" action=${send("resume")} />
        <${Badge} word="paused" tone="warn" />
      `
    : html`
        <${ActionButton} key="pause" label="Pause" prompt="Pause ${name}?" action=${send("pause")}>
          <p>Running steps finish. All others that need this limit wait until it is resumed.</p>
        <//>
      `;
  return html`
    <${Card} title=${name} tools=${tools}>
      ${formatQuota(limit.quota) !== formatQuota(limit.in_code) && html`
        <${Note}>An operator has changed this limit. The code has ${formatQuota(limit.in_code)}.<//>
      `}
      ${limit.use
        ? html`<${Use} limit=${limit} />`
        : html`<${Empty} title=${formatQuota(limit.quota)}>Its use is known only while a leader answers.<//>`}
    <//>
  `;
}

export function View() {
  const none = html`
    <${Card}>
      <${Empty} title="No step has used a limit">
        Your program declares them: <code>@limited(Limit("model", concurrency=20))</code>
      <//>
    <//>
  `;
  return html`
    <${Heading} title="Limits" about="Quotas that the steps of all workers share." />
    <${Loaded} from=${useApi(v1("limits"))}>
      ${({ limits }) =>
        limits.length ? limits.map((limit) => html`<${Limit} key=${limit.limit} limit=${limit} />`) : none}
    <//>
  `;
}
