// The graph of messages between kinds of agents.
import { useApi, v1 } from "../api.js";
import { formatNumber, plural } from "../format.js";
import { Card, Drawing, Empty, Heading, html, Loaded, routeTo, Table, useWidth } from "../parts.js";

export const path = "team";
export const title = "Team";
export const icon =
  "M5 9.5a2.5 2.5 0 1 0 0 5 2.5 2.5 0 0 0 0-5zM18 3a2.5 2.5 0 1 0 0 5 2.5 2.5 0 0 0 0-5zM18 16a2.5 2.5 0 1 0 0 5 2.5 2.5 0 0 0 0-5zM7.3 11l8.4-4.4M7.3 13l8.4 4.4";

const EDGES = 200;
// The layout has x along the flow and y across it. Where that is too wide, as on a phone, the two are swapped, and
// messages flow down.
const RIGHT = { along: 136, across: 48, row: 88, placed: (x, y) => [x, y] };
const DOWN = { along: 48, across: 108, row: 122, placed: (x, y) => [y, x] };

/** Arranges kinds in columns, so that messages flow to the right, except those that close a cycle. */
function layOut(edges, { row }) {
  const kinds = [...new Set(["outside", ...edges.flatMap((edge) => [edge.source, edge.target]).sort()])];
  const order = [];
  const seen = new Set();
  const visit = (kind) => {
    if (seen.has(kind)) {
      return;
    }
    seen.add(kind);
    for (const target of edges
      .filter((edge) => edge.source === kind)
      .map((edge) => edge.target)
      .sort()) {
      visit(target);
    }
    order.unshift(kind);
  };
  kinds.forEach(visit);
  const depth = new Map();
  const columns = [];
  for (const kind of order.filter((name) => edges.some(({ source, target }) => name === source || name === target))) {
    depth.set(
      kind,
      Math.max(
        0,
        ...edges
          .filter((edge) => edge.target === kind && depth.has(edge.source))
          .map((edge) => depth.get(edge.source) + 1),
      ),
    );
    (columns[depth.get(kind)] ??= []).push({ kind, before: [], after: [] });
  }
  // An edge gets a dummy node in each column that it crosses, so that it never runs behind a box.
  const boxes = new Map(columns.flat().map((node) => [node.kind, node]));
  const routes = edges.map((edge) => {
    const [from, until] = [depth.get(edge.source), depth.get(edge.target)];
    const nodes = [boxes.get(edge.source)];
    for (let column = from + 1; column < until; column++) {
      const dummy = { before: [], after: [] };
      nodes.push(dummy);
      columns[column].push(dummy);
    }
    nodes.push(boxes.get(edge.target));
    if (until > from) {
      nodes.slice(1).forEach((node, index) => {
        node.before.push(nodes[index]);
        nodes[index].after.push(node);
      });
    }
    return { ...edge, nodes, forward: until > from };
  });
  // Barycenter heuristic: sorting nodes by the mean position of their neighbours removes most crossings.
  const space = (node) => (node.kind ? row : row / 3);
  const heightOf = (column) => column.reduce((sum, node) => sum + space(node), 0);
  for (const side of ["before", "after", "before", "after", "before"]) {
    for (const column of side === "before" ? columns : columns.toReversed()) {
      const barycenter = (node) =>
        node[side].length ? node[side].reduce((sum, other) => sum + other.y, 0) / node[side].length : (node.y ?? 0);
      let y = -heightOf(column) / 2;
      for (const node of column.sort((a, b) => barycenter(a) - barycenter(b))) {
        node.y = y + space(node) / 2;
        y += space(node);
      }
    }
  }
  return { columns, routes, boxes, height: Math.max(...columns.map(heightOf)) + 70 };
}

/** Returns an edge's segments, each as the four control points of a cubic Bezier curve. */
function curves({ nodes, forward }, { along, across }) {
  const [a, b] = nodes;
  const top = across / 2;
  const side = (node) => (node.kind ? along / 2 : along / 3);
  if (a === b) {
    return [
      [
        [a.x + 22, a.y - top],
        [a.x + 34, a.y - top - 30],
        [a.x - 34, a.y - top - 30],
        [a.x - 22, a.y - top],
      ],
    ];
  }
  if (!forward) {
    return [
      [
        [a.x - 20, a.y + top],
        [a.x - 40, a.y + top + 40],
        [b.x + 40, b.y + top + 40],
        [b.x + 20, b.y + top],
      ],
    ];
  }
  return nodes.slice(1).map((next, index) => {
    const last = nodes[index];
    const middle = (last.x + next.x) / 2;
    const port = next.kind ? Math.max(-14, Math.min(14, (last.y - next.y) / 7)) : 0;
    return [
      [last.x + side(last), last.y],
      [middle, last.y],
      [middle, next.y + port],
      [next.x - side(next), next.y + port],
    ];
  });
}

function Graph({ edges }) {
  const [frame, space] = useWidth();
  const wide = layOut(edges, RIGHT);
  const minWidth = wide.columns.length * (RIGHT.along + 70);
  const tall = layOut(edges, DOWN);
  const down = space < minWidth && tall.height < minWidth;
  const shape = down ? DOWN : RIGHT;
  const { along, across, placed } = shape;
  const [boxWidth, boxHeight] = placed(along, across);
  const { columns, routes, boxes, height: layoutBreadth } = down ? tall : wide;
  const maxMessages = Math.max(...edges.map((edge) => edge.messages));
  const height = down ? columns.length * (along + 60) : layoutBreadth;
  const letters = Math.floor(boxWidth / 8);
  return html`
    <div ref=${frame}>
      <${Drawing} label="Who writes to whom" height=${height} minWidth=${down ? layoutBreadth : minWidth}>
        ${(width) => {
          const [length, breadth] = placed(width, height);
          const point = (x, y) => placed(x, y + breadth / 2);
          columns.forEach((column, index) =>
            column.forEach((node) => {
              node.x = along / 2 + 24 + (index * (length - along - 48)) / Math.max(1, columns.length - 1);
            }),
          );
          return html`
            ${routes.map((edge) => {
              const pieces = curves(edge, shape).map((piece) => piece.map((position) => point(...position)));
              const [points] = pieces;
              const [x, y] =
                edge.nodes.length > 2
                  ? point(edge.nodes[1].x, edge.nodes[1].y)
                  : [0, 1].map(
                      (axis) => (points[0][axis] + 3 * points[1][axis] + 3 * points[2][axis] + points[3][axis]) / 8,
                    );
              return html`
                <g class="edge">
                  <title>${edge.source} to ${edge.target}: ${plural(edge.messages, "message")}</title>
                  <path
                    d="M${pieces.map(([first, ...rest]) => `${first}C${rest.join(" ")}`).join("L")}"
                    stroke-width=${0.8 + (2 * Math.log(edge.messages)) / Math.log1p(maxMessages)}
                    marker-end="url(#tip-plain)"
                  />
                  <text class="halo" x=${x} y=${y + 4} text-anchor="middle">${formatNumber(edge.messages)}</text>
                </g>
              `;
            })}
            ${[...boxes].map(([kind, node]) => {
              const [x, y] = point(node.x, node.y);
              const messageCount = edges.reduce(
                (sum, edge) => sum + (edge[kind === "outside" ? "source" : "target"] === kind ? edge.messages : 0),
                0,
              );
              const box = html`
                <rect
                  x=${x - boxWidth / 2}
                  y=${y - boxHeight / 2}
                  width=${boxWidth}
                  height=${boxHeight}
                  rx=${kind === "outside" ? boxHeight / 2 : 9}
                />
                <text class="strong" x=${x} y=${y - 3} text-anchor="middle">
                  ${kind.length > letters ? `${kind.slice(0, letters - 1)}…` : kind}
                </text>
                <text x=${x} y=${y + 13} text-anchor="middle">
                  ${plural(messageCount, kind === "outside" ? "input" : "message")}
                </text>
              `;
              return kind === "outside"
                ? html`<g class="node outside">${box}</g>`
                : html`<a class="node" href=${routeTo("agents", { kind })} aria-label=${kind}>${box}</a>`;
            })}
          `;
        }}
      <//>
    </div>
  `;
}

const Kind = (kind) =>
  kind === "outside"
    ? html`<span class="dim">outside</span>`
    : html`<a href=${routeTo("agents", { kind })}>${kind}</a>`;

export function View() {
  const result = useApi(v1("graph"), { every: 10_000 });
  return html`
    <${Heading}
      title="Team"
      about="Who writes to whom, by kind of agent, over all history that is kept. A message counts once its turn has ended."
    />
    <${Loaded} from=${result}>
      ${({ edges: all }) => {
        const edges = all.toSorted((a, b) => b.messages - a.messages);
        return !edges.length
          ? html`
              <${Card}>
                <${Empty} title="No messages between agents are recorded">
                  The graph is drawn from the history of turns, when an agent has had input or has written to another.
                <//>
              <//>
            `
          : html`
              <${Card}>
                <${Graph} edges=${edges.slice(0, EDGES)} />
                ${edges.length > EDGES && html`<footer class="dim">The ${EDGES} busiest routes are drawn.</footer>`}
              <//>
              <${Card} title="Messages">
                <${Table}
                  rows=${edges}
                  columns=${[
                    ["From", (row) => Kind(row.source)],
                    ["To", (row) => Kind(row.target)],
                    ["Messages", (row) => formatNumber(row.messages), "number"],
                  ]}
                />
              <//>
            `;
      }}
    <//>
  `;
}
