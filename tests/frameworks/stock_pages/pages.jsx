// The three pages as their libraries' quick starts have them. The path selects one, and the hash is the chat's id.
import { useChat } from "@ai-sdk/react";
import { ActionBarPrimitive, AssistantRuntimeProvider, ComposerPrimitive, MessagePrimitive, ThreadPrimitive } from "@assistant-ui/react";
import { AssistantChatTransport, useChatRuntime } from "@assistant-ui/react-ai-sdk";
import { CopilotChat, CopilotKitProvider, useAgentContext, useFrontendTool } from "@copilotkit/react-core/v2";
import { createRoot } from "react-dom/client";
import { z } from "zod";
import { openChat } from "./node_modules/.recipes/open-chat.js";

const id = location.hash.slice(1);

function UseChat({ chat }) {
  const { messages, sendMessage, addToolApprovalResponse, error, status } = useChat({ chat, resume: true });
  const show = (part) =>
    part.state === "approval-requested" ? (
      <button onClick={() => addToolApprovalResponse({ id: part.approval.id, approved: true })}>Approve</button>
    ) : (
      <p>{part.text ?? (part.output?.degrees && `${part.output.degrees} degrees`)}</p>
    );
  return (
    <>
      {messages.flatMap(({ parts }) => parts).map(show)}
      <p>{error?.message}</p>
      <input disabled={status !== "ready"} onKeyDown={({ key, target }) => key === "Enter" && sendMessage({ text: target.value })} />
    </>
  );
}

const Composer = () => (
  <ComposerPrimitive.Root>
    <ComposerPrimitive.Input />
  </ComposerPrimitive.Root>
);
const messageWith = (Action, label) => () => (
  <MessagePrimitive.Root>
    <MessagePrimitive.Parts />
    <Action>{label}</Action>
  </MessagePrimitive.Root>
);
const components = {
  UserMessage: messageWith(ActionBarPrimitive.Edit, "Edit"),
  AssistantMessage: messageWith(ActionBarPrimitive.Reload, "Again"),
  EditComposer: Composer,
};

function AssistantUi() {
  const runtime = useChatRuntime({ transport: new AssistantChatTransport({ api: "/api/chat/" }) });
  return (
    <AssistantRuntimeProvider runtime={runtime}>
      <ThreadPrimitive.Messages components={components} />
      <Composer />
    </AssistantRuntimeProvider>
  );
}

function Copilot() {
  useAgentContext({ description: "The open page", value: "orders" });
  useFrontendTool({ name: "dim", description: "Dims the page.", parameters: z.object({}), handler: async () => "dimmed" });
  return <CopilotChat threadId={id} />;
}

const pages = {
  "/use-chat": async () => <UseChat chat={await openChat(id)} />,
  "/assistant-ui": async () => <AssistantUi />,
  "/copilotkit": async () => (
    <CopilotKitProvider runtimeUrl="/api/copilotkit" enableInspector={false}>
      <Copilot />
    </CopilotKitProvider>
  ),
};
pages[location.pathname]().then((page) => createRoot(document.querySelector("main")).render(page));
