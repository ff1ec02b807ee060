// Sends a message to an agent, and shows its reply or rejection.
import { agentPath, refresh, request, useApi } from "./api.js";
import { Form } from "./form.js";
import { parseJson } from "./numbers.js";
import { Card, Empty, ErrorNote, html, Loaded, Note, routeTo } from "./parts.js";
import { Tree } from "./tree.js";
import { useEffect, useRef, useState } from "./vendor/hooks.js";

const WAIT = "2s";
/** The errors which say that the agent has had the message. */
const OUTCOMES = ["rejected", "call-failed", "call-cancelled", "read-failed"];

// `crypto.randomUUID` needs HTTPS.
const newToken = () => `page-${crypto.getRandomValues(new BigUint64Array(1))[0].toString(16)}`;

/** `first` is the `{data, error}` of the post. A pending reply is polled. */
function Outcome({ type, token, first }) {
  const [{ data, error }, setLatest] = useState(first);
  const hasEnded = data?.state === "answered" || OUTCOMES.includes(error?.code);
  const polled = useApi(!hasEnded && `${first.data.location}?wait=${WAIT}`, { every: 500 });
  useEffect(() => {
    if (polled.data || polled.error) {
      setLatest(polled);
    }
  }, [polled.data, polled.error]);
  useEffect(() => {
    refresh();
  }, [hasEnded]);

  let content;
  if (error?.code === "rejected") {
    content = html`<${Note} tone="warn"><strong>${type} was rejected:</strong> ${error.message}<//>`;
  } else if (error) {
    content = html`<${ErrorNote} error=${error} />`;
  } else if (hasEnded) {
    content = html`
      <div class="item"><strong>${type} was handled.</strong>${data.reply !== null && html`<${Tree} value=${data.reply} />`}</div>
    `;
  } else {
    content = html`
      <${Note}>
        <strong>${type} was accepted, and has no reply yet.</strong> ${data.last_error}${" "}
        <a href=${routeTo(["tasks", token])}>See its task</a>
      <//>
    `;
  }
  return html`<${Card} title="Reply">${content}<//>`;
}

function MessageForm({ agent, message: { type, version, schema }, onOutcome }) {
  // After a lost response, the same input keeps its token, so that sending it again cannot handle it twice.
  const unsettled = useRef();
  async function send(json) {
    if (unsettled.current?.json !== json) {
      unsettled.current = { json, token: newToken() };
    }
    const { token } = unsettled.current;
    const body = `{"type":${JSON.stringify(type)},"version":${version},"token":"${token}","body":${json}}`;
    onOutcome(null);
    const first = await request(agentPath(agent, "messages", { wait: WAIT }), { body }).then(
      (data) => ({ data }),
      (error) => (OUTCOMES.includes(error.code) ? { error } : Promise.reject(error)),
    );
    unsettled.current = null;
    onOutcome({ type, token, first });
  }
  const confirmation = (json) => ({
    prompt: `Send ${type} to ${agent}?`,
    confirmLabel: `Send ${type}`,
    content: html`<${Tree} value=${parseJson(json)} />`,
  });
  return html`<${Form} schema=${schema} name=${type} label="Send" confirmation=${confirmation} send=${send} />`;
}

/** `awaited` has the types for which a workflow waits. */
export function Send({ agent, awaited }) {
  const result = useApi(agentPath(agent, "message-types"), { every: 0 });
  const [chosen, setChosen] = useState();
  // Only until something is chosen: a form must not change while it is filled in.
  const firstAwaited = result.data?.types.findLastIndex(({ type }) => type === awaited[0]) ?? -1;
  useEffect(() => {
    if (firstAwaited >= 0) {
      setChosen((before) => before ?? String(firstAwaited));
    }
  }, [firstAwaited]);
  const [outcome, setOutcome] = useState();
  const choices = ({ types }) => html`
    <div class="item">
      <label class="check">
        <span>Message</span>
        <select aria-label="Message" value=${chosen ?? ""} onChange=${(event) => setChosen(event.target.value)}>
          <option value="">Choose…</option>
          ${types.map(
            ({ type, version }, index) => html`
              <option value=${index}>
                ${version > 1 ? `${type}, version ${version}` : type}${awaited.includes(type) && " (awaited)"}
              </option>
            `,
          )}
        </select>
      </label>
      ${types[chosen] && html`<${MessageForm} key=${chosen} agent=${agent} message=${types[chosen]} onOutcome=${setOutcome} />`}
    </div>
  `;
  return html`
    <${Card} title="Send a message">
      <${Loaded} from=${result}>
        ${(data) => (data.types.length ? choices(data) : html`<${Empty} title="This agent has no handlers" />`)}
      <//>
    <//>
    ${outcome && html`<${Outcome} key=${outcome.token} ...${outcome} />`}
  `;
}
