// Plays each scene with both real clients, against pydantic-ai's adapters and against ours, and compares the messages.
// Arguments: the server's URL, and the scenes. Ids and provider metadata differ by design, and are left out.
import assert from "node:assert/strict";
import { HttpAgent } from "@ag-ui/client";
import { AbstractChat, DefaultChatTransport, lastAssistantMessageIsCompleteWithApprovalResponses } from "ai";

const [site, ...scenes] = process.argv.slice(2);
const partOf = ({ type, state, text, input, output, errorText, data }) => ({ type, state, text, input, output, errorText, data });
const aiMessages = (messages) => messages.map(({ role, parts }) => [role, parts.map(partOf)]);

function agUiMessages(messages) {
  const resultOf = (id) => messages.filter(({ toolCallId }) => toolCallId === id).map(({ content }) => content);
  const callOf = ({ id, function: tool }) => [tool.name, JSON.parse(tool.arguments), resultOf(id)];
  return messages.filter(({ role }) => role !== "tool").map(({ role, content, toolCalls }) => [role, content || "", toolCalls?.map(callOf)]);
}

async function aiSdk(api, id, text) {
  const state = {
    status: "ready",
    messages: [],
    snapshot: (value) => structuredClone(value),
    pushMessage: (message) => state.messages.push(structuredClone(message)),
    replaceMessage: (index, message) => (state.messages[index] = structuredClone(message)),
  };
  let isCut;
  const onFinish = ({ finishReason }) => (isCut = finishReason === "length");
  const chat = new (class extends AbstractChat {})({ id, state, onFinish, transport: new DefaultChatTransport({ api }) });
  await chat.sendMessage({ text });
  const asked = chat.lastMessage.parts.find((part) => part.state === "approval-requested");
  if (asked) {
    await chat.addToolApprovalResponse({ id: asked.approval.id, approved: !text.includes("decline") });
    assert(lastAssistantMessageIsCompleteWithApprovalResponses(state));
    await chat.sendMessage();
  }
  assert.ifError(chat.error);
  return { messages: aiMessages(chat.messages), isCut };
}

async function agUi(url, threadId, content) {
  const agent = new HttpAgent({ url, threadId, initialMessages: [{ id: "m1", role: "user", content }] });
  const tools = [{ name: "dim", description: "Dims the page.", parameters: { type: "object", properties: {} } }];
  await agent.runAgent({ tools });
  const payload = { approved: !content.includes("decline") };
  const resume = agent.pendingInterrupts.map(({ id }) => ({ interruptId: id, status: "resolved", payload }));
  const dim = agent.messages.flatMap(({ toolCalls }) => toolCalls ?? []).find((call) => call.function.name === "dim");
  if (dim) agent.addMessage({ id: "t1", role: "tool", toolCallId: dim.id, content: "dimmed" });
  if (dim || resume.length) await agent.runAgent({ tools, resume });
  return { messages: agUiMessages(agent.messages), state: agent.state };
}

function compare(label, ours, theirs) {
  if (JSON.stringify(ours) === JSON.stringify(theirs)) return;
  console.log(`${label}\n  ours:   ${JSON.stringify(ours)}\n  theirs: ${JSON.stringify(theirs)}`);
  process.exitCode = 1;
}

for (const [protocol, play, simplify] of [["ai_sdk", aiSdk, aiMessages], ["ag_ui", agUi, agUiMessages]]) {
  for (const [index, scene] of scenes.entries()) {
    const id = protocol + index;
    const theirs = await play(`${site}/theirs/${protocol}`, id, scene);
    compare(`${protocol}, live: ${scene}`, await play(`${site}/${protocol}/`, id, scene), theirs);
    const history = await (await fetch(`${site}/${protocol}/${id}/messages`)).json();
    compare(`${protocol}, reloaded: ${scene}`, simplify(history), theirs.messages);
  }
}
