// Cluster health, and the items that need an operator.
import { isAlone, known, useApi, v1 } from "../api.js";
import { Agent, Badge, Card, Empty, Epoch, Facts, Heading, html, Icon, Loaded, Said, Savepoints, Time, to } from "../parts.js";
import { Resume, Running, Waiting } from "../waiting.js";
import { number, plural, sentence, span } from "../words.js";

export const path = "", title = "Overview", icon = "M4 13h4l2 3h4l2-3h4M6 5h12l2 8v6H4v-6z";

const TURNS = 8;

function Verdict({ status: { stopped, problems, waiting, alerts, recovery } }) {
  const letters = alerts?.totals["dead-letters"], halted = alerts?.listed.filter((each) => each.kind === "stopped") ?? [];
  // These have cards of their own below.
  const others = stopped ? [] : problems.filter((each) => !["decisions", "dead-letters"].includes(each.name));
  const open = [waiting?.questions && plural(waiting.questions, "question"), waiting?.count && plural(waiting.count, "step in doubt", "steps in doubt"),
    letters && plural(letters, "dead letter")].filter(Boolean);
  const forPeople = open.length ? `Waiting for people: ${open.join(", ")}.` : waiting ? "Nothing needs a decision." : "";
  const [tone, words, detail] = known.stale ? ["bad", "The page has lost its connection", "What you see may be out of date."]
    : stopped ? ["plain", stopped === "cluster" ? "No coordinator answers" : stopped === "database" ? "No worker runs" : "The program is not running", html`This is what ${stopped === "database" ? "the database" : "its folder"} holds, with the agents as of <${Epoch} number=${recovery.epoch} />. Start it to answer, decide or go back.`]
    : others.length ? ["bad", `${plural(others.length, "problem")} to look at`, forPeople]
    : problems.length ? ["warn", "Some work waits for a decision", `${forPeople} All else is well.`] : ["good", "All is well", forPeople];
  const mark = { good: "m6 12.5 4 4 8-9", plain: "M9 7v10M15 7v10" }[tone] ?? "M12 6v7M12 17.5v.1";
  return html`<section class="card health" aria-label="Health">
    <div class="row top"><span class="mark ${tone}"><${Icon} path=${mark} /></span><div><h2>${words}</h2><p class="dim">${detail}</p></div></div>
    ${others.map((each) => html`<div class="item" key=${each.name}>
      <p><${Badge} word=${each.name.replaceAll("-", " ")} tone="bad" /> <${Said} text=${each.detail} /></p>
      ${each.hint && html`<p class="dim"><${Said} text=${sentence(each.hint)} /></p>`}
      ${each.name.startsWith("rule") && html`<a href=${to("rules")}>See the rules, and the tasks that led to this</a>`}
      ${each.name === "stopped" && halted.slice(0, TURNS).map(({ agent }) => html`<div class="row" key=${agent}><${Resume} agent=${agent} /><${Agent} id=${agent} /></div>`)}
    </div>`)}
  </section>`;
}

export function View() {
  const { status } = known, { epochs, participants, policy, waiting, stopped } = status;
  const busy = useApi(v1("agents", { busy: 1, limit: TURNS })), recent = useApi(v1("epochs", { limit: 5 }));
  const interval = status.schedule?.interval_ms;
  return html`<${Heading} title="Overview"><a class="button" href=${to("tasks", { state: "failed", when: "today" })}>What failed today</a><//>
    <${Verdict} status=${status} />
    <${Facts} tiles of=${[
      isAlone() ? ["Program", stopped ? "Stopped" : known.stale ? "Not known" : "Running", `Cleancut ${status.version}`] : ["Participants", stopped ? "None" : `${participants.up ?? "?"} of ${status.participants_expected}`, "up"],
      ["Last epoch", epochs.newest_committed ? html`<${Time} ms=${epochs.committed_at_ms} />` : "None yet", stopped ? "" : status.schedule?.idle ? "nothing has changed since" : interval ? `one every ${span(interval)}` : policy.kind],
      ["Epochs", number(epochs.committed), `saved, ${number(epochs.aborted)} aborted`],
      ["Rollbacks", number(status.recovery.rollbacks), status.recovery.last ? html`the last <${Time} ms=${status.recovery.last.started_at_ms} />` : "so far"],
    ]} />
    <div class="columns">
      <div class="stack">
        <${Waiting} totals=${{ questions: waiting?.questions, "dead-letters": status.alerts?.totals["dead-letters"] }} none=${html`<${Card} title="Waiting for people">
          <${Empty} title="Nothing to decide">Questions of agents, steps in doubt and dead letters appear here.<//><//>`} />
      </div>
      <div class="stack">
        <${Card} title="Running turns" tools=${busy.data?.more && html`<a href=${to("agents", { show: "busy" })}>All</a>`}><${Loaded} from=${busy}>${({ agents, unanswered }) =>
          agents.length ? agents.map((row) => html`<${Running} key=${row.agent} row=${row} />`) : !unanswered?.length && html`<${Empty} title="No turn is running"><a href=${to("tasks")}>The tasks</a> show what is left to do.<//>`}<//><//>
        <${Card} title="Recent epochs" tools=${html`<a href=${to("epochs")}>All</a>`}><${Loaded} from=${recent}>${(found) =>
          found.epochs.length ? found.epochs.map((row) => html`<div class="item line" key=${row.epoch}>
            <div class="row"><${Epoch} number=${row.epoch} />${row.state !== "committed" && html`<${Badge} word=${row.state} />`}${row.undone && html`<${Badge} word="undone" />`}<${Savepoints} names=${row.names} /></div>
            <span class="dim small"><${Time} ms=${row.started_at_ms} /></span>
          </div>`) : html`<${Empty} title="No epochs yet" />`}<//><//>
      </div>
    </div>`;
}
