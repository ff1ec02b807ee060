// Chat pages on the real clients, remote-controlled by ../test_frontends.py.
// Each input line is [page id, method, ...arguments]. Each output line is the page's state after that method has started.
import { createInterface } from "node:readline";
import { HttpAgent } from "@ag-ui/client";
import * as ai7 from "ai";
import * as ai6 from "ai6";

const call = (tool, input, result) => `${tool}(${Object.values(input ?? {})})=${result ?? "?"}`;
const history = async (url, id) => (await fetch(`${url}${id}/messages`)).json();

class AgUiPage {
  constructor(url, id) {
    this.options = { url, threadId: id };
    this.agent = new HttpAgent(this.options);
  }
  get error() {
    return this.latest?.error;
  }
  run(parameters) {
    const run = (this.latest = {}); // an aborted run may report its error after the next one has started
    return this.agent.runAgent(parameters, { onRunErrorEvent: ({ event }) => void (run.error = event.message) });
  }
  say(text, { settings, image } = {}, id = crypto.randomUUID()) {
    const file = { type: "image", source: { type: "data", value: image, mimeType: "image/png" } };
    this.agent.addMessage({ id, role: "user", content: image ? [{ type: "text", text }, file] : text });
    const resume = this.questions().map((id) => ({ interruptId: id, status: "cancelled" }));
    return this.run({ forwardedProps: { settings }, resume });
  }
  answer(payload) {
    return this.run({ resume: this.questions().map((id) => ({ interruptId: id, status: "resolved", payload })) });
  }
  regenerate() {
    const { messages } = this.agent;
    this.agent.setMessages(messages.slice(0, messages.findLastIndex(({ role }) => role === "user") + 1));
    return this.run();
  }
  editFirst(text) {
    const [{ id }] = this.agent.messages;
    this.agent.setMessages([]);
    return this.say(text, {}, id);
  }
  reload() {
    this.agent.abortRun();
    this.agent = new HttpAgent(this.options);
    return this.run();
  }
  async loadHistory() {
    this.agent = new HttpAgent({ ...this.options, initialMessages: await history(this.options.url, this.options.threadId) });
  }
  questions() {
    return this.agent.pendingInterrupts.map(({ id }) => id);
  }
  lines() {
    const { messages } = this.agent;
    const resultOf = (id) => messages.find((message) => message.toolCallId === id)?.content;
    return messages.filter(({ role }) => role !== "tool").flatMap(({ content, toolCalls = [] }) => [
      ...(Array.isArray(content) ? content.map((part) => part.text ?? "[file]").sort() : [content]),
      ...toolCalls.map(({ id, function: tool }) => call(tool.name, JSON.parse(tool.arguments || "{}"), resultOf(id))),
    ]);
  }
}

class AiSdkPage {
  constructor(url, id, ai) {
    Object.assign(this, { url, id, ai });
    this.open([]);
  }
  open(messages) {
    const state = {
      status: "ready",
      messages,
      snapshot: (value) => structuredClone(value),
      pushMessage: (message) => (state.messages = [...state.messages, structuredClone(message)]),
      popMessage: () => (state.messages = state.messages.slice(0, -1)),
      replaceMessage: (index, message) => (state.messages[index] = structuredClone(message)),
    };
    const transport = new this.ai.DefaultChatTransport({
      api: this.url,
      prepareSendMessagesRequest: ({ id, trigger, messages, body }) => ({ body: { ...body, id, trigger, messages: messages.slice(-1) } }),
    });
    const sendAutomaticallyWhen = this.ai.lastAssistantMessageIsCompleteWithToolCalls; // as many stock pages have it
    this.chat = new (class extends this.ai.AbstractChat {})({ id: this.id, transport, state, sendAutomaticallyWhen });
  }
  get error() {
    return this.chat.error?.message;
  }
  say(text, { settings, image } = {}) {
    const files = image && [{ type: "file", mediaType: "image/png", url: `data:image/png;base64,${image}` }];
    return this.chat.sendMessage({ text, files }, { body: { settings } });
  }
  async answer(value) {
    const answers = {};
    for (const id of this.questions()) {
      await this.chat.addToolApprovalResponse({ id, approved: Boolean(value) });
      if (typeof value !== "boolean") answers[id] = value;
    }
    await this.chat.sendMessage(undefined, { body: { answers } });
  }
  regenerate() {
    return this.chat.regenerate();
  }
  editFirst(text) {
    return this.chat.sendMessage({ text, messageId: this.chat.messages[0].id });
  }
  async reload() {
    this.chat.stop();
    await this.loadHistory();
    await this.chat.resumeStream();
  }
  async loadHistory() {
    this.open([]);
    this.open(await history(this.url, this.id));
  }
  parts() {
    return this.chat.messages.flatMap(({ parts }) => parts);
  }
  questions() {
    return (this.chat.lastMessage?.parts ?? []).filter(({ state }) => state === "approval-requested").map(({ approval }) => approval.id);
  }
  lines() {
    return this.parts().filter(({ type }) => type !== "tool-question").map((part) => {
      const result = part.state === "output-denied" && part.approval ? "denied" : part.output;
      if (part.toolCallId) return call(part.type.slice("tool-".length), part.input, result);
      return part.type === "file" ? "[file]" : part.text;
    });
  }
}

const pages = new Map();
for await (const line of createInterface({ input: process.stdin })) {
  const [id, method, ...given] = JSON.parse(line);
  if (method === "open") {
    const [client, url] = given;
    pages.set(id, client === "ag-ui" ? new AgUiPage(url, id) : new AiSdkPage(url, id, { ai6, ai7 }[client]));
  }
  const page = pages.get(id);
  if (method !== "open" && method !== "look") {
    const action = (page.action = { busy: true });
    page[method](...given).catch((error) => (action.error = String(error))).finally(() => (action.busy = false));
  }
  const error = page.action?.error ?? page.error ?? null;
  console.log(JSON.stringify({ lines: page.lines().filter(Boolean), questions: page.questions(), busy: page.action?.busy, error }));
}
