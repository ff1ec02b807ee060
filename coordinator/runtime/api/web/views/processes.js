// Participants and coordinators, and what they report.
import { isAlone, known, useApi, v1 } from "../api.js";
import { Agent, Badge, Card, Empty, Facts, Heading, html, Loaded, Said, Table } from "../parts.js";
import { listed, number, span } from "../words.js";

export const path = "processes", title = "Processes", icon = "M4 4h16v7H4zM4 13h16v7H4zM8 7.5h.1M8 16.5h.1";

const down = (row) => Number(row.state === "lost" || row.up === false);
const hosted = (row) => listed([...Object.entries(row.shards ?? {}).map(([kind, count]) => count === 1024 ? `${kind}/*` : `${kind}/* (${count} shards)`), ...row.agents]);

const Program = ({ status, found }) => html`<${Card} title="The program" tools=${html`<${Badge} word=${status.stopped ? "not running" : "running"} />`}><div class="item"><${Facts} of=${[
  ["Folder", status.coordinators[0].address], ["Agents", found.data?.participants.map(hosted).join(", ")], ["Version of Cleancut", status.version],
  ["Saved", status.policy.durability === "turn" ? "after each turn" : "with each epoch"],
]} /></div><//>`;

export function View() {
  const { status } = known, found = useApi(v1("participants"));
  return html`<${Heading} title="Processes" />
    ${status.alerts?.listed.length > 0 && html`<${Card} title="Alerts"><${Table} rows=${status.alerts.listed} columns=${[
      ["Alert", (row) => html`<${Badge} word=${row.kind} tone=${row.kind === "retrying" ? "warn" : "bad"} />`], ["Agent", (row) => row.agent && html`<${Agent} id=${row.agent} />`],
      ["Participant", (row) => row.participant, "wide dim"], ["Detail", (row) => html`<${Said} text=${row.detail} />`, "wide"], ["Count", (row) => number(row.count), "number"],
    ]} /><//>`}
    <${isAlone() ? Program : Cluster} status=${status} found=${found} />`;
}

function Cluster({ status, found }) {
  return html`<${Card} title="Participants" count=${found.data?.participants.length}><${Loaded} from=${found}>${({ participants }) => html`
      <${Table} rows=${participants.toSorted((a, b) => down(b) - down(a))} id=${(row) => row.id} empty=${html`<${Empty} title="No participant has joined yet" />`} columns=${[
        ["Participant", (row) => row.id], ["State", (row) => html`<${Badge} word=${row.state !== "member" ? row.state : status.stopped ? "not known" : row.up === false ? "down" : "up"} /> <span class="dim">${row.cause}</span>`],
        ["Hosts", hosted, "wide"],
        ["Address", (row) => row.address, "wide dim mono"], ["Heard", (row) => row.heartbeat_age_ms === null ? "" : `${span(row.heartbeat_age_ms)} ago`, "number dim"],
      ]} />`}<//><//>
    <${Card} title="Coordinators" count=${status.coordinators.length}><${Table} rows=${status.coordinators} columns=${[
      ["Coordinator", (row) => row.id], ["State", (row) => html`<${Badge} word=${row.up === null ? "not known" : row.up ? "up" : "down"} />`],
      ["Role", (row) => row.leader ? "leader" : row.up ? "follower" : ""], ["Address", (row) => row.address, "wide dim mono"], ["Applied", (row) => row.applied, "number dim wide"],
    ]} /><footer><${Facts} of=${[["Version", status.version], ["Term", status.term], ["Incarnation", status.incarnation], ["Topology", status.topology], ["Durability", status.policy.durability]]} /></footer><//>`;
}
