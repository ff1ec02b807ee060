// An operator's two exits from a blocked turn: accept the new code, or end the turn. Each starts with a preview.
import { request, v1 } from "./api.js";
import { capitalize, formatNumber, plural } from "./format.js";
import { ApiText, Badge, ConfirmDialog, ErrorNote, html, isOperator, Note, useAction } from "./parts.js";
import { useState } from "./vendor/hooks.js";

// The limit of one decision.
const TURNS_MAX = 200;
/**
 * A parked turn is shown with its step in doubt. Across agents, the API lists a waiting turn only if its saga's
 * compensation keeps failing. For one agent it lists any, and most of those need no operator.
 */
export const listedCauses = (agent) => `held,stopped,deadlocked,undone${agent ? "" : ",waiting"}`;
const ACTIONS = {
  accept: {
    verb: "Accept the new code",
    past: "Accepted the new code for",
    effect:
      "The turn continues on the code that runs now. It ignores an answer or a message that it does not ask for, " +
      "even a refusal. An edited step or question may get the recorded result, and an edited wait may end at once. " +
      "A step that may repeat a side effect still waits for a decision.",
  },
  writeOff: {
    verb: "Continue without them",
    past: "Wrote off the undone side effects for",
    effect:
      "The agent continues with a state that lacks these side effects, and so may spend the same money again. " +
      "A turn that reaches one of them later still gets its recorded result.",
  },
  end: {
    verb: "End without cleanup",
    past: "Ended",
    effect:
      "No cleanup runs, and the side effects stay. The turn's state changes are dropped, its caller gets Rejected, " +
      "and its agent continues with the next message.",
  },
};

export const TurnDetails = ({ turn: { reason, effects, effect_count: count } }) => html`
  <p><${ApiText} text=${capitalize(reason)} /></p>
  <p class="effects">
    <span class="dim">Side effects:</span>${" "}
    ${effects.map(({ name, finished }) => html`
      <span>${name} <${Badge} word=${finished ? "finished" : "in doubt"} tone=${finished ? "plain" : "warn"} /></span>
      ${" "}
    `)}
    ${count > effects.length && `and ${formatNumber(count - effects.length)} more`}
    ${!count && "none"}
  </p>
`;

/** `query` selects the turns of the preview. Only those that the operator has seen and left checked are decided. */
export function ExitButton({ action, query, label = ACTIONS[action].verb }) {
  const { verb, past, effect } = ACTIONS[action];
  const [run, busy, error] = useAction();
  const [preview, setPreview] = useState();
  if (!isOperator()) {
    return null;
  }
  async function prepare() {
    const page = await request(v1("blocked-turns", { ...query, limit: TURNS_MAX }));
    const turns = page.turns.filter((turn) => (action === "end" ? turn.type : turn.can_accept));
    if (!turns.length) {
      return `No such turn was found. ${(page.unanswered ?? []).map(({ why }) => why).join(" ")}`;
    }
    return setPreview({ turns: turns.toSorted((one, other) => one.agent.localeCompare(other.agent)), more: page.more });
  }
  async function execute(values) {
    const chosen = preview.turns.filter((turn) => values[turn.id]);
    if (!chosen.length) {
      return "No turn was selected.";
    }
    const body = { turns: Object.fromEntries(chosen.map(({ agent, id }) => [agent, id])), why: values.why };
    const { decided, skipped, durable } = await request(v1(["blocked-turns", action === "end" ? "end" : "accept"]), { body });
    return [
      `${past} ${plural(decided.length, "turn")}.`,
      ...Object.entries(skipped).map(([agent, why]) => `Skipped ${agent}: ${why}.`),
      durable ? "" : "A crash before the next epoch would undo this.",
    ].join(" ");
  }
  const danger = action === "end";
  const failure = error && html`<${ErrorNote} error=${error} />`;
  return html`
    <button type="button" class=${danger ? "danger" : ""} aria-busy=${busy} onClick=${() => run(prepare)}>
      ${label}
    </button>
    ${!preview && failure}
    ${preview && html`
      <${ConfirmDialog}
        prompt="${verb}?"
        confirmLabel=${verb}
        danger=${danger}
        busy=${busy}
        action=${(values) => run(() => execute(values))}
        onClose=${() => setPreview()}
      >
        <p>${effect}</p>
        <div class="previews">
          ${preview.turns.map((turn) => html`
            <div key=${turn.id}>
              <label class="check"><input type="checkbox" name=${turn.id} defaultChecked /> ${turn.agent}</label>
              <${TurnDetails} turn=${turn} />
            </div>
          `)}
        </div>
        ${preview.more && html`<${Note} tone="warn">There are more. Repeat this, or use the command line.<//>`}
        <label><span class="dim">Why, for the history</span><input name="why" maxlength="500" /></label>
        ${failure}
      <//>
    `}
  `;
}

/** Buttons for all turns of each kind that has several. */
export function KindButtons({ rows, more }) {
  const kinds = Map.groupBy(rows, (row) => row.agent.split("/")[0]);
  const shown = [...kinds].filter(([, turns]) => more || turns.length > 1);
  return isOperator() && shown.map(([kind, turns]) => html`
    <footer class="row" key=${kind}>
      ${turns.some((turn) => turn.cause === "undone") && html`
        <${ExitButton} action="writeOff" query=${{ kind, cause: "undone" }} label="Continue all of ${kind}" />
      `}
      ${turns.some((turn) => turn.can_accept && turn.cause === "held") && html`
        <${ExitButton} action="accept" query=${{ kind, cause: "held" }} label="Accept for all of ${kind}" />
      `}
      <${ExitButton} action="end" query=${{ kind, cause: listedCauses() }} label="End all of ${kind}" />
    </footer>
  `);
}
