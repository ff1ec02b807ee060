// Epochs on a time line, with savepoints and rollbacks.
import { ask, useApi, v1 } from "../api.js";
import { Act, Badge, Card, changed, Drawing, Empty, Epoch, Heading, html, Loaded, Pages, Savepoints, Table, Time, to, toneOf } from "../parts.js";
import { clock, number, size, span } from "../words.js";

export const path = "epochs", title = "Epochs", icon = "M3 12h18M7 8v8M12 5v14M17 9v6";

const PAGE = 40, EARLIER = 5, BASE = 150;

function TimeLine({ epochs: page, rollbacks, ends }) {
  // The newest page also has the last savepoints and rollbacks from before it.
  const [oldest, newest] = [page.at(-1), page[0]], named = useApi(ends && v1("epochs", { named: 1, limit: EARLIER })).data?.epochs ?? [];
  const epochs = [...page, ...named.filter((each) => each.epoch < oldest.epoch)];
  const within = rollbacks.filter((each, at) => (ends && at < EARLIER) || (each.incarnation > oldest.incarnation && (ends || each.incarnation <= newest.incarnation)));
  // Epochs may be seconds or days apart, so events are evenly spaced and labelled with their time.
  const events = [...epochs.toReversed(), ...within.toReversed().map((each) => ({ ...each, rollback: true }))]
    .sort((a, b) => a.incarnation - b.incarnation || Boolean(b.rollback) - Boolean(a.rollback));
  const longest = Math.max(1, ...epochs.map((each) => each.duration_ms ?? 0));
  return html`<${Drawing} label="Time line of epochs" height=${BASE + 84} least=${events.length * 5 + 80}>${(width) => {
    const room = Math.min(90, (width - 80) / events.length), x = (at) => 40 + (at + 0.5) * room, labelled = Math.ceil(150 / room);
    const thick = Math.min(10, room * 0.6), numbered = Math.ceil((8 * String(newest.epoch).length + 8) / room);
    let flags = 0, last = Infinity;
    return html`<line class="axis" x1="20" x2=${width - 20} y1=${BASE} y2=${BASE} />${events.map((each, at) => {
      const time = at % labelled === 0 && html`<text x=${x(at)} y=${BASE + 74} text-anchor=${at ? "middle" : "start"} dx=${at ? 0 : -22}>${clock(each.started_at_ms)}</text>`;
      if (each.rollback) {
        const target = events.findLastIndex((one) => !one.rollback && one.epoch <= each.epoch);
        const back = x(target) + (events[target]?.epoch === each.epoch ? 0 : room / 2), bend = Math.min(14, (x(at) - back) / 2);
        return html`<g class="warn rollback"><title>Rollback to epoch ${each.epoch}: ${each.cause}</title>
          <path d="M${x(at)},${BASE}V${BASE + 32}q0,14 ${-bend},14H${back + bend}q${-bend},0 ${-bend},-14V${BASE + 24}" marker-end="url(#tip-warn)" />
          <circle cx=${x(at)} cy=${BASE} r="5" /></g>${time}`;
      }
      const high = 8 + (72 * (each.duration_ms ?? 0)) / longest, flag = each.names.length ? 22 + 18 * (flags++ % 3) : 0, left = x(at) > width - 160;
      const skips = each.epoch > last + 1;
      last = each.epoch;
      return html`${skips && html`<text class="halo" x=${x(at) - room / 2} y=${BASE + 4} text-anchor="middle">//</text>`}<a class="epoch ${toneOf(each.state)} ${each.undone ? "undone" : ""}" href=${to(["epochs", each.epoch])} aria-label="Epoch ${each.epoch}">
        <title>Epoch ${each.epoch}: ${each.state}, ${clock(each.started_at_ms)}, took ${span(each.duration_ms)}</title>
        <rect class="hit" x=${x(at) - room / 2} y="60" width=${room} height=${BASE - 38} rx="4" />
        ${flag > 0 && html`<g class="accent flag"><path d="M${x(at)},${BASE - high}V${flag - 10}" /><circle cx=${x(at)} cy=${flag - 8} r="3.5" />
          <text class="halo" x=${x(at) + (left ? -8 : 8)} y=${flag - 4} text-anchor=${left ? "end" : "start"}>${each.names.join(", ")}</text></g>`}
        <rect class="bar" x=${x(at) - thick / 2} y=${BASE - high} width=${thick} height=${high} rx="2" />
        ${at % numbered === 0 && html`<text x=${x(at)} y=${BASE + 17} text-anchor="middle">${each.epoch}</text>`}
      </a>${time}`;
    })}`;
  }}<//>`;
}

const LEGEND = [["good", "committed"], ["bad", "aborted"], ["accent", "savepoint"], ["warn", "rollback"]];

export function View({ query: { before, named } }) {
  const found = useApi(v1("epochs", { limit: PAGE, before, named })), rollbacks = useApi(v1("incarnations")).data?.rollbacks ?? [];
  async function take() {
    const taken = await ask(v1("epochs"), { body: { reason: "from the page", wait: true } });
    if (taken.warnings.length) throw new Error(`Epoch ${taken.epoch} is ${taken.state}, but ${taken.warnings.join("; ")}.`);
    return `Epoch ${taken.epoch} is ${taken.state}.`;
  }
  return html`<${Heading} title="Epochs" about="Each is the whole team at one moment: a snapshot to inspect, restore or fork.">
      <${Act} label="Take an epoch" kind="primary" does=${take} /><//>
    <nav class="tabs" aria-label="Which epochs">${[["", "All"], ["1", "Savepoints"]].map(([key, words]) => html`
      <a href=${changed({ named: key, before: "" })} aria-current=${key === (named ?? "") ? "page" : null}>${words}</a>`)}</nav>
    <${Loaded} from=${found}>${({ epochs, more }) => !epochs.length ? html`<${Card}><${Empty} title=${named ? "No savepoints" : "No epochs yet"}>
      ${named ? "Open an epoch and name it, and it is kept." : "The first one is taken soon after agents have begun to work."}<//><//>` : html`
      <${Card} title="Time line" tools=${html`<div class="legend"><span>height: how long it took</span>${LEGEND.map(([tone, word]) => html`<span class=${tone}><i class="dot" />${word}</span>`)}</div>`}>
        <${TimeLine} epochs=${epochs} rollbacks=${rollbacks} ends=${!before} /><//>
      ${rollbacks.length > 0 && html`<${Card} title="Rollbacks" count=${rollbacks.length}><${Table} rows=${rollbacks.slice(0, 10)} columns=${[
        ["Back to", (row) => html`<${Epoch} number=${row.epoch} />`], ["State", (row) => html`<${Badge} word=${row.state} />`],
        ["Why", (row) => row.failure ? `${row.cause}; ${row.failure.participant}: ${row.failure.cause}` : row.cause, "wide"],
        ["Took", (row) => span(row.took_ms), "number wide"], ["When", (row) => html`<${Time} ms=${row.started_at_ms} exact />`, "number dim"],
      ]} /><//>`}
      <${Card} title="Epochs"><${Table} rows=${epochs} id=${(row) => row.epoch} columns=${[
        ["Epoch", (row) => html`<div class="row"><a href=${to(["epochs", row.epoch])}>${row.epoch}</a><${Savepoints} names=${row.names} /></div>`],
        ["State", (row) => html`<div class="row"><${Badge} word=${row.state} />${row.undone && html`<${Badge} word="undone" />`}</div>`],
        ["Why", (row) => row.abort?.cause ?? row.reason, "wide dim"], ["In flight", (row) => row.in_flight ? number(row.in_flight) : "", "number wide"],
        ["Size", (row) => size(row.state_bytes), "number wide"], ["Took", (row) => span(row.duration_ms), "number wide"],
        ["Started", (row) => html`<${Time} ms=${row.started_at_ms} exact />`, "number dim"],
      ]} /><${Pages} name="before" next=${more && epochs.at(-1).epoch} /><//>`}<//>`;
}
