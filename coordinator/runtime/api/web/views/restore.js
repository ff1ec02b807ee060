// Restores an epoch, after showing a preview.
import { ask, known, useApi, v1 } from "../api.js";
import { Act, Agent, Badge, Card, changed, Commands, Empty, Facts, go, Heading, html, isOperator, Loaded, Note, Said, Savepoints, Table, Time, to, Undone } from "../parts.js";
import { useState } from "../vendor/hooks.js";
import { number, plural, quoted, sentence, span } from "../words.js";

export const path = "epochs/:epoch/restore", under = "epochs";

const count = (value) => value === null ? "Not known" : number(value);
const why = (row) => [row.steps?.length && `migrates ${row.steps.join(", ")}`, row.reason, row.unhandled?.length && `nobody handles ${row.unhandled.join(", ")}`,
  row.fate === "missing" && "it is not in the epoch, and starts fresh"].filter(Boolean).join("; ");

/** The input since the epoch, with a box for each one to leave out. `out` is `{all, tokens}`. */
function LaterInput({ inputs, out, setOut }) {
  const toggle = (token) => setOut({ ...out, tokens: out.tokens.includes(token) ? out.tokens.filter((each) => each !== token) : [...out.tokens, token] });
  return html`<${Card} title="Input since">
    <div class="item"><p>What you leave out is not handled again, now or later. Its caller is told so, and its task is shown as cancelled.</p>
      <label class="check"><input type="checkbox" checked=${out.all} onChange=${() => setOut({ ...out, all: !out.all })} />
        <span>Leave out all later input (${number(inputs.count)} so far)</span></label></div>
    <${Table} rows=${inputs.listed} id=${(row) => row.token} columns=${[
      ["Leave out", (row) => html`<label class="check"><input type="checkbox" disabled=${out.all || row.left_out} onChange=${() => toggle(row.token)}
        checked=${out.all || row.left_out || out.tokens.includes(row.token)} /><span class="mono breaks">${row.token}</span></label>`],
      ["Agent", (row) => html`<${Agent} id=${row.agent} />`],
      ["Message", (row) => html`<a href=${to(["tasks", row.token])}>${row.type}</a>${row.left_out && html`<div class="dim small">left out by an earlier restore</div>`}`],
    ]} />
    ${inputs.count > inputs.listed.length && html`<footer class="dim">These are the first ${inputs.listed.length}. The command takes any token with <code>--leave-out</code>.</footer>`}<//>`;
}

export function View({ epoch, query }) {
  const found = useApi(v1(["epochs", epoch]), { every: 0 }), record = found.data, allow = query.unclaimed === "1";
  const checked = useApi(record && v1(["epochs", record.epoch, "check"]), { every: 0, body: { brief: true, inputs: true, samples: !query.all, allow_unclaimed: allow } });
  const unread = Object.values(checked.data?.unread ?? {}).reduce((sum, each) => sum + each, 0);
  const [ticked, setOut] = useState({}), out = ticked.epoch === epoch ? ticked : { epoch, all: false, tokens: [] };
  const without = out.all ? ", without all later input" : out.tokens.length ? `, without ${plural(out.tokens.length, "input")}` : "";
  const flags = out.all ? " --leave-out-all" : out.tokens.map((each) => ` --leave-out ${quoted(each)}`).join("");
  async function restore({ reason }) {
    const done = await ask(v1(["epochs", record.epoch, "restore"]), { body: { reason: reason || "from the page", wait: true, allow_unclaimed: allow,
      leave_out_all: out.all, leave_out: out.all ? [] : out.tokens } });
    if (done.state !== "done") throw new Error(done.failure ? `${done.failure.participant} could not go back: ${done.failure.cause}` : `The rollback is ${done.state}.`);
    go(to("epochs"));
    return `The team is back at epoch ${record.epoch}${without}. That took ${span(done.took_ms)}.`;
  }
  return html`<${Heading} title="Go back to epoch ${record?.epoch ?? epoch}" up=${[`Epoch ${record?.epoch ?? epoch}`, to(["epochs", epoch])]} badges=${record && html`<${Savepoints} names=${record.names} />`}
      about="This is what would happen. Nothing has been changed." />
    <${Undone} record=${record} />
    ${query.all && record && !checked.data && !checked.error && html`<${Note}>The state of each agent is being checked against the code. With very many agents this takes some seconds.<//>`}
    <${Loaded} from=${found.error ? found : checked.error?.code === "not-running" && known.status.stopped ? { error: { message: "Start the cluster to see what going back would do." } } : checked}>${(plan) => html`
      <${Note} tone=${plan.ok ? "good" : "bad"}><strong>${plan.ok ? "The epoch can be restored." : "The epoch would not be restored."}</strong>
        ${plan.problems.map((each) => html`<p><${Said} text=${each} /></p>`)}
        ${unread > 0 && html`<p>${plural(unread, "sleeping agent")} were not all read: samples of each kind stand for them. <a href=${changed({ all: 1 })}>Check every agent</a></p>`}<//>
      ${plan.damaged?.length > 0 && html`<${Note} tone="bad"><strong>Damaged agents could not wake afterwards.</strong><p>${plan.damaged.join(", ")}</p><//>`}
      <${Facts} tiles of=${[
        ["Time undone", span(Math.max(0, Date.now() - record.started_at_ms)), html`back to <${Time} ms=${record.started_at_ms} exact />`],
        ["Restored agents", number(plan.counts.matched + plan.counts.migrated + unread),
          !plan.counts.migrated ? "none with a migration" : `${unread ? "at least " : ""}${number(plan.counts.migrated)} with a migration`],
        ["Steps since", count(plan.effects_after), "are not undone"], ["Outputs since", count(plan.outputs_after), "are not taken back"],
      ]} />
      ${plan.inputs?.count > 0 && html`<${LaterInput} inputs=${plan.inputs} out=${out} setOut=${setOut} />`}
      <${Card} title="Go back"><div class="item">
        <p>Every agent gets the state, mailbox and timers that it had in this epoch${record.in_flight > 0 && `, and ${plural(record.in_flight, "message")} in flight are delivered`}.
          ${" "}Then the input that was logged since is handled again, unless it is left out. A step that is done already gives its recorded result, and an output that has left is not sent again.
          ${" "}If your code now reaches different steps or outputs, they count as new and are executed.</p>
        ${plan.notes.map((each) => html`<p class="dim"><${Said} text=${sentence(each)} /></p>`)}
        ${plan.counts.unclaimed > 0 && html`<label class="check"><input type="checkbox" checked=${allow} onChange=${() => go(changed({ unclaimed: allow ? "" : 1 }), { replace: true })} />
          <span>Give up the ${plural(plan.counts.unclaimed, "agent")} that nobody takes</span></label>`}
        ${!isOperator() ? html`<p class="dim">Restoring requires the operator role.</p>` : known.status.stopped ? html`<p class="dim">Start the program to go back. Or have it go back at its next start:</p>
          <${Commands} lines=${[`cleancut epoch restore ${record.epoch}${flags} ${known.me.ui.database ?? `--dir ${quoted(known.me.ui.folder)}`}`]} />` : plan.ok && html`<div class="row">
          <${Act} label="Go back to epoch ${record.epoch}" kind="primary danger" asks="Take the whole team back${without}?" yes="Go back" does=${restore}>
            <label><span>Why <span class="dim">optional</span></span><input name="reason" maxlength="200" /></label><//></div>`}
      </div><//>
      ${plan.agents.length > 0 && html`<${Card} title="Agents that need attention"><${Table} rows=${plan.agents} columns=${[
        ["Agent", (row) => html`<${Agent} id=${row.agent} query=${{ at: record.epoch }} />`], ["What happens", (row) => html`<${Badge} word=${row.fate} />`], ["Why", why, "dim"],
      ]} /><//>`}
      <${Card} title="External effects since then"><${Table} rows=${plan.outside.slice(0, 100)} empty=${html`<${Empty} title=${plan.effects_after === 0 ? "Nothing" : "Nothing that is known"} />`} columns=${[
        ["Agent", (row) => html`<${Agent} id=${row.agent} query=${{ tab: "changes", since: record.epoch }} />`], ["What", (row) => row.kind === "output" ? "output" : "step", "dim wide"],
        ["Where", (row) => html`<span class="mono">${row.place}</span><div class="dim small breaks">${row.detail.replace(/^claimed:/, "begun, and may or may not have happened:")}</div>`],
      ]} />${plan.outside.length > 100 && html`<footer class="dim">These are the first 100.</footer>`}<//>`}<//>`;
}
