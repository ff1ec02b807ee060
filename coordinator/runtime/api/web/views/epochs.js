// Epochs on a time line, with savepoints and rollbacks.
import { request, useApi, v1 } from "../api.js";
import { formatBytes, formatDuration, formatNumber, formatTime } from "../format.js";
import {
  ActionButton,
  Badge,
  Card,
  Drawing,
  Empty,
  EpochLink,
  Heading,
  html,
  Loaded,
  Pagination,
  routeTo,
  routeWith,
  Savepoints,
  Table,
  Time,
  toneOf,
} from "../parts.js";

export const path = "epochs";
export const title = "Epochs";
export const icon = "M3 12h18M7 8v8M12 5v14M17 9v6";

const PAGE_SIZE = 40;
const EARLIER = 5;
const AXIS_Y = 150;

function TimeLine({ epochs: page, rollbacks, isNewestPage }) {
  // The newest page also has the last savepoints and rollbacks from before it.
  const [oldest, newest] = [page.at(-1), page[0]];
  const named = useApi(isNewestPage && v1("epochs", { named: 1, limit: EARLIER })).data?.epochs ?? [];
  const epochs = [...page, ...named.filter((savepoint) => savepoint.epoch < oldest.epoch)];
  const visibleRollbacks = rollbacks.filter(
    (rollback, index) =>
      (isNewestPage && index < EARLIER) ||
      (rollback.incarnation > oldest.incarnation && (isNewestPage || rollback.incarnation <= newest.incarnation)),
  );
  // Epochs may be seconds or days apart, so events are evenly spaced and labelled with their time.
  const events = [
    ...epochs.toReversed(),
    ...visibleRollbacks.toReversed().map((rollback) => ({ ...rollback, rollback: true })),
  ].sort((a, b) => a.incarnation - b.incarnation || Boolean(b.rollback) - Boolean(a.rollback));
  const longest = Math.max(1, ...epochs.map((epoch) => epoch.duration_ms ?? 0));
  return html`
    <${Drawing} label="Time line of epochs" height=${AXIS_Y + 84} minWidth=${events.length * 5 + 80}>
      ${(width) => {
        const spacing = Math.min(90, (width - 80) / events.length);
        const x = (index) => 40 + (index + 0.5) * spacing;
        const timeLabelEvery = Math.ceil(150 / spacing);
        const barWidth = Math.min(10, spacing * 0.6);
        const numberLabelEvery = Math.ceil((8 * String(newest.epoch).length + 8) / spacing);
        let flags = 0;
        let last = Infinity;
        return html`
          <line class="axis" x1="20" x2=${width - 20} y1=${AXIS_Y} y2=${AXIS_Y} />
          ${events.map((event, index) => {
            const time =
              index % timeLabelEvery === 0 &&
              html`
                <text x=${x(index)} y=${AXIS_Y + 74} text-anchor=${index ? "middle" : "start"} dx=${index ? 0 : -22}>
                  ${formatTime(event.started_at_ms)}
                </text>
              `;
            if (event.rollback) {
              const target = events.findLastIndex((other) => !other.rollback && other.epoch <= event.epoch);
              const targetX = x(target) + (events[target]?.epoch === event.epoch ? 0 : spacing / 2);
              const bend = Math.min(14, (x(index) - targetX) / 2);
              return html`
                <g class="warn rollback">
                  <title>Rollback to epoch ${event.epoch}: ${event.cause}</title>
                  <path
                    d="M${x(index)},${AXIS_Y}V${AXIS_Y + 32}q0,14 ${-bend},14H${targetX +
                      bend}q${-bend},0 ${-bend},-14V${AXIS_Y + 24}"
                    marker-end="url(#tip-warn)"
                  />
                  <circle cx=${x(index)} cy=${AXIS_Y} r="5" />
                </g>
                ${time}
              `;
            }
            const barHeight = 8 + (72 * (event.duration_ms ?? 0)) / longest;
            const flagY = event.names.length ? 22 + 18 * (flags++ % 3) : 0;
            const labelOnLeft = x(index) > width - 160;
            const skips = event.epoch > last + 1;
            last = event.epoch;
            return html`
              ${skips && html`
                <text class="halo" x=${x(index) - spacing / 2} y=${AXIS_Y + 4} text-anchor="middle">//</text>
              `}
              <a
                class="epoch ${toneOf(event.state)} ${event.undone ? "undone" : ""}"
                href=${routeTo(["epochs", event.epoch])}
                aria-label="Epoch ${event.epoch}"
              >
                <title>
                  Epoch ${event.epoch}: ${event.state}, ${formatTime(event.started_at_ms)},
                  ${" "}took ${formatDuration(event.duration_ms)}
                </title>
                <rect class="hit" x=${x(index) - spacing / 2} y="60" width=${spacing} height=${AXIS_Y - 38} rx="4" />
                ${flagY > 0 && html`
                  <g class="accent flag">
                    <path d="M${x(index)},${AXIS_Y - barHeight}V${flagY - 10}" />
                    <circle cx=${x(index)} cy=${flagY - 8} r="3.5" />
                    <text
                      class="halo"
                      x=${x(index) + (labelOnLeft ? -8 : 8)}
                      y=${flagY - 4}
                      text-anchor=${labelOnLeft ? "end" : "start"}
                    >
                      ${event.names.join(", ")}
                    </text>
                  </g>
                `}
                <rect
                  class="bar"
                  x=${x(index) - barWidth / 2}
                  y=${AXIS_Y - barHeight}
                  width=${barWidth}
                  height=${barHeight}
                  rx="2"
                />
                ${index % numberLabelEvery === 0 && html`
                  <text x=${x(index)} y=${AXIS_Y + 17} text-anchor="middle">${event.epoch}</text>
                `}
              </a>
              ${time}
            `;
          })}
        `;
      }}
    <//>
  `;
}

const LEGEND = [
  ["good", "committed"],
  ["bad", "aborted"],
  ["accent", "savepoint"],
  ["warn", "rollback"],
];

export function View({ query: { before, named } }) {
  const result = useApi(v1("epochs", { limit: PAGE_SIZE, before, named }));
  const rollbacks = useApi(v1("incarnations")).data?.rollbacks ?? [];
  async function take() {
    const taken = await request(v1("epochs"), { body: { reason: "from the page", wait: true } });
    if (taken.warnings.length) {
      throw new Error(`Epoch ${taken.epoch} is ${taken.state}, but ${taken.warnings.join("; ")}.`);
    }
    return `Epoch ${taken.epoch} is ${taken.state}.`;
  }
  return html`
    <${Heading} title="Epochs" about="Each is the whole team at one moment: a snapshot to inspect, restore or fork.">
      <${ActionButton} label="Take an epoch" kind="primary" action=${take} />
    <//>
    <nav class="tabs" aria-label="Which epochs">
      ${[
        ["", "All"],
        ["1", "Savepoints"],
      ].map(
        ([key, label]) => html`
          <a href=${routeWith({ named: key, before: "" })} aria-current=${key === (named ?? "") ? "page" : null}>
            ${label}
          </a>
        `,
      )}
    </nav>
    <${Loaded} from=${result}>
      ${({ epochs, more }) =>
        !epochs.length
          ? html`
              <${Card}>
                <${Empty} title=${named ? "No savepoints" : "No epochs yet"}>
                  ${named
                    ? "Open an epoch and name it, and it is kept."
                    : "The first one is taken soon after agents have begun to work."}
                <//>
              <//>
            `
          : html`
              <${Card}
                title="Time line"
                tools=${html`
                  <div class="legend">
                    <span>height: how long it took</span>
                    ${LEGEND.map(([tone, word]) => html`<span class=${tone}><i class="dot" />${word}</span>`)}
                  </div>
                `}
              >
                <${TimeLine} epochs=${epochs} rollbacks=${rollbacks} isNewestPage=${!before} />
              <//>
              ${rollbacks.length > 0 && html`
                <${Card} title="Rollbacks" count=${rollbacks.length}>
                  <${Table}
                    rows=${rollbacks.slice(0, 10)}
                    columns=${[
                      ["Back to", (row) => html`<${EpochLink} number=${row.epoch} />`],
                      ["State", (row) => html`<${Badge} word=${row.state} />`],
                      [
                        "Why",
                        (row) =>
                          row.failure ? `${row.cause}; ${row.failure.participant}: ${row.failure.cause}` : row.cause,
                        "wide",
                      ],
                      ["Took", (row) => formatDuration(row.took_ms), "number wide"],
                      ["When", (row) => html`<${Time} ms=${row.started_at_ms} exact />`, "number dim"],
                    ]}
                  />
                <//>
              `}
              <${Card} title="Epochs">
                <${Table}
                  rows=${epochs}
                  id=${(row) => row.epoch}
                  columns=${[
                    [
                      "Epoch",
                      (row) => html`
                        <div class="row">
                          <a href=${routeTo(["epochs", row.epoch])}>${row.epoch}</a>
                          <${Savepoints} names=${row.names} />
                        </div>
                      `,
                    ],
                    [
                      "State",
                      (row) => html`
                        <div class="row">
                          <${Badge} word=${row.state} />
                          ${row.undone && html`<${Badge} word="undone" />`}
                        </div>
                      `,
                    ],
                    ["Why", (row) => row.abort?.cause ?? row.reason, "wide dim"],
                    ["In flight", (row) => (row.in_flight ? formatNumber(row.in_flight) : ""), "number wide"],
                    ["Size", (row) => formatBytes(row.state_bytes), "number wide"],
                    ["Took", (row) => formatDuration(row.duration_ms), "number wide"],
                    ["Started", (row) => html`<${Time} ms=${row.started_at_ms} exact />`, "number dim"],
                  ]}
                />
                <${Pagination} name="before" next=${more && epochs.at(-1).epoch} />
              <//>
            `}
    <//>
  `;
}
