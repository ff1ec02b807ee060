// The graph of messages between kinds of agents.
import { useApi, v1 } from "../api.js";
import { Card, Drawing, Empty, Heading, html, Loaded, Table, to, useRoom } from "../parts.js";
import { number, plural } from "../words.js";

export const path = "team", title = "Team", icon = "M5 9.5a2.5 2.5 0 1 0 0 5 2.5 2.5 0 0 0 0-5zM18 3a2.5 2.5 0 1 0 0 5 2.5 2.5 0 0 0 0-5zM18 16a2.5 2.5 0 1 0 0 5 2.5 2.5 0 0 0 0-5zM7.3 11l8.4-4.4M7.3 13l8.4 4.4";

const EDGES = 200;
// The layout has x along the flow and y across it. Where that is too wide, as on a phone, the two are swapped, and messages flow down.
const RIGHT = { along: 136, across: 48, row: 88, placed: (x, y) => [x, y] }, DOWN = { along: 48, across: 108, row: 122, placed: (x, y) => [y, x] };

/** Arranges kinds in columns, so that messages flow to the right, except those that close a cycle. */
function laidOut(edges, { row }) {
  const kinds = [...new Set(["outside", ...edges.flatMap((each) => [each.source, each.target]).sort()])], order = [], seen = new Set();
  const visit = (kind) => {
    if (seen.has(kind)) return;
    seen.add(kind);
    for (const target of edges.filter((each) => each.source === kind).map((each) => each.target).sort()) visit(target);
    order.unshift(kind);
  };
  kinds.forEach(visit);
  const depth = new Map(), columns = [];
  for (const kind of order.filter((each) => edges.some(({ source, target }) => each === source || each === target))) {
    depth.set(kind, Math.max(0, ...edges.filter((each) => each.target === kind && depth.has(each.source)).map((each) => depth.get(each.source) + 1)));
    (columns[depth.get(kind)] ??= []).push({ kind, before: [], after: [] });
  }
  // An edge gets a place of its own in each column that it passes, so that it runs behind no box.
  const boxes = new Map(columns.flat().map((each) => [each.kind, each]));
  const ways = edges.map((edge) => {
    const [from, until] = [depth.get(edge.source), depth.get(edge.target)], way = [boxes.get(edge.source)];
    for (let column = from + 1; column < until; column++) columns[column].push(way[way.length] = { before: [], after: [] });
    way.push(boxes.get(edge.target));
    if (until > from) way.slice(1).forEach((each, at) => { each.before.push(way[at]); way[at].after.push(each); });
    return { ...edge, way, forward: until > from };
  });
  // Each moves towards its neighbours, which removes most crossings.
  const room = (each) => each.kind ? row : row / 3, heightOf = (column) => column.reduce((sum, each) => sum + room(each), 0);
  for (const side of ["before", "after", "before", "after", "before"]) {
    for (const column of side === "before" ? columns : columns.toReversed()) {
      const wish = (each) => each[side].length ? each[side].reduce((sum, other) => sum + other.y, 0) / each[side].length : each.y ?? 0;
      let y = -heightOf(column) / 2;
      for (const each of column.sort((a, b) => wish(a) - wish(b))) { each.y = y + room(each) / 2; y += room(each); }
    }
  }
  return { columns, ways, boxes, height: Math.max(...columns.map(heightOf)) + 70 };
}

/** The pieces of an edge, each as the four points of a curve. */
function curves({ way, forward }, { along, across }) {
  const [a, b] = way, top = across / 2, side = (each) => each.kind ? along / 2 : along / 3;
  if (a === b) return [[[a.x + 22, a.y - top], [a.x + 34, a.y - top - 30], [a.x - 34, a.y - top - 30], [a.x - 22, a.y - top]]];
  if (!forward) return [[[a.x - 20, a.y + top], [a.x - 40, a.y + top + 40], [b.x + 40, b.y + top + 40], [b.x + 20, b.y + top]]];
  return way.slice(1).map((next, at) => {
    const last = way[at], middle = (last.x + next.x) / 2, port = next.kind ? Math.max(-14, Math.min(14, (last.y - next.y) / 7)) : 0;
    return [[last.x + side(last), last.y], [middle, last.y], [middle, next.y + port], [next.x - side(next), next.y + port]];
  });
}

function Graph({ edges }) {
  const [frame, room] = useRoom(), wide = laidOut(edges, RIGHT), least = wide.columns.length * (RIGHT.along + 70), tall = laidOut(edges, DOWN);
  const down = room < least && tall.height < least, shape = down ? DOWN : RIGHT, { along, across, placed } = shape, [boxWidth, boxHeight] = placed(along, across);
  const { columns, ways, boxes, height: broad } = down ? tall : wide, most = Math.max(...edges.map((each) => each.messages));
  const height = down ? columns.length * (along + 60) : broad, letters = Math.floor(boxWidth / 8);
  return html`<div ref=${frame}><${Drawing} label="Who writes to whom" height=${height} least=${down ? broad : least}>${(width) => {
    const [length, breadth] = placed(width, height), point = (x, y) => placed(x, y + breadth / 2);
    columns.forEach((column, at) => column.forEach((each) => { each.x = along / 2 + 24 + (at * (length - along - 48)) / Math.max(1, columns.length - 1); }));
    return html`${ways.map((edge) => {
      const pieces = curves(edge, shape).map((piece) => piece.map((each) => point(...each))), [points] = pieces, [x, y] = edge.way.length > 2 ? point(edge.way[1].x, edge.way[1].y)
        : [0, 1].map((axis) => (points[0][axis] + 3 * points[1][axis] + 3 * points[2][axis] + points[3][axis]) / 8);
      return html`<g class="edge"><title>${edge.source} to ${edge.target}: ${plural(edge.messages, "message")}</title>
        <path d="M${pieces.map(([first, ...rest]) => `${first}C${rest.join(" ")}`).join("L")}" stroke-width=${0.8 + (2 * Math.log(edge.messages)) / Math.log1p(most)} marker-end="url(#tip-plain)" />
        <text class="halo" x=${x} y=${y + 4} text-anchor="middle">${number(edge.messages)}</text></g>`;
    })}
    ${[...boxes].map(([kind, place]) => {
      const [x, y] = point(place.x, place.y);
      const got = edges.reduce((sum, each) => sum + (each[kind === "outside" ? "source" : "target"] === kind ? each.messages : 0), 0);
      const box = html`<rect x=${x - boxWidth / 2} y=${y - boxHeight / 2} width=${boxWidth} height=${boxHeight} rx=${kind === "outside" ? boxHeight / 2 : 9} />
        <text class="strong" x=${x} y=${y - 3} text-anchor="middle">${kind.length > letters ? `${kind.slice(0, letters - 1)}…` : kind}</text>
        <text x=${x} y=${y + 13} text-anchor="middle">${plural(got, kind === "outside" ? "input" : "message")}</text>`;
      return kind === "outside" ? html`<g class="node outside">${box}</g>` : html`<a class="node" href=${to("agents", { kind })} aria-label=${kind}>${box}</a>`;
    })}`;
  }}<//></div>`;
}

const Kind = (kind) => kind === "outside" ? html`<span class="dim">outside</span>` : html`<a href=${to("agents", { kind })}>${kind}</a>`;

export function View() {
  const found = useApi(v1("graph"), { every: 10_000 });
  return html`<${Heading} title="Team" about="Who writes to whom, by kind of agent, over all history that is kept. A message counts once its turn has ended." />
    <${Loaded} from=${found}>${({ edges: all }) => {
      const edges = all.toSorted((a, b) => b.messages - a.messages);
      return !edges.length ? html`<${Card}><${Empty} title="No messages between agents are recorded">The graph is drawn from the history of turns, when an agent has had input or has written to another.<//><//>` : html`
        <${Card}><${Graph} edges=${edges.slice(0, EDGES)} />${edges.length > EDGES && html`<footer class="dim">The ${EDGES} busiest routes are drawn.</footer>`}<//>
        <${Card} title="Messages"><${Table} rows=${edges} columns=${[
          ["From", (row) => Kind(row.source)], ["To", (row) => Kind(row.target)], ["Messages", (row) => number(row.messages), "number"],
        ]} /><//>`;
    }}<//>`;
}
