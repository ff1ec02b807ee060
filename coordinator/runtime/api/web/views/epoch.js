// One epoch, drawn as Chandy and Lamport would: a line for each participant, the cut, the markers, and the messages in flight.
import { ask, isAlone, useApi, v1 } from "../api.js";
import { Act, Agent, Badge, Card, changed, Drawing, Empty, Facts, go, Heading, html, Loaded, Note, Pages, Problem, Savepoints, Table, Time, to, toAgent, Undone, useWork } from "../parts.js";
import { brief, MessageBody } from "../tree.js";
import { useEffect, useRef, useState } from "../vendor/hooks.js";
import { number, size, span } from "../words.js";

export const path = "epochs/:epoch", under = "epochs";

const LINES = 12, DRAWN = 4, PAGE = 20, MARKERS = 12;

function Cut({ record, channels, chosen }) {
  const flying = (name) => channels.reduce((sum, each) => sum + ([each.source, each.target].includes(name) ? each.in_flight : 0), 0);
  const names = Object.keys(record.members).sort((a, b) => flying(b) - flying(a)).slice(0, LINES).sort();
  // A participant tells how long before its report it made its cut. Clocks differ, so only the order is drawn.
  const cutAt = (name) => (record.members[name].reported_ms ?? Infinity) - Math.max(0, ...Object.values(record.members[name].timings_ms ?? {}));
  const order = names.toSorted((a, b) => cutAt(a) - cutAt(b)), gap = names.length > 5 ? 84 : 120, y = (name) => 56 + names.indexOf(name) * gap;
  const drawn = channels.filter((each) => names.includes(each.source) && names.includes(each.target) && each.source !== each.target);
  const height = y(names.at(-1)) + 56;
  return html`<${Drawing} label="The cut" height=${height} least=${330}>${(width) => {
    // On a phone the names stand on their lines, and not beside them.
    const narrow = width < 600, left = narrow ? 12 : 130, unit = (width - left - 30) / 100, cut = (name) => left + unit * (40 + (12 * (order.indexOf(name) + 0.5)) / names.length);
    const bends = names.map((name, at) => at ? `C${cut(names[at - 1])},${y(name) - gap / 2} ${cut(name)},${y(name) - gap / 2} ${cut(name)},${y(name)}` : `V${y(name)}`);
    const line = `M${cut(names[0])},26${bends.join("")}V${height - 14}`;
    const most = narrow ? DRAWN / 2 : DRAWN, envelopes = [], undrawn = (name) => drawn.reduce((sum, each) => sum + (each.target === name ? each.in_flight - Math.min(most, each.messages.length) : 0), 0);
    /** The first place on an arrow that no label and no other envelope has; undefined if there is none. */
    function freePlace(x1, y1, x2, y2) {
      const found = Array.from({ length: 40 }, (_, at) => [x1 + ((x2 - x1) * at) / 40, y1 + ((y2 - y1) * at) / 40]).find(([a, b]) =>
        names.every((name) => Math.abs(b - y(name)) > 29) && envelopes.every(([c, d]) => Math.abs(a - c) > 23 || Math.abs(b - d) > 17));
      if (found) envelopes.push(found);
      return found;
    }
    return html`<path class="past" d="${line}H${left}V26z" />
      <text x=${cut(names[0]) - 10} y="18" text-anchor="end">in the epoch</text><text x=${cut(names[0]) + 10} y="18">after it</text>
      ${names.map((name) => html`<line class="axis" x1=${left} x2=${width - 20} y1=${y(name)} y2=${y(name)} marker-end="url(#tip-plain)" />`)}
      ${drawn.map(({ source, target, messages, in_flight: count }) => {
        // Channels keep their order, so a message in flight left before the marker and arrived before it, too.
        const shown = messages.slice(0, most), shift = unit * ((2.3 * names.indexOf(source) + 1.1 * names.indexOf(target)) % 6);
        const arrival = (at) => left + unit * (56 + 8 * at) + shift, down = y(target) > y(source) ? 1 : -1;
        return html`${(drawn.length <= MARKERS || count > 0) && html`<line class="marker" x1=${cut(source)} y1=${y(source)} x2=${arrival(shown.length)} y2=${y(target) - down * 2} marker-end="url(#tip-plain)">
            <title>Marker from ${source} to ${target}</title></line>`}
          ${shown.map((message, at) => {
            const from = left + unit * (38 - 8 * (shown.length - at)) - shift, [cx, cy] = freePlace(from, y(source), arrival(at), y(target)) ?? [];
            return html`<a class="flight accent" href=${changed({ message: message.id })} aria-label="${message.type} to ${message.target}" aria-current=${message.id === chosen}>
              <title>${message.type} from ${message.source} to ${message.target}</title>
              <line x1=${from} y1=${y(source)} x2=${arrival(at)} y2=${y(target) - down * 2} marker-end="url(#tip-accent)" />
              ${cx && html`<rect x=${cx - 10} y=${cy - 7} width="20" height="14" rx="3" /><path d="M${cx - 7},${cy - 3.5}l7,5l7,-5" />`}</a>`;
          })}`;
      })}
      ${names.map((name) => html`<text class="strong halo" x="16" y=${y(name) - 7}><title>${name}</title>${name.length > 14 ? `${name.slice(0, 7)}…${name.slice(-6)}` : name}</text>
        <text class="halo" x="16" y=${y(name) + 16}>${record.members[name].reported_ms === null ? "did not report" : size(record.members[name].state_bytes)}</text>
        ${undrawn(name) > 0 && html`<text class="halo" x=${width - 20} y=${y(name) + 18} text-anchor="end">and ${number(undrawn(name))} more</text>`}`)}
      <path class="cutline warn" d=${line} />
      ${names.map((name) => html`<circle class="state ${record.members[name].reported_ms === null ? "bad" : "warn"}" cx=${cut(name)} cy=${y(name)} r="6"><title>${name} records its state</title></circle>`)}`;
  }}<//>`;
}

function Opened({ message, epoch }) {
  const dialog = useRef();
  useEffect(() => dialog.current.showModal(), []);
  return html`<dialog ref=${dialog} aria-label="Message in flight" onClose=${() => go(changed({ message: "" }), { replace: true })}><form method="dialog">
    <h2>${message.type}</h2><p class="dim">It was sent before the cut and received after it, so it is a part of the epoch. Going back delivers it again.</p>
    <${MessageBody} message=${message} query=${{ at: epoch }} /><div class="row end"><button>Close</button></div>
  </form></dialog>`;
}

function InFlight({ record, channels, query }) {
  const { offset = 0 } = query, page = useApi(+offset > 0 && v1(["epochs", record.epoch, "channels"], { limit: PAGE, offset }), { every: 0 });
  const rowsOf = (found) => found.flatMap((channel) => channel.messages.map((message) => ({ ...message, channel })));
  const rows = rowsOf(+offset ? page.data?.channels ?? [] : channels), opened = [...rows, ...rowsOf(channels)].find((each) => each.id === query.message);
  const at = { at: record.epoch };
  return html`<${Card} title="In flight" count=${record.in_flight}>
    ${page.error && html`<${Problem} error=${page.error} />`}
    <${Table} rows=${rows} id=${(row) => row.id} empty=${!record.in_flight && html`<${Empty} title="No message was in flight">
      Every message that was sent before the cut had arrived before it.<//>`} columns=${[
      ["Message", (row) => html`<a href=${changed({ message: row.id })}>${row.type}</a>`], ["Body", (row) => brief(row.body, 50), "wide mono dim"],
      ["From", (row) => html`<${Agent} id=${row.source} query=${at} />`], ["To", (row) => html`<${Agent} id=${row.target} query=${at} />`],
      ["Channel", (row) => `${row.channel.source} → ${row.channel.target}`, "wide dim"],
    ]} />
    <${Pages} name="offset" next=${channels[0]?.in_flight > +offset + PAGE && +offset + PAGE} words=${["First", "Next"]} />
    ${opened && html`<${Opened} key=${opened.id} message=${opened} epoch=${record.epoch} />`}
  <//>`;
}

function AtWork({ epoch }) {
  const found = useApi(v1(["epochs", epoch, "agents"], { busy: 1 }), { every: 0 }), [all, setAll] = useState(false);
  return html`<${Card} title="Unfinished work in this epoch" tools=${html`<span class="dim small">Turns that sleep may be missing.</span>`}><${Loaded} from=${found}>${({ agents }) => html`
    <${Table} rows=${agents.slice(0, all ? undefined : LINES)} empty=${html`<${Empty} title="No agent that was awake had any" />`} columns=${[
      ["Agent", (row) => html`<${Agent} id=${row.agent} query=${{ tab: "mailbox", at: epoch }} />`],
      ["State", (row) => html`<${Badge} word=${row.dead ? "stopped" : row.running ? "open" : "waiting"} />`],
      ["Participant", (row) => row.participant, "wide dim"], ["In its mailbox", (row) => number(row.mailbox_count), "number"],
    ]} />
    ${agents.length > LINES && html`<footer>${all ? html`<span class="dim">At most 100 are listed.</span>` : html`<button onClick=${() => setAll(true)}>More</button>`}</footer>`}`}<//><//>`;
}

function Verify({ epoch }) {
  const [run, busy, error] = useWork(), [report, setReport] = useState();
  const sound = report?.ok === true && !report.findings.length;
  return html`<div class="item">
    <div><button aria-busy=${busy} onClick=${() => run(async () => setReport(await ask(v1(["epochs", epoch, "verify"]), { body: {} })))}>Verify every byte</button></div>
    ${error && html`<${Problem} error=${error} />`}
    ${report && html`<${Note} tone=${sound ? "good" : "bad"}>
      <strong>${sound ? "The epoch is intact: nothing in it is missing or changed." : report.other_secret ? "Intact, but signed with another secret." : "The epoch is damaged. Do not go back to it."}</strong>
      ${[...report.findings.map((each) => `${each.kind} ${each.channel || each.participant || each.key}: ${each.detail}`), ...report.notes].map((each) => html`<p>${each}</p>`)}<//>`}
  </div>`;
}

export function View({ epoch, query }) {
  const found = useApi(v1(["epochs", epoch])), record = found.data, kept = record?.state === "committed" && !record.retired;
  const why = useApi(record && v1(["epochs", record.epoch, "why"]), { every: record?.ended_at_ms ? 0 : 2000 });
  const inside = useApi(kept && v1(["epochs", record.epoch, "channels"], { limit: PAGE }), { every: 0 }), channels = inside.data?.channels ?? [];
  const pin = async ({ name }) => `Epoch ${record.epoch} is kept as ${(await ask(v1(["epochs", record.epoch, "pin"]), { body: { name } })).name}.`;
  const unpin = (name) => async () => `${(await ask(v1(["savepoints", name]), { method: "DELETE" })).name} is no longer a savepoint.`;
  const look = (event) => { event.preventDefault(); go(toAgent(event.target.agent.value.trim(), { at: record.epoch })); };
  const members = Object.entries(record?.members ?? {});
  return html`<${Heading} title="Epoch ${record?.epoch ?? epoch}" up=${["Epochs", to("epochs")]}
      badges=${record && html`<${Badge} word=${record.retired ? "removed" : record.state} /><${Savepoints} names=${record.names} />`}
      about=${record && html`<span class="meta"><${Time} ms=${record.started_at_ms} exact /><span>${record.reason}</span></span>`}>
      ${kept && html`<${Act} label="Name it" asks="Keep this epoch as a savepoint" yes="Keep it" does=${pin}><label><span>Name</span><input name="name" required placeholder="before-the-sale" /></label><//>
        <a class="button" href=${to(["epochs", record.epoch, "fork"])}>Fork…</a><a class="button" href=${to(["epochs", record.epoch, "restore"])}>Go back…</a>`}
    <//>
    <${Loaded} from=${found}>${() => html`
      <${Undone} record=${record} />
      ${record.abort && html`<${Note} tone="bad"><strong>It was aborted.</strong> ${record.abort.participant} ${record.abort.cause}<//>`}
      <${Facts} tiles of=${[["Took", span(record.duration_ms) || "?", "beside the agents' work"], !isAlone() && ["Participants", number(record.members_count), `${record.reported_count} reported`],
        ["State", size(record.state_bytes), `${size(record.new_bytes)} newly written`], !isAlone() && ["In flight", number(record.in_flight), record.in_flight === 1 ? "message" : "messages"]]} />
      ${inside.error && html`<${Problem} error=${inside.error} />`}
      ${members.length > 0 && !isAlone() && html`<${Card} title="The cut" tools=${html`<div class="legend"><span class="warn"><i class="dot" />state recorded</span><span><i class="dash" />marker</span><span class="accent"><i class="dot" />message in flight</span></div>`}>
        <${Cut} record=${record} channels=${channels} chosen=${query.message} />
        <footer class="dim small">Time runs to the right, and is not to scale.${members.length === 1 && " One participant has no channels, so all messages are in mailboxes."}${members.length > LINES && ` ${LINES} of ${members.length} participants are drawn.`}
          ${channels.length > MARKERS && " Markers are drawn only behind messages."}</footer><//>`}
      ${inside.data && record.members_count > 1 && html`<${InFlight} record=${record} channels=${channels} query=${query} />`}
      ${kept && html`<${AtWork} epoch=${record.epoch} />`}
      <div class=${isAlone() ? "" : "columns"}>
        ${!isAlone() && html`<${Card} title="Participants"><${Table} rows=${members} empty=${html`<${Empty} title="They are no longer listed" />`} columns=${[
          ["Participant", ([name]) => name], ["Phase", ([, each]) => each.phase, "wide dim"], ["Reported after", ([, each]) => span(each.reported_ms), "number"],
          ["State", ([, each]) => size(each.state_bytes), "number"], ["New", ([, each]) => size(each.new_bytes), "number wide"],
        ]} />${why.data && html`<footer class="dim small">${why.data.sentences.join(" ")}</footer>`}<//>`}
        ${kept && html`<${Card} title="In this epoch">
          <form class="item line" onSubmit=${look}><input name="agent" aria-label="Agent" placeholder="kind/name" pattern=" *[^\\/]+\\/[^\\/]+" required /><button>Open agent</button></form>
          <${Verify} epoch=${record.epoch} />
          ${record.names.map((name) => html`<div class="item line" key=${name}><${Savepoints} names=${[name]} />
            <${Act} label="Remove name" asks="Remove this savepoint's name?" does=${unpin(name)}><p>Epoch ${record.epoch} may then be deleted, like other old epochs.</p><//></div>`)}
        <//>`}
      </div>`}<//>`;
}
